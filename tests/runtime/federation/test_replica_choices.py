"""What the coordinator of three whole replicas decides, with a test as the sites."""

import math
from unittest import mock

import pytest

from diamond.dsl.vocabulary.evaluation import Best
from diamond.runtime.actors.protocol import End, Repeat, Saved
from diamond.runtime.actors.rounds.protocol import (
    Instruction,
    Rollback,
    RoundConfig,
    ShareState,
    Train,
)
from diamond.runtime.base.processes.frozen_check import MAX_DAMAGES
from diamond.runtime.base.storage.steps_at_risk import StepRange
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.core.training.schedule import TrainingSchedule
from diamond.runtime.core.training.skipped_batches import MAX_ROLLBACKS
from diamond.runtime.federation.coordinator.replicas import (
    evaluations,
    masked_transport,
    transport,
)
from diamond.runtime.federation.coordinator.transport import TransportSettings
from diamond.runtime.federation.messages.protocol import SiteDone, SiteReady
from diamond.runtime.federation.replicas.spec import ReplicaSpec
from diamond.runtime.federation.state.record import Record
from tests.helpers.checkpoint_ids import parse_ids
from tests.helpers.scripted_gateway import ScriptedGateway

AWAY = None
STEPS = 9


class Replicas:
    """Sites that bring the `held` checkpoints to a record of the steps 2, 4 and 6."""

    def __init__(
        self, folder, held, *, best=2, witnesses=1, is_masked=False, unfinished=0
    ):
        self.record = Record(
            saved=parse_ids("2a 4a 6a"), history="a", ordered_step=unfinished
        )
        self.gateway = ScriptedGateway(self.record, folder, num_sites=3)
        spec = mock.Mock(num_sites=3, num_stages=1, num_steps=STEPS)
        spec.__class__ = ReplicaSpec
        spec.session.scheme.train = mock.Mock(
            archive=8, privacy=None, checkpoint=2, keep=None, stop=None
        )
        spec.list_common_layouts = lambda step: [("uint8", (100,))]
        spec.find_round_end = lambda step: step + 1
        spec.needs_mean = lambda step: False
        spec.make_round_config = lambda least: RoundConfig(
            3, least, num_witnesses=witnesses
        )
        self.controller = RunController(
            TrainingSchedule(STEPS, keep=Best()),
            evaluations={best: {"loss": 1.0}},
            saved_steps=[2, 4, 6],
        )
        masked = masked_transport.MaskedTransport
        self.transport = (masked if is_masked else transport.ReplicaTransport)(
            spec=spec,
            gateway=self.gateway,
            controller=self.controller,
            backups=mock.Mock(),
            settings=TransportSettings(min_sites=2, patience=100),
        )
        self.transport.now = self.gateway.monotonic
        self.connections = {}
        self.members = {}
        for site, text in enumerate(held):
            if text is not AWAY:
                self.join(site, text)

    def join(self, site, text):
        self.connections[site] = self.gateway.connect(site, parse_ids(text))
        self.members[site], _ = self.say(site, SiteReady(parse_ids(text), "", [], []))

    def say(self, site, message):
        self.gateway.events.append((self.connections[site], message))
        return self.transport.receive(0)

    def start(self):
        step, _ = self.transport.find_start()
        holders = self.transport.find_holders([*self.members.values()], step)
        return step, [member % 3 for member in holders]

    def instruct(self, step, **flags):
        for site, member in self.members.items():
            given = Instruction(
                group=(0, 1, 2), rank=site, step=step, clock=step, **flags
            )
            self.transport.send(member, Train(given))


@pytest.fixture
def open_replicas(tmp_path, monkeypatch):
    rounds = mock.Mock(list_batches=lambda *_: [], list_reports=lambda _: [])
    monkeypatch.setattr(transport, "RoundExpectations", lambda _: rounds)
    monkeypatch.setattr(masked_transport, "MaskedExpectations", lambda _: rounds)
    monkeypatch.setattr(masked_transport, "list_met_minimums", list)
    return lambda held, **options: Replicas(tmp_path, held, **options)


@pytest.fixture
def replicas(open_replicas):
    replicas = open_replicas(["6a"] * 3)
    replicas.start()
    return replicas


