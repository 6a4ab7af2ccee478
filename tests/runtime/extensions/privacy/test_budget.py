"""No way of running again spends more than a run, or a policy, allows."""

import json
import re
import shutil
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import diamond
from diamond.compiler.step.task import KEYS, NOISE_SCALES, WEIGHTS
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Policy, Private
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.assembly.methods import choose_default_checkpoint
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.core.data import Prefetcher
from diamond.runtime.extensions.policy.daily_limit import collect_policies
from diamond.runtime.extensions.privacy import sampling
from diamond.runtime.extensions.privacy.accounting import Mechanism, compute_epsilon
from diamond.runtime.extensions.privacy.budget import check_budgets, open_batches
from diamond.runtime.extensions.privacy.ledger import Booking, edit_ledger, read_ledger
from diamond.runtime.failures import DataError, RunInterruptedError, SetupError
from tests.helpers.private import write_private

ALLOWED = 13  # for the 8 steps of these schemes
PLAIN = "model mlp { }\ndata digits { }"
POLICY = Policy(epsilon=7, delta=1e-4)


@pytest.fixture
def start(tmp_path):
    """Opens the batches of a run, as each process that starts it does."""

    def start(name="run", policy=POLICY, text=None, notes=None, **settings):
        scheme, _ = load_text(text or write_private(**settings))
        data = open_scheme_data(scheme, tmp_path)
        (tmp_path / name).mkdir(exist_ok=True)
        policies = {tmp_path / "site.diamond.sent": policy} if policy else {}
        run, plan = (
            RunDirectory(tmp_path / name),
            sampling.plan_sampling(scheme, data, 1),
        )
        note = ([] if notes is None else notes).append
        return open_batches(scheme, data, plan, run, policies, note)

    return start


def draw_all(batches):
    for count in range(100):
        try:
            batches.batch_at(0)
        except DataError as error:
            assert "budget is used up" in str(error)
            return count
    raise AssertionError("the budget never ends")


def add_checkpoint(run_dir, step=4):
    folder = run_dir / "checkpoints" / f"step-{step:08}"
    folder.mkdir(parents=True)
    (folder / "MANIFEST.json").write_text("{}")


@pytest.mark.parametrize("policy", [POLICY, None])
def test_repeated_steps_count_over_restarts(start, policy):
    first, notes = start(policy=policy), []
    for _ in range(7):
        first.batch_at(0)
    assert draw_all(start(policy=policy, notes=notes)) == ALLOWED - 7
    assert "the run stops at step 6" in notes[-1]


def count_drawn(path):
    [booking] = read_ledger(path).runs.values()
    return booking.num_drawn


@pytest.mark.parametrize("fails", [False, True])
def test_only_draws_that_nothing_has_used_are_put_back(start, tmp_path, fails):
    batches, is_ahead = start(train="steps = 9000"), threading.Event()

    def read(step):
        batch = batches.batch_at(step)
        if step == 5:
            is_ahead.set()
            if fails:  # The error tells of the sample, which therefore counts.
                raise DataError("a sampled row cannot be read")
        return batch

    ledgers = tmp_path / "run/privacy.json", tmp_path / "site.diamond.budget"
    with Prefetcher(read, 0, 100, put_back=batches.put_back) as ahead:
        next(ahead), next(ahead)
        assert is_ahead.wait(60)
        assert [*map(count_drawn, ledgers)] == [10, 10]  # A kill leaves the reserve.
    assert [*map(count_drawn, ledgers)] == [2 + fails] * 2
    batches.batch_at(0)
    assert [*map(count_drawn, ledgers)] == [12 + fails] * 2


@pytest.mark.fast_cases("100")
@pytest.mark.parametrize("steps", [100, 4000])
def test_a_run_that_follows_the_advice_survives_the_worst_crash(start, tmp_path, steps):
    notes = []
    start(train=f"steps = {steps}", notes=notes)
    every = int(re.search(r"set `checkpoint` to at most (\d+)", notes[-1])[1])
    start(train=f"steps = {steps}; checkpoint = {every + 1}", notes=(late := []))
    train = f"steps = {steps}; checkpoint = {every}"
    batches = start(train=train, notes=notes)
    assert "`checkpoint`" in late[-1] and "`checkpoint`" not in notes[-1]
    for _ in range(every + 4):  # It dies as it saves, with four batches read ahead.
        batches.batch_at(0)
    start(train=train, notes=notes)
    assert not any("stops at step" in note for note in notes)


