"""A returning site derives the others' state from the means, or else gets it."""

import json
import threading
from collections import defaultdict
from functools import partial

import numpy as np
import pytest

from diamond.compiler.actors.island import Island
from diamond.dsl.vocabulary import Int8, Policy
from diamond.runtime.actors.rounds.coordinator import RoundCoordinator
from diamond.runtime.actors.rounds.inbox import Inbox
from diamond.runtime.actors.rounds.member import RoundMember
from diamond.runtime.actors.rounds.replica import ReplicaStepper
from diamond.runtime.actors.rounds.stragglers import StragglerPolicy
from diamond.runtime.core.checkpoints import leaves
from diamond.runtime.federation.site import join
from tests.helpers.studies import PATIENCE, Consortium, kill, write_scheme

pytestmark = pytest.mark.slow

MLP = "mlp { width = 256; layers = 1 }"
NOISY = "mlp { width = 64; layers = 2; dropout = 0.1; norm = batchnorm }"
ROWS = {
    "model": "clicks { rows = 4096; dim = 4; width = 4; layers = 1 }",
    "chips": "parallelism { rows over chip }",
}
NESTEROV = "consistency = local(every = 2, outer = nesterov)"
DILOCO = f"{NESTEROV}; compression = int8"
DELAYED = "consistency = local(every = 4, fragments = 2, delay = 2, progress = keep"
THIN = f"{DELAYED}); compression = sign(block = 128)"
SPARSE = "compression = tile_topk(density = 0.05, feedback = false)"
# In the names of a checkpoint: the residuals, and the parameters at the last sending.
OWN = ("/worker", "/server", "/lost")
STREAMING_OWN = (*OWN, "optimizer/", "params/", "/sent/")


def call_before(monkeypatch, cls, name, before):
    method = getattr(cls, name)

    def call(*arguments, **options):
        before(*arguments, **options)
        return method(*arguments, **options)

    monkeypatch.setattr(cls, name, call)


class Absence:
    """A study whose last site leaves at step 6, and returns at step `back`.

    Attributes:
        states: By step and site, the state with which it begins a round.
        sent: The kinds of the messages that the sites have sent.
    """

    def __init__(self, folder, monkeypatch, clauses, *, back=10, cut=False, **settings):
        defaults = {"sites": 3, "model": MLP, "train": "checkpoint = 4"}
        text = write_scheme(clauses, steps=back + 6, **defaults | settings)
        self.study = study = Consortium(folder, text, monkeypatch)
        self.states, self.sent, self.site = defaultdict(dict), [], study.num_sites - 1
        may_return = threading.Event()
        has_left = []
        # A quorum waits for as long as a usual round, so load would make a site late.
        monkeypatch.setattr(StragglerPolicy, "timeout", PATIENCE)

        spy = partial(call_before, monkeypatch)

        def keep_state(member, given, profiler):
            assert member.is_current
            arrays = leaves.to_arrays(member.state)
            self.states[given.step][given.rank] = {
                name: np.array(array) for name, array in arrays.items()
            }
            if (given.rank, given.step) == (0, back):
                may_return.set()
                study.coordinator.wait_for(f"site {self.site} is ready", 2)

        def leave(inbox, *_, meanwhile):
            given = inbox.instruction
            if (given.rank, given.step) == (self.site, 6) and not has_left:
                has_left.append(True)
                meanwhile()  # as it does while it waits for the mean
                raise ConnectionError("cut") if cut else kill()

        spy(ReplicaStepper, "train", keep_state)
        spy(Inbox, "communicate", leave)
        spy(RoundMember, "run", lambda *_: has_left and may_return.wait(PATIENCE))
        spy(join.MeteredLink, "send", lambda _, message: self.sent.append(message.kind))

    def assert_common_state(self, own):
        """Compares all arrays but those with a part of `own` in their names."""
        steps = [
            s for s, by_site in self.states.items() if s > 6 and self.site in by_site
        ]
        assert len(steps) >= 2
        for step in steps:
            ours, theirs = self.states[step][self.site], self.states[step][0]
            names = [name for name in ours if not any(part in name for part in own)]
            assert len(names) > 4
            assert [n for n in names if ours[n].tobytes() != theirs[n].tobytes()] == []
        self.study.assert_all_have_the_model_of(self.study.run_dir)

    def assert_caught_up(self, start, own):
        self.assert_common_state(own)
        assert self.study.coordinator.count(f"catches up from step {start} by") == 1
        assert self.study.sites[-1].count("caught up at step") == 1
        assert "give" not in self.sent


LOCAL_OWN = (*OWN, "optimizer/")
CASES = {
    "thin": (THIN, {"sites": 4}, STREAMING_OWN),
    "unsent": (f"{DELAYED}, unsent = keep); {SPARSE}", {}, STREAMING_OWN),
    "queued": (
        "consistency = local(every = 2, delay = 3, progress = keep, outer = nesterov)",
        {},
        (*STREAMING_OWN, "/changes/"),
    ),
    "synchronous": ("compression = topk(density = 0.02)", {"sites": 4}, OWN),
    "random": (f"{NESTEROV}; compression = randomk(density = 0.1)", {}, LOCAL_OWN),
    "variables": (DILOCO, {"model": NOISY}, LOCAL_OWN),
    "low rank": ("compression = powersgd(rank = 1)", {"model": NOISY}, OWN),
    "weights": (
        f"{DILOCO}; centralization = allreduce(weights = examples)",
        {},
        LOCAL_OWN,
    ),
    "phases": (
        "consistency = synchronous for 8 steps, then local(every = 2, outer = nesterov)"
        "; compression = ternary",
        {},
        LOCAL_OWN,
    ),
    "pipelined": ("consistency = pipelined; compression = sign", {}, OWN),
    "onebit": ("compression = onebit(start = 3)", {}, OWN),
    "dgc": ("compression = dgc(density = 0.02, warmup = 0)", {}, ("mixers/",)),
    "rows": (DILOCO, ROWS, LOCAL_OWN),
    "offload": (DILOCO, {"train": "checkpoint = 4; offload = optimizer"}, LOCAL_OWN),
    "quorum": (
        f"{DILOCO}; redundancy = quorum(members = 2, grace = 100 s)",
        {},
        LOCAL_OWN,
    ),
    "zero": (DILOCO, {"chips": "parallelism { zero over chip }"}, LOCAL_OWN),
}


