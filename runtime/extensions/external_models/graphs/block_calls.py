"""Runs a PyTorch graph by subgraphs, so its blocks can be scanned or rematerialized.

`subgraphs.py` cuts the graph. A chain of blocks goes to `apply_blocks`, as the blocks
of any Flax model do, and whatever the run has asked for then happens there.
"""

import contextlib
import functools
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.kernels.quantized_matmul.linear import (
    EightBitKernel,
    Kernel,
    StoredKernel,
)
from diamond.compiler.parallelism.layers.block_kinds import KindFunction, share_traces
from diamond.compiler.parallelism.layers.block_loop import (
    configure_loop,
    get_loop_settings,
    mark_block,
)
from diamond.compiler.parallelism.layers.remat import checkpoint_block
from diamond.runtime.core.models.adapters import WeightAdapter
from diamond.runtime.core.models.blocks import NoLoopError, apply_blocks
from diamond.runtime.core.models.eight_bit_layers import may_round_tensor
from diamond.runtime.core.models.layers import read_kernel
from diamond.runtime.extensions.external_models.graphs.graph import (
    Graph,
    GraphModel,
    Ref,
)
from diamond.runtime.extensions.external_models.graphs.interpreter import (
    GATHER,
    LowRank,
    replace_rows,
    run_graph,
)
from diamond.runtime.extensions.external_models.graphs.subgraphs import (
    Chain,
    Subgraph,
    cut_graph,
    list_subgraphs,
)


class _Kind(NamedTuple):
    """The static arguments of `run_graph`, which all blocks of one kind share."""

    graph: Graph
    axes: tuple[str, ...]
    learned: frozenset[int]


class _Operands(NamedTuple):
    """The other arguments of `run_graph`, with the inputs by their positions."""

    inputs: dict[int, Any]
    tensors: dict[str, Any]
    key: jax.Array
    indices: Any


