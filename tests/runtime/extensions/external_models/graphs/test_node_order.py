"""A graph does not depend on the order in which a model has prepared its positions."""

from diamond.runtime.extensions.external_models.graphs.graph import Graph, Node, Ref
from diamond.runtime.extensions.external_models.graphs.node_order import (
    sort_first_nodes,
)


def make_graph(*names):
    nodes, ends = [], {}
    for name in names:
        nodes.append(Node("neg", {"x": Ref("input", 0)}))
        nodes.append(Node(name, {"x": Ref("node", len(nodes) - 1)}))
        ends[name] = Ref("node", len(nodes) - 1)
    nodes.append(Node("cat", {"tensors": [ends["sin"], ends["cos"]]}, block="h.0"))
    return Graph([], [], nodes, [Ref("node", len(nodes) - 1)], {"mean": ends["exp"]})


def test_the_nodes_before_the_first_block_come_as_they_are_needed():
    found = sort_first_nodes(make_graph("exp", "tanh", "cos", "sin"))
    assert vars(found) == vars(make_graph("sin", "cos", "exp"))
