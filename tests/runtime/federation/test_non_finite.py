"""`non_finite` at sites, of which one meets a batch that it cannot train on."""

import json
import threading

import numpy as np
import pytest

from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.coordinator.replicas.transport import ReplicaTransport
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.site.replicas.duties import SiteDuties
from diamond.runtime.federation.state.record import Record, read_record
from tests.helpers.studies import PATIENCE, Consortium, KilledError, kill, write_scheme

pytestmark = pytest.mark.slow


def spoil(monkeypatch, steps):
    """Puts NaN into the last row of some batches, which is one of the last site."""
    batch_at = SiteDataset.batch_at

    def read(self, step, rows=slice(None)):
        batch = batch_at(self, step, rows)
        if step in steps and rows.stop in (None, 24):
            batch["x"][-1] = np.nan
        return batch

    monkeypatch.setattr(SiteDataset, "batch_at", read)


@pytest.mark.parametrize(
    ("clauses", "response", "skipped"),
    [
        ("", "skip", [5, 6]),
        ("consistency = local(every = 4); compression = int8", "skip", [5, 6]),
        ("consistency = local(every = 4)", "roll_back", [4, 5, 6]),
    ],
)
def test_sites_skip_what_one_program_does(
    tmp_path, monkeypatch, clauses, response, skipped
):
    spoil(monkeypatch, [6])
    train = f"non_finite = {response}; checkpoint = 4"
    study = Consortium(tmp_path, write_scheme(clauses, train=train), monkeypatch)
    study.coordinator.at[12] = kill  # The batches stay skipped.
    study.assert_equal_to_simulation(study.train())
    log = map(json.loads, (study.run_dir / "metrics.jsonl").read_text().splitlines())
    assert [line["left_out"] for line in log if "left_out" in line] == [skipped]
    found = "site 1 found a value of step 7 not finite"
    assert study.coordinator.count(f"{found}: repeating from step 4") == 1
    assert study.coordinator.count(f"{found}: rolling back to step 4") == 1


def test_another_scheme_does_not_inherit_skipped_batches(tmp_path, monkeypatch):
    study = Consortium(tmp_path, write_scheme(""), monkeypatch)
    study.coordinator.note = lambda _: kill()
    with pytest.raises(KilledError):
        study.serve()
    Record(scheme="one that diverged", left_out=[0, 1]).write(study.run_dir)
    with pytest.raises(KilledError):
        study.serve()
    assert read_record(study.run_dir).left_out == []


def test_skipped_batches_need_the_setting_to_go_on(tmp_path, monkeypatch):
    study = Consortium(tmp_path, write_scheme(""), monkeypatch)
    study.coordinator.note = lambda _: kill()
    with pytest.raises(KilledError):
        study.serve()
    record = read_record(study.run_dir)
    record.saved, record.left_out = [CheckpointId(4, "a")], [0, 1]
    record.meta["mesh"] = {"site": 2}
    record.write(study.run_dir)
    with pytest.raises(SetupError, match="keep `non_finite`"):
        study.serve()


def test_a_last_evaluation_that_is_not_finite_is_told(tmp_path, monkeypatch):
    read = SiteDuties._read_held_out

    def spoil_held_out(self):
        examples, rows = read(self)
        return examples | {"x": examples["x"] * (1, np.nan)[self._site]}, rows

    monkeypatch.setattr(SiteDuties, "_read_held_out", spoil_held_out)
    text = write_scheme("", train="non_finite = skip", steps=2)
    study = Consortium(tmp_path, text, monkeypatch)
    assert study.train().sites[1] == {}
    assert study.coordinator.count("warning: site 1 found a value of step 2") == 1


def test_nobody_catches_up_with_steps_that_are_rolled_back(tmp_path, monkeypatch):
    spoil(monkeypatch, [3])
    text = write_scheme(
        "consistency = local(every = 2, outer = nesterov); compression = int8",
        train="non_finite = skip",
        steps=4,
        model="mlp { width = 256; layers = 1 }",
    )
    study, is_back = Consortium(tmp_path, text, monkeypatch), threading.Event()
    welcome = ReplicaTransport._welcome

    def signal_return(self, *arguments):
        if self.is_training:
            is_back.set()
        welcome(self, *arguments)

    monkeypatch.setattr(ReplicaTransport, "_welcome", signal_return)
    study.sites[0].at[2] = lambda: is_back.wait(PATIENCE)
    study.train()
    assert is_back.is_set()
    assert not study.coordinator.count("catches up")
