"""A model as data: the names of its tensors, and graphs of operators that read them."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from numpy.typing import NDArray

# All floats of a graph have the run's precision, and its widest integers are JAX's.
DTYPES = ("float", "int", "int32", "int16", "int8", "uint8", "bool", "complex")
KINDS = ("parameter", "frozen", "buffer", "constant")
# The names of a weight's dims. Further dims are like the second.
ROLES = {
    "": ("outputs", "inputs"),  # only for a bare matrix, such as an LSTM's
    "matrix": ("outputs", "inputs"),
    "transposed": ("inputs", "outputs"),
    "table": ("entries", "outputs"),
}


@dataclass(frozen=True, slots=True)
class Ref:
    """Names a `node`, `input` or `constant` by its index, or a `tensor` by its name."""

    kind: str
    key: Any


class Node(NamedTuple):
    """One call of an operator.

    Attributes:
        op: Such as `add.Tensor`.
        args: Numbers, words, `Ref`s and lists of these. A `dtype` is one of `DTYPES`.
        batch_dim: The dim of its first result that grows with the batch, if any.
        place: The user's line, for messages. It is not stored.
    """

    op: str
    args: Mapping[str, Any]
    batch_dim: int | None = None
    place: str = ""


class Input(NamedTuple):
    """An argument of a graph. A size of None is that of the batch, which is free."""

    dtype: str
    shape: tuple[int | None, ...]

    def __str__(self) -> str:
        sizes = ("batch" if size is None else str(size) for size in self.shape)
        return f"{self.dtype}[{', '.join(sizes)}]"


@dataclass(frozen=True, eq=False, repr=False)
class Graph:
    """A function of inputs and tensors. `updates` are the buffers' next values."""

    inputs: Sequence[Input]
    constants: Sequence[NDArray[Any]]
    nodes: Sequence[Node]
    outputs: Sequence[Ref]
    updates: Mapping[str, Ref]

    def accepts(self, arrays: Sequence[Any]) -> bool:
        """Whether arrays have the types and the shapes of the inputs."""
        pairs = list(zip(self.inputs, map(describe_array, arrays), strict=False))
        free = [given.shape[:1] for own, given in pairs if own.shape[:1] == (None,)]
        return len(arrays) == len(self.inputs) and all(
            given.dtype == own.dtype
            and given.shape
            in (own.shape, None in own.shape and free[0] + own.shape[1:])
            for own, given in pairs
        )


class TensorSpec(NamedTuple):
    """An entry of PyTorch's `state_dict`.

    Attributes:
        shape: As in PyTorch.
        kind: One of `KINDS`. A call may update a `buffer`.
        role: One of `ROLES`, for a layer's `weight`.
        aliases: The other names of a tied tensor.
        value: The initial integers or booleans. Floats are in a file of weights.
    """

    shape: tuple[int, ...]
    kind: str
    role: str = ""
    aliases: tuple[str, ...] = ()
    value: NDArray[Any] | None = None


@dataclass(frozen=True, eq=False, repr=False)
class GraphModel:
    """A model without its weights. Its `graphs` are those of `train` and `eval`."""

    name: str
    tensors: Mapping[str, TensorSpec]
    graphs: Mapping[str, Graph] = field(default_factory=dict)

    def call(self, module: Any, args: Any, kwargs: Any) -> Any:
        """Computes the outputs of a `GraphModule` that holds this model's tensors."""
        if not self.graphs:
            raise ValueError(f"`{self.name}` has no graph: pass its PyTorch module")
        graph = self.graphs["eval" if module.deterministic else "train"]
        arrays = jax.tree.leaves(args)
        if kwargs or not graph.accepts(arrays):
            given = [*map(describe_array, arrays), *(f"`{key}=`" for key in kwargs)]
            raise ValueError(
                f"`{self.name}` was imported for {', '.join(map(str, graph.inputs))}, "
                f"but gets {', '.join(map(str, given))}"
            )
        outputs = module.run_graph(graph, arrays)
        return outputs[0] if len(outputs) == 1 else tuple(outputs)


def describe_array(array: Any) -> Input:
    """Returns the input that takes just such arrays."""
    dtype = jnp.result_type(array)
    name = "float" if jnp.issubdtype(dtype, jnp.floating) else dtype.name
    is_wide = name == "int32" or name not in DTYPES
    if is_wide:
        name = "int" if jnp.issubdtype(dtype, jnp.integer) else "complex"
    return Input(name, tuple(jnp.shape(array)))


def iter_refs(tree: Any) -> Iterator[Ref]:
    """Yields the references among a node's arguments."""
    return (leaf for leaf in jax.tree.leaves(tree) if isinstance(leaf, Ref))
