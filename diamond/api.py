"""The top-level Python API for training: `load`, `compile`, `run` and `restore`.

A scheme is a declarative training configuration: model, data, optimizer, device mesh,
and how replicas synchronize along each mesh axis. `run` trains a scheme end to end,
with checkpoints and metrics. For a custom loop, `compile` returns a `Program` with
`init` and `step` methods, and `open_data` supplies the batches.
"""

import contextlib
import functools
import signal
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from numbers import Integral
from pathlib import Path
from typing import Any, cast

import jax
import numpy as np
import optax
from flax import nnx

from diamond import arguments
from diamond.compiler.backend.compat import suspend_user_mesh
from diamond.compiler.program.build import build_program
from diamond.compiler.program.estimation.folded import describe_folded_program
from diamond.compiler.program.program import Program
from diamond.compiler.step.batch_tree import flatten_batch, is_readable, make_template
from diamond.compiler.step.state import State
from diamond.compiler.step.task import BatchShapes
from diamond.dsl.check.pretrained import fill_base
from diamond.dsl.diagnostics.diagnostic import Diagnostic
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.load import load_source, verify_scheme
from diamond.dsl.support import check_support, list_objections
from diamond.dsl.syntax.source_file import BaseReader, read_source
from diamond.dsl.vocabulary import Linear, Scheme, Transformer
from diamond.dsl.vocabulary.losses import has_numeric_targets
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.assembly.methods import name_user_sums
from diamond.runtime.assembly.models import Examples, add_imported, build_task
from diamond.runtime.assembly.overview import describe_run
from diamond.runtime.assembly.pretrained import fetch_pretrained
from diamond.runtime.assembly.run import run_session
from diamond.runtime.assembly.run_storage import (
    open_origin,
    open_root,
    open_to_read,
    read_configs_from,
    read_configs_from_hub,
    to_run_path,
)
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.console.progress import NoProgress, Progress
from diamond.runtime.base.console.progress_bar import open_progress
from diamond.runtime.base.console.user_warnings import warn_user
from diamond.runtime.base.processes import ALONE, Peers
from diamond.runtime.base.processes.join import find_peers
from diamond.runtime.base.processes.launched import LAUNCHED
from diamond.runtime.base.processes.peers import fail_together
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.system.notes import pass_warnings
from diamond.runtime.core.data.dataset import Batch, Dataset, Fingerprint
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.python.user_data import (
    infer_batch_shapes,
    needs_wrapping,
)
from diamond.runtime.core.data.python.user_datasets import (
    FunctionDataset,
    flatten_dataset,
)
from diamond.runtime.core.tasks.lengths import convert_lengths
from diamond.runtime.core.tasks.sums_contract import Sums
from diamond.runtime.core.tasks.user_code.user_codec import check_codec_padding
from diamond.runtime.core.tasks.user_code.user_parts import UserParts
from diamond.runtime.core.training.metrics import MetricsCallback
from diamond.runtime.core.training.options import count_mesh_devices
from diamond.runtime.core.training.result import TrainingResult
from diamond.runtime.core.training.saving import fresh_start
from diamond.runtime.core.training.saving.program_reader import ProgramReader
from diamond.runtime.devices import (
    keep_precision,
    remember_precision,
    request_virtual_devices,
    resume_precision,
)
from diamond.runtime.failures import DEFAULT_HEARTBEAT_SECONDS, RunInterruptedError

_note_warnings = pass_warnings(lambda note: warn_user(note.message))


def load(
    path: str | Path,
    overrides: str | Sequence[str] | Mapping[str, Any] = (),
    *,
    root: str | Path | None = None,
) -> Scheme:
    """Loads and checks a `.diamond` file. Warnings are issued through `warnings.warn`.

    Args:
        path: Path of the file.
        overrides: Values by path, such as `{"train.steps": 100}`, which are applied
            before the file is checked. A value is a number, a term, a `Path`, or text
            in the language. One or more strings such as `"train.steps=100"` do too.
        root: Where a `pretrained` model's sizes are read; by default, beside the file.

    Raises:
        diamond.SchemeError: If the file or the overrides have errors.

    Example:
        >>> import diamond
        >>> diamond.load("examples/digits.diamond").name
        'digits'
    """
    arguments.check_path(path)
    assignments = arguments.list_overrides(overrides)
    with (
        contextlib.nullcontext() if root is None else read_configs_from(str(root)),
        read_configs_from_hub(_note_warnings),
    ):
        scheme, diagnostics, _ = load_source(read_source(path), assignments)
    _issue_warnings(diagnostics)
    return scheme