class GraphCall:
    """One call of a `GraphModule`, with the values that its subgraphs have computed.

    `key` seeds the call's random draws.
    """

    def __init__(self, module: Any, inputs: Sequence[Any], key: jax.Array) -> None:
        self._module, self._key = module, key
        self._model: GraphModel = module.graph_model
        self._values = {Ref("input", index): x for index, x in enumerate(inputs)}

    def run(self, graph: Graph) -> list[Any]:
        """Returns the outputs of a graph, and updates the module's buffers."""
        steps, obstacle = cut_graph(self._model, graph)
        settings = get_loop_settings()
        if obstacle and (settings.make_feed or settings.replace_blocks):
            raise NoLoopError(obstacle)
        for step in list_subgraphs(steps) if settings.marks_blocks else steps:
            if isinstance(step, Chain):
                writes, outputs = step.subgraphs[-1].writes, self._run_chain(step)
            else:
                writes, outputs = step.writes, self._run_subgraph(step)
            self._values.update(zip(writes, outputs, strict=True))
        return outputs

    def _read(self, ref: Ref) -> Any:
        if ref.kind == "tensor":
            return self._read_tensors(self._module, "", [ref.key])[ref.key]
        return self._values[ref]

    def _read_tensors(self, layer: Any, block: str, names: Iterable[str]) -> Any:
        """Returns tensors by their names in `layer`, which holds those of `block`."""
        tensors = {}
        for name in names:
            spec = self._model.tensors[f"{block}.{name}" if block else name]
            if spec.kind == "constant":
                tensors[name] = spec.value
                continue
            path, _, last = name.rpartition(".")
            owner = find_attribute(layer, path)
            value: Any = read_kernel(getattr(owner, last))
            if block and may_round_tensor(name, spec.shape, spec.role):
                value = self._use_products(value)
            adapter = getattr(owner, "adapter", None)
            if spec.role and isinstance(adapter, WeightAdapter):
                value = LowRank(value, adapter.a[...], adapter.scale * adapter.b[...])
                if adapter.dropout and not self._module.deterministic:
                    value = value._replace(dropout=np.float32(adapter.dropout))
            elif last == "weight" and hasattr(owner, "token_rows"):
                value = replace_rows(value, owner.token_rows)
            tensors[name] = value
        return tensors

    def _use_products(self, kernel: StoredKernel) -> Kernel:
        """Returns the kernel of a block's linear layer, in the form of its product."""
        if self._module.products == "none" or self._module.deterministic:
            return kernel
        return EightBitKernel(kernel, self._module.products)

    def _update(self, layer: Any, updates: dict[str, Any]) -> None:
        for name, value in () if self._module.deterministic else updates.items():
            find_attribute(layer, name).set_value(value)

    def _run_subgraph(self, subgraph: Subgraph) -> list[Any]:
        """Runs code outside the blocks, or a block that belongs to no chain."""
        layer = find_attribute(self._module, subgraph.block)
        # The interpreter tells the run's precision from the tensors that it gets, so
        # code that reads none still gets those outside the blocks.
        names = subgraph.tensors + (() if subgraph.block else self._model.other_tensors)
        tensors = self._read_tensors(layer, subgraph.block, names)
        inputs = dict(enumerate(map(self._read, subgraph.reads)))
        # `remat = offload` moves what is saved to the host's memory. That is therefore
        # the block's activations, and not a mask that all blocks share.
        saved = {
            at: inputs.pop(at)
            for at in subgraph.learned
            if subgraph.reads[at].kind == "node"
        }
        kind = _Kind(subgraph.graph, self._module.pooled_axes, subgraph.learned)
        indices = np.array(subgraph.indices, np.int32)
        operands = _Operands(inputs, tensors, self._key, indices)
        remat = self._module.remat if subgraph.block else "none"
        scope, names = contextlib.nullcontext(), self._model.main_blocks
        keeps_call = False
        if get_loop_settings().marks_blocks and subgraph.block in names:
            scope, remat = mark_block(names.index(subgraph.block)), "none"
            # Of several results, some may be no activations, and need not cross a cut.
            # Only the block's own operations show that.
            keeps_call = len(subgraph.writes) == 1
        # A shared trace would hide the calls of `gather_batch` from the compiler.
        gathers = any(node.op.startswith(GATHER) for node in subgraph.graph.nodes)
        run = checkpoint_block(functools.partial(_run_kind, kind, operands), remat)
        if subgraph.block and not gathers:
            run = functools.partial(_share_kinds(remat, keeps_call), kind, operands)
        with scope:
            outputs, updates = run(saved)
        self._update(layer, updates)
        return list(outputs)

    def _run_chain(self, chain: Chain) -> list[Any]:
        """Runs the blocks of a chain, and returns the outputs of the last one."""
        subgraphs, remat = chain.subgraphs, self._module.remat
        graphs, index = [subgraph.graph for subgraph in subgraphs], 0
        settings = get_loop_settings()

        def choose(options: Sequence[Hashable], use: Callable[[Any], Any]) -> Any:
            known = settings.block_kind
            return _choose(index if known is None else known, options, use)

        def wrap(own_index: Any, apply_block: Callable[[Any], Any], x: Any) -> Any:
            nonlocal index
            index = own_index
            return apply_block(x)

        def call(layer: Any, x: list[Any]) -> list[Any]:
            def compute(graph: Graph) -> Any:
                first = graphs.index(graph)
                subgraph, carried = subgraphs[first], chain.carried[first]
                # Blocks of the other kind never get here, but need an entry each.
                alike = [one if one.graph is graph else subgraph for one in subgraphs]
                # Blocks may differ in their further inputs. For example, some attend
                # within a window, and get another mask than the rest.
                inputs = {
                    at: x[carried.index(at)]
                    if at in carried
                    else choose([each.reads[at] for each in alike], self._read)
                    for at in range(len(subgraph.reads))
                }
                indices = jnp.asarray(np.array([p.indices for p in alike], "i4"))[index]
                tensors = self._read_tensors(layer, subgraph.block, subgraph.tensors)
                kind = _Kind(graph, self._module.pooled_axes, subgraph.learned)
                operands = _Operands(inputs, tensors, self._key, indices)
                return _run_kind(kind, operands, {})

            outputs, updates = choose(graphs, compute)
            self._update(layer, updates)
            return list(outputs)

        layers = [find_attribute(self._module, each.block) for each in subgraphs]
        x = [self._read(subgraphs[0].reads[at]) for at in chain.carried[0]]
        # Without `remat`, a loop would save the activations of both kinds for each
        # block.
        is_enabled = settings.is_enabled and (len(set(graphs)) == 1 or remat != "none")
        own = settings._replace(is_enabled=is_enabled, block_kinds=_list_kinds(chain))
        with configure_loop(own):
            return list(apply_blocks(self._module, layers, call, x, remat, wrap))


def _list_kinds(chain: Chain) -> tuple[int, ...]:
    """Returns for each block the first one with its graph and its further inputs."""
    forms = [
        (x.graph, [ref for at, ref in enumerate(x.reads) if at not in carried])
        for x, carried in zip(chain.subgraphs, chain.carried, strict=True)
    ]
    return tuple(map(forms.index, forms))


def _run_kind(kind: _Kind, operands: _Operands, saved: dict[int, Any]) -> Any:
    inputs = operands.inputs | saved
    return run_graph(
        kind.graph,
        [inputs[at] for at in range(len(inputs))],
        operands.tensors,
        operands.key,
        kind.axes,
        operands.indices,
        kind.learned,
    )


# A module is built anew in each trace of its loss, so the functions are kept here.
@functools.cache
def _share_kinds(remat: str, keeps_calls: bool) -> KindFunction:
    return share_traces(_run_kind, remat, keeps_calls=keeps_calls)


def find_attribute(layer: Any, name: str) -> Any:
    """Returns what a dotted name leads to. The empty name leads to `layer` itself."""
    return functools.reduce(getattr, name.split(".") if name else (), layer)


def _choose(index: Any, options: Sequence[Hashable], use: Callable[[Any], Any]) -> Any:
    """Returns `use(options[index])`, for an index that may be traced."""
    if isinstance(index, int):
        return use(options[index])
    distinct = list(dict.fromkeys(options))
    if len(distinct) == 1:
        return use(distinct[0])
    branches = [functools.partial(use, option) for option in distinct]
    if len({str(jax.eval_shape(branch)) for branch in branches}) > 1:
        raise NoLoopError("their arguments or results differ in type or shape")
    which = jnp.asarray([distinct.index(option) for option in options])[index]
    return jax.lax.switch(which, branches)
