"""Members train what the program over all devices trains, and outlive each other."""

import random
import time
from dataclasses import replace

import jax
import numpy as np
import pytest

from diamond.dsl.load import load_text
from diamond.runtime.checkpoints import CheckpointReader
from diamond.runtime.islands.carriers.threads import ThreadCarrier
from diamond.runtime.islands.drive import drive
from diamond.runtime.islands.member import Member
from diamond.runtime.islands.replay import Recording, follow
from diamond.runtime.islands.table import Rules, Table
from diamond.runtime.training.run_folder import RunFolder
from diamond.runtime.training.session import open_session
from tests.helpers.launching import same_bits

STEPS = 12
SCHEME = f"""
model mlp {{ width = 8; layers = 1 }}
data digits {{ batch = 24 }}
train {{ optimizer = adamw(lr = 1e-2); steps = {STEPS}; evaluate = 6 }}
mesh {{ site = 3 }}
replicas over site {{
  consistency = local(every = 3, outer = nesterov)
  compression = int8(block = 64, feedback = true)
}}
"""
RULES = Rules(3)


@pytest.fixture(scope="module")
def session(tmp_path_factory):
    scheme, _ = load_text(SCHEME)
    return open_session(scheme, tmp_path_factory.mktemp("data"))


def train(session, folder, kills=None, log=None, rules=RULES, pauses=None):
    """Runs members as threads, one more than there are places if some are killed.

    Args:
        session: What is trained.
        folder: The run folder.
        kills: (step, member) each: the first meeting after which a member is killed,
            when it leaves the list.
        log: Is told what the table is told.
        rules: Those of the table.
        pauses: Member -> seconds that each of its steps takes longer.

    Returns:
        The saved state, the losses of evaluations, and the events of the table.
    """
    folder.mkdir()
    run, events, reports = RunFolder(folder), [], []
    num_members = 4 if pauses else 3

    def start(member, link):
        devices = jax.devices()[member % 3 : member % 3 + 1]
        worker = Member(session, run, link, devices)
        read = worker._read_batch
        worker._read_batch = lambda lot: (
            time.sleep((pauses or {}).get(member, 0)) or read(lot)
        )
        worker.run()

    def note(event):
        events.append(event)
        if kills and event["event"] == "met" and event["step"] >= kills[0][0]:
            carrier.kill(kills.pop(0)[1])

    carrier = ThreadCarrier(start)
    told = [] if log is None else log
    table = Table(rules, note)
    drive(table, carrier, num_members, hear=reports.append, log=told.append)
    losses = [said["metrics"]["loss"] for said in reports if said["do"] == "measured"]
    return read_state(session, run), losses, events


def read_state(session, run):
    reader = CheckpointReader(run.checkpoints)
    return reader.restore(reader.latest_step(), session.program.abstract_state)


def test_members_end_where_the_program_over_all_devices_ends(session, tmp_path) -> None:
    program, losses = session.program, []
    state = program.init(jax.random.key(session.scheme.train.seed))
    for step in range(STEPS):
        state, _ = program.step(state, session.data.batch_at(step))
        if step + 1 in (6, STEPS):
            metrics = program.evaluate(state, session.data.held_out())
            losses.append(metrics["loss"])
    saved, measured, _ = train(session, tmp_path / "run")
    both = map(jax.tree.leaves, map(program.params, (saved, state)))
    pairs = zip(*both, strict=True)
    for ours, expected in pairs:
        np.testing.assert_allclose(ours, expected, atol=1e-6)
    np.testing.assert_allclose(measured, losses, rtol=1e-5)


def test_the_others_go_on_and_their_log_leads_to_the_same_bits(
    session, tmp_path
) -> None:
    log = []
    state, losses, events = train(session, tmp_path / "run", [(3, 0)], log)
    assert [event["place"] for event in events if event["event"] == "lost"] == [0]
    sizes = [len(event["places"]) for event in events if event["event"] == "met"]
    assert sizes[0] == 3 and 2 in sizes
    assert losses[-1] < losses[0]
    trained = sum(
        len(of_member)
        for event in events
        if event["event"] == "met"
        for of_member in event["losses"]
    )
    assert 3 * STEPS - 2 <= trained <= 3 * STEPS

    again = RunFolder(tmp_path / "again")
    devices = [[device] for device in jax.devices()[:3]]
    follow(session, RULES, Recording(3, 1, log), again, devices)
    assert same_bits(state, read_state(session, again))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(50))
def test_random_runs_are_replayed_bit_for_bit(session, tmp_path, seed) -> None:
    draw, log = random.Random(seed), []
    victims = draw.sample(range(3), draw.choice([0, 1, 1, 2]))
    kills = [(3 * (index + 1), member) for index, member in enumerate(victims)]
    pauses = {member: draw.choice([0, 0, 0.02, 0.2]) for member in range(9)}
    rules = RULES
    if draw.random() < 0.5:
        rules = replace(RULES, quorum=2, grace=0.1)
    state, _, _ = train(session, tmp_path / "run", kills, log, rules, pauses)
    assert not kills, "somebody was not killed"
    again = RunFolder(tmp_path / "again")
    devices = [[device] for device in jax.devices()[:3]]
    follow(session, rules, Recording(4, 1, log), again, devices)
    assert same_bits(state, read_state(session, again))