def loads(
    text: str,
    overrides: str | Sequence[str] | Mapping[str, Any] = (),
    *,
    root: str | Path = ".",
) -> Scheme:
    """Like `load`, but reads the scheme from a string. `str(scheme)` is its inverse.

    The path after `extends` starts from `root`.

    Example:
        >>> import diamond
        >>> scheme = diamond.loads("train { steps = 10 }", {"train.steps": 20})
        >>> scheme.train.steps
        20
        >>> diamond.loads(str(scheme)) == scheme
        True
    """
    arguments.check_text(text)
    source = Source("unnamed", text, BaseReader(Path(root)))
    assignments = arguments.list_overrides(overrides)
    with (
        contextlib.nullcontext() if root == "." else read_configs_from(str(root)),
        read_configs_from_hub(_note_warnings),
    ):
        scheme, diagnostics, _ = load_source(source, assignments)
    _issue_warnings(diagnostics)
    return scheme


def compile(
    scheme: Scheme,
    model: nnx.Module | Callable[[nnx.Rngs], nnx.Module] | None = None,
    loss: Callable[[Any, Any], Any] | None = None,
    optimizer: optax.GradientTransformation | None = None,
    devices: Sequence[jax.Device] | int | None = None,
    *,
    batch: Any = None,
    root: str | Path = ".",
    overlap: bool = False,
    metrics: Mapping[str, Callable[[Any, Any], Any]] | None = None,
    forward: Callable[[Any, Any], Any] | None = None,
) -> Program:
    """Compiles a scheme into a training program for a device mesh.

    In training, each value that a loss logs is averaged over the devices' parts of the
    batch, which is only approximate for a value that is not a mean, such as an RMSE or
    a maximum. On held-out data, such a value is computed exactly, from all examples at
    once. That needs a loss that calls the model once and does not compare examples, at
    most 1 GiB of outputs, and no site that keeps its data private. Otherwise the value
    is an average over batches, and a warning names it.

    For `optax.masked` or `optax.partition`, pass a function that computes the mask from
    the parameters. A ready-made mask may not match them, since the optimizer sees the
    indices of an `nnx.List` as strings. Parameters that `optax.set_to_zero` freezes are
    not exchanged, unless `clip` or the optimizer needs their gradients.

    Diamond tests on a few examples whether your loss is a mean over examples, and warns
    if it is not and the batch is split. `diamond.run` then refuses to begin, unless the
    scheme has `allow = [split_loss]`. Pass a real `batch`, since the test notices class
    weights and ignored targets only in examples that have them. It is skipped for a
    loss with random numbers or a `while_loop`, and for models beyond 100 million
    parameters.

    A loss gets PyTorch's tensors if the model is a `torch.nn.Module`, and JAX's arrays
    if it is an imported model. There is one exception: a function that uses only the
    other library gets that library's arrays. Diamond looks only at the function itself,
    and not at the functions that it calls.

    If your loop runs in several processes on CPUs, all of them must reach the first
    exchange within 30 s of each other, or the library gloo fails to connect them.

    On the built-in `transformer`, a loss of your own gets the logits of whole examples.
    Under `sequence` and `tensor` parallelism, which shard the logits, each device must
    therefore gather them. The scheme's built-in loss works on the shards, and needs
    less memory. If the model is a mixture of experts, Diamond adds its load-balancing
    term to your loss.

    An `nnx.Variable` that your model writes is combined after each step, over the
    replicas that synchronize at every step: counts are added up, means are averaged,
    and the largest maximum is kept. A warning names any that is none of these.

    Args:
        scheme: The training configuration.
        model: An nnx module or a tree of arrays, or a function from `rngs` to either.
            Defaults to the scheme's model.
        loss: A function `(model, batch) -> loss` or `-> (loss, aux)`, where `aux` is a
            dict of numbers or means to log. The loss should be a mean over examples, a
            `diamond.Mean` of a sum and its divisor, or a weighted sum of these. Any
            other scalar depends on how the batch is sharded and triggers a warning.
            Defaults to the scheme's loss.
        optimizer: An optax transformation. Defaults to the scheme's optimizer.
        devices: Devices to build the mesh from, or their number. Defaults to
            `jax.devices()`. If they are fewer than the mesh has, it is folded onto the
            most that divide it, and each computes for several of its positions.
        batch: An example global batch, as any tree of arrays or `jax.ShapeDtypeStruct`s
            of shape `[batch, ...]`. Required if the scheme has no `data`.
        root: Directory or bucket that the scheme's file paths are relative to.
        overlap: Run delayed communication (`pipelined`, `local(delay = ...)`)
            concurrently with the following steps. This needs twice as many devices:
            each process reserves its second half for communication. Intended for CPUs,
            since XLA already overlaps communication on GPUs.
        metrics: Functions `(outputs, batch) -> number` by name, which evaluations call
            once, with NumPy arrays of all examples. `outputs` is what the model returns
            when the loss first calls it.
        forward: A function `(model, batch) -> outputs` for the metrics, if the loss
            calls only methods or parts of the model, or if they need other outputs.
            It may get only a part of a batch, so compare examples in the metric.

    Returns:
        A `Program` with `init(key) -> state` and
        `step(state, batch) -> (state, metrics)`.

    Raises:
        diamond.SchemeError: If the scheme combines incompatible settings.
        ValueError: If the model, batch or devices do not match the scheme, or if
            `overlap` is set and the scheme has no delayed communication.

    Example:
        >>> import jax, jax.numpy as jnp, diamond
        >>> from flax import nnx
        >>> scheme = diamond.Scheme(
        ...     "line",
        ...     mesh=(diamond.Axis("data", 1),),
        ...     replicas=(diamond.Replicas("data"),),
        ... )
        >>> program = diamond.compile(
        ...     scheme,
        ...     model=lambda rngs: nnx.Linear(2, 1, rngs=rngs),
        ...     loss=lambda model, batch: jnp.mean(
        ...         jnp.square(model(batch["x"]) - batch["y"])
        ...     ),
        ...     batch={"x": jnp.ones((8, 2)), "y": jnp.ones((8, 1))},
        ... )
        >>> state = program.init(jax.random.key(0))
        >>> state, metrics = program.step(
        ...     state, {"x": jnp.ones((8, 2)), "y": jnp.ones((8, 1))}
        ... )
        >>> int(state.step)
        1
    """
    arguments.check_scheme(scheme)
    _issue_warnings(verify_scheme(scheme, has_own_optimizer=optimizer is not None))
    # This precedes all that could start JAX's backend, which fixes its devices.
    if devices is None or isinstance(devices, Iterable):
        chosen = devices
    else:
        _check_device_count(devices)
        chosen = _take_devices(scheme, int(devices), overlap)
    root = open_root(root, scheme, _note_warnings)
    fetch_pretrained(scheme, root, _note_warnings)
    if isinstance(model, Sums):
        scheme = replace(scheme, model=Linear())  # Any such model is refused alike.
    check_support(scheme, "compile", ValueError)
    resume_precision(scheme.train.precision)
    for warning in list_objections(scheme, "compile", warns=True):
        warnings.warn(warning, stacklevel=2)
    read_batch: Callable[[], Mapping[str, Any]] | None
    if batch is not None:
        data, template = None, make_template(batch)
        arrays = flatten_batch(template, batch)
        shapes = infer_batch_shapes(arrays)
        read_batch = (lambda: arrays) if is_readable(arrays) else None
    elif scheme.data is not None:
        data, template = flatten_dataset(
            open_data(scheme, root), scheme.train.precision
        )
        shapes = data.example_shapes()
        read_batch = functools.partial(data.batch_at, 0)
    else:
        raise ValueError(
            f"scheme `{scheme.name}` has no `data`: pass an example `batch`"
        )
    # Lengths in epochs or tokens can only be converted to steps once the data is known.
    scheme = convert_lengths(fill_base(scheme, root.joinpath), data, shapes)
    with suspend_user_mesh():
        parts = UserParts(model, loss, optimizer, metrics, forward)
        parts = add_imported(scheme, root, parts).with_plugins(scheme)
        if data is None and parts.model is None and scheme.model is not None:
            data = _open_sizes(scheme, root, shapes)
        examples = Examples(data, shapes, read_batch, template)
        task = build_task(
            scheme, parts, examples, ReadOptions(root, log=warnings.warn)
        ).task
        check_codec_padding(scheme)
        program = build_program(scheme, task, shapes, chosen, overlap=overlap)
        executables = program.executables
        # A CPU has a single device by default, so folding is nothing to remark on.
        if devices is None and executables.folding and executables.platform != "cpu":
            text = describe_folded_program(program.plan, task, shapes, program.mesh)
            warnings.warn(f"JAX has too few accelerators, so {text}", stacklevel=2)
        return program


