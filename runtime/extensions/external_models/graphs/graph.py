"""Defines a PyTorch model as plain data: its named tensors, and graphs that read them.

A `Graph` is a list of `Node`s in the order of execution. Each node calls one of
PyTorch's operators, and refers to earlier values by `Ref`s. A `GraphModel` has one
graph for training and one for evaluation, since dropout and batch normalization differ
between the two. The values of the weights are kept elsewhere.
"""

import functools
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from numpy.typing import NDArray

from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS
from diamond.compiler.plan import EXPERT_DIM

# A graph does not fix the width of its floats: `float` stands for the precision of the
# run. Likewise, `int` stands for PyTorch's int64 and becomes JAX's default integer.
DTYPES = ("float", "int", "int32", "int16", "int8", "uint8", "bool", "complex")
KINDS = ("parameter", "frozen", "buffer", "constant")
# A weight's *role* says which of its dims counts the layer's outputs and which its
# inputs. The role gives names to the weight's first two dims, by which Diamond decides
# how to shard it and how to attach a LoRA adapter. Further dims, such as those of a
# convolution's kernel, repeat the second name.
ROLES = {
    # A weight without a role gets these names only if it is a matrix, as in an LSTM.
    "": ("outputs", "inputs"),
    "matrix": ("outputs", "inputs"),
    "transposed": ("inputs", "outputs"),
    "table": ("entries", "outputs"),
    # A mixture stacks the tensors of its experts, and these roles name every dim.
    "experts": (EXPERT_DIM, "outputs", "inputs"),
    "transposed_experts": (EXPERT_DIM, "inputs", "outputs"),
    "expert_biases": (EXPERT_DIM, "outputs"),
}


@dataclass(frozen=True, slots=True)
class Ref:
    """A reference to a value that a node may read.

    Its `kind` is `node` for an earlier node's result, `input` for an argument of the
    graph, or `constant` for one of the graph's constants. For these three, `key` is an
    index. The kind `tensor` is a weight or buffer, whose key is its name in the
    `state_dict`.
    """

    kind: str
    key: Any


class Node(NamedTuple):
    """One call of an operator.

    Attributes:
        op: The operator's name and overload in PyTorch, such as `add.Tensor`.
        args: The arguments by name: numbers, strings, `Ref`s and lists of these. A
            `dtype` is one of `DTYPES`.
        batch_dim: The dim of the result whose size grows with the batch, if any. For an
            operator with several results, this describes the first.
        place: The line of the user's code that made the call, for error messages. It is
            not stored in files.
        block: The name of the block whose code made the call, or "" outside blocks.
    """

    op: str
    args: Mapping[str, Any]
    batch_dim: int | None = None
    place: str = ""
    block: str = ""


class Input(NamedTuple):
    """The type and shape of a graph's argument. A size of None is any batch size."""

    dtype: str
    shape: tuple[int | None, ...]

    def __str__(self) -> str:
        sizes = ("batch" if size is None else str(size) for size in self.shape)
        return f"{self.dtype}[{', '.join(sizes)}]"


@dataclass(frozen=True, eq=False, repr=False)
class Graph:
    """A function of its inputs and of the model's tensors, as a list of operator calls.

    `updates` maps the name of each buffer that a call changes, such as a running mean,
    to a reference to the buffer's value after the call. The graph of a `Subgraph` has
    in `rounded` the positions of the outputs that a run in bf16 returns in that type.
    """

    inputs: Sequence[Input]
    constants: Sequence[NDArray[Any]]
    nodes: Sequence[Node]
    outputs: Sequence[Ref]
    updates: Mapping[str, Ref]
    rounded: tuple[int, ...] = ()

    def accepts(self, arrays: Sequence[Any]) -> bool:
        """Returns whether arrays fit the inputs, with one batch size for all."""
        pairs = list(zip(self.inputs, map(describe_array, arrays), strict=False))
        free = [given.shape[:1] for own, given in pairs if own.shape[:1] == (None,)]
        return len(arrays) == len(self.inputs) and all(
            given.dtype == own.dtype
            and given.shape
            in (own.shape, None in own.shape and free[0] + own.shape[1:])
            for own, given in pairs
        )


