"""Fingerprints a user's function by what it computes, and not by its source file.

Runs, journals and sites all compare code in this way. The function is traced on shapes,
so no weights or data are needed. A `CodeDigest` has up to three kinds of evidence:

1. A hash of the traced operations, which another release of JAX may change.
2. A sketch of the floating-point constants, such as a learning rate. It is compared
   with a tolerance, since a processor may have computed and rounded them.
3. A *probe*, which is a sketch of the results for made-up inputs. It tells functions
   apart under any release, but only roughly, and only small ones are run.

`own_code.py` lists the functions of a scheme.
"""

import contextlib
import enum
import functools
import hashlib
import math
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib import metadata
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.backend.compat import (
    iter_equations,
    read_expression,
)

# These tolerances are relative. An array, such as a table of sines, may be the result
# of a longer computation than a scalar. A probe's gradient jumps where a ReLU's input
# rounds to the other side of zero.
SCALAR_TOLERANCE = 1e-6
ARRAY_TOLERANCE = 1e-4
PROBE_TOLERANCE = 1e-2
PROBE_TOLERANCE_IN_16_BITS = 0.25
# A probe is left out if it would compile more operations, or hold more values.
MAX_PROBE_OPERATIONS = 4000
MAX_PROBE_VALUES = 2**25
# A sketch samples an array of twice this size, such as the weights of a built model.
MAX_SKETCHED_VALUES = 2**20
SKETCH_WIDTH = 4093  # a prime, so that no usual shape repeats with it
NUM_PROJECTIONS = 4
_TRACING_LIBRARIES = ("diamondc", "jax", "flax", "optax", "torch")


class Computation(NamedTuple):
    """A pure function that calls a user's code.

    Attributes:
        function: Takes and returns trees of arrays.
        arguments: The shapes of its arguments.
        settings: All in the scheme that decides what the function computes.
        probe: A small computation with the same code, which a probe runs, if any.
        untraced: What else in the code decides the training, but leaves no operation
            in the trace, such as the default of a rule's period.
    """

    function: Callable[..., Any]
    arguments: tuple[Any, ...]
    settings: str = ""
    probe: Computation | None = None
    untraced: str = ""


class CodeDigest(NamedTuple):
    """What is stored or sent of a `Computation`.

    Attributes:
        settings: A hash of the computation's `settings`.
        libraries: A hash of the libraries' versions and the kind of device.
        operations: A hash of the operations, or "" if they could not be traced.
        constants: A sketch of the constants, in units of their tolerance.
        probe: A sketch of the results in such units, or empty if nothing was run.
    """

    settings: str
    libraries: str
    operations: str
    constants: list[float]
    probe: list[float]


# This has the fields of a `CodeDigest` for each part of the code, such as "optimizer".
CodeDigests = dict[str, dict[str, Any]]


class Likeness(enum.IntEnum):
    """What two digests show of their code. `SIMILAR` means that only probes agree."""

    DIFFERENT = 0
    UNKNOWN = 1
    SIMILAR = 2
    SAME = 3


def digest_code(code: Mapping[str, Computation]) -> CodeDigests:
    """Traces each computation, and returns its digest as JSON, without a probe.

    Example:
        >>> shapes = (jax.ShapeDtypeStruct((3,), "float32"),)
        >>> half = digest_code({"loss": Computation(lambda x: x / 2, shapes)})
        >>> third = digest_code({"loss": Computation(lambda x: x / 3, shapes)})
        >>> compare_code(half, third)
        (<Likeness.DIFFERENT: 0>, 'the loss')
    """
    return {name: _digest_computation(x)._asdict() for name, x in code.items()}


def add_probes(digests: CodeDigests, code: Mapping[str, Computation]) -> CodeDigests:
    """Returns the `digests` of `code` with probes, which it compiles and runs."""
    probed = dict(digests)
    for name, computation in code.items():
        if computation.probe is not None:
            with _ignore_faults():
                probed[name] = digests[name] | {"probe": _run_probe(computation.probe)}
    return probed


