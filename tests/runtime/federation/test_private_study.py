"""A served run with differential privacy: what leaves a site, and what it spends."""

import json
import math
import signal
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from diamond.compiler.step.task import KEYS
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.load import load_text
from diamond.runtime.actors.protocol import Ready
from diamond.runtime.actors.rounds.protocol import Instruction, Train
from diamond.runtime.base.system.stop_signals import raise_on_stop_signals
from diamond.runtime.cli.commands.join import _load_served_scheme
from diamond.runtime.extensions.privacy.ledger import Booking, edit_ledger, read_ledger
from diamond.runtime.extensions.privacy.sampling import PrivateBatches
from diamond.runtime.extensions.privacy.spare_steps import choose_served_checkpoint
from diamond.runtime.failures import InvalidSchemeError, RunInterruptedError, SetupError
from diamond.runtime.federation.coordinator import save_policy, transport
from diamond.runtime.federation.messages.protocol import SiteDone
from diamond.runtime.federation.site.dry_run import dry_run_site
from diamond.runtime.federation.site.leaving import LeavingLink
from diamond.runtime.federation.site.meter import MeteredLink
from diamond.runtime.federation.spec.check import check_site_scheme
from diamond.runtime.tools.monitoring.status import read_status
from diamond.runtime.tools.reports.run import report_run
from tests.helpers.studies import (
    PATIENCE,
    PRIVATE_TABLE,
    Consortium,
    kill,
    write_scheme,
)

POLICY = load_text("policy { epsilon = 5; delta = 1e-4 }")[0].policy
PRIVATE = "privacy = private(epsilon = 3)"
LOCAL = "consistency = local(every = 4); compression = int8"


def write_study(clauses=LOCAL, train="", **options):
    return write_scheme(
        clauses, train=f"{PRIVATE}; {train}", **{"data": PRIVATE_TABLE} | options
    )


def count_draws(study, site):
    [booking] = read_ledger(study.folder / f"site{site}/policy.budget").runs.values()
    return booking.num_drawn


def test_a_policy_with_an_epsilon_refuses_a_scheme_without_noise():
    with pytest.raises(SchemeError, match="only runs with differential privacy"):
        _load_served_scheme(write_scheme(LOCAL), POLICY)
    with pytest.raises(SchemeError, match="`stop` needs held-out metrics"):
        _load_served_scheme(write_study(train="evaluate = 4; stop = patience"), POLICY)


@pytest.mark.parametrize(
    ("clauses", "steps", "expected"),
    [
        ("", 16, 4),
        (LOCAL, 1000, 41),
        ("consistency = local(every = 4, delay = 2)", 1000, 37),
        (LOCAL, 16, None),  # One crash can cost two rounds, and 5 steps are spare.
        ("", 5, None),
    ],
)
def test_a_served_run_saves_before_its_next_round_could_cost_too_much(
    clauses, steps, expected
):
    scheme, _ = load_text(write_study(clauses), overrides=[f"train.steps={steps}"])
    assert choose_served_checkpoint(scheme) == expected


@pytest.mark.slow
def test_sites_save_often_enough_without_a_checkpoint(tmp_path, monkeypatch):
    saved, revise = set(), transport.SiteTransport._revise

    def record(*arguments):
        if (message := revise(*arguments)).instruction.saves:
            saved.add(message.instruction.step)
        return message

    monkeypatch.setattr(transport.SiteTransport, "_revise", record)
    monkeypatch.setattr(save_policy, "SAVE_SECONDS", math.inf)
    Consortium(tmp_path, write_study(""), monkeypatch).train(POLICY)
    assert saved == {4, 8, 12, 16}


def test_sites_do_not_share_one_noise():
    scheme, _ = load_text(write_study("", data="digits { }"))
    with pytest.raises(InvalidSchemeError, match="add all of its noise"):
        check_site_scheme(scheme)


@pytest.mark.slow
@pytest.mark.parametrize(
    "centralization",
    ["allreduce", "allreduce(masked = true)", "allreduce(reduce = median)"],
)
def test_only_noisy_updates_leave_a_site(tmp_path, monkeypatch, centralization):
    sent, keys, send, draw = [], [], MeteredLink.send, PrivateBatches.batch_at

    def record_keys(*arguments):
        keys.append((batch := draw(*arguments))[KEYS][0].tobytes())
        return batch

    monkeypatch.setattr(MeteredLink, "send", lambda *x: sent.append(x[1]) or send(*x))
    monkeypatch.setattr(PrivateBatches, "batch_at", record_keys)
    clauses = f"{LOCAL}; centralization = {centralization}"
    text = write_study(clauses, "metrics = [auroc]", sites=3)
    study = Consortium(tmp_path, text, monkeypatch)
    result = study.train(POLICY)
    assert (result.steps, result.loss, result.metrics) == (16, None, {})
    assert [count_draws(study, site) for site in range(3)] == [16] * 3
    assert len({*keys}) == 48

    everything = b"".join(bytes(memoryview(x)) for m in sent for x in m.arrays)
    assert not any(key in everything for key in keys)
    for message in sent:
        header = message.header
        if message.kind == "scan":  # no moments, and no profile
            assert not header["value"][1][3] and not any(header["value"][3])
        assert not header.get("loss") and not header.get("sums")
    for text in study.shown[:3]:
        assert "epsilon = 3 and delta = 1e-05" in text and "one training row" in text
        assert "mean loss" not in text and "sums of metrics" not in text
    site, coordinator = read_status(study.site_dir(0)), read_status(study.run_dir)
    assert site.privacy["used"] == 16 and "accuracy" in site.evaluation
    assert coordinator.privacy["epsilon"] == 3 and not coordinator.evaluation
    assert "No site has sent held-out metrics" in str(
        report_run(study.run_dir).sections
    )
    logged = (study.run_dir / "metrics.jsonl").read_text().splitlines()
    assert {json.loads(line).get("loss") for line in logged} == {None}