def test_a_resumed_run_may_accumulate_and_keeps_its_mechanism(start, monkeypatch):
    def draw(accumulate):
        batch = start(train=f"accumulate = {accumulate}").batch_at(0)
        weights = batch[WEIGHTS]
        return len(weights), np.count_nonzero(weights), batch[NOISE_SCALES][0]

    # Every sample is too large, and is thinned to the room that the noise allows for.
    monkeypatch.setattr(sampling, "draw_sample", lambda n, _, room: np.arange(room))
    sizes, counts, noises = zip(*map(draw, (4, 1, 8)), strict=True)
    assert (sizes, counts, len({*noises})) == ((36, 34, 40), (34,) * 3, 1)


def test_a_run_that_has_booked_its_padding_keeps_that_room(start, tmp_path):
    start(policy=None).batch_at(0)
    with edit_ledger(tmp_path / "run/privacy.json") as ledger:
        [booking] = ledger.runs.values()
        booking.sampling["padded rows of a part"] = 36
    assert start(policy=None, train="accumulate = 8")._sampling.max_sample == 36
    with pytest.raises(SetupError, match="a multiple of its first `accumulate`"):
        start(policy=None)


def test_all_draws_that_a_run_can_make_spend_just_its_epsilon(start, tmp_path):
    layout = "mesh { host = 2 }\nreplicas over host { compression = int8 }"
    batches = start(layout=layout, data="digits { batch = 400 }")
    draws = [batches.batch_at(0) for _ in range(ALLOWED)]
    [booking] = read_ledger(tmp_path / "site.diamond.budget").runs.values()
    assert booking.drawn == {"0": ALLOWED, "1": ALLOWED} and draw_all(batches) == 0
    weights = np.reshape([batch[WEIGHTS] for batch in draws], (2 * ALLOWED, -1))
    # Each of two groups has half of the 1,438 rows. The mean varies by 2.4.
    assert np.count_nonzero(weights, axis=1).mean() == pytest.approx(200, abs=16)
    sigma = min(batch[NOISE_SCALES].min() for batch in draws) / weights.max()
    mechanism = Mechanism(719, 200, weights.shape[1], ALLOWED)
    assert 2.97 < compute_epsilon(mechanism, float(sigma), 1e-5, near=3) <= 3 + 1e-5