@contextlib.contextmanager
def _ignore_faults() -> Iterator[None]:
    """Leaves a digest incomplete if the user's code fails on its inputs.

    That code may raise anything, or warn, if it is written for other shapes. What is
    really wrong with it is reported when the step is built.
    """
    with warnings.catch_warnings(action="ignore"), contextlib.suppress(Exception):
        yield


def _digest_computation(computation: Computation) -> CodeDigest:
    operations = ""
    constants: list[float] = []
    with _ignore_faults():
        traced = jax.make_jaxpr(computation.function)(*computation.arguments)
        expression = read_expression(traced)
        constants = _sketch_constants(expression.floats)
        operations = _hash_text("\n".join(expression.operations) + computation.untraced)
    return CodeDigest(
        settings=_hash_text(computation.settings),
        libraries=_hash_text(_describe_libraries()),
        operations=operations,
        constants=constants,
        probe=[],
    )


def _compare_digests(one: CodeDigest, other: CodeDigest) -> Likeness:
    """Returns whether two digests are those of the same computation."""
    if not (one.operations and other.operations):
        return Likeness.UNKNOWN
    has_same_operations = one.operations == other.operations
    if has_same_operations and _are_close(one.constants, other.constants):
        return Likeness.SAME
    if one.settings != other.settings:
        return Likeness.UNKNOWN
    if has_same_operations or one.libraries == other.libraries:
        return Likeness.DIFFERENT
    if not (one.probe and other.probe):
        return Likeness.UNKNOWN
    is_similar = _are_close(one.probe, other.probe)
    return Likeness.SIMILAR if is_similar else Likeness.DIFFERENT


def compare_code(own: CodeDigests, others: object) -> tuple[Likeness, str]:
    """Compares a result of `digest_code` with one that was stored or received.

    Returns:
        The least likeness of any part, and the parts that have it, such as "the
        optimizer". It is unknown for a part whose digest is missing or malformed.
    """
    found = dict.fromkeys(own, Likeness.UNKNOWN)
    for name, fields in own.items():
        if isinstance(others, dict) and (other := _decode_digest(others.get(name))):
            found[name] = _compare_digests(CodeDigest(**fields), other)
    least = min(found.values(), default=Likeness.SAME)
    return least, " and ".join(f"the {name}" for name in found if found[name] == least)


def _decode_digest(value: Any) -> CodeDigest | None:
    if not isinstance(value, dict) or value.keys() != {*CodeDigest._fields}:
        return None
    digest = CodeDigest(**value)
    for sketch in (digest.constants, digest.probe):
        if not (isinstance(sketch, list) and all(type(x) is float for x in sketch)):
            return None
    return digest


def _are_close(one: Sequence[float], other: Sequence[float]) -> bool:
    return len(one) == len(other) and bool(np.allclose(one, other, rtol=0, atol=1))


def _hash_text(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]


@functools.cache
def _read_version(library: str) -> str:
    try:
        return metadata.version(library)
    except metadata.PackageNotFoundError:
        return ""


def _describe_libraries() -> str:
    """Returns all that may make the same code trace to other operations."""
    versions = [_read_version(name) for name in _TRACING_LIBRARIES]
    widest_float = jnp.result_type(float)
    return f"{versions} {jax.default_backend()} {widest_float}"


def _project(values: Any) -> Any:
    """Returns a few sums of the values, with fixed random weights."""
    # Unlike that of `default_rng`, this stream is the same in all releases of NumPy.
    weights = np.random.RandomState(0).uniform(-1, 1, (len(values), NUM_PROJECTIONS))
    return values @ weights


