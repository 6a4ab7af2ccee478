"""`audit` shows a site's budget, and `export` passes a run's promise on."""

import json
import re
from pathlib import Path

import pytest

import diamond
from diamond.runtime.base.weights.safetensors import read_metadata
from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.extensions.privacy.ledger import Booking, edit_ledger
from diamond.runtime.extensions.privacy.promise import read_promise
from tests.helpers.private import write_private


@pytest.fixture
def call(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def run(line):
        assert run_guarded(diamondc, line.split()) == 0
        return capsys.readouterr().out

    return run


def test_audit_lists_a_budget_by_study_and_date(call):
    Path("policy.diamond").write_text("policy { epsilon = 8; delta = 1e-4 }")
    assert "nothing is recorded as spent" in call("audit policy.diamond")
    with edit_ledger(Path("policy.diamond.budget")) as ledger:
        ledger.runs["a"] = Booking(1.5, 1e-5, 9, {})
        ledger.runs["b"] = Booking(
            2, 1e-5, 9, {}, {}, "person (id)", "stroke", "2024-03-31"
        )
    Path("run").mkdir()
    Path("run/audit.jsonl").touch()
    with edit_ledger(Path("run/privacy.json")) as ledger:
        ledger.budgets = ["../policy.diamond.budget", "privacy.json"]
    for name in ("policy.diamond", "policy.diamond.budget", "run"):
        text = call(f"audit {name}")
        assert re.search(r"unknown +unknown +row +1.5 +1e-05", text)
        assert re.search(r"2024-03-31 +stroke +person \(id\) +2 +1e-05", text)
        assert "epsilon: 3.5 is spent of 8, so 4.5 is left" in text
        [budget] = json.loads(call(f"audit {name} --format json"))["budgets"]
        assert [x["study"] for x in budget["studies"]] == [None, "stroke"]


@pytest.mark.slow
def test_a_run_books_its_name_and_exports_its_promise(call):
    model = "transformer { layers = 1; width = 8; heads = 1; context = 4 }"
    train = "steps = 1; adapt = lora(rank = 2)"
    text = write_private(model=model, data="text { batch = 16 }", train=train)
    Path("poems.diamond").write_text(text)
    Path("policy.diamond").write_text("policy { epsilon = 8; delta = 1e-4 }")
    call("run poems.diamond --out run --policy policy.diamond")
    assert re.search(r"\d{4}-\d\d-\d\d +poems +row +3 ", call("audit policy.diamond"))
    for to, file in [("w.safetensors", ""), ("m", "model"), ("a", "adapter_model")] * 2:
        diamond.export("run", to, adapter=to == "a")
        metadata = read_metadata(Path(to, f"{file}.safetensors" if file else ""))
        assert json.loads(metadata["privacy"]) == read_promise(Path("run")) != {}
