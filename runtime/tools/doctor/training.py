"""Trains tiny schemes on all devices, and compares them with the reference engine.

Each scheme takes a few steps from the same seed, once as a compiled program and once in
the reference engine on the CPU. The *error* of a tensor is the distance between its two
results, relative to how far training has moved it. Relative to the tensor itself, even
a step in a wrong direction would look small.

The schemes are chosen so that rounding stays small and a fault does not. They use SGD,
since Adam would hide a sum that is taken for a mean. They avoid choices that rounding
can tip, such as those of ReLU or of a router that picks only some experts.
"""

import contextlib
import shutil
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from string import Template
from typing import Any, NamedTuple

import jax
import numpy as np
from flax import nnx

from diamond.compiler.kernels.attention.table import ATTENTION
from diamond.compiler.program.kernel_choices import list_kernels
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.assembly.session import open_joined_session, open_session
from diamond.runtime.base.processes import Peers
from diamond.runtime.base.processes.arrays import gather_to_host
from diamond.runtime.core.checkpoints import abstract_state
from diamond.runtime.core.checkpoints.store import CheckpointStore
from diamond.runtime.core.data.corpus.dataset import TextDataset
from diamond.runtime.core.tasks.task import make_task
from diamond.runtime.core.tasks.user_code.user_parts import UserParts
from diamond.runtime.core.training.engine import Engine, iter_steps
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.core.training.session import Session
from diamond.runtime.core.training.stack import open_engine
from diamond.runtime.failures import SetupError, wrap_os_errors
from diamond.runtime.tools.doctor.report import Result
from diamond.runtime.tools.doctor.stages import train_stages

NUM_STEPS = 4
QUICK_FLAG = "jax_disable_most_optimizations"
# fp32 rounds to 6e-8, which adds up to errors of about 1e-5 in these schemes. That also
# holds on accelerators, where `precision = fp32` keeps products from rounding their
# operands to TF32 or bf16. No scheme needs fp64, which TPUs lack.
FP32_TOLERANCE = 1e-3
# A last bit can tip a value to the next of int8's levels, which are 1/127 of the
# largest value apart.
INT8_TOLERANCE = 0.02
# bf16 rounds to 0.004, which adds up to about 0.01 against the reference in fp32.
BF16_TOLERANCE = 0.1


class Case(NamedTuple):
    """A scheme, in whose text `$n` is the number of devices.

    A strategy that splits the model gets the axis `part` of only `$k` devices, so that
    the model stays tiny on any mesh. The other devices hold replicas.

    Attributes:
        model: The `model` and `data` blocks.
        blocks: The blocks that distribute the training.
        tolerance: The largest error that passes.
        min_devices: With fewer devices, the feature would do nothing.
        train: The settings of the `train` block, apart from its length.
        needs_accelerator: Whether a CPU would spend long on it and learn nothing new.
        has_stages: Whether each process runs two hosted stages on its first device.
    """

    model: str
    blocks: str
    tolerance: float = FP32_TOLERANCE
    min_devices: int = 2
    train: str = "optimizer = sgd(lr = 0.1)"
    needs_accelerator: bool = False
    has_stages: bool = False


_MLP = """model mlp { width = $width; layers = 1; activation = tanh }
    data digits { batch = $batch }"""
# Compiling takes most of the time, so only the checks of attention have Llama's layers.
_GPT = """model transformer {
    width = $width; heads = $k; context = $width; vocabulary = $vocabulary
    positions = learned; mlp = gelu; layers = %s
    }; data text { batch = $batch }"""
# The kernels need heads of this width. Without one, long texts are taken in blocks.
_LLAMA = """model transformer { width = 128; heads = 2; kv_heads = 1; layers = 1
    context = %d }; data text { batch = $n }"""