def _check_device_count(devices: object) -> None:
    """Raises `TypeError` unless `devices` is None or a count, which may be NumPy's."""
    if not (devices is None or isinstance(devices, Integral)):
        raise TypeError(
            f"`devices` must be a whole number, such as 1, not {type(devices).__name__}"
        )


def _take_devices(scheme: Scheme, count: int, overlap: bool) -> list[jax.Device]:
    """Returns so many of JAX's devices. A CPU gets virtual ones if it still can."""
    size = count_mesh_devices(scheme)
    if not overlap and (count < 1 or size % count):
        raise ValueError(
            f"`devices` is {count}, but the mesh has {size}: pass a divisor of {size}"
        )
    request_virtual_devices(count)
    if len(found := jax.devices()) < count:
        raise ValueError(
            f"`devices` is {count}, but JAX has {len(found)}: omit it, and the mesh is "
            "folded onto those"
        )
    return found[:count]


def _open_sizes(scheme: Scheme, root: Path, shapes: BatchShapes) -> Dataset:
    """Returns the data from which a built-in model takes its inputs and outputs."""
    if scheme.data is not None:
        return flatten_dataset(open_data(scheme, root), scheme.train.precision)[0]
    classes = getattr(scheme.model, "vocabulary", None)
    if classes is None and not has_numeric_targets(scheme.train.loss):
        advice = "set its `vocabulary`"
        if not isinstance(scheme.model, Transformer):
            advice = "pass your own `model`"
        raise ValueError(
            f"the model of scheme `{scheme.name}` needs the number of classes, which "
            f"one `batch` does not tell: add a `data` block, or {advice}"
        )
    sizes = {name: x.shape for name, x in shapes.items()}
    dtypes = {name: x.dtype for name, x in shapes.items()}

    def make_zeros(step: int, rows: slice) -> Batch:
        return {name: np.zeros(size)[rows] for name, size in sizes.items()}

    return FunctionDataset(
        make_zeros, {}, sizes, dtypes, Fingerprint({}), None, classes
    )


