"""`non_finite` at sites, of which one meets a batch that it cannot train on."""

import json

import numpy as np
import pytest

from diamond.runtime.data.sites import SiteDataset
from tests.helpers.studies import Consortium, kill, write_scheme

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
    assert study.coordinator.count("site 1 found a value of step 7 not finite") == 1