def test_the_policy_of_a_scheme_counts_each_draw_once(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    scheme, _ = load_text(write_private("policy { epsilon = 7; delta = 1e-4 }"))
    data = open_scheme_data(scheme, tmp_path)
    # The user names the run's directory by a relative path, which the run resolves.
    policies = collect_policies(scheme, Path(), {})
    plan, run = sampling.plan_sampling(scheme, data, 1), RunDirectory(tmp_path)
    assert draw_all(open_batches(scheme, data, plan, run, policies, print)) == ALLOWED


def test_an_old_copy_of_the_directory_gains_no_steps(start, tmp_path):
    batches = start()
    batches.batch_at(0)
    shutil.copytree(tmp_path / "run", tmp_path / "copy")
    assert draw_all(batches) == ALLOWED - 1
    assert draw_all(start("copy")) == 0


def test_new_directories_add_up_to_the_policy(start, tmp_path):
    start("never trained")
    for name in "ab":
        start(name).batch_at(0)
    with pytest.raises(
        SetupError, match=r"6 is spent.* asks for 3: ask for at most 1,"
    ):
        start("c")
    start("c", train="privacy = private(epsilon = 1)").batch_at(0)
    start("a").batch_at(0)  # It has its booking.
    assert len(read_ledger(tmp_path / "site.diamond.budget").runs) == 3


def test_a_link_to_a_policy_has_the_same_budget(start, tmp_path):
    start().batch_at(0)
    (tmp_path / "study").mkdir()
    (tmp_path / "study/link.diamond").symlink_to("../site.diamond")
    policies = {tmp_path / "study/link.diamond.sent": replace(POLICY, epsilon=5)}
    with pytest.raises(SetupError, match="3 is spent"):
        check_budgets(load_text(write_private())[0], tmp_path / "study", policies)


def test_an_epsilon_from_python_may_be_an_integer(tmp_path):
    scheme, _ = load_text(write_private())
    scheme = replace(scheme, train=replace(scheme.train, privacy=Private(3)))
    check_budgets(scheme, tmp_path, {tmp_path / "site.diamond.sent": POLICY})
    with pytest.raises(SetupError, match="asks for 3"):
        check_budgets(scheme, tmp_path, {tmp_path / "a": replace(POLICY, epsilon=2)})


def test_deltas_add_up_too(start):
    start("a", replace(POLICY, delta=1.5e-5)).batch_at(0)
    with pytest.raises(SetupError, match=r"allows `delta = 1\.5e-05`"):
        start("b", replace(POLICY, delta=1.5e-5))


def test_runs_at_once_share_the_policy(start):
    def train(batches):
        try:
            return draw_all(batches)
        except SetupError:
            return 0

    opened = [start(name) for name in "aabbccdd"]
    with ThreadPoolExecutor(len(opened)) as pool:
        assert sum(pool.map(train, opened)) == 2 * ALLOWED


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"train": "steps = 14"}, "calibrated for 13 steps, not 14"),
        ({"train": "privacy = private(epsilon = 4)"}, "epsilon = 3.0, not 4.0"),
        ({"data": "digits { batch = 32 }"}, "of a batch = 16.0, not 32.0"),
        ({"data": "digits { batch = 16; held_out = 0.5 }"}, "rows of site 0 = 1438"),
        ({"text": PLAIN, "policy": None}, "has a run with `priv"),
    ],
)
def test_a_run_keeps_what_its_noise_is_calibrated_for(start, settings, reason):
    start().batch_at(0)
    with pytest.raises(SetupError, match=reason):
        start(**settings)


def test_a_run_that_has_drawn_nothing_may_change(start):
    start()
    assert draw_all(start(train="steps = 20")) == 25


def test_checkpoints_without_a_record_promise_nothing(start, tmp_path):
    add_checkpoint(tmp_path / "run")
    with pytest.raises(SetupError, match="no record of private steps"):
        start()


def test_a_policy_with_an_epsilon_allows_no_plain_run(start):
    with pytest.raises(SetupError, match="add `privacy`"):
        start(text=PLAIN)


@pytest.mark.parametrize(
    "damage", [lambda x: x[:-9], lambda x: x.replace('"epsilon": 3', '"epsilon": -3')]
)
def test_a_damaged_ledger_is_not_taken_for_an_empty_one(start, tmp_path, damage):
    start().batch_at(0)
    path = tmp_path / "site.diamond.budget"
    path.write_text(damage(path.read_text()))
    with pytest.raises(SetupError, match="restore it rather than delete it"):
        start("other")


