"""Runs of a pipeline whose stages are threads in simulated time, in fp64."""

import functools
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
import pytest

from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.actors.check import check_stages
from diamond.runtime.actors.event_loop import run_event_loop
from diamond.runtime.actors.roles import make_coordinator
from diamond.runtime.actors.stages.job import StageJob
from diamond.runtime.actors.stages.member import (
    ask_for_host,
    make_stage_member,
    warm_up_stage,
)
from diamond.runtime.actors.stages.saving import SharedStageDuties
from diamond.runtime.assembly.session import open_joined_session, open_session
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.checkpoints.leaves import name_leaves
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.tasks.user_code.user_parts import UserParts
from diamond.runtime.core.training.backends import MeshEngine
from diamond.runtime.core.training.saving.saved_weights import read_weights
from tests.helpers.threads import MortalThreads

STEPS, BOUND = 6, 1e-10
ADAM = "adamw(lr = warmup_cosine(peak = 1e-2, warmup = 2 steps), weight_decay = 0.1)"
TEXT = "the quick brown fox jumps over the lazy dog. " * 12


def write_scheme(
    folder,
    *,
    layers=2,
    model="",
    train="",
    optimizer=ADAM,
    mesh="stage = 2",
    pipeline="",
    inner="",
    more="",
    steps=STEPS,
    microbatches=2,
    batch=8,
):
    """Returns a scheme's text, and writes its data into `folder`."""
    (folder / "words.txt").write_text(TEXT)
    arguments = ", ".join(filter(None, [f"microbatches = {microbatches}", pipeline]))
    return f"""
        model transformer {{
          layers = {layers}; width = 8; heads = 2; context = 8; expansion = 2.0
          {model}
        }}
        data text {{ files = "words.txt"; batch = {batch}; held_out = 0.2 }}
        train {{
          optimizer = {optimizer}; steps = {steps}; precision = fp64
          {train}
        }}
        mesh {{ {mesh} }}
        parallelism {{
          pipeline({arguments}) over stage
          {inner}
        }}
        {more}
    """


@functools.lru_cache(maxsize=2)
def compile_stages(text, root, model=None):
    """Returns a job without a directory, and the program of each stage."""
    hosted = find_hosted_pipeline(load_text(text)[0])
    check_stages(hosted)
    session = open_joined_session(hosted, root, user_parts=UserParts(model=model))
    job = StageJob(hosted, session, RunDirectory(Path("no")))
    programs = [job.make_program(jax.devices(), i) for i in range(len(job.parts))]
    for program in programs:
        warm_up_stage(job, program)
    return job, programs


def run_stage(job, programs, link):
    """Is the life of a member, which finds its stage compiled."""
    host = ask_for_host(link)
    duties = functools.partial(SharedStageDuties, job, programs[host % len(programs)])
    make_stage_member(job, host, duties).run(link)


class Run(NamedTuple):
    job: StageJob
    root: Path
    events: list[dict[str, Any]]
    seconds: float

    def select(self, kind):
        return [event for event in self.events if event["event"] == kind]

    @property
    def losses(self):
        """The mean loss of each step, as it was last taken."""
        return {e["step"]: np.mean(e["losses"]) for e in self.select("met")}

    def load_last(self):
        checkpoints = self.job.store.checkpoints
        return checkpoints.load_arrays(checkpoints.latest_step(), ("",))

    def assert_equal_to_mesh(self, model=None, *, and_reference=False):
        session = open_session(
            self.job.hosted.scheme, self.root, user_parts=UserParts(model=model)
        )
        program, train = session.program, session.scheme.train
        state, losses = program.init(jax.random.key(train.seed)), self.losses
        for step in range(train.steps):
            state, metrics = program.step(state, session.data.batch_at(step))
            expected = float(np.mean(metrics["loss"]))
            assert losses[step + 1] == pytest.approx(expected, rel=0, abs=BOUND), step
        saved = read_weights(self.job.store.checkpoints, train.steps)
        weights = name_leaves(dict(program.params(state)))
        assert saved.keys() == {name.replace("/", ".") for name in weights}
        for name, leaf in weights.items():
            found = saved[name.replace("/", ".")]
            np.testing.assert_allclose(found, leaf, rtol=0, atol=BOUND, err_msg=name)
        engine = MeshEngine(program, session.data)
        metrics, _ = engine.evaluate(state, session.data.held_out())
        assert self.select("measured")[-1]["metrics"] == pytest.approx(metrics, BOUND)
        if and_reference:
            self._assert_equal_to_reference(session, program.member_params(state, 0))

    def _assert_equal_to_reference(self, session, params):
        engine = ReferenceEngine(session.scheme, session.task)
        state = engine.init(jax.random.key(session.scheme.train.seed))
        for step, loss in self.losses.items():
            state, metrics = engine.step(state, session.data.batch_at(step - 1))
            assert loss == pytest.approx(metrics["loss"].mean(), rel=0, abs=BOUND), step
        leaves = map(jax.tree.leaves, (params, engine.member_params(state, 0)))
        for found, expected in zip(*leaves, strict=True):
            np.testing.assert_allclose(found, expected, rtol=0, atol=BOUND)


def assert_same_bits(run, other):
    first, second = run.load_last(), other.load_last()
    assert first.keys() == second.keys()
    assert [
        name for name, x in first.items() if x.tobytes() != second[name].tobytes()
    ] == []
    assert run.losses == other.losses


def simulate(
    text,
    root,
    run_dir,
    *,
    seed=0,
    spares=0,
    stop_at=None,
    save_seconds=None,
    model=None,
    **fates,
):
    """Trains a scheme; `delays` and `kill_at` are those of `MortalThreads`."""
    template, programs = compile_stages(text, root, model)
    job = StageJob(template.hosted, template.session, RunDirectory(run_dir))
    job.parts, events = template.parts, []

    def log_event(event, **fields):
        events.append({"event": event, **fields})

    coordinator = make_coordinator(job, 1, job.find_start, log_event)
    with MortalThreads(
        lambda _, link: run_stage(job, programs, link), seed=seed, **fates
    ) as transport:
        run_event_loop(
            coordinator,
            transport,
            job.hosted.num_hosts + spares,
            log_event,
            should_stop=lambda: stop_at is not None and transport.now() > stop_at,
            save_seconds=save_seconds,
        )
    return Run(job, root, events, transport.now())
