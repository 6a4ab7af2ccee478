"""Private runs from end to end, with each kind of model and each way to run."""

import csv
import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import diamond
from diamond.compiler.step.task import KEYS, NOISE_SCALES
from diamond.dsl.load import load_text
from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.extensions.privacy.ledger import read_ledger
from diamond.runtime.extensions.privacy.sampling import PrivateBatches
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.chats import make_turns, write_chats, write_tokenizer
from tests.helpers.imported import write_model
from tests.helpers.launching import launch, scheme_in
from tests.helpers.model_folders import make_tokenizer, write_folder
from tests.helpers.private import write_private
from tests.helpers.studies import Consortium

pytestmark = pytest.mark.slow
HOSTS = "mesh { host = 2 }\nreplicas over host { %s }"


@pytest.fixture
def call(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    return lambda line: (run_guarded(diamondc, line.split()), *capsys.readouterr())


def read_booking(run_dir):
    [booking] = read_ledger(Path(run_dir) / "privacy.json").runs.values()
    return booking


def test_a_rollback_draws_anew_and_counts_every_draw(call, monkeypatch):
    draws, draw = [], PrivateBatches.batch_at

    def spoil_one(batches, step, *rows):
        batch = draw(batches, step, *rows)
        draws.append(batch[KEYS][0].tobytes())
        factor = np.float32(np.nan if len(draws) == 7 else 1)
        return batch | {NOISE_SCALES: batch[NOISE_SCALES] * factor}

    monkeypatch.setattr(PrivateBatches, "batch_at", spoil_one)
    text = write_private(train="non_finite = skip; checkpoint = 4")
    Path("a.diamond").write_text(text)
    code, _, notes = call("run a.diamond")
    assert code == 0 and "rolling back to step 4" in notes
    assert len({*draws}) == read_booking("runs/a").num_drawn == 12


def test_exchanges_may_overlap_with_private_steps(call):
    Path("a.diamond").write_text(write_private(HOSTS % "consistency = pipelined"))
    code, _, notes = call("run a.diamond --overlap")
    assert code == 0 and "overlap with the next steps" in notes
    assert read_booking("runs/a").drawn == {"0": 8, "1": 8}


@pytest.mark.parametrize("partition", ["", "partition = even"])
def test_two_processes_each_draw_their_own_part(tmp_path, partition):
    data = f"digits {{ batch = 16; {partition} }}"
    scheme = scheme_in(tmp_path, write_private(HOSTS % "", data=data))
    process = launch(scheme, tmp_path / "run", "--format", "json")
    out, notes = process.communicate(timeout=300)
    assert process.returncode == 0, notes
    assert json.loads(out)["loss"] is None
    assert ("in each of 2 groups" in notes) == bool(partition)
    assert read_booking(tmp_path / "run").drawn == {"0": 8, "1": 8}


def test_predictions_are_scaled_by_the_limits_too(call):
    assert call("new a --template private")[0] == 0
    scheme, _ = load_text(Path("a/a.diamond").read_text())
    scheme = replace(scheme, train=replace(scheme.train, steps=10))
    model = diamond.run(scheme, "runs/a", "a").load_model()
    rows = "18,220,heart\n59,70,surgery\n141,145,lung\n"
    Path("new.csv").write_text(f"age,pressure,ward\n{rows}")
    assert call("predict runs/a new.csv --to out.csv")[0] == 0
    with Path("out.csv").open() as file:
        odds = [float(row["yes"]) / float(row["no"]) for row in csv.DictReader(file)]
    # An age beyond the limit of 100 counts as 100. The wards are heart, lung, other and
    # surgery.
    inputs = [[-1, 1, 1, 0, 0, 0], [0, -1, 0, 0, 0, 1], [1, 0, 0, 1, 0, 0]]
    logits = np.asarray(model(np.float32(inputs)))
    # The odds are compared, since a probability near 1 would hide a wrong input.
    np.testing.assert_allclose(np.log(odds), logits[:, 1] - logits[:, 0], atol=1e-4)


def test_an_imported_model_trains(call):
    weights = write_model(Path("base"), classes=10, channels=1)
    Path("a.diamond").write_text(write_private(model='imported { folder = "base" }'))
    assert call("run a.diamond")[0] == 0
    assert call("export runs/a --to out")[0] == 0
    assert read_booking("runs/a").num_drawn == 8
    trained = [x for x in read_run(Path("runs/a")).tensors.values() if x.shape == (10,)]
    assert np.all(trained[0] != weights["fc.bias"])


def test_served_sites_adapt_a_chat_model_one_conversation_a_row(tmp_path, monkeypatch):
    text = write_private(
        HOSTS % "consistency = local(every = 2)",
        model="transformer { context = 32 }",
        data='chats { files = "{site}.jsonl"; partition = files; held_out = 20 % }',
        train='pretrained = "base"; adapt = lora(rank = 1); steps = 4',
    )
    study = Consortium(tmp_path, text, monkeypatch)
    template = "{% for m in messages %}{{ m.content }} <end> {% endfor %}"
    chats = [
        make_turns("rose " * (1 + i % 5), "sky " * (1 + i // 5)) for i in range(40)
    ]
    for folder, site in ((".", 9), ("site0", 0), ("site1", 1)):
        write_chats(tmp_path / folder / f"{site}.jsonl", chats)
        base = write_folder(tmp_path / folder / "base")
        write_tokenizer(base, template, make_tokenizer())
    monkeypatch.chdir(tmp_path)
    assert study.train().steps == 4
    assert read_booking(study.site_dir(1)).sampling["rows of site 1"] == 35
