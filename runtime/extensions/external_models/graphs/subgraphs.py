"""Splits a PyTorch graph into *subgraphs*, for each block and for the code between.

A model's *blocks* are its repeated layers, and each node of a graph names the block
whose code made it. As a function of its own, a block can be recomputed in the backward
pass. A block's subgraph names its tensors relative to the block, so blocks that compute
the same function share one graph, which JAX traces only once.

A *chain* is a call of all blocks of one list in turn, each on the results of the one
before. Only a chain can run as a loop, or as a pipeline on the mesh engine. Stages on
hosts of their own need none.
"""

import functools
import itertools
import weakref
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from diamond.dsl.legality.parallelism.pipeline_module import HostObstacle, allows_hosts
from diamond.runtime.extensions.external_models.graphs.graph import (
    Graph,
    GraphModel,
    Node,
    Ref,
    iter_refs,
    map_refs,
)

# A loop holds the code and the activations of each kind of block at once. Two kinds
# cover the models whose blocks alternate, such as between two ways to encode positions.
MAX_KINDS = 2


class Subgraph(NamedTuple):
    """Consecutive nodes of a graph, as a graph of their own.

    Attributes:
        graph: The nodes. Its `inputs` are left empty, since `reads` lists them.
        block: The name of the block, or "" for code outside the blocks.
        tensors: The tensors that `graph` reads or updates, by their names in it.
        reads: The values of the whole graph that are the subgraph's inputs.
        writes: The values of the whole graph that are the subgraph's outputs.
        indices: The index of each node in the whole graph, which seeds its draws.
        learned: The positions of the inputs that depend on parameters.
    """

    graph: Graph
    block: str
    tensors: tuple[str, ...]
    reads: tuple[Ref, ...]
    writes: tuple[Ref, ...]
    indices: tuple[int, ...]
    learned: frozenset[int]


class Chain(NamedTuple):
    """A call of all blocks of the model's main list.

    Attributes:
        subgraphs: One subgraph for each block.
        carried: For each of them, the positions of the inputs that the block before has
            computed. Its other inputs, such as a mask, are computed before the chain.
    """

    subgraphs: Sequence[Subgraph]
    carried: Sequence[tuple[int, ...]]


class CutGraph(NamedTuple):
    """A graph as its `steps`. `obstacle` says why its blocks are no chain, if so."""

    steps: Sequence[Subgraph | Chain]
    obstacle: str


# JAX caches traces by the identity of a graph, so each graph must be cut only once.
_cuts = weakref.WeakKeyDictionary[Graph, CutGraph]()


def cut_graph(model: GraphModel, graph: Graph) -> CutGraph:
    """Cuts one of a model's graphs. The last step returns that graph's outputs."""
    if graph not in _cuts:
        try:
            _cuts[graph] = _find_steps(model, graph)
        except RecursionError:  # A stored graph is not trusted.
            raise ValueError("the graph computes a size in too many steps") from None
    return _cuts[graph]


def list_subgraphs(steps: Sequence[Subgraph | Chain]) -> list[Subgraph]:
    """Returns the steps of a graph, with each chain replaced by its subgraphs."""
    return [y for x in steps for y in (x.subgraphs if isinstance(x, Chain) else [x])]


def _find_steps(model: GraphModel, graph: Graph) -> CutGraph:
    subgraphs, names = cut_subgraphs(model, graph), model.main_blocks
    if model.has_built_in_layers:
        subgraphs = _round_stream(subgraphs, names)
    steps: list[Subgraph | Chain] = []
    rest = subgraphs
    while rest:
        if not names or rest[0].block not in names:
            step, *rest = rest
            steps.append(step)
            continue
        blocks, rest = rest[: len(names)], rest[len(names) :]
        try:
            steps.append(_link_chain(model, blocks, rest))
        except ValueError as error:
            return CutGraph(subgraphs, str(error))
    if len(steps) == len(subgraphs):
        return CutGraph(subgraphs, HostObstacle.NO_LIST)
    return CutGraph(steps, "")


