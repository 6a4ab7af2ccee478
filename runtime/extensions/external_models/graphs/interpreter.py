"""Runs the graph of a PyTorch model in JAX, node by node.

Each node names an operator, whose *row* in the table of `operators/` is a JAX function.
This module, the *interpreter*, calls those functions in a loop. The loop runs only
while JAX traces, so it costs nothing in the compiled program. Around each call, the
interpreter chooses the precision, supplies random numbers, and applies LoRA adapters.

A batch may be split over devices. `axes` names the axes of the device mesh over which
batch statistics are then *pooled*, or averaged, so that batch normalization sees the
examples of all those devices.
"""

import functools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.kernels.quantized_matmul.linear import (
    EightBitKernel,
    Kernel,
    widen,
)
from diamond.compiler.kernels.quantized_matmul.packing import Packed
from diamond.compiler.step.model_variables import is_float
from diamond.compiler.step.task import gather_batch
from diamond.runtime.core.models.example_keys import make_shared_key
from diamond.runtime.extensions.external_models.graphs.graph import (
    Graph,
    Node,
    Ref,
    iter_refs,
)
from diamond.runtime.extensions.external_models.graphs.operators.table import (
    OPERATORS,
    PRODUCTS,
    find_row,
    list_arguments,
)

# The buffers of PyTorch's normalizations. The step combines any other by its role.
STATISTICS = "running_mean", "running_var", "num_batches_tracked"
# A graph file is not trusted, so an operator's result is limited to this many elements
# for the batch of all devices, and to `MAX_RANK` dims.
MAX_VALUES = 2**40
MAX_RANK = 16
# This operator stands for `diamond.gather_batch`. Only tracing needs its argument
# `parts`.
GATHER = "gather_batch"
OPERATORS[GATHER] = lambda x, parts: gather_batch(x)
# These operators take one argument in any form of `Kernel`. All others get it widened.
_KERNELS = {"linear": "weight", "expert_linear": "weight", "addmm": "mat2"}


class LowRank(NamedTuple):
    """A weight with a LoRA adapter, which stands for `weight + b @ a`.

    `dropout` is the share of a linear layer's inputs that the adapter does not get.
    """

    weight: Kernel
    a: jax.Array
    b: jax.Array
    dropout: Any = None


def replace_rows(table: jax.Array, rows: Any) -> LowRank:
    """Returns a table with its `token_rows`, as an update with one rank for each."""
    tokens = jnp.array(rows.tokens)
    choice = jax.nn.one_hot(tokens, len(table), dtype=table.dtype, axis=0)
    return LowRank(table, rows[...] - table[tokens], choice)


def _bypass_for_gathers(jitted: Any) -> Any:
    """Makes a graph that gathers the batch run outside of `jit`.

    The compiler swaps the function behind `gather_batch` from one trace of a loss to
    the next, and collects its arguments. A cached trace would hide the calls from it.
    """

    @functools.wraps(jitted)
    def run(graph: Graph, inputs: Any, tensors: Any, *args: Any, **kwargs: Any) -> Any:
        if not any(node.op.startswith(GATHER) for node in graph.nodes):
            return jitted(graph, inputs, tensors, *args, **kwargs)
        inputs, tensors = jax.tree.map(jnp.asarray, (inputs, tensors))
        return jitted.__wrapped__(graph, inputs, tensors, *args, **kwargs)

    vars(run)["eval_shape"] = jitted.eval_shape
    return run