def open_data(scheme: Scheme, root: str | Path = ".") -> Dataset:
    """Opens the dataset declared in a scheme's `data` block.

    Args:
        scheme: A scheme with `data`.
        root: Directory or bucket that the scheme's file paths are relative to.

    Returns:
        A dataset. `batch_at(step)` returns a training batch as a pure function of the
        step, and `held_out()` provides the evaluation examples.

    Raises:
        ValueError: If the scheme has no `data`, or the data cannot be read.

    Example:
        >>> import diamond
        >>> data = open_data(diamond.Scheme("digits", data=diamond.Digits(batch=4)))
        >>> data.batch_at(0)["x"].shape
        (4, 8, 8, 1)
    """
    arguments.check_scheme(scheme)
    if scheme.data is None:
        raise ValueError(f"scheme `{scheme.name}` has no `data` block")
    # A warning of a long start is of use only before the work.
    log = pass_warnings(lambda warning: warn_user(warning.message))
    return open_scheme_data(scheme, open_root(root, scheme, log), log=log)


def run(
    scheme: Scheme,
    out: str | Path,
    root: str | Path = ".",
    engine: str = "mesh",
    *,
    model: nnx.Module | Callable[[nnx.Rngs], nnx.Module] | Sums | None = None,
    loss: Callable[[Any, Any], Any] | None = None,
    optimizer: optax.GradientTransformation | None = None,
    data: Dataset | Iterable[Any] | None = None,
    progress: bool = True,
    change: bool = False,
    log: MetricsCallback | None = None,
    metrics: Mapping[str, Callable[[Any, Any], Any]] | None = None,
    forward: Callable[[Any, Any], Any] | None = None,
    profile: bool = False,
    branch_from: str | Path | None = None,
    devices: int | None = None,
    fresh: bool = False,
) -> TrainingResult:
    """Trains a scheme, resuming from the latest checkpoint in `out` if there is one.

    This is the Python equivalent of `diamondc run`. For multi-process training, make
    the same call in every process, and either start the processes with
    `diamondc launch` or a cluster scheduler, or call `jax.distributed.initialize`
    first.

    To resume with a custom model of another structure, a loss of another name or an
    optimizer with another state, pass `change`. If only what they compute differs, as
    after an edit, the run warns, and continues with the new code.

    Args:
        scheme: The training configuration.
        out: Output directory of the run, for checkpoints and metrics. It may be
            `s3://BUCKET/FOLDER` or `gs://BUCKET/FOLDER`.
        root: Directory or bucket that the scheme's file paths are relative to.
        engine: `"mesh"` for the compiled program, or `"reference"` for the slow NumPy
            implementation that the compiler is tested against.
        model: Replaces the scheme's model; see `compile`, or `diamond.sums`.
        loss: Replaces the scheme's loss; see `compile`.
        optimizer: Replaces the scheme's optimizer; see `compile`.
        data: Replaces the scheme's data. Create it with `diamond.dataset`, or pass a
            loader with state that yields batches.
        progress: Report progress on stderr, as a bar in a terminal and as plain lines
            otherwise.
        change: Resume even if settings such as the learning rate or the batch size
            differ from the checkpoint's.
        log: A callback `(metrics, step)`, such as `wandb.log`, `mlflow.log_metrics` or
            the result of `diamond.tensorboard`. Process 0 calls it for each line of
            `metrics.jsonl`, with keys such as `loss`, `evaluation/accuracy` and
            `sent_bytes/site`. An exception from the callback ends the run.
        metrics: Own metrics of the held-out data, which `keep` and `stop` can name; see
            `compile`. They are tried once before the first step.
        forward: Computes the outputs for the metrics; see `compile`.
        profile: Write JAX's trace of five compiled steps to `profile/` in `out`.
        branch_from: A checkpoint of another run, `RUN/checkpoints/step-NNNNNNNN`, from
            which a new run in `out` starts as if it resumed. That run is only read.
        devices: A divisor of the mesh's size, such as 1, to fold the mesh onto so many
            devices. By default it is folded only if JAX has too few.
        fresh: Start from step 0 even if `out` has a run. That run is kept beside it, as
            `NAME.old-1`.

    Returns:
        A result with the run's metrics. Its `load_model()` returns the trained model.

    Raises:
        diamond.SchemeError: If the scheme combines incompatible settings.
        diamond.runtime.failures.Failure: If the run directory, data or devices do not
            match the scheme, or training produces NaN or infinite values.
        KeyboardInterrupt: On Ctrl-C. The first one saves a checkpoint that the same
            call resumes from. A second one stops immediately.

    Example:
        >>> import tempfile, diamond
        >>> scheme = diamond.Scheme(
        ...     "tiny", diamond.Mlp(width=8), diamond.Digits(), diamond.Train(steps=2)
        ... )
        >>> result = diamond.run(scheme, tempfile.mkdtemp() + "/run")
        >>> result.steps
        2
    """
    _check_device_count(devices)
    out = to_run_path(out)
    scheme, module = _name_model(scheme, model)
    _issue_warnings(verify_scheme(scheme, has_own_optimizer=optimizer is not None))
    with _start_training(data, progress) as (peers, reporter):
        if fresh:
            fresh_start.set_run_aside(
                out,
                reporter.note,
                num_processes=peers.num_processes,
                branch_from=branch_from,
            )
        with fail_together(peers):
            root = open_root(root, scheme, reporter.note)
            checkpoint, origin = open_origin(branch_from, out, reporter.note)
        if find_regime(scheme.model).precision is None:  # The user has chosen it.
            remember_precision(scheme.train.precision)
        # The scheme's precision must not change the user's later programs.
        with keep_precision(), fresh_start.advise_on_fresh_start(out):
            session = open_session(
                scheme,
                root,
                engine=engine,
                num_devices=devices,
                peers=peers,
                user_parts=UserParts(module, loss, optimizer, metrics, forward),
                user_data=cast("Dataset | None", data),
                note=reporter.note,
                run_dir=origin,
                resumes=(out, checkpoint),
            )
            for line in describe_run(session, has_own_data=data is not None):
                reporter.note(line)
            return run_session(
                session,
                out,
                reporter,
                may_change=change,
                log=log,
                profile=profile,
                branch_from=checkpoint,
            )