def _round_stream(subgraphs: list[Subgraph], names: Sequence[str]) -> list[Subgraph]:
    """Marks the activations that enter or leave the named blocks as `rounded`.

    What depends on no parameter, such as the angles of positions, stays exact.
    """
    blocks = [subgraph for subgraph in subgraphs if subgraph.block in names]
    learned = {subgraph.reads[at] for subgraph in subgraphs for at in subgraph.learned}
    # Equal blocks must get equal types, or they could not run as a loop. That fails if
    # the first takes plain data in the place where the others take an activation.
    if len({(x.graph, x.learned) for x in blocks}) > len({x.graph for x in blocks}):
        return subgraphs
    stream = learned & {ref for x in blocks for ref in x.reads + x.writes}
    replace_once = functools.cache(replace)  # Equal blocks must keep sharing a graph.

    def mark(subgraph: Subgraph) -> Subgraph:
        positions = (at for at, ref in enumerate(subgraph.writes) if ref in stream)
        return subgraph._replace(
            graph=replace_once(subgraph.graph, rounded=tuple(positions))
        )

    return [*map(mark, subgraphs[:-1]), subgraphs[-1]]


def _link_chain(
    model: GraphModel, subgraphs: Sequence[Subgraph], later: Sequence[Subgraph]
) -> Chain:
    """Returns the subgraphs as a chain, or raises `ValueError` with the reason.

    `later` has all subgraphs that follow them in the graph.
    """
    names = model.main_blocks
    if tuple(subgraph.block for subgraph in subgraphs) != names:
        raise ValueError("the model does not call them once each, in their order")
    for subgraph in subgraphs:
        if model.list_shapes(subgraph.block) != model.list_shapes(names[0]):
            raise ValueError(f"`{subgraph.block}` has other tensors than `{names[0]}`")
    computed = {ref for subgraph in subgraphs for ref in subgraph.writes}
    carried: dict[Graph, tuple[int, ...]] = {}
    for before, subgraph in itertools.pairwise(subgraphs):
        if computed.intersection(subgraph.reads) != set(before.writes):
            raise ValueError(
                f"`{subgraph.block}` does not read just the block before it"
            )
        positions = tuple(map(subgraph.reads.index, before.writes))
        if carried.setdefault(subgraph.graph, positions) != positions:
            raise ValueError(f"`{subgraph.block}` takes its input in another place")
    # A chain returns only the last block's results. Some heads, such as those for
    # segmentation, also read what earlier blocks have computed.
    needed = {ref for subgraph in later for ref in subgraph.reads}
    for subgraph in subgraphs[:-1]:
        if not needed.isdisjoint(subgraph.writes):
            raise ValueError(
                f"the code after them reads the output of `{subgraph.block}`"
            )
    # If no later block is of the first one's kind, its input is what has been learned.
    carried.setdefault(subgraphs[0].graph, tuple(sorted(subgraphs[0].learned)))
    if len(carried) > MAX_KINDS:
        raise ValueError(f"they compute {len(carried)} different functions")
    forms = {
        (len(carried[x.graph]), len(x.writes), *x.graph.updates) for x in subgraphs
    }
    if len(forms) > 1 or len(subgraphs[0].writes) != len(carried[subgraphs[0].graph]):
        raise ValueError("they differ in what they take, return or update")
    # A stage would compute the further inputs of a chain by itself, and so would hold
    # a table with a part for each block, which can be most of a model.
    sides = {
        frozenset(x.reads[at] for at in x.learned.difference(carried[x.graph]))
        for x in subgraphs
    }
    if len(sides) > MAX_KINDS or len(sides) == len(subgraphs):
        raise ValueError("each gets values of its own that depend on parameters")
    return Chain(subgraphs, [carried[subgraph.graph] for subgraph in subgraphs])