@pytest.mark.slow
def test_a_smaller_group_gets_the_same_update_for_no_further_charge(
    tmp_path, monkeypatch
):
    study = Consortium(tmp_path, write_study(sites=3), monkeypatch)
    send, rounds = MeteredLink.send, []

    def leave_in_the_second_round(link, message):
        # The others have then drawn their samples, or will without this site.
        if message.kind == "done":
            rounds.append(link)
        elif link is rounds[0] if rounds and message.arrays else False:
            rounds[0] = None
            raise ConnectionError("cut")
        send(link, message)

    monkeypatch.setattr(MeteredLink, "send", leave_in_the_second_round)
    assert study.train(POLICY).steps == 16
    assert study.coordinator.count("was lost") == 1
    assert sorted(count_draws(study, site) for site in range(3))[1:] == [16, 16]


@pytest.mark.slow
def test_a_site_counts_repeated_steps_and_further_studies(tmp_path, monkeypatch):
    study = Consortium(tmp_path, write_study(train="checkpoint = 4"), monkeypatch)
    draw, steps = PrivateBatches.batch_at, []

    def kill_in_the_second_round(batches, step, rows):
        batch = draw(batches, step, rows)
        steps.extend([step] if rows.start else [])
        return kill() if rows.start and len(steps) == 6 else batch

    monkeypatch.setattr(PrivateBatches, "batch_at", kill_in_the_second_round)
    assert study.train(POLICY).steps == 16
    assert steps.count(4) == 2 and count_draws(study, 1) == len(steps)
    (tmp_path / "next").mkdir()
    other = Consortium(tmp_path / "next", write_study(), monkeypatch)
    budget = "site0/policy.budget"
    (other.folder / budget).write_bytes((study.folder / budget).read_bytes())
    joined = other.start(partial(other.join, 0, POLICY))
    with pytest.raises(SetupError, match="3 is spent, and this run asks for 3"):
        other.serve()
    assert joined.exception(PATIENCE) and not other.shown


@pytest.mark.slow
def test_a_site_is_told_its_budget_and_of_a_large_delta(tmp_path, monkeypatch):
    text = write_study().replace("epsilon = 3", "epsilon = 3, delta = 0.01")
    Consortium(tmp_path, text, monkeypatch)
    monkeypatch.chdir(tmp_path / "site0")
    scheme, notes = load_text(text)[0], []
    consent = dry_run_site(scheme, 0, {}, notes.append)
    assert "would allow publishing some of them" in consent
    assert "rows that have changed" not in consent
    assert any("no policy with an `epsilon` applies" in x for x in notes)
    with edit_ledger(tmp_path / "policy.budget") as ledger:
        ledger.runs["earlier"] = Booking(1.5, 1e-5, 0, {})
    policies = {tmp_path / "policy.ledger": replace(POLICY, delta=0.5)}
    dry_run_site(scheme, 0, policies, notes.append)
    assert any("other runs have spent 1.5 of epsilon = 5" in x for x in notes)


@pytest.mark.parametrize(
    ("then", "expected"),
    [("done", ["leave", "done"]), ("signal", []), ("ready", []), ("waiting", [])],
)
def test_a_signal_lets_a_site_finish_its_round(then, expected):
    sent, notes, train = [], [], Train(Instruction())
    inner = SimpleNamespace(send=lambda x: sent.append(x.kind), receive=lambda: train)
    link, scheme = LeavingLink(inner, notes.append), load_text(write_study())[0]

    def attend():
        if then != "waiting":
            link.receive()
        signal.raise_signal(signal.SIGTERM)
        if then == "signal":
            signal.raise_signal(signal.SIGTERM)
        link.send(Ready() if then == "ready" else SiteDone(loss=0.0))
        raise ConnectionError

    stopping = raise_on_stop_signals("stopped")
    with pytest.raises(RunInterruptedError), stopping, link.defer_signals(scheme):
        attend()
    assert sent == expected and len(notes) == (then != "waiting")


@pytest.mark.slow
@pytest.mark.parametrize("masked", ["true", "false"])
def test_a_site_that_is_stopped_costs_no_site_a_step(tmp_path, monkeypatch, masked):
    clauses = f"{LOCAL}; centralization = allreduce(masked = {masked})"
    study = Consortium(tmp_path, write_study(clauses), monkeypatch)
    receive, stops = LeavingLink.receive, [4, 8]

    def stop_in_two_rounds(link):
        message = receive(link)
        header = message.header
        is_site_1 = message.kind == "train" and header["rank"] == 1
        if is_site_1 and not header["ends_run"] and header["step"] in stops:
            stops.remove(header["step"])
            link._on_signal(lambda *_: kill(), signal.SIGTERM, None)
        return message

    monkeypatch.setattr(LeavingLink, "receive", stop_in_two_rounds)
    assert study.train(POLICY).steps == 16 and not stops
    assert [count_draws(study, site) for site in range(2)] == [16, 16]
    assert study.coordinator.count("all have saved") == 2
