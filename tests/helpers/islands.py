"""Runs of members as threads in simulated time, over a tiny model in fp64."""

import functools
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
import pytest

from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.queries.members import count_witnesses
from diamond.runtime.actors.check import check_scheme
from diamond.runtime.actors.event_loop import run_event_loop
from diamond.runtime.actors.job import Job
from diamond.runtime.actors.replay import replay_compiled, replay_reference
from diamond.runtime.actors.roles import compile_member, make_coordinator
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.checkpoints.leaves import name_leaves
from tests.helpers.threads import MortalThreads

STEPS, BOUND = 16, 1e-10
ADAM = "adamw(lr = warmup_cosine(peak = 1e-2, warmup = 3 steps))"


@pytest.fixture
def fp64():
    """For all threads, which `jax.enable_x64` is not."""
    jax.config.update("jax_enable_x64", True)
    yield
    jax.config.update("jax_enable_x64", False)


def write_scheme(
    clauses,
    *,
    model="mlp { width = 8; layers = 1 }",
    data="digits { batch = 32 }",
    train=f"optimizer = {ADAM}",
    mesh="mesh { site = 4 }",
):
    return f"""
        model {model}
        data {data}
        train {{ {train}; steps = {STEPS}; precision = fp64 }}
        {mesh}
        replicas over site {{ {clauses} }}
    """


@functools.lru_cache(maxsize=2)
def compile_scheme(text):
    """Returns the session of a scheme, and what its members run."""
    scheme, _ = load_text(text)
    check_scheme(scheme, count_witnesses(scheme))
    session = open_session(scheme, Path(), engine=None)
    return session, compile_member(
        Job(session, RunDirectory(Path("unused"))), jax.devices()
    )


class Run(NamedTuple):
    job: Job
    train: Any
    events: list[dict[str, Any]]

    def select(self, kind):
        return [event for event in self.events if event["event"] == kind]

    def assert_replayed(self):
        assert replay_compiled(self.job, self.events, self.train) == []
        losses, params = replay_reference(self.job, self.events)
        assert all(error <= BOUND for _, error in losses), losses
        assert params <= BOUND

    def assert_equal_to_mesh(self):
        session = self.job.session
        program = session.program
        state = program.init(jax.random.key(session.scheme.train.seed))
        for step in range(STEPS):
            state, _ = program.step(state, session.data.batch_at(step))
        field = "params" if state.average is None else "average"
        checkpoints = self.job.store.checkpoints
        saved = checkpoints.load_arrays(STEPS, (f"{field}/",))
        saved |= {  # A model has its batch statistics among its parameters.
            name.replace("variables/", f"{field}/", 1): array
            for name, array in checkpoints.load_arrays(STEPS, ("variables/",)).items()
        }
        for name, leaf in name_leaves({field: program.params(state)}).items():
            copies = np.broadcast_to(leaf, saved[name].shape)
            np.testing.assert_allclose(saved[name], copies, rtol=0, atol=BOUND)
        metrics = program.evaluate(state, session.data.held_out())
        assert self.select("measured")[-1]["metrics"] == pytest.approx(metrics)


def simulate(
    text,
    folder,
    *,
    seed=0,
    spares=0,
    min_members=1,
    stop_at=None,
    save_seconds=None,
    **fates,
):
    """Trains a scheme; `delays` and `kill_at` are those of `MortalThreads`."""
    session, train = compile_scheme(text)
    job, events = (
        Job(session, RunDirectory(folder)),
        [{"event": "started", "least": min_members}],
    )

    def log_event(event, **fields):
        events.append({"event": event, **fields})

    coordinator = make_coordinator(job, min_members, job.find_start, log_event)
    with MortalThreads(
        lambda _, link: train(job, link), seed=seed, **fates
    ) as transport:
        run_event_loop(
            coordinator,
            transport,
            session.scheme.mesh[0].size + spares,
            log_event,
            should_stop=lambda: stop_at is not None and transport.now() > stop_at,
            save_seconds=save_seconds,
        )
    run = Run(job, train, events)
    # Each kill has happened, and nobody has ended in another way.
    assert {event["member"] for event in run.select("gone")} == {
        *fates.get("kill_at", ())
    }
    return run