def cut_subgraphs(model: GraphModel, graph: Graph) -> list[Subgraph]:
    """Returns a graph's subgraphs in order. The last one is outside the blocks."""
    spans = _list_spans(model, graph)
    span_of = {index: at for at, (_, indices) in enumerate(spans) for index in indices}
    updates: list[dict[str, Ref]] = [{} for _ in spans]
    for name, ref in graph.updates.items():
        at = span_of.get(ref.key, -1) if ref.kind == "node" else -1
        is_own = not spans[at][0] or name.startswith(f"{spans[at][0]}.")
        updates[at if is_own else -1][name] = ref
    learned = {
        Ref("tensor", name)
        for name, spec in model.tensors.items()
        if spec.kind in ("parameter", "frozen")
    }
    for index, node in enumerate(graph.nodes):
        refs: list[Ref] = []
        map_refs(refs.append, node.args)
        if not learned.isdisjoint(refs):
            learned.add(Ref("node", index))
    # The subgraphs are cut from the last to the first, since a subgraph must return
    # what the later ones read.
    subgraphs: list[Subgraph] = []
    needed: set[Ref] = set()
    graphs: dict[Any, Graph] = {}
    for (block, indices), changes in zip(spans[::-1], updates[::-1], strict=True):
        own = [Ref("node", index) for index in indices]
        writes = [ref for ref in own if ref in needed] if subgraphs else graph.outputs
        subgraph = _make_subgraph(model, graph, block, own, writes, changes)
        code = subgraph.graph
        form = repr(([node[:3] for node in code.nodes], code.outputs, code.updates))
        constants = [(x.dtype, x.shape, x.tobytes()) for x in code.constants]
        positions = (at for at, ref in enumerate(subgraph.reads) if ref in learned)
        code = graphs.setdefault((form, *constants), code)
        subgraphs.append(subgraph._replace(graph=code, learned=frozenset(positions)))
        needed.update(subgraph.reads)
    return subgraphs[::-1]


def _list_spans(model: GraphModel, graph: Graph) -> list[tuple[str, list[int]]]:
    """Returns the block and the indices of the nodes of each subgraph."""
    nodes, order = graph.nodes, {name: at for at, name in enumerate(model.blocks)}
    indices = (index for index, node in enumerate(nodes) if not _is_size(node))
    spans: list[tuple[str, list[int]]] = []
    glue: list[str] = []
    for block, group in itertools.groupby(indices, lambda index: nodes[index].block):
        span = list(group)
        # In `x = x + block(x)`, the sum is computed outside the block. Such *glue*
        # between two blocks of a list becomes part of the earlier block. So do the same
        # operators after the last block.
        if not block and spans and glue == [nodes[i].op for i in span[: len(glue)]]:
            spans[-1][1].extend(span[: len(glue)])
            span = span[len(glue) :]
        elif block and len(spans) > 1 and not spans[-1][0]:
            before = spans[-2][0]
            is_sibling = before.rpartition(".")[0] == block.rpartition(".")[0]
            if is_sibling and order[before] <= order[block]:
                _hoist_arguments(nodes, spans)
                glue = [nodes[index].op for index in spans[-1][1]]
                spans[-2][1].extend(spans.pop()[1])
        if spans and spans[-1][0] == block:
            spans[-1][1].extend(span)
        elif span:
            spans.append((block, span))
    return spans if spans and not spans[-1][0] else [*spans, ("", [])]


def _hoist_arguments(nodes: Sequence[Node], spans: list[tuple[str, list[int]]]) -> None:
    """Moves the last span's nodes that are no glue before the blocks that precede it.

    Such code prepares an argument, as in `block(x, extras[i])`. As a part of the block
    before, it would make all blocks differ, and all of `extras` would cross each cut.
    """
    outside = [at for at, (block, _) in enumerate(spans[:-1]) if not block]
    if not outside:
        return
    span, target = spans[-1][1], spans[outside[-1]][1]
    reads = {
        index: {x.key for x in iter_refs(nodes[index].args) if x.kind == "node"}
        for index in span
    }
    # Glue is what depends on those blocks, with all else in the span that it needs.
    fixed = set(range(spans[outside[-1] + 1][1][0], span[-1])).difference(target, span)
    while glue := [i for i in span if i not in fixed and reads[i] & fixed]:
        fixed.update(glue)
        for index in reversed(span):
            fixed |= reads[index] & reads.keys() if index in fixed else set()
    target += (index for index in span if index not in fixed)
    span[:] = (index for index in span if index in fixed)


def _is_size(node: Node) -> bool:
    """Returns whether a node computes a size, which is a number and not an array."""
    return node.op.startswith(("sym_", "size_"))