@pytest.fixture
def call(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    return lambda line: (run_guarded(diamondc, line.split()), *capsys.readouterr())


def test_a_run_states_its_promise_and_stores_no_secret(call, monkeypatch):
    keys, draw = [], sampling.PrivateBatches.batch_at

    def record(*arguments):
        keys.append((batch := draw(*arguments))[KEYS][0])
        return batch

    monkeypatch.setattr(sampling.PrivateBatches, "batch_at", record)
    Path("a.diamond").write_text(write_private())
    code, out, notes = call("run a.diamond --format json")
    assert code == 0 and json.loads(out)["loss"] is None and len(keys) == 8
    assert "step 1: loss" not in notes and "private with epsilon 3" in notes
    stored = b"".join(x.read_bytes() for x in Path("runs").rglob("*") if x.is_file())
    assert not any(k.tobytes() in stored or b"%d" % k.max() in stored for k in keys)
    records = map(json.loads, Path("runs/a/metrics.jsonl").read_text().splitlines())
    assert [x["loss"] for x in records if "loss" in x] == [None] * 8
    assert call("report runs/a --to a.html")[0] == 0
    screen, details = call("explain a.diamond --show privacy")[1].split("\nmore: ")
    assert "epsilon = 3 and" in screen and "protects one training example" in screen
    texts = details, call("status")[1], Path("a.html").read_text()
    for text in texts:
        assert "epsilon = 3 and delta = 1e-05" in text
        assert "one training example" in text and "outside the promise" in text
    [status] = json.loads(call("status --format json")[1])
    assert (status["privacy"]["used"], status["privacy"]["steps"]) == (8, ALLOWED)


def test_an_old_checkpoint_uses_the_budget_up_and_leaves_a_model(call):
    train = "steps = 40; checkpoint = 10"
    Path("a.diamond").write_text(write_private(train=train))
    assert call("run a.diamond")[0] == 0
    shutil.rmtree("runs/a/checkpoints/step-00000040")
    code, _, notes = call("run a.diamond")
    assert code == 3 and "budget is used up" in notes and "step 35" in notes
    assert call("run a.diamond --set train.steps=35")[0] == 0
    assert call("export runs/a --to model.safetensors")[0] == 0


@pytest.mark.slow
def test_orderly_stops_and_a_change_of_accumulate_cost_no_step(tmp_path):
    def train(stop_at=None, more=""):
        stops = [stop_at] if stop_at else []

        def log(metrics, step):
            if stops and step >= stops[0]:
                stops.clear()
                signal.raise_signal(signal.SIGINT)

        text = write_private(train=f"steps = 60; evaluate = 10; {more}")
        return diamond.run(load_text(text)[0], tmp_path, progress=False, log=log)

    for step in (10, 20, 30):
        with pytest.raises((KeyboardInterrupt, RunInterruptedError)):
            train(step)
        assert count_drawn(tmp_path / "privacy.json") == step
    assert train(more="accumulate = 4").steps == 60
    assert count_drawn(tmp_path / "privacy.json") == 60


def test_equal_seeds_give_other_models(call):
    Path("a.diamond").write_text(write_private())
    outputs = [call(f"run a.diamond --out {x} --format json")[1] for x in "ab"]
    assert not np.isclose(*(json.loads(x)["metrics"]["loss"] for x in outputs), 1e-7)


@pytest.mark.slow
def test_a_sweep_stays_within_its_policy(call):
    text = write_private() + "\nvary { train.optimizer.lr = 0.1 .. 1.0 }"
    Path("a.diamond").write_text(text)
    code, _, notes = call("sweep a.diamond --trials 3 --no-prune")
    assert code == 1 and "they add up" in notes
    Path("a.diamond").write_text(text + "\npolicy { epsilon = 7; delta = 1e-4 }")
    code, table, _ = call("sweep a.diamond --trials 3 --no-prune")
    assert code == 0 and "2 finished" in table and "raise the policy's `eps" in table
    best = re.search(r"its model +(\S+)", table)[1]
    for shown in (table, call(f"status {best}")[1]):
        assert "2 trials costs their total, epsilon = 6 and delta = 2e-05" in shown
    bookings = [read_ledger(x).runs for x in Path().rglob("trial-*/privacy.json")]
    assert sum(x.num_drawn > 0 for each in bookings for x in each.values()) == 2
    Path("a.diamond").write_text(text + "\npolicy { epsilon = 9; delta = 1e-4 }")
    [found] = json.loads(call("sweep a.diamond --trials 3 --no-prune --format json")[1])
    assert (found["privacy"]["epsilon"], found["privacy"]["trials"]) == (9, 3)


def test_a_run_says_what_it_leaves_of_a_policys_epsilon(start):
    start("first").batch_at(0)
    start("second", notes=(notes := []))
    [note] = (x for x in notes if "site.diamond.budget" in x)
    assert note.startswith("this run spends 3 of the policy's epsilon = 7, and others")
    assert "have spent 3, as " in note


@pytest.fixture
def spent(start, tmp_path):
    """A scheme that asks for epsilon = 3, and a policy of 7 of which 6 are spent."""
    (tmp_path / "a.diamond").write_text(write_private())
    (tmp_path / "site.diamond").write_text("policy { epsilon = 7; delta = 1e-4 }")
    for name in ("first", "second"):
        start(name).batch_at(0)


@pytest.mark.parametrize("command", ["check", "explain"])
def test_a_budget_that_is_spent_is_reported_before_the_run(call, spent, command):
    line = f"{command} a.diamond --policy site.diamond"
    code, _, notes = call(line)
    assert code == 0 and "warning[D211]" in notes and "spent 6" in notes
    code, _, notes = call(f"{line} --set train.privacy.epsilon=1")
    assert code == 0 and "D211" not in notes
    code, _, notes = call(f"{line} --set train.privacy.epsilon=8")
    assert code == 1 and notes.count("[D211]") == 1


def test_a_refused_run_leaves_no_directory(call, spent):
    Path("mine").mkdir()
    for out in ("runs/a", "mine"):
        code, _, notes = call(f"run a.diamond --policy site.diamond --out {out}")
        assert code == 2 and "of which 6 is spent" in notes
    assert not Path("runs/a").exists() and Path("mine").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("steps", "last", "interval"), [(200, 149, "6 steps"), (20, 14, "step")]
)
def test_a_run_without_checkpoint_survives_a_crash(
    call, monkeypatch, steps, last, interval
):
    draw = sampling.PrivateBatches.batch_at

    def crash(batches, step, *rest):
        if step == last:
            raise DataError("the disk is gone")
        return draw(batches, step, *rest)

    Path("a.diamond").write_text(write_private(train=f"steps = {steps}"))
    with monkeypatch.context() as patch:
        patch.setattr(sampling.PrivateBatches, "batch_at", crash)
        code, _, notes = call("run a.diamond")
    assert code == 3 and "the disk is gone" in notes
    shutil.rmtree(f"runs/a/checkpoints/step-{last:08}")  # A kill would not have saved.
    code, out, resumed = call("run a.diamond --format json")
    assert code == 0 and json.loads(out)["steps"] == steps
    assert "a checkpoint every step," in resumed
    assert f"a checkpoint every {interval}," in notes and "steps are spare" not in notes


