"""Replaces a traced model's attention masks with document and sliding-window masking.

A config does not tell for certain what a mask hides, since each family has its own code
for that. So each mask is computed for two rows at the full length. It is replaced only
if a token sees exactly the tokens of its own document so far, up to some window.
"""

import functools
from collections.abc import Callable, Sequence
from dataclasses import replace

import jax
import jax.numpy as jnp
import numpy as np

from diamond.runtime.extensions.external_models.graphs.graph import (
    Graph,
    GraphModel,
    Node,
    Ref,
    iter_refs,
    map_refs,
)
from diamond.runtime.extensions.external_models.graphs.interpreter import run_graph
from diamond.runtime.extensions.external_models.graphs.operators.attention import (
    CAUSAL_ATTENTION,
    MASKED_ATTENTION,
)
from diamond.runtime.extensions.external_models.imported.packing import NO_SEPARATOR

_TOKENS = Ref("input", 0)
# A mask of floats is added to the scores, and hides a key by a number below this.
_HIDING = -1e30


class UnknownMaskError(ValueError):
    """Documents and a window do not describe a mask."""


def trace_with_built_in_attention(trace: Callable[[], GraphModel]) -> GraphModel:
    """Calls `trace` for a model that packs its rows, and replaces what masks it can."""
    from diamond.runtime.extensions.external_models.graphs.torch_attention import (
        replace_attention,
    )

    with replace_attention():
        model = trace()
    try:
        return replace_masks(model)
    except UnknownMaskError:
        return trace()


def replace_masks(model: GraphModel) -> GraphModel:
    """Gives a model `causal_attention` for its masks, or raises `UnknownMaskError`."""
    # Both modes may have one graph, which must then remain one.
    convert = functools.cache(functools.partial(_convert_graph, model))
    return replace(model, graphs={mode: convert(x) for mode, x in model.graphs.items()})


def _convert_graph(model: GraphModel, graph: Graph) -> Graph:
    nodes = list(graph.nodes)
    calls = {at: node for at, node in enumerate(nodes) if node.op == MASKED_ATTENTION}
    find_window = functools.cache(functools.partial(_find_window, graph))

    def add(node: Node) -> Ref:
        nodes.append(node)
        return Ref("node", len(nodes) - 1)

    @functools.cache
    def add_number(number: int) -> Ref:
        return add(Node("scalar_tensor.default", {"s": number, "dtype": "int"}))

    negative = add(Node("lt.Scalar", {"x": _TOKENS, "other": 0}, batch_dim=0))
    marked = add(Node("eq.Scalar", {"x": _TOKENS, "other": NO_SEPARATOR}, batch_dim=0))
    ends = add(Node("bitwise_or.Tensor", {"x": negative, "other": marked}, batch_dim=0))
    windows = {at: find_window(node.args["mask"]) for at, node in calls.items()}
    # If all blocks have the same tensors, one of them may have to stand for all. Each
    # then gets its window as an input, in the place of its mask.
    are_alike = len({repr(model.list_shapes(x)) for x in model.main_blocks}) == 1
    for at, node in calls.items():
        args = {name: x for name, x in node.args.items() if name != "mask"}
        possible = sorted({*windows.values()}) if are_alike else [windows[at]]
        window = add_number(windows[at]) if len(possible) > 1 else windows[at]
        args |= {"ends": ends, "windows": possible, "window": window}
        nodes[at] = node._replace(op=CAUSAL_ATTENTION, args=args)
    count = len(graph.nodes)
    order = [*range(count, len(nodes)), *range(count)]
    return _keep_needed(replace(graph, nodes=nodes), order)


def _keep_needed(graph: Graph, order: Sequence[int]) -> Graph:
    """Returns the nodes on which the graph's results depend, in the given order."""
    needed = {*graph.outputs, *graph.updates.values()}
    for index in reversed(order):
        if Ref("node", index) in needed:
            needed.update(iter_refs(graph.nodes[index].args))
    kept = [index for index in order if Ref("node", index) in needed]
    moved = {Ref("node", old): Ref("node", new) for new, old in enumerate(kept)}
    rename = functools.partial(map_refs, lambda ref: moved.get(ref, ref))
    nodes = (graph.nodes[index] for index in kept)
    return replace(
        graph,
        nodes=[node._replace(args=rename(node.args)) for node in nodes],
        outputs=rename([*graph.outputs]),
        updates=rename(graph.updates),
    )


def _find_window(graph: Graph, mask: Ref) -> int:
    """Returns the window of a mask in tokens, or raises `UnknownMaskError`."""
    code = replace(graph, outputs=[mask], updates={})
    code = _keep_needed(code, range(len(code.nodes)))
    reads = iter_refs([mask, *(node.args for node in code.nodes)])
    if any(ref.kind == "tensor" for ref in reads):
        raise UnknownMaskError("it depends on the model's tensors")
    _, length = graph.inputs[0].shape
    assert length is not None

    @jax.jit
    def examine(tokens: jax.Array) -> tuple[jax.Array, jax.Array]:
        [values], _ = run_graph(code, [tokens], {})
        if values.shape != (len(tokens), 1, length, length):
            raise UnknownMaskError("it is not one square matrix for all heads")
        is_bool = values.dtype == bool
        is_visible = values[:, 0] if is_bool else values[:, 0] == 0
        is_hidden = ~is_visible if is_bool else values[:, 0] < _HIDING
        window = is_visible[0, -1].sum(dtype=int)
        ends = (tokens < 0).astype(int)
        documents = ends.cumsum(1) - ends
        distances = jnp.arange(length)[:, None] - jnp.arange(length)
        expected = documents[:, :, None] == documents[:, None, :]
        expected &= (distances >= 0) & (distances < window)
        return window, jnp.where(expected, is_visible, is_hidden).all()

    # The first row is one document. The second has several, and ends with padding.
    tokens = np.ones((2, length), np.int32)
    tokens[1, [length // 7, length // 3]] = -1
    tokens[1, -3:] = -1
    window, is_described = examine(tokens)
    if not (is_described and window):
        raise UnknownMaskError("it hides other tokens")
    return int(window)
