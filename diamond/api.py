"""The Python interface: load a scheme, compile it, open its data."""

import dataclasses
import signal
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import optax
from flax import nnx

from diamond.compiler.program.build import build_program
from diamond.compiler.program.program import Program
from diamond.compiler.step.state import State
from diamond.dsl.diagnostics.diagnostic import Diagnostic
from diamond.dsl.load import load_scheme, verify_scheme
from diamond.dsl.vocabulary import Scheme
from diamond.runtime.bar import open_progress
from diamond.runtime.checkpoints import CheckpointReader
from diamond.runtime.cli.options import HEARTBEAT
from diamond.runtime.data import Dataset
from diamond.runtime.data.open import convert_epochs
from diamond.runtime.data.open_sites import open_scheme_data
from diamond.runtime.data.user_data import infer_batch_shapes
from diamond.runtime.failures import Failure, RunInterruptedError
from diamond.runtime.processes.join import find_peers
from diamond.runtime.processes.launched import LAUNCHED
from diamond.runtime.progress import NoProgress
from diamond.runtime.tasks.user_parts import UserParts
from diamond.runtime.training.metrics import Log
from diamond.runtime.training.result import TrainingResult
from diamond.runtime.training.run import run_session
from diamond.runtime.training.run_folder import RunFolder
from diamond.runtime.training.session import open_session
from diamond.runtime.weights.start import start_from_weights


def load(path: str | Path, overrides: str | Sequence[str] = ()) -> Scheme:
    """Loads the scheme of a `.diamond` file.

    Args:
        path: The file.
        overrides: One text or several, such as `"train.steps=100"`, checked like the
            file itself.

    Raises:
        diamond.SchemeError: With every error of the file.

    Example:
        >>> import diamond
        >>> diamond.load("examples/digits.diamond").name
        'digits'
    """
    scheme, diagnostics = load_scheme(path, overrides)
    _warn(diagnostics)
    return scheme