def _sketch_array(array: Any) -> Any:
    """Returns a few numbers that change by about the array's relative change."""
    values = np.ravel(array)
    # An odd stride does not stay in one column of a matrix of the usual widths.
    values = values[:: len(values) // MAX_SKETCHED_VALUES | 1]
    if np.iscomplexobj(values):
        values = np.concatenate([values.real, values.imag])
    values = np.nan_to_num(values.astype(np.float64), posinf=1.0, neginf=-1.0)
    values = np.arcsinh(values)  # A mask's -1e9 must not hide the other values.
    norm = float(np.linalg.norm(values)) or 1.0
    # Adding up rows first takes far fewer random weights than there are values.
    rows = np.pad(values, (0, -len(values) % SKETCH_WIDTH)).reshape(-1, SKETCH_WIDTH)
    folded = np.random.RandomState(1).choice([-1.0, 1.0], len(rows)) @ rows
    return np.array([math.log(norm), *_project(folded / norm)])


def _sketch_constants(constants: Sequence[Any]) -> list[float]:
    features: list[float] = []
    for constant in constants:
        if constant.ndim or np.iscomplexobj(constant) or not math.isfinite(constant):
            features.extend(_sketch_array(constant) / ARRAY_TOLERANCE)
        else:
            # This is a logarithm that keeps the sign, and is finite at zero.
            value = float(constant)
            magnitude = math.log(abs(value) + 1e-50) - math.log(1e-50)
            features.append(math.copysign(magnitude, value) / SCALAR_TOLERANCE)
    # Rounding errors with random weights add up to the root of their number.
    sketch = _project(np.array(features)) / math.sqrt(len(features) or 1)
    return [round(float(x), 3) for x in sketch]


def _run_probe(computation: Computation) -> list[float]:
    """Returns a sketch of each result for made-up inputs, or [] if that is too costly.

    A tuple counts as several results, and any other tree as one.
    """
    if _count_values(jax.tree.leaves(computation.arguments)) > MAX_PROBE_VALUES:
        return []
    # It runs once, so optimizing it would take longer than it saves.
    options = {"xla_backend_optimization_level": 0}
    function = jax.jit(computation.function, compiler_options=options)
    # An accelerator's products are less exact, and its memory is needed for the model.
    with jax.default_device(jax.local_devices(backend="cpu")[0]):
        traced = function.trace(*computation.arguments)
        equations = list(iter_equations(traced.jaxpr))
        arrays: list[Any] = [x.aval for each in equations for x in each.outvars]
        names = {equation.primitive.name for equation in equations}
        if (
            len(equations) > MAX_PROBE_OPERATIONS
            or _count_values(arrays) > MAX_PROBE_VALUES
            # With made-up inputs, a loop may never end, and a callback may do harm.
            or any(name == "while" or "callback" in name for name in names)
        ):
            return []
        make_up = functools.partial(_make_up_array, np.random.RandomState(0))
        results = function(*jax.tree.map(make_up, computation.arguments))
    has_16_bits = any(x.dtype in (jnp.bfloat16, jnp.float16) for x in arrays)
    tolerance = PROBE_TOLERANCE_IN_16_BITS if has_16_bits else PROBE_TOLERANCE
    sketch = []
    for result in results if isinstance(results, tuple) else (results,):
        leaves = [np.asarray(x, np.float32).ravel() for x in jax.tree.leaves(result)]
        values = np.concatenate(leaves)
        if not np.isfinite(values).all():
            return []
        sketch += [round(float(x), 3) for x in _sketch_array(values) / tolerance]
    return sketch


def _count_values(arrays: Sequence[Any]) -> int:
    return sum(math.prod(array.shape) for array in arrays)


def _make_up_array(random: np.random.RandomState, shape: jax.ShapeDtypeStruct) -> Any:
    """Returns values that most code accepts, as weights, examples or a random key."""
    if jnp.issubdtype(shape.dtype, jax.dtypes.prng_key):
        return jnp.broadcast_to(jax.random.key(0), shape.shape)
    if not jnp.issubdtype(shape.dtype, jnp.floating):
        return np.asarray(random.randint(2, size=shape.shape), shape.dtype)
    if shape.ndim < 2:  # It may be a variance.
        return np.asarray(random.uniform(0.1, 1, shape.shape), shape.dtype)
    scale = 1 / math.sqrt(math.prod(shape.shape[:-1]) or 1)
    return np.asarray(random.uniform(-scale, scale, shape.shape), shape.dtype)
