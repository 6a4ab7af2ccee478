"""A masked and a private served run of a release open, and go on with the same sites.

`record_features.py` wrote the folders of the coordinator and of each site. The sites
have names, so their invitations are of format 2.
"""

import dataclasses
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from diamond.dsl.load import load_text
from diamond.runtime.federation.network import authority
from diamond.runtime.federation.network.invitation import (
    format_invitation,
    read_invitation,
)
from diamond.runtime.privacy.ledger import read_ledger
from diamond.runtime.privacy.promise import read_promise
from diamond.runtime.reports.run import report_run
from diamond.runtime.storage.masks import read_masks
from tests.helpers.studies import Consortium
from tests.releases.expected import assert_has, assert_weights, drop_wording

FEATURES = ["masked", "private_served", "private_served_group"]
CENTURY_SECONDS = 100 * 365 * 24 * 3600


@pytest.fixture
def reopen(copy_release, tmp_path, monkeypatch):
    """Returns what the release recorded, and its study with twice the steps."""

    def open_study(feature):
        expected = copy_release(f"d1d4dddc/{feature}")
        text = Path("tiny.diamond").read_text().replace("steps = 4", "steps = 8")
        (tmp_path / "study").mkdir()
        study = Consortium(tmp_path / "study", text, monkeypatch)
        Path("run").rename(study.run_dir)
        for site, word in enumerate(expected["used"]):
            folder = Path(f"site{site}").rename(study.site_dir(site)).parent
            Path(f"site{site}.csv").replace(folder / f"site{site}.csv")
            for budget in Path().glob(f"policy{site}.diamond.budget"):
                budget.rename(folder / "policy.budget")
            # The port of the recording may be taken. Keys and secret stay as they are.
            moved = dataclasses.replace(read_invitation(word), address=study.address)
            study.invitations[site] = format_invitation(moved)
        # A site that has joined stays admitted long after its invitation has expired.
        later = SimpleNamespace(time=lambda: time.time() + CENTURY_SECONDS)
        monkeypatch.setattr(authority, "time", later)
        return expected, study

    return open_study


def assert_status(run, expected, call_json, secret_keys=()):
    [status] = call_json("status", run, "--format=json")
    kept = expected.keys() - {"run", *secret_keys}
    assert_has(status, {key: drop_wording(expected)[key] for key in kept})


@pytest.mark.parametrize("feature", FEATURES)
def test_a_served_run_opens(feature, copy_release, call_json):
    stored = copy_release(f"d1d4dddc/{feature}")["stored"]
    assert_status("run", stored["status"], call_json)
    assert_status("site0", stored["site status"], call_json)
    assert_has(call_json("audit", "site0", "--format=json"), stored["audit"])
    for run in ("run", "site0"):
        assert_weights(run, stored["weights"])


def test_the_reports_have_the_code_that_the_sites_compared(copy_release):
    copy_release("d1d4dddc/masked")
    code = read_masks(Path("site0")).roster
    coordinator, site = (str(report_run(Path(x)).sections) for x in ("run", "site0"))
    assert code and code in coordinator and code in site
    assert "['2', 'Clinic2']" in coordinator and "site 1 (Clinic1)" in coordinator


def test_the_invitations_are_read(copy_release):
    words = copy_release("d1d4dddc/masked")["used"]
    assert all(word.startswith("diamond2_") for word in words)
    found = [(x.site, x.site_name, x.address) for x in map(read_invitation, words)]
    assert found == [(i, f"Clinic{i}", "127.0.0.1:47046") for i in range(3)]


@pytest.mark.slow
def test_a_masked_run_goes_on(reopen, call_json):
    expected, study = reopen("masked")
    audit_log = study.site_dir(0) / "audit.jsonl"
    stored_log = audit_log.read_text()
    result, resumed = study.train(), expected["resumed"]
    assert [site.count("resuming from step 4") for site in study.sites] == [1, 1, 1]
    assert_has(dataclasses.asdict(result), resumed["result"])
    assert_weights(study.run_dir, resumed["weights"], atol=1e-5)
    study.assert_all_have_the_model_of(study.run_dir)
    assert_status(study.run_dir, resumed["status"], call_json)
    # This includes the code that the sites have compared, which must not change.
    assert_status(study.site_dir(0), resumed["site status"], call_json)
    assert audit_log.read_text().startswith(stored_log)


@pytest.mark.slow
@pytest.mark.parametrize("feature", FEATURES[1:])
def test_a_private_served_run_goes_on(feature, reopen, call_json):
    expected, study = reopen(feature)
    budget = study.site_dir(0).with_name("policy.budget")
    [name] = read_ledger(budget).runs
    study.train(load_text(Path("policy0.diamond").read_text())[0].policy)
    assert [site.count("resuming from step 4") for site in study.sites] == [1, 1]
    study.assert_all_have_the_model_of(study.run_dir)
    resumed = expected["resumed"]
    assert_status(study.run_dir, resumed["status"], call_json)
    # The metrics depend on the new noise.
    assert_status(study.site_dir(0), resumed["site status"], call_json, ["evaluation"])
    for run in (study.run_dir, study.site_dir(0)):
        assert read_promise(run)["unit"] == resumed["status"]["privacy"]["unit"]
    drawn = {key: x.num_drawn for key, x in read_ledger(budget).runs.items()}
    assert drawn == {name: resumed["site status"]["privacy"]["used"]}