def compile(
    scheme: Scheme,
    model: nnx.Module | Callable[[nnx.Rngs], nnx.Module] | None = None,
    loss: Callable[[Any, Mapping[str, jax.Array]], Any] | None = None,
    optimizer: optax.GradientTransformation | None = None,
    devices: Sequence[jax.Device] | None = None,
    *,
    batch: Mapping[str, Any] | None = None,
    root: str | Path = ".",
    overlap: bool = False,
) -> Program:
    """Compiles a scheme into a program for a mesh of devices.

    Args:
        scheme: The scheme.
        model: Your own nnx module, or a function `rngs -> module`; the scheme's
            model where not given.
        loss: Your own `(model, batch) -> scalar`; the scheme's loss where not given.
            Return the mean over the batch's examples, or a `diamond.Mean` of a sum and
            its divisor. With any other scalar the result depends on how a batch is cut
            into parts, and you are warned. It may return `(loss, aux)`, with a dict of
            numbers to log.
        optimizer: Your own optax transformation; the scheme's where not given.
        devices: The devices; all of jax's where not given.
        batch: A global batch, or its shapes, where the scheme names no data: arrays
            with the examples as their first dim. Real values give a better test of your
            own loss.
        root: Folder under which the scheme's data files lie.
        overlap: Whether exchanges whose result is used some steps later, those of
            `pipelined` and `local(delay = ..)`, run beside the next steps. They take as
            many devices again: the second half of those of each process. This is for
            CPUs; on GPUs XLA overlaps by itself.

    Raises:
        diamond.SchemeError: If clauses of the scheme exclude each other.
        ValueError: If model, batch and devices do not fit the scheme, or it has
            nothing to overlap.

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
    _warn(verify_scheme(scheme))
    if batch is None and scheme.data is None:
        raise ValueError(
            f"scheme `{scheme.name}` names no data: pass an example `batch`"
        )
    data = open_data(scheme, root) if batch is None else None
    scheme = convert_epochs(scheme, data)
    shapes = infer_batch_shapes(batch or {}) if data is None else data.example_shapes()
    own = UserParts(model, loss, optimizer).with_plugins(scheme)
    task = own.make_task(scheme, data, shapes, _batch_reader(batch, data))
    task = start_from_weights(task, scheme, Path(root))
    return build_program(scheme, task, shapes, devices, overlap=overlap)


def open_data(scheme: Scheme, root: str | Path = ".") -> Dataset:
    """Opens the data that a scheme names.

    Args:
        scheme: The scheme.
        root: Folder under which its data files lie.

    Returns:
        Data with `batch_at(step)`, a pure function of the step, and `held_out()`.

    Raises:
        ValueError: If the scheme names no data, or it cannot be read.

    Example:
        >>> import diamond
        >>> data = open_data(diamond.Scheme("digits", data=diamond.Digits(batch=4)))
        >>> data.batch_at(0)["x"].shape
        (4, 8, 8, 1)
    """
    if scheme.data is None:
        raise ValueError(f"scheme `{scheme.name}` names no data")
    return open_scheme_data(scheme, Path(root))


def run(
    scheme: Scheme,
    out: str | Path,
    root: str | Path = ".",
    engine: str = "mesh",
    *,
    model: nnx.Module | Callable[[nnx.Rngs], nnx.Module] | None = None,
    loss: Callable[[Any, Mapping[str, jax.Array]], Any] | None = None,
    optimizer: optax.GradientTransformation | None = None,
    data: Dataset | None = None,
    progress: bool = True,
    change: bool = False,
    log: Log | None = None,
) -> TrainingResult:
    """Trains a scheme in a run folder, or resumes the run that the folder holds.

    This is what `diamondc run` does, with checkpoints, metrics and evaluation. Several
    processes train together where each makes the same call, and `diamondc launch` or a
    scheduler has started them, or they have met by `jax.distributed.initialize`.

    The result has the metrics, and `load_model()` returns the trained model.

    Of a model, a loss and an optimizer of your own, a checkpoint knows names, settings
    and shapes, and not the code: after a change of the code, the run resumes with the
    new one.

    Args:
        scheme: The scheme.
        out: The run folder.
        root: Folder under which the scheme's data files lie.
        engine: `mesh` or `reference`.
        model: Your own nnx module, or a function `rngs -> module`, as for `compile`;
            the scheme's model where not given.
        loss: Your own loss, as for `compile`; the scheme's where not given.
        optimizer: Your own optax transformation; the scheme's where not given.
        data: Your own, as `diamond.dataset` makes it; the scheme's where not given.
        progress: Whether to show on stderr how it goes, as `diamondc run` does: a bar
            in a terminal, and plain lines elsewhere.
        change: Whether to resume although settings of the scheme have changed, such as
            the learning rate or the batch size.
        log: Your own `(metrics, step)`, such as `wandb.log` or `mlflow.log_metrics`;
            `diamond.tensorboard` makes one. It is called in the first process, where
            `metrics.jsonl` gets a line, with the numbers of that line: `loss`,
            `evaluation/accuracy`, `sent_bytes/site`. What it raises ends the run.

    Raises:
        diamond.SchemeError: If clauses of the scheme exclude each other.
        diamond.runtime.failures.Failure: If the folder, the data or the devices do
            not fit, or training stops being finite.
        KeyboardInterrupt: After Ctrl-C. The first one saves a checkpoint, from which
            the same call resumes; a second one ends the run at once.

    Example:
        >>> import tempfile, diamond
        >>> scheme = diamond.Scheme(
        ...     "tiny", diamond.Mlp(width=8), diamond.Digits(), diamond.Train(steps=2)
        ... )
        >>> result = diamond.run(scheme, tempfile.mkdtemp() + "/run")
        >>> result.steps
        2
    """
    _warn(verify_scheme(scheme))
    if data is not None and not hasattr(data, "batch_at"):
        raise TypeError(
            f"`data` must be a dataset, not {type(data).__name__}: write "
            '`data=diamond.dataset({"x": inputs, "y": targets}, batch=64)`'
        )
    launched = LAUNCHED.get()
    if launched is not None:
        peers, reporter = launched
    else:
        peers = find_peers(HEARTBEAT)
        is_shown = progress and peers.rank == 0
        reporter = open_progress(sys.stderr) if is_shown else NoProgress()
    session = open_session(
        scheme,
        Path(root),
        engine=engine,
        peers=peers,
        own=UserParts(model, loss, optimizer),
        own_data=data,
        note=reporter.note,
    )
    try:
        result = run_session(
            session, Path(out), engine, reporter, may_change=change, log=log
        )
        program = session.program if engine == "mesh" else None
        return dataclasses.replace(result, program=program)
    except RunInterruptedError as interruption:
        if interruption.exit_code == 128 + signal.SIGINT:
            raise KeyboardInterrupt(str(interruption)) from None
        raise
    except Failure as failure:
        # Advice names the options of the command.
        advice = str(failure).replace("--change", "`change=True`")
        failure.args = (advice.replace("--out", "`out`"),)
        raise


def restore(program: Program, out: str | Path, step: int | None = None) -> State:
    """Returns the newest state that a run folder holds, or that of a step.

    The folder is only read, so a run may be writing to it at the same time.

    Args:
        program: A program of the run's scheme, on any devices of the same mesh.
        out: The run folder.
        step: The step, such as `best_step` of a result; the newest if not given.

    Raises:
        ValueError: If the folder holds no complete checkpoint, or none of the step.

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
    reader = CheckpointReader(RunFolder(Path(out)).checkpoints)
    if step is not None:
        if step not in reader.all_steps():
            raise ValueError(
                f"{out} holds no checkpoint of step {step}, but of {reader.all_steps()}"
            )
        of_step: State = reader.restore(step, program.abstract_state)
        return of_step
    state: State | None = reader.restore_latest(program.abstract_state)
    if state is None:
        raise ValueError(f"{out} holds no complete checkpoint")
    return state


def _warn(diagnostics: Sequence[Diagnostic]) -> None:
    for diagnostic in diagnostics:
        advice = f": {diagnostic.help}" if diagnostic.help else ""
        message = f"{diagnostic.code}: {diagnostic.message}{advice}"
        warnings.warn(message, stacklevel=3)


def _batch_reader(
    batch: Mapping[str, Any] | None, data: Dataset | None
) -> Callable[[], Mapping[str, Any]] | None:
    """Returns a function that reads a batch with real values, if there is one."""
    if data is not None:
        return lambda: data.batch_at(0)
    assert batch is not None
    # Of an array over several processes, each can read its own part alone.
    is_readable = not any(
        isinstance(array, jax.ShapeDtypeStruct)
        or not getattr(array, "is_fully_addressable", True)
        for array in batch.values()
    )
    return (lambda: batch) if is_readable else None