_BF16 = "optimizer = sgd(lr = 0.1); precision = bf16"
_ALL = "mesh { all = $n }; "
_ZERO = _ALL + "parallelism { zero(stage = 3) over all }"
# `part` is either the axis inside a process, or the one between processes.
_INNER = "mesh { rest = $rest; part = $k }; replicas over rest { }; parallelism "
_OUTER = "mesh { part = $k; rest = $rest }; replicas over rest { }; parallelism "
_REPLICAS = _ALL + "replicas over all { }"
_STAGES = "mesh { site = 2 }; parallelism { pipeline(microbatches = 2%s) over site }"
# With two blocks, a stage keeps the input of the second in host memory.
_REMAT = "optimizer = sgd(lr = 0.1); remat = block"
_LORA = "optimizer = sgd(lr = 0.1); adapt = lora(rank = 2, base = nf4)"
# These settings run the kernels that `plan` chooses for homes, with little rounding.
_CODEC = "rotated(bits = 8, gradient_bits = 8, predict = true)"
_HOSTED = Case(_GPT % 4, _STAGES % "", min_devices=1, train=_REMAT, has_stages=True)
CASES = {
    "replicas": Case(_MLP, _REPLICAS, min_devices=1),
    "zero": Case(_MLP, _ZERO),
    "tensor": Case(_GPT % 1, _INNER + "{ tensor over part }"),
    "sequence": Case(_GPT % 1, _INNER + "{ sequence over part }"),
    "pipeline": Case(_GPT % "$k", _INNER + "{ pipeline(microbatches = 2) over part }"),
    # With a capacity, the tokens travel in an all-to-all, which no other case sends.
    "expert": Case(
        _GPT % 1,
        _INNER + "{ expert(experts = $k, top_k = $k, capacity = 1) over part }",
    ),
    "features": Case(_MLP, _INNER + "{ features over part }"),
    "rows": Case(
        "data text { batch = $batch; context = 8 }", _INNER + "{ rows over part }"
    ),
    "ensemble": Case(_MLP, _OUTER + "{ ensemble over part }"),
    "population": Case(
        _MLP,
        _OUTER + "{ population(every = 2) over part }\n"
        "vary { train.optimizer.lr = 0.01 .. 0.1 log }",
    ),
    "codec": Case(
        _MLP, _ALL + "replicas over all { compression = int8 }", INT8_TOLERANCE
    ),
    "delay": Case(
        _MLP, _ALL + "replicas over all { consistency = local(every = 2, delay = 1) }"
    ),
    "stages": _HOSTED,
    # The reference has no pipeline, and so none of this codec's rounding.
    "rotated": _HOSTED._replace(
        blocks=_STAGES % f", compression = {_CODEC}", tolerance=BF16_TOLERANCE
    ),
    "lora": Case(_LLAMA % 16, _REPLICAS, INT8_TOLERANCE, 1, _LORA),
    "mixture": Case(_GPT % "1; experts = 3; top_k = 3", _REPLICAS, min_devices=1),
    "attention": Case(_LLAMA % 128, _ZERO, BF16_TOLERANCE, 1, _BF16),
    "documents": Case(
        _LLAMA % 1152, _ZERO, BF16_TOLERANCE, 1, _BF16, needs_accelerator=True
    ),
    # Momentum gives the optimizer a state, which the checkpoint must also restore.
    "checkpoint": Case(
        _MLP, _ZERO, min_devices=1, train="optimizer = sgd(lr = 0.1, momentum = 0.5)"
    ),
}


def choose_part_size(case: Case, num_devices: int, num_processes: int) -> int:
    """Returns the smallest size of the axis `part` that the devices allow."""
    # An axis must divide the devices of a process, or else the processes.
    num_local = num_devices // num_processes
    whole = num_processes if case.blocks.startswith(_OUTER) else num_local
    whole = whole if whole > 1 else num_devices
    return next((k for k in range(2, whole + 1) if whole % k == 0), 1)


def write_scheme(case: Case, num_devices: int, k: int) -> str:
    """Returns the text of a case, with `k` devices on the axis `part`."""
    text = f"{case.model}\ntrain {{ {case.train}; steps = {NUM_STEPS} }}\n"
    return Template(text + case.blocks).substitute(
        n=num_devices,
        k=k,
        rest=num_devices // k,
        batch=2 * num_devices,
        width=8 * k,
        vocabulary=256 * k,
    )