@pytest.mark.parametrize(
    ("train", "sites", "has_policy", "expected"),
    [
        ("steps = 200", 1, True, 6),
        ("steps = 200", 2, False, 6),
        ("steps = 200", 2, True, 6),
        ("steps = 140", 1, False, 3),
        ("steps = 6", 1, False, 1),
        ("steps = 5", 1, False, None),
        ("steps = 200; checkpoint = 50", 1, False, None),
    ],
)
def test_the_default_checkpoint_yields_to_scheme_and_policy(
    train, sites, has_policy, expected, tmp_path
):
    layout = f"mesh {{ site = {sites} }}\nreplicas over site {{ }}"
    scheme, _ = load_text(write_private(layout, train=train))
    run = RunDirectory(tmp_path)
    assert choose_default_checkpoint(scheme, has_policy, run) == expected


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("local(every = 4)", 4),
        ("local(every = 10)", 10),
        ("local(every = 2) for 2 steps, then local(every = 4)", None),
    ],
)
def test_under_a_policy_the_default_checkpoint_ends_a_round(rule, expected, tmp_path):
    layout = f"mesh {{ site = 2 }}\nreplicas over site {{ consistency = {rule} }}"
    scheme, _ = load_text(write_private(layout, train="steps = 200"))
    assert choose_default_checkpoint(scheme, True, RunDirectory(tmp_path)) == expected


@pytest.mark.parametrize(("num_drawn", "expected"), [(94, 94), (184, 4), (194, 1)])
def test_a_run_saves_more_often_after_a_crash(tmp_path, num_drawn, expected):
    text = write_private(train="steps = 2000")
    with edit_ledger(tmp_path / "privacy.json") as ledger:
        ledger.runs = {"a": Booking(3, 1e-5, 2100, {}, drawn={"0": num_drawn})}
    add_checkpoint(tmp_path, 94)
    scheme, run = load_text(text)[0], RunDirectory(tmp_path)
    assert choose_default_checkpoint(scheme, False, run) == expected