@pytest.mark.parametrize(
    ("held", "options", "start", "recorded"),
    [
        (["4a 6b", "6a", ""], {}, (6, [1]), 6),
        (["4a", "4a 6b", AWAY], {}, (4, []), 6),
        (["4a", "4a", AWAY], {"best": 6}, (4, []), 6),
        (["2a", "2a", AWAY], {}, (2, []), 6),
        (["", "", ""], {}, (6, []), 6),
        (["4a", "", ""], {}, (4, []), 6),  # An older replica, and two new ones.
        (["4a 6a", "4a", ""], {"witnesses": 2}, (4, []), 6),
        (["4a 6a", "4a", ""], {"witnesses": 2, "unfinished": 6}, (4, [0, 1]), 4),
        (["2a 4a", "2a", ""], {"witnesses": 2, "unfinished": 6}, (2, []), 6),
        (["4a 6a", "4a 6a", "4a"], {"is_masked": True}, (4, []), 6),
        (
            ["6a 4a", "4a", "4a"],
            {"is_masked": True, "unfinished": 6},
            (4, [0, 1, 2]),
            4,
        ),
        (["2a 4a", "2a 4a", "2a"], {"is_masked": True, "unfinished": 6}, (2, []), 6),
    ],
)
def test_a_start_gives_up_only_an_unfinished_save(
    held, options, start, recorded, open_replicas
):
    replicas = open_replicas(held, **options)
    assert replicas.start() == start
    assert replicas.record.saved_step == recorded
    assert replicas.gateway.has_noted("too few sites have step 6") == (recorded < 6)


@pytest.mark.parametrize(("witnesses", "num_reports"), [(1, 1), (2, 2)])
def test_a_save_is_unfinished_until_enough_sites_report_it(
    witnesses, num_reports, open_replicas
):
    replicas = open_replicas(["6a"] * 3, witnesses=witnesses)
    replicas.start()
    replicas.instruct(7, saves=True)
    for site in range(num_reports):
        assert replicas.record.ordered_step == 7
        replicas.say(site, Saved(7))
    assert replicas.record.ordered_step == 0


@pytest.mark.parametrize(("is_masked", "holders"), [(False, [0, 1, 2]), (True, [])])
def test_an_invitation_accepts_no_loss_under_masks(is_masked, holders, open_replicas):
    replicas = open_replicas(["2a"] * 3, is_masked=is_masked)
    invited = dict.fromkeys(range(3), StepRange(1, 6))
    replicas.gateway.authority.list_accepted_losses = lambda: invited
    assert replicas.start() == (2, holders)


@pytest.mark.parametrize(("admitted", "holders"), [({0, 1, 2}, []), ({0, 1}, [0, 1])])
def test_the_first_start_awaits_all_but_revoked_sites(admitted, holders, open_replicas):
    replicas = open_replicas(["", "", AWAY])
    replicas.record.saved = []
    replicas.gateway.server.list_sites = lambda: admitted
    assert replicas.start() == (0, holders)


@pytest.mark.parametrize(
    ("held", "saved"),
    [
        (["9a", "9a"], "2a 6a 9a"),
        (["7a 8a", "7a 8a"], "2a 7a 8a"),
        (["8a", "8b"], "2a 4a 6a"),
        (["10a", "10a"], "2a 4a 6a"),  # The run has been shortened since.
    ],
)
def test_an_unrecorded_step_counts_if_enough_sites_have_it(held, saved, open_replicas):
    replicas = open_replicas(held)
    assert replicas.record.saved == parse_ids(saved)
    assert replicas.record.saved_step in replicas.controller.saved_steps


def test_the_holders_of_an_unrecorded_step_are_no_longer_new(open_replicas):
    authority = open_replicas(["9a", "9a", "6a"]).gateway.authority
    calls = authority.mark_saved.call_args_list
    assert {site for call in calls for site in call.args[0]} == {0, 1}


@pytest.mark.parametrize("is_reported_first", [False, True])
@pytest.mark.parametrize(
    ("step", "found_at", "is_damaged", "last"),
    [(8, 8, True, 6), (8, 8, False, 8), (8, 9, True, 8), (STEPS, STEPS, True, STEPS)],
)
def test_a_save_with_a_damaged_sites_updates_is_withdrawn(
    step, found_at, is_damaged, last, is_reported_first, replicas
):
    replicas.instruct(step, saves=True)
    if is_reported_first:
        replicas.say(0, Saved(step))
    replicas.say(1, Repeat(found_at, is_state=False, is_damaged=is_damaged))
    replicas.say(2, Saved(step))
    assert replicas.gateway.stored[-1].step == last
    assert bool(replicas.record.history) == (last == step)