def check_training(name: str, num_devices: int, out: Path, peers: Peers) -> Result:
    """Trains one of the `CASES`. A checkpoint goes to a temporary folder in `out`.

    The function changes JAX's flags for the precision, and `QUICK_FLAG`.
    """
    case = CASES[name]
    if num_devices < case.min_devices:
        return Result("skipped", f"it needs {case.min_devices} devices")
    if case.needs_accelerator and jax.default_backend() == "cpu":
        return Result("skipped", "a CPU has no fused kernel to test")
    k = choose_part_size(case, num_devices, peers.num_processes)
    if name == "features" and k != 2:
        return Result("skipped", f"{k} devices cannot share the 8 rows of an image")
    scheme, _ = load_text(write_scheme(case, num_devices, k))
    # Optimizing a CPU's machine code would take half of the time, for four tiny steps.
    jax.config.update(QUICK_FLAG, jax.default_backend() == "cpu")
    if scheme.train.precision == "fp32":
        # The tolerance would not hold if the user's environment asked for TF32.
        jax.config.update("jax_default_matmul_precision", None)
    if case.has_stages and (hosted := find_hosted_pipeline(scheme)):
        session = open_joined_session(hosted, Path())
        return _judge(case, session, train_stages(hosted, session))
    session = open_case(name, scheme, k, peers)
    engine = open_engine(session)
    state = engine.init(jax.random.key(0))
    if name == "checkpoint":
        with contextlib.ExitStack() as stack:
            try:
                store = stack.enter_context(_open_store(out, peers))
            except SetupError as reason:
                return Result("skipped", f"it needs another --out: {reason}")
            state = _train(engine, session, state, NUM_STEPS // 2)
            store.save(int(state.step), state, {})
            state = store.restore(int(state.step), abstract_state(state))
    state = _train(engine, session, state, NUM_STEPS)
    executables = session.program.executables
    actual = gather_to_host(executables.consolidate(state))
    return _judge(case, session, executables.padding.to_true(actual))


def _judge(case: Case, session: Session, actual: Any) -> Result:
    """Compares trained parameters with those of the reference engine."""
    # The choice depends on JAX's flags, which the reference may change.
    attention = _name_attention(session) if case.train == _BF16 else ""
    error = _measure_error(actual, *_train_reference(session))
    # An error of NaN fails this comparison.
    verdict = "passed" if error <= case.tolerance else "wrong"
    detail = f"error {error:.1e}, tolerance {case.tolerance:g}{attention}"
    return Result(verdict, detail, {"error": error, "tolerance": case.tolerance})


def open_case(name: str, scheme: Scheme, k: int, peers: Peers) -> Session:
    """Opens the scheme of a case, and adds what its text cannot say."""
    parts = UserParts(model=partial(_make_bigram_model, k) if name == "rows" else None)
    session = open_session(scheme, Path(), peers=peers, user_parts=parts)
    if name == "documents":
        # Each line is a document. A scheme's own `separator` would need a tokenizer.
        assert isinstance(session.data, TextDataset)
        data = replace(session.data, separator=ord("\n"))
        session = replace(session, data=data, task=make_task(scheme, data))
    return session


def _name_attention(session: Session) -> str:
    """Says which attention the program has run, and why if it is no fused kernel."""
    device = session.program.mesh.abstract_mesh.abstract_device
    choices = list_kernels(session.plan, session.task, session.step_shapes, device)
    return "".join(
        f"; {x.describe()}" + f", since {x.reason}" * bool(x.reason)
        for x in choices
        if x.operation is ATTENTION
    )


def _make_bigram_model(k: int, rngs: nnx.Rngs) -> nnx.Module:
    """Returns a model with a table of bytes, whose rows `k` devices can share."""
    return nnx.Sequential(
        nnx.Embed(256 * k, 8, rngs=rngs), nnx.Linear(8, 256, rngs=rngs)
    )


def _train(engine: Engine, session: Session, state: Any, stop: int) -> Any:
    *_, last = iter_steps(engine, session.data, state, stop)
    return last.state


def _train_reference(session: Session) -> list[Any]:
    """Returns the reference engine's parameters before and after training."""
    scheme, data, task = session.scheme, session.data, session.task
    if scheme.train.precision != "fp32":
        scheme = replace(scheme, train=replace(scheme.train, precision="fp32"))
        task = make_task(scheme, data)
    # On the CPU, the reference cannot share a fault with an accelerator's kernels.
    try:
        device = jax.local_devices(backend="cpu")[0]
        jax.config.update(QUICK_FLAG, True)
    except RuntimeError:  # JAX_PLATFORMS leaves the CPU out.
        device = jax.local_devices()[0]
        jax.config.update("jax_default_matmul_precision", "highest")
    with jax.default_device(device):
        session = Session(scheme, data, task, engine="reference")
        engine = open_engine(session)
        first = engine.init(jax.random.key(0))
        states = first, _train(engine, session, first, NUM_STEPS)
    # The compiled program stacks the models of an ensemble or a population.
    models = map(engine.core.models, states)
    return [jax.tree.map(lambda *x: np.stack(x), *each) for each in models]


def _measure_error(actual: Any, initial: Any, expected: Any) -> float:
    """Returns the largest error of any tensor."""

    def measure(x: Any, start: Any, right: Any) -> Any:
        if x.dtype == np.uint8:
            return 0.0  # A quantized kernel is judged by the adapters that it shapes.
        # A tensor that has hardly moved would be judged by the rounding of its values.
        scale = np.linalg.norm(right - start) + 0.001 * np.linalg.norm(right)
        return np.linalg.norm(np.reshape(x, right.shape) - right) / scale

    errors = jax.tree.map(measure, actual, initial, expected)
    return float(np.max(jax.tree.leaves(errors)))


@contextlib.contextmanager
def _open_store(out: Path, peers: Peers) -> Iterator[CheckpointStore]:
    """Opens a temporary run directory, or raises `SetupError` if it is not shared."""

    def make_folder() -> str:
        with wrap_os_errors("the directory is not writable"):
            out.mkdir(parents=True, exist_ok=True)
            return tempfile.mkdtemp(prefix="diamondc-doctor-", dir=out)

    folder = Path(peers.run_on_first(make_folder))
    try:
        with open_run(folder, "doctor", peers) as run:
            yield CheckpointStore(run.checkpoints, peers=peers)
            peers.all_gather(None)  # All must have read the files before they go.
    finally:
        if peers.rank == 0:
            shutil.rmtree(folder, ignore_errors=True)