@pytest.mark.parametrize(("clauses", "settings", "own"), CASES.values(), ids=CASES)
def test_a_restarted_site_has_the_common_state_in_every_bit(
    tmp_path, monkeypatch, clauses, settings, own
):
    absence = Absence(tmp_path, monkeypatch, clauses, **settings)
    absence.study.train()
    absence.assert_caught_up(4, own)


def test_a_site_that_was_cut_off_goes_on_from_its_memory(tmp_path, monkeypatch):
    absence = Absence(tmp_path, monkeypatch, THIN, cut=True)
    absence.study.train()
    absence.assert_caught_up(7, STREAMING_OWN)


@pytest.mark.parametrize(
    ("clauses", "sits_out"),
    [(THIN, True), ("consistency = local(every = 2); compression = sign", False)],
    ids=["delayed", "undelayed"],
)
def test_a_return_costs_the_others_no_step(tmp_path, monkeypatch, clauses, sits_out):
    """Under a delay they are a round ahead, so the site sits that round out."""
    absence = Absence(tmp_path, monkeypatch, clauses, cut=True)
    begun, begin_step = defaultdict(list), Island.begin_step

    def count(island, state, batch, rank):
        begun[rank].append(int(state.step))
        return begin_step(island, state, batch, rank)

    monkeypatch.setattr(Island, "begin_step", count)
    absence.study.train()
    back = min(s for s, by_site in absence.states.items() if s > 6 and 2 in by_site)
    assert [s for s in begun[0] if s >= back] == list(range(back, 16))
    first = back + 2 * sits_out
    assert [s for s in begun[2] if s >= back] == list(range(first, 16))
    lines = (absence.study.run_dir / "events.jsonl").read_text().splitlines()
    rounds = {x["step"]: x for x in map(json.loads, lines) if x["event"] == "met"}
    assert list(map(len, rounds[back + 2]["losses"])) == [2, 2, 0 if sits_out else 2]
    assert list(map(len, rounds[back + 4]["losses"])) == [2, 2, 2]


@pytest.mark.parametrize("released", [10, None], ids=["in the middle", "to the end"])
def test_a_site_that_a_quorum_left_behind_gets_the_model(
    tmp_path, monkeypatch, released
):
    text = write_scheme(CASES["quorum"][0], sites=3, model=MLP)
    study = Consortium(tmp_path, text, monkeypatch)
    is_held, may_go_on, has_arrived = (threading.Event() for _ in range(3))

    def hold(_, given, profiler):
        if (given.rank, given.step) == (2, 6):
            is_held.set()
            assert may_go_on.wait(PATIENCE)
        elif given.step == 6:
            assert is_held.wait(PATIENCE)
        elif given.step == released:
            may_go_on.set()
            assert has_arrived.wait(PATIENCE)

    def wait(_):
        return 0.0 if is_held.is_set() and not may_go_on.is_set() else PATIENCE

    spy = partial(call_before, monkeypatch)
    spy(ReplicaStepper, "train", hold)
    spy(
        StragglerPolicy,
        "record_arrival",
        lambda *_: may_go_on.is_set() and has_arrived.set(),
    )
    spy(RoundCoordinator, "_instruct_finisher", lambda _: may_go_on.set())
    monkeypatch.setattr(StragglerPolicy, "timeout", property(wait))
    study.train()
    lines = (study.run_dir / "events.jsonl").read_text().splitlines()
    rounds = [x for x in map(json.loads, lines) if x["event"] == "met"]
    assert [x["step"] for x in rounds if x["places"] == [0, 1]][:3] == [8, 10, 12]
    assert [x["step"] for x in rounds if x["late"] == [2]] == ([14] if released else [])
    study.assert_all_have_the_model_of(study.run_dir)


def test_a_site_keeps_its_optimizer_and_its_policy(tmp_path, monkeypatch):
    absence = Absence(tmp_path, monkeypatch, DILOCO)
    absence.study.train(Policy(every=2, compression=(Int8(),)))
    absence.assert_caught_up(4, LOCAL_OWN)
    before, after = absence.states[4][2], absence.states[12][2]
    moments = [name for name in before if "/mu/" in name or "/nu/" in name]
    assert moments
    for name in moments:
        np.testing.assert_array_equal(before[name], after[name])


@pytest.mark.parametrize(
    ("clauses", "back", "reason"),
    [
        (DILOCO, 30, "are no smaller"),
        (
            f"{NESTEROV}; centralization = allreduce(algorithm = ring)",
            10,
            "do not determine it",
        ),
    ],
    ids=["long", "ring"],
)
def test_otherwise_it_gets_the_state(tmp_path, monkeypatch, clauses, back, reason):
    absence = Absence(tmp_path, monkeypatch, clauses, back=back)
    absence.study.train()
    absence.assert_common_state(LOCAL_OWN)
    assert absence.study.coordinator.count(reason) == absence.sent.count("give") == 1
    assert absence.study.sites[2].count("getting the state of another site") == 1