@contextlib.contextmanager
def _start_training(data: object, progress: bool) -> Iterator[tuple[Peers, Progress]]:
    """Checks `data`, joins the peers, and raises Ctrl-C as Python does."""
    if data is not None and not (hasattr(data, "batch_at") or needs_wrapping(data)):
        raise TypeError(
            f"`data` must be a dataset, not {type(data).__name__}: write "
            '`data=diamond.dataset({"x": inputs, "y": targets}, batch=64)`'
        )
    peers, launched = _join_peers(), LAUNCHED.get()
    is_shown = progress and peers.rank == 0 and not launched
    reporter = open_progress(sys.stderr) if is_shown else NoProgress()
    try:
        with suspend_user_mesh():
            yield peers, launched.progress if launched else reporter
    except RunInterruptedError as interruption:
        # By shell convention, the exit code for a signal is 128 plus its number.
        if interruption.exit_code == 128 + signal.SIGINT:
            raise KeyboardInterrupt(str(interruption)) from None
        raise


def restore(program: Program, out: str | Path, step: int | None = None) -> State:
    """Loads the training state from a checkpoint in a run directory.

    The directory is only read, so this is safe while a run is writing to it. Under
    `precision = bf16`, frozen parameters that it has in fp32 are rounded, as every
    forward pass rounds them. `export` gives them as they were saved.

    `distill` trains a single model, the student, to imitate an ensemble. To restore the
    student, compile `diamond.student_of(scheme)`, and name its run directory inside the
    ensemble's, such as `student-00000020`.

    Args:
        program: A program compiled from the run's scheme. It may use other devices, and
            another pipeline or none, but must otherwise have the same mesh.
        out: The run directory.
        step: The checkpoint's step, e.g. `result.best_step`. Defaults to the latest.

    Raises:
        ValueError: If there is no complete checkpoint, or none for `step`.

    Example:
        >>> import tempfile, diamond
        >>> scheme = diamond.Scheme(
        ...     "tiny", diamond.Mlp(width=8), diamond.Digits(), diamond.Train(steps=2)
        ... )
        >>> out = tempfile.mkdtemp() + "/run"
        >>> _ = diamond.run(scheme, out)
        >>> program = diamond.compile(scheme)
        >>> model = program.model(diamond.restore(program, out))
        >>> model(jax.numpy.zeros((1, 8, 8, 1))).shape
        (1, 10)
    """
    out = open_to_read(out)
    if isinstance(program, Scheme | str | Path):
        raise TypeError(
            f"expected a `Program`, not {type(program).__name__}: pass "
            "`diamond.compile(diamond.load(path))`, and then the run's directory"
        )
    resume_precision(program.scheme.train.precision)
    # All processes must choose the same step.
    peers = _join_peers() if jax.process_count() > 1 else ALONE
    folder = RunDirectory(out).checkpoints
    reader = ProgramReader(folder, program, peers)
    state: State | None
    with suspend_user_mesh():
        if step is None:
            state = reader.restore_latest(program.abstract_state)
        elif step in (steps := reader.all_steps()):
            state = reader.restore(step, program.abstract_state)
        else:
            raise ValueError(
                f"no checkpoint for step {step} in {out}; available: {steps}"
            )
    if state is None:
        raise ValueError(f"no complete checkpoint found in {out}")
    return state


def _name_model(scheme: Scheme, model: Any) -> tuple[Scheme, Any]:
    arguments.check_scheme(scheme)
    is_sums = isinstance(model, Sums)
    return (name_user_sums(scheme, model), None) if is_sums else (scheme, model)


def _check_not_hidden(path: str, parts: Mapping[str, Any]) -> None:
    """Refuses to vary a setting of a part that the caller has replaced."""
    part = path.removeprefix("train.").partition(".")[0]
    if parts.get(part) is not None:
        raise ValueError(f"`{part}=` hides `{path}`: use `@diamond.{part}`")


def _issue_warnings(diagnostics: Sequence[Diagnostic]) -> None:
    """Issues diagnostics as warnings, attributed to the caller of the public API."""
    for diagnostic in diagnostics:
        advice = f": {diagnostic.help}" if diagnostic.help else ""
        message = f"{diagnostic.code}: {diagnostic.message}{advice}"
        warnings.warn(message, stacklevel=3)


def _join_peers() -> Peers:
    """Returns the process group, which `diamondc launch` may have connected already."""
    launched = LAUNCHED.get()
    return launched.peers if launched else find_peers(DEFAULT_HEARTBEAT_SECONDS)