class TensorSpec(NamedTuple):
    """The description of one entry of PyTorch's `state_dict`.

    Attributes:
        shape: The shape, in PyTorch's layout.
        kind: One of `KINDS`. A `parameter` is trained and a `frozen` one is not. A call
            may update a `buffer`. A `constant` holds integers or booleans that never
            change.
        role: For a layer's `weight`, the key in `ROLES` that names its dims.
        aliases: The other names of a tensor that several layers share.
        value: The initial value of a tensor of integers or booleans. It is None for
            floats, whose values are kept with the weights.
        sharded_dim: The dim that tensor parallelism shards, if the model has a plan.
    """

    shape: tuple[int, ...]
    kind: str
    role: str = ""
    aliases: tuple[str, ...] = ()
    value: NDArray[Any] | None = None
    sharded_dim: int | None = None


@dataclass(frozen=True, eq=False, repr=False)
class GraphModel:
    """A model without its weights, whose `graphs` have the keys `train` and `eval`.

    `blocks` has the dotted names of its repeated layers, such as `model.layers.0`.
    With `has_built_in_layers`, a run in bf16 passes that type from block to block, and
    the loss of long rows gets factored logits. Both change the rounding, so a stored
    model keeps this setting.
    """

    name: str
    tensors: Mapping[str, TensorSpec]
    graphs: Mapping[str, Graph] = field(default_factory=dict)
    blocks: tuple[str, ...] = ()
    has_built_in_layers: bool = False

    @functools.cached_property
    def main_blocks(self) -> tuple[str, ...]:
        """The blocks of the list with the most values that holds nothing but blocks."""
        lists: dict[str, list[str]] = {}
        for block in self.blocks:
            lists.setdefault(block.rpartition(".")[0], []).append(block)
        sizes = Counter[tuple[str, ...]]()
        for path, names in lists.items():
            inside = self.list_shapes(path)
            keys = {name.partition(".")[0] for name in inside}
            is_whole = names == [f"{path}.{index}" for index in range(len(keys))]
            # While the blocks run one at a time, Diamond keeps them under the name
            # `blocks`, which nothing else in the model may then have.
            if is_whole and (path == BLOCKS or not self.list_shapes(BLOCKS)):
                sizes[*names,] = sum(math.prod(x[0]) for x in inside.values())
        return sizes.most_common(1)[0][0] if sizes else ()

    @functools.cached_property
    def other_tensors(self) -> tuple[str, ...]:
        """The names of the tensors outside the blocks."""
        prefixes = tuple(f"{block}." for block in self.blocks)
        return tuple(name for name in self.tensors if not name.startswith(prefixes))

    def locate_blocks(self) -> tuple[str, int]:
        """Returns the path and number of the main blocks, or else counts all blocks."""
        if main := self.main_blocks:
            return main[0].rpartition(".")[0].replace(".", "/"), len(main)
        return BLOCKS, len(self.blocks)

    def list_shapes(self, layer: str) -> dict[str, tuple[Any, ...]]:
        """Returns the shape and the role of a layer's tensors, by their names in it."""
        return {
            name.removeprefix(f"{layer}."): (spec.shape, spec.role)
            for name, spec in self.tensors.items()
            if name.startswith(f"{layer}.")
        }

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
    """Returns the `Input` that accepts exactly this array's type and shape."""
    dtype = jnp.result_type(array)
    name = "float" if jnp.issubdtype(dtype, jnp.floating) else dtype.name
    is_wide = name == "int32" or name not in DTYPES
    if is_wide:
        name = "int" if jnp.issubdtype(dtype, jnp.integer) else "complex"
    return Input(name, tuple(jnp.shape(array)))


def iter_refs(tree: Any) -> Iterator[Ref]:
    """Yields the references among a node's arguments."""
    return (leaf for leaf in jax.tree.leaves(tree) if isinstance(leaf, Ref))


def map_refs(function: Callable[[Ref], Any], value: Any) -> Any:
    """Returns a node's arguments with `function` applied to each reference."""
    if isinstance(value, dict):
        return {name: map_refs(function, x) for name, x in value.items()}
    if isinstance(value, list):
        return [map_refs(function, x) for x in value]
    return function(value) if isinstance(value, Ref) else value