# `jit` caches the trace, so the graph is traced once for shape checks, planning and
# compilation. Tracing also allocates no arrays, so an oversized result is refused
# before it takes any memory.
@_bypass_for_gathers
@functools.partial(jax.jit, static_argnames=("graph", "axes", "learned"), inline=True)
def run_graph(
    graph: Graph,
    inputs: Sequence[Any],
    tensors: Mapping[str, Any],
    key: jax.Array | None = None,
    axes: tuple[str, ...] = (),
    indices: Any = None,
    learned: frozenset[int] = frozenset(),
) -> tuple[list[Any], dict[str, Any]]:
    """Returns a graph's outputs, and the new values of buffers.

    Those among `STATISTICS` are pooled over `axes`. `indices` and `learned` are those
    of a `Subgraph`, if the graph is part of another.

    Raises:
        ValueError: If an operator refuses its arguments, or a result is too large.
    """
    frame = _Frame(graph, inputs, tensors, key, axes)
    frame.indices = range(len(graph.nodes)) if indices is None else indices
    frame.add_learned(Ref("input", position) for position in learned)
    for index, node in enumerate(graph.nodes):
        try:
            frame.run(index, node)
        except Exception as error:  # A stored graph may pass anything to any row.
            place = node.place or f"at node {index} of the graph"
            if isinstance(error, OverflowError):
                place += ", since `int64` has 32 bits unless `precision = fp64`"
            raise ValueError(f"`{node.op}` fails {place}: {error}") from error
    updates = {}
    for name, ref in graph.updates.items():
        value, old = jax.lax.stop_gradient(jnp.asarray(frame.read(ref))), tensors[name]
        if value.shape != old.shape:
            raise ValueError(f"the graph changes the shape of the buffer `{name}`")
        is_statistic = name.rpartition(".")[2] in STATISTICS
        if axes and is_statistic and is_float(value) and ref not in frame.pooled:
            value = jax.lax.pmean(value, axes)
        updates[name] = value.astype(old.dtype)
    rounded = graph.rounded if frame.has_bf16 else ()
    outputs = [
        frame.read(ref, jnp.bfloat16 if at in rounded else None)
        for at, ref in enumerate(graph.outputs)
    ]
    return jax.tree.map(jnp.asarray, outputs), updates


