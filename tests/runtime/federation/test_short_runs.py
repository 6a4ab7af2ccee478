"""The shortest served, masked and interrupted runs, through all the real layers."""

import json

import pytest

from diamond.runtime.actors.messages import encode_message
from diamond.runtime.federation.network.stream import Stream
from tests.helpers.studies import Consortium, write_scheme
from tests.helpers.wire import SERVED_HEADERS
from tests.runtime.federation.test_catching_up import LOCAL_OWN, Absence

LINEAR = "mlp { width = 4; layers = 0 }"
LOCAL = "consistency = local(every = 2)"


@pytest.fixture
def kinds(monkeypatch):
    """The kinds that were sent, each with the keys that are pinned, in their order."""
    headers, kinds, send = [], set(), Stream.send

    def record(stream, message, *prelude):
        headers.append(json.loads(bytes(encode_message(message)[0][4:]))[0])
        kinds.add(message.kind)
        send(stream, message, *prelude)

    monkeypatch.setattr(Stream, "send", record)
    yield kinds
    pinned = {(x["kind"], *x) for x in map(json.loads, SERVED_HEADERS)}
    assert {(x["kind"], *x) for x in headers} <= pinned


def test_a_served_run_ends_with_the_simulated_model(tmp_path, monkeypatch, kinds):
    text = write_scheme(LOCAL, model=LINEAR, steps=2)
    study = Consortium(tmp_path, text, monkeypatch)
    result = study.train()
    simulated = study.assert_equal_to_simulation(result)
    assert result.loss == pytest.approx(simulated.loss, abs=1e-6)
    assert kinds >= {"scan", "train", "piece", "results", "done", "sums", "model"}


def test_a_masked_run_ends_with_the_simulated_bits(tmp_path, monkeypatch, kinds):
    clauses = f"{LOCAL}; centralization = allreduce(masked = true)"
    text = write_scheme(clauses, model=LINEAR, steps=2)
    study = Consortium(tmp_path, text, monkeypatch)
    result = study.train()
    simulated = study.assert_equal_to_simulation(result)
    study.assert_all_have_the_model_of(tmp_path / "all" / "run", bound=0.0)
    assert result.loss == pytest.approx(simulated.loss, abs=1e-6)
    assert kinds >= {"roster", "seals", "moments", "keys"}


@pytest.mark.slow
def test_a_site_that_was_cut_off_catches_up(tmp_path, monkeypatch, kinds):
    clauses = "consistency = local(every = 2, outer = nesterov)"
    clauses += "; compression = randomk(density = 0.1)"
    model = "mlp { width = 16; layers = 1 }"
    absence = Absence(tmp_path, monkeypatch, clauses, cut=True, model=model, train="")
    absence.study.train()
    absence.assert_caught_up(7, LOCAL_OWN)
    assert kinds >= {"lap", "means"}
