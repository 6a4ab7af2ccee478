"""Sessions: which devices a program takes."""

import dataclasses
from pathlib import Path

import jax
import pytest

from diamond.compiler.plan.plan import list_step_variants
from diamond.compiler.program.overlapped import OverlappedExecutables
from diamond.compiler.step.replica_gradient import ShardedModel
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import (
    Axis,
    Digits,
    Local,
    Mlp,
    ParameterServer,
    Pipelined,
    Replicas,
    Scheme,
    Train,
)
from diamond.runtime.assembly.session import open_session

LATE = {
    "server": Replicas(
        "host", centralization=ParameterServer(), consistency=Pipelined()
    ),
    "alone": Replicas("site", consistency=Local(every=4, delay=1)),
    "able": Replicas("host", consistency=Pipelined()),
}


@pytest.mark.parametrize("name", LATE)
def test_twins_stand_by_where_nothing_can_overlap(name) -> None:
    replicas = {"site": Replicas("site"), "host": Replicas("host")}
    replicas[LATE[name].axis] = LATE[name]
    scheme = Scheme(
        "late",
        Mlp(width=8, layers=1),
        Digits(batch=8),
        Train(steps=8),
        mesh=(Axis("site", 1), Axis("host", 2)),
        replicas=tuple(replicas.values()),
    )
    session = open_session(scheme, Path(), overlap=False)
    session = dataclasses.replace(session, has_twins=True)
    program = session.program
    assert program.plan is session.plan  # making it takes as long as tracing a step
    assert isinstance(program.executables, OverlappedExecutables) == (name == "able")
    assert list(program.mesh.devices.flat) == jax.devices()[:2]


def test_a_step_reuses_the_gradient_that_its_plan_has_traced(tmp_path, monkeypatch):
    traces, trace = [], ShardedModel._value_and_grad

    def record(*arguments):
        traces.append(None)
        return trace(*arguments)

    monkeypatch.setattr(ShardedModel, "_value_and_grad", record)
    scheme, _ = load_text(
        "model mlp {}\ndata digits {}\nmesh { a = 2 }\nparallelism { zero over a }"
    )
    session = open_session(scheme, tmp_path)
    [due] = list_step_variants(session.plan)
    session.program.executables.trace_step(due)
    assert len(traces) == 1
