"""A graph's quotients stay undivided, and its gathers reach the compiler."""

import jax
import numpy as np
import pytest

from diamond.compiler.step.mean import Mean, compute_quotient, stack_terms
from diamond.compiler.step.task import override_gather
from diamond.runtime.extensions.external_models.graphs.graph import (
    Graph,
    Input,
    Node,
    Ref,
    iter_refs,
)
from diamond.runtime.extensions.external_models.graphs.interpreter import run_graph
from diamond.runtime.extensions.external_models.graphs.loss_terms import LossTerms

X, MASK = Ref("input", 0), Ref("input", 1)
ARRAYS = np.float32([1, 2, 3, 6]), np.float32([1, 1, 0, 0])
TENSORS = {"w": np.float32(3)}


def analyze(combine):
    """Returns the terms of `combine(add, quotient)`, which adds nodes with `add`."""
    nodes = []

    def add(op, batch_dim=None, **args):
        nodes.append(Node(op, args, batch_dim))
        return Ref("node", len(nodes) - 1)

    masked = add("mul.Tensor", 0, x=X, other=MASK)
    total, count = (
        add("sum.dim_IntList", x=x, dim=[], dtype=None) for x in (masked, MASK)
    )
    count = add("clamp.default", x=count, min=1, max=None)
    loss = combine(add, add("div.Tensor", x=total, other=count))
    graph = Graph([Input("float", (None,))] * 2, [], nodes, [loss], {})
    return LossTerms(graph, loss, {X, MASK}, (), is_linear=True), loss


def test_the_halves_of_a_batch_add_up_to_its_loss_though_one_counts_nothing():
    def combine(add, quotient):
        scaled = add("mul.Tensor", x=Ref("tensor", "w"), other=quotient)
        mean = add("mean.default", x=X, dtype=None)
        return add("sub.Tensor", x=mean, other=scaled, alpha=2)

    terms, loss = analyze(combine)
    split = terms.split(loss, terms.list_counts(loss))
    graph, halves = terms.make_graph([*iter_refs(split)]), []
    for rows in (slice(2), slice(2, 4)):
        values, _ = run_graph(graph, [x[rows] for x in ARRAYS], TENSORS)
        halves.append(
            stack_terms(jax.tree.unflatten(jax.tree.structure(split), values), 2)
        )
    assert compute_quotient(Mean(*np.sum(halves, 0))) == 3 - 2 * 3 * 1.5


@pytest.mark.parametrize(
    "combine",
    [
        lambda add, x: add("sqrt.default", x=x),
        lambda add, x: add("div.Tensor", x=1, other=x),
        lambda add, x: add(
            "mul.Tensor", x=x, other=add("mean.default", x=X, dtype=None)
        ),
    ],
)
def test_a_loss_that_is_not_linear_in_its_quotient_is_left_alone(combine):
    terms, loss = analyze(combine)
    assert terms.list_counts(loss) == ()


def test_each_run_of_a_graph_gathers_as_the_compiler_then_says():
    gather = Node("gather_batch.default", {"x": X, "parts": 1}, 0)
    graph = Graph([Input("float", (None,))], [], [gather], [Ref("node", 0)], {})
    for factor in (2, 3):
        with override_gather(lambda x, factor=factor: x * factor):
            assert run_graph(graph, ARRAYS[:1], {})[0][0][0] == factor
