"""Tracing a step tells exactly what running it sends."""

from pathlib import Path

import jax
import numpy as np
import pytest

from diamond.compiler.actors.collectives import evaluate_collective
from diamond.compiler.actors.island import Island
from diamond.dsl.load import load_text
from diamond.runtime.assembly.session import open_session
from tests.helpers.islands import write_scheme


def describe(batch):
    return [(c.kind, c.operand.dtype, c.operand.shape, c.pairs) for c in batch]


@pytest.mark.fast_cases("compression", "centralization")
@pytest.mark.parametrize(
    ("clauses", "inner", "group"),
    [
        ("compression = int8", "", (0, 1, 3)),
        ("centralization = gossip", "", (0, 1, 2, 3)),
        ("consistency = local(every = 1); compression = topk", "zero", (1, 2)),
    ],
)
def test_traced_operands_are_those_that_a_step_sends(clauses, inner, group):
    mesh = "mesh { site = 4 }"
    if inner:
        mesh = f"mesh {{ site = 4; chip = 2 }}; parallelism {{ {inner} over chip }}"
    scheme, _ = load_text(write_scheme(clauses, mesh=mesh).replace("fp64", "fp32"))
    session = open_session(scheme, Path(), engine=None)
    shapes = session.data.example_shapes()
    island = Island(scheme, session.task, session.plan, shapes, jax.devices())
    traced = island.trace_collectives(0, group)
    sent = []

    def communicate(is_last, batch):
        sent.append(describe(batch))
        return [evaluate_collective([c] * len(group))[0] for c in batch]

    state = island.program.init(jax.random.key(0))
    batch = session.data.batch_at(0, np.s_[:8])
    island.finish_step(island.begin_step(state, batch, group[0]), group, communicate)
    assert sent[0]
    assert list(map(describe, traced)) == sent