class _Frame:
    """The values that one run of a graph has computed so far.

    `pooled` holds the results that are already averaged over the devices. `indices` has
    the number by which each node seeds its random draws.
    """

    indices: Any

    def __init__(
        self, graph: Graph, inputs: Any, tensors: Any, key: Any, axes: tuple[str, ...]
    ) -> None:
        dtypes = {x.dtype.name for x in jax.tree.leaves((inputs, tensors))}
        self._float = jnp.dtype("float64" if "float64" in dtypes else "float32")
        self._key, self._axes = key, axes
        self._values = {"input": inputs, "tensor": tensors, "node": []}
        self._values["constant"] = [jnp.asarray(x) for x in graph.constants]
        # In a run with bf16 precision, the weights arrive as bf16. This set holds those
        # weights and every value that is computed from them. A matrix product runs in
        # bf16 only if it has such an operand. A product that involves no weight, such
        # as the one that computes the angles of rotary position embeddings, keeps its
        # full precision.
        self._learned = {
            Ref("tensor", name)
            for name, x in tensors.items()
            if (x.weight if isinstance(x, LowRank) else x).dtype == jnp.bfloat16
        }
        self.has_bf16 = bool(self._learned)
        self.pooled: set[Ref] = set()

    def add_learned(self, refs: Iterable[Ref]) -> None:
        """Declares that inputs were computed from weights of the tensors' type."""
        self._learned.update(refs if self.has_bf16 else ())

    def read(self, value: Any, dtype: Any = None) -> Any:
        """Resolves an argument to its value, and casts floats to `dtype`.

        Without `dtype`, floats are fp32, or fp64 if an input or a tensor is.
        """
        if isinstance(value, Ref):
            value = self._values[value.kind][value.key]
        if isinstance(value, LowRank):
            value = widen(value.weight) + jnp.tensordot(value.b, value.a, 1)
        if isinstance(value, list | tuple):
            return [self.read(x, dtype) for x in value]
        if hasattr(value, "dtype") and is_float(value):
            return widen(value.astype(dtype or self._float))
        return value

    def run(self, index: int, node: Node) -> None:
        """Computes the next node."""
        row: Any = find_row(node.op)
        name, ref = node.op.partition(".")[0], Ref("node", index)
        if not self._learned.isdisjoint(iter_refs(node.args)):
            self._learned.add(ref)
        # As under PyTorch's autocast, only matrix products, convolutions and attention
        # run in bf16.
        dtype = jnp.bfloat16 if name in PRODUCTS and ref in self._learned else None
        args = {
            key: self.read(x, None if key == "attn_mask" else dtype)
            for key, x in node.args.items()
        }
        if name == "getitem":
            self.pooled |= {ref} if node.args["x"] in self.pooled else set()
        elif any(isinstance(args.get(key), list | str) for key in ("x", "other")):
            # A graph file is not trusted, and could pass a list or a string as an
            # operand. Python would multiply that by repeating it, which could exhaust
            # memory.
            raise ValueError("it takes a tensor or a number")
        if (word := args.get("dtype")) is not None:
            wide = {"float": self._float, "int": int, "complex": complex}
            args["dtype"] = jnp.result_type(wide.get(word, word))
        wanted = list_arguments(row)
        if "draw" in wanted:
            args["draw"] = self._make_draw(index, node.batch_dim)
        if "axes" in wanted:
            # PyTorch computes instance norm by reshaping `[N, C, ...]` to
            # `[1, N * C, ...]` and applying batch norm, so a `batch_dim` of 1 reveals
            # it. Its statistics belong to single examples, and are not pooled.
            is_pooled = node.batch_dim not in (None, 1)
            args["axes"] = self._axes if is_pooled else ()
            self.pooled |= {ref} if is_pooled else set()
        result = self._call(row, node, args, dtype or self._float)
        for leaf in jax.tree.leaves(result):
            shape = (abs(leaf),) if isinstance(leaf, int) else jnp.shape(leaf)
            if math.prod(shape) > MAX_VALUES or len(shape) > MAX_RANK:
                raise ValueError(f"a result of shape {shape} is too large")
        self._values["node"].append(result)

    def _call(self, row: Any, node: Node, args: dict[str, Any], dtype: Any) -> Any:
        """Calls an operator, without widening its kernel or merging an adapter."""
        name = node.op.partition(".")[0]
        ref = node.args.get("weight" if name == "embedding" else _KERNELS.get(name, ""))
        weight = self._values[ref.kind][ref.key] if isinstance(ref, Ref) else None
        if isinstance(weight, Packed | EightBitKernel) and name in _KERNELS:
            return row(**args | {_KERNELS[name]: weight.astype(dtype)})
        if not isinstance(weight, LowRank):
            return row(**args)
        # The input is multiplied by one factor and then by the other. Forming `b @ a`
        # first would need a gradient as large as the whole weight.
        base = weight.weight.astype(dtype)
        a, b = self.read([weight.a, weight.b], dtype)
        if name == "embedding":
            base = widen(base)
            return row(**args | {"weight": base}) + row(**args | {"weight": b}) @ a
        x = args.get("mat1" if name == "addmm" else "x", 0)
        has_dropout = weight.dropout is not None
        if has_dropout:
            draw = self._make_draw(len(self._values["node"]), node.batch_dim)
            is_kept = draw(jax.random.uniform, jnp.shape(x)) >= weight.dropout
            x = jnp.where(is_kept, x / (1 - weight.dropout).astype(dtype), 0)
        if name == "linear":
            return row(**args | {"weight": base}) + x @ a.T @ b.T
        if name == "addmm" and (
            has_dropout or isinstance(base, Packed | EightBitKernel)
        ):
            return row(**args | {"mat2": base}) + args["alpha"] * x @ b @ a
        return row(**args)

    def _make_draw(self, index: int, batch_dim: int | None) -> Callable[..., Any]:
        """Returns the function by which the node at `index` draws random numbers.

        Diamond's random keys (`models/example_keys.py`) take the first dim of a random
        array for the examples, and seed each example by its index in the whole batch.
        An example thus gets the same numbers however the batch is split over devices.
        So the numbers are drawn with the batch dim first, and that dim is then moved to
        `batch_dim`. A draw without a batch dim is the same for all examples.
        """
        key = None

        def draw(sample: Callable[..., Any], shape: Sequence[int]) -> Any:
            nonlocal key
            if self._key is None:
                raise ValueError("only the loss of a PyTorch module may draw numbers")
            old = self._key if key is None else key
            key = jax.random.fold_in(old, self.indices[index])
            if batch_dim is None:
                return sample(make_shared_key(key), tuple(shape))
            sizes = list(shape)
            drawn = sample(key, (sizes.pop(batch_dim), *sizes))
            return jnp.moveaxis(drawn, 0, batch_dim)

        return draw
