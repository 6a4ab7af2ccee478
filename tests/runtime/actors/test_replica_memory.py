"""The estimate of a replica's memory, against the arrays that a member really holds."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import jax
import numpy as np
import pytest

from diamond.compiler.actors import split_jaxpr
from diamond.compiler.actors.collectives import loop_back
from diamond.compiler.actors.island import Island
from diamond.compiler.actors.memory import count_least_bytes, estimate_replica
from diamond.compiler.backend.collector import pause_collector
from diamond.compiler.cost.memory import count_peak_bytes
from diamond.compiler.step.state import State
from diamond.dsl.load import load_text
from diamond.runtime.actors.rounds.inbox import GroupChangedError
from diamond.runtime.actors.rounds.protocol import Instruction
from diamond.runtime.actors.rounds.replica import ReplicaStepper
from diamond.runtime.actors.rounds.state_transfer import (
    export_shared_state,
    import_shared_state,
)
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.training.profiler import Profiler
from tests.helpers.live_arrays import watch_new_arrays

SCHEME = """
    model mlp {{ width = 256; layers = 2 }}
    data digits {{ batch = 6 }}
    train {{ optimizer = adamw(lr = 1e-3); steps = 24; {} }}
    mesh {{ site = 3 }}
    replicas over site {{ {} }}
"""
DILOCO = "consistency = local(every = 3, outer = nesterov)"
DELAYED = "consistency = local(every = 3, delay = 2, outer = nesterov)"
QUEUED = """
    consistency = local(every = 3, delay = 3, progress = keep, unsent = keep)
    compression = tile_topk(density = 0.1, bits = 1, feedback = false)
"""
# Each has the steps of a round, settings of `train`, and the clauses of the replicas.
CASES = {
    "synchronous": (1, "", ""),
    "diloco": (3, "", DILOCO),
    "delayed": (3, "", DELAYED),
    "queued": (3, "", QUEUED),
    "pipelined": (1, "", "consistency = pipelined"),
    "residuals": (3, "", f"{DILOCO}; compression = int8"),
    "adapters": (3, "adapt = lora(rank = 16)", DELAYED),
}


def train_alone(session, num_steps):
    """Runs two rounds of one member, which loses a peer during the second exchange."""
    shapes = session.step_shapes
    island = Island(session.scheme, session.task, session.plan, shapes, jax.devices())
    batch = {name: x[:2] for name, x in session.data.batch_at(0).items()}

    def communicate(is_last, contributions, meanwhile):
        meanwhile()
        if inbox.instruction.step and len(inbox.instruction.group) == 3:
            changes = {"group": (0, 1), "clock": 2 * num_steps - 1}
            inbox.instruction = replace(inbox.instruction, **changes)
            raise GroupChangedError
        replies = loop_back(len(inbox.instruction.group), is_last, contributions)
        return [*map(np.array, replies)]

    link = SimpleNamespace(send=lambda message: None)
    inbox = SimpleNamespace(link=link, communicate=communicate)
    duties = SimpleNamespace(read_shard=lambda _: batch, put_back=lambda _: None)
    stepper = ReplicaStepper(duties, island, session, inbox)
    for step in 0, num_steps:
        ids = tuple(range(3 * step, 3 * (step + num_steps), 3))
        inbox.instruction = Instruction(
            rank=0, group=(0, 1, 2), step=step, clock=step, shard_ids=ids
        )
        stepper.train(inbox.instruction, Profiler())


SLOW = [pytest.param(x, marks=pytest.mark.slow) for x in CASES if x != "delayed"]


@pytest.mark.parametrize("name", ["delayed", *SLOW])
def test_a_member_holds_what_is_estimated(name, monkeypatch):
    num_steps, *settings = CASES[name]
    scheme, _ = load_text(SCHEME.format(*settings))
    session = open_session(scheme, Path(), engine=None)
    plan, sizes = session.estimate_activations(), []

    def watch(function):
        def call(*arguments):
            results = function(*arguments)
            sizes.append(count_live_bytes())
            return results

        return call

    compile_on_call = split_jaxpr.compile_on_call
    monkeypatch.setattr(
        split_jaxpr, "compile_on_call", lambda *x: watch(compile_on_call(*x))
    )
    monkeypatch.setattr(Island, "_fold_residuals", watch(Island._fold_residuals))
    count_live_bytes = watch_new_arrays()
    with pause_collector():
        train_alone(session, num_steps)
    step = count_peak_bytes(plan)
    estimate = estimate_replica(plan, session.task, step)
    # A mean in two phases frees its second message before it copies the residuals.
    slack = 1.1 if name == "residuals" else 1.01
    assert 0.99 <= estimate.held / max(sizes) <= slack
    assert count_least_bytes(plan, step) <= estimate.peak
    assert estimate.peak >= max(sizes) > step


def test_a_newcomer_does_not_copy_the_weights_that_it_has():
    def make_state(head):
        params = jax.device_put({"base": np.ones(4), "head": np.full(4, head)})
        return State(np.int32(0), params, (), {}, {}, None)

    own = make_state(0.0)
    shared = export_shared_state(make_state(-0.0), "site")
    adopted = import_shared_state(own, "site", shared).params
    assert adopted["base"] is own.params["base"]
    assert np.signbit(adopted["head"]).all()
