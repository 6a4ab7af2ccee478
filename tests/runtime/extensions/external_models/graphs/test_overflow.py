"""A hash whose product would overflow 32 bits is a hazard, and an index is none."""

import numpy as np
import pytest

from diamond.runtime.base.console.hazards import collect_hazards
from diamond.runtime.extensions.external_models.graphs.graph import Graph, Node, Ref
from diamond.runtime.extensions.external_models.graphs.interpreter import run_graph

IDS = Ref("input", 0)


@pytest.mark.parametrize(
    ("op", "factor", "modulus", "are_sure"),
    [
        ("mul.Scalar", 1_000_003, 1000, [True]),
        ("__lshift__.Scalar", 20, 1000, [True]),
        ("mul.Tensor", IDS, 1000, [False]),
        ("mul.Scalar", 1_000_003, 1024, []),
        ("mul.Scalar", 64, 1000, []),
    ],
)
def test_just_the_remainders_that_overflow_are_hazards(op, factor, modulus, are_sure):
    ids = np.array([3, 70_001])
    nodes = [
        Node(op, {"x": IDS, "other": factor}),
        Node("add.Scalar", {"x": Ref("node", 0), "other": 1, "alpha": 1}),
        Node("remainder.Scalar", {"x": Ref("node", 1), "other": modulus}),
    ]
    graph = Graph([], [], nodes, [Ref("node", 2)], {})
    with collect_hazards() as hazards:
        [found], _ = run_graph(graph, [ids.astype(np.int32)], {})
    assert [hazard.is_sure for hazard in hazards] == are_sure
    product = (
        ids << factor if "shift" in op else ids * (ids if factor is IDS else factor)
    )
    assert np.array_equal(found, (product + 1) % modulus) == (not are_sure)