def _make_subgraph(
    model: GraphModel,
    graph: Graph,
    block: str,
    own: Sequence[Ref],
    writes: Sequence[Ref],
    updates: dict[str, Ref],
) -> Subgraph:
    """Copies the nodes `own` of `graph` into a subgraph, and renumbers references."""
    prefix = block and f"{block}."
    nodes: list[Node] = []
    indices, reads, constants = list[int](), list[Ref](), list[Any]()
    renamed: dict[Ref, Ref] = {}

    def copy(ref: Ref) -> None:
        node = graph.nodes[ref.key]
        nodes.append(node._replace(args=map_refs(rename, node.args)))
        indices.append(ref.key)
        renamed[ref] = Ref("node", len(nodes) - 1)

    def rename(ref: Ref) -> Ref:
        if ref in renamed:
            return renamed[ref]
        is_variable = ref.kind == "tensor" and model.tensors[ref.key].kind != "constant"
        # A size would become an array on its way between subgraphs, and could then not
        # be used in a shape. So each subgraph computes the sizes that it needs.
        if ref.kind == "node" and _is_size(graph.nodes[ref.key]):
            copy(ref)
        elif is_variable and ref.key.startswith(prefix):
            renamed[ref] = Ref("tensor", ref.key.removeprefix(prefix))
        elif ref.kind == "constant":
            renamed[ref] = Ref("constant", len(constants))
            constants.append(graph.constants[ref.key])
        else:
            renamed[ref] = Ref("input", len(reads))
            reads.append(ref)
        return renamed[ref]

    for ref in own:
        copy(ref)
    outputs = [rename(ref) for ref in writes]
    changes = {rename(Ref("tensor", k)).key: rename(x) for k, x in updates.items()}
    tensors = tuple(ref.key for ref in renamed.values() if ref.kind == "tensor")
    code = Graph((), constants, nodes, outputs, changes)
    return Subgraph(
        code, block, tensors, (*reads,), (*writes,), (*indices,), frozenset()
    )


def describe_blocks(model: GraphModel) -> dict[str, Any]:
    """Returns what an import stores of the blocks, so that `check` reads no graph.

    `layers` has the paths in any block that LoRA can adapt, and `arrays` is the number
    of arrays that a block passes to the next.
    """
    path, count = model.locate_blocks()
    layers = [
        name.removesuffix("weight").replace(".", "/")
        for block in model.main_blocks
        for name, (_, role) in model.list_shapes(block).items()
        if role in ("matrix", "transposed")
    ]
    steps = cut_graph(model, model.graphs["train"]).steps
    arrays = sum(len(step.carried[0]) for step in steps if isinstance(step, Chain))
    return {
        "count": count,
        "path": path,
        "obstacle": find_stage_obstacle(model),
        "layers": [*dict.fromkeys(layers)],
        "arrays": arrays,
    }


def describe_cuts(model: GraphModel) -> str:
    """Returns a sentence on whether and where a model can be cut into stages."""
    obstacle = find_stage_obstacle(model)
    if not allows_hosts(obstacle):
        return f"it cannot be cut into stages, since {obstacle}"
    count = len(model.main_blocks)
    text = f"it can be cut into stages between any two of its {count} blocks"
    return text + ", under `launch --engine actors` or `serve`" * bool(obstacle)


def find_stage_obstacle(model: GraphModel) -> str:
    """Returns why one of a stored model's blocks cannot stand for all, or else "".

    A pipeline on the mesh engine and `offload = parameters` need that. The reasons that
    also rule out stages on hosts of their own come first (`allows_hosts`).
    """
    train, names = model.graphs["train"], model.main_blocks
    if train.updates:
        return HostObstacle.UPDATES
    subgraphs = list_subgraphs(cut_graph(model, train).steps)
    called = [subgraph.block for subgraph in subgraphs if subgraph.block in names]
    for before, block in itertools.pairwise(called):
        if names.index(block) < names.index(before):
            return HostObstacle.BACKWARDS.format(before, block)
    for graph in model.graphs.values():
        steps, obstacle = cut_graph(model, graph)
        if obstacle:
            return obstacle
        for chain in (step for step in steps if isinstance(step, Chain)):
            pairs = zip(chain.subgraphs, chain.carried, strict=True)
            if any(subgraph.learned.difference(carried) for subgraph, carried in pairs):
                return "beside their input, they get values that depend on parameters"
    return ""
