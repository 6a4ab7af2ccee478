"""Sorts the graph nodes before a model's first block, so imports are deterministic.

Several families prepare their positions in a loop over a `set` of strings, whose order
differs from one Python process to the next. Two imports of one download would then
write different graphs, and so have different digests.
"""

from dataclasses import replace

from diamond.runtime.extensions.external_models.graphs.graph import (
    Graph,
    Ref,
    iter_refs,
    map_refs,
)


def sort_first_nodes(graph: Graph) -> Graph:
    """Puts the nodes before the first block in the order in which they are needed."""
    nodes = graph.nodes
    first = next((index for index, node in enumerate(nodes) if node.block), 0)
    moved: dict[Ref, Ref] = {}
    # This search places each node after those that it reads, and drops unread ones.
    later = [Ref("node", index) for index in range(first, len(nodes))]
    roots = [node.args for node in nodes[first:]], graph.outputs, graph.updates
    stack = [x for x in iter_refs(roots) if x.kind == "node" and x.key < first][::-1]
    while stack:
        reads = iter_refs(nodes[stack[-1].key].args)
        if missing := [x for x in reads if x.kind == "node" and x not in moved]:
            stack += missing
        else:
            moved.setdefault(stack.pop(), Ref("node", len(moved)))
    moved |= {ref: Ref("node", index) for index, ref in enumerate(later, len(moved))}
    old = [[nodes[x.key].args for x in moved], [*graph.outputs], graph.updates]
    args, outputs, updates = map_refs(lambda ref: moved.get(ref, ref), old)
    nodes = [nodes[x.key]._replace(args=args[new.key]) for x, new in moved.items()]
    return replace(graph, nodes=nodes, outputs=outputs, updates=updates)