def test_repeats_are_limited_for_each_site_and_checkpoint(replicas):
    repeat = Repeat(9, is_state=False, is_damaged=False)
    for step in (7, 8):
        replicas.instruct(step, saves=True)
        replicas.say(0, Saved(step))
        for site in [0, 1] * (MAX_ROLLBACKS + MAX_DAMAGES):
            assert replicas.say(site, repeat)
    assert not replicas.say(1, repeat)
    assert list(replicas.gateway.dropped) == [1]


def test_only_the_first_report_of_the_present_history_is_recorded(replicas):
    replicas.instruct(7, saves=True)
    replicas.transport.send(replicas.members[2], Rollback())
    assert replicas.say(0, Saved(7))
    assert not replicas.say(1, Saved(7))
    replicas.gateway.authority.mark_saved.assert_called_once_with([0, 1])
    replicas.instruct(8, saves=True)
    replicas.connections[0].saved = replicas.record.saved
    replicas.start()
    assert not replicas.say(0, Saved(8))
    assert replicas.record.saved_step == 7


def test_nobody_catches_up_with_steps_that_are_being_undone(open_replicas):
    replicas = open_replicas(["6a", "6a", AWAY])
    replicas.start()
    replicas.instruct(6, restores=True)
    replicas.join(2, "6a")
    assert replicas.transport.can_catch_up(replicas.members[2])
    replicas.transport.send(replicas.members[0], Rollback())
    assert not replicas.transport.can_catch_up(replicas.members[2])


@pytest.mark.parametrize(("receives_state", "dropped"), [(False, [1, 2]), (True, [])])
def test_patience_runs_only_for_a_site_that_can_answer(
    receives_state, dropped, replicas
):
    replicas.instruct(7, receives_state=receives_state)
    replicas.connections[0].owed.expect([])
    replicas.say(0, SiteDone(loss=1.0))
    for _ in range(3):
        assert not replicas.gateway.dropped
        replicas.transport.receive(0)
    assert list(replicas.gateway.dropped) == dropped


@pytest.mark.parametrize(
    ("done", "flags", "limits"),
    [([0, 1], {}, [5]), ([0], {}, []), ([0, 1], {"sends_state": True}, [])],
)
def test_a_site_is_hurried_only_if_its_loss_is_cheap(done, flags, limits, replicas):
    hurry = replicas.gateway.server.hurry
    replicas.instruct(6)
    for site in range(3):
        replicas.connections[site].owed.expect([])
        replicas.say(site, SiteDone(loss=1.0))
    assert {call.args[1] for call in hurry.call_args_list} == {math.inf}
    hurry.reset_mock()
    replicas.instruct(7, **flags)
    for site in done:
        replicas.connections[site].owed.expect([])
    replicas.transport.receive(0)
    assert [call.args[1] for call in hurry.call_args_list] == limits


def test_the_run_ends_once_the_last_site_has_ended_or_is_lost(replicas):
    replicas.instruct(STEPS, ends_run=True)
    assert not replicas.say(0, End())
    assert not replicas.say(1, End())
    replicas.say(2, "was killed")
    assert replicas.transport.receive(0)[1] == End()


@pytest.mark.parametrize(
    ("step", "count", "counts"), [(4, 1, False), (4, 2, True), (STEPS, 1, True)]
)
def test_the_metrics_of_too_few_sites_count_only_at_the_end(
    step, count, counts, monkeypatch
):
    monkeypatch.setattr(evaluations, "average_sums", lambda *_: ({}, []))
    spec = mock.Mock(num_steps=STEPS, num_sites=3)
    pending = evaluations.OpenEvaluations(spec, min_sites=2)
    for site in range(count):
        pending.add(site, mock.Mock(step=step))
    assert not list(pending.close(awaited=[step]))
    assert [x.step for x in pending.close(awaited=[None])] == [step] * counts


def test_a_restored_step_keeps_its_history(replicas):
    replicas.instruct(6, restores=True, saves=True)
    assert replicas.say(0, Saved(6))
    assert replicas.record.find_history(6) == "a"


@pytest.mark.parametrize("step", [6, 7, 8])
def test_a_state_of_another_step_is_not_passed_on(step, replicas):
    replicas.instruct(7, sends_state=True)
    assert bool(replicas.say(0, ShareState([step]))) == (step == 7)
