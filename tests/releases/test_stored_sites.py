"""The served runs of a release open, and go on with the same sites.

`record_features.py` wrote the folders of the coordinator and of each site. The masked
and private runs had finished. Their sites have names, so their invitations are of
format 2. The other runs were stopped midway, so only their sites have checkpoints,
unless they are `COPIED`. The run of `stages_gated` had also doubled its batch.
The `SECOND_ROUNDS` had finished twice, on other data the second time. Their model came
from the Hub, and their gradients have bits by token.
"""

import dataclasses
import re
import shutil
import time
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from diamond.dsl.load import load_text
from diamond.runtime.base.storage.masks import read_masks
from diamond.runtime.extensions.privacy.ledger import read_ledger
from diamond.runtime.extensions.privacy.promise import read_promise
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.messages.protocol import digest_plugins
from diamond.runtime.federation.network import authority
from diamond.runtime.federation.network.invitation import (
    format_invitation,
    read_invitation,
)
from diamond.runtime.federation.site.replicas import replica
from diamond.runtime.federation.state.record import read_record
from diamond.runtime.federation.state.record_backup import (
    OWN_BACKUP_FILE,
    encode_for_signature,
    parse_backup,
    read_backup,
)
from diamond.runtime.tools.reports.run import report_run
from tests.helpers.stand_in_hub import serve_hub
from tests.helpers.studies import PATIENCE, Consortium
from tests.releases.expected import (
    assert_has,
    assert_weights,
    drop_wording,
    mark_current_slow,
    read_lines,
)

PRIVATE = [
    "d1d4dddc/private_served",
    "d1d4dddc/private_served_group",
    "db0f7247/persons",
]
STOPPED = ["db0f7247/stages", "db0f7247/stages_lora", "db0f7247/replicas_lora"]
# The coordinator of these stopped runs has a copy of what the stages have trained.
PIPELINES = ["0.5.0/stages_nf4", "0.5.0/stages_gated"]
QUORUM = "9ec9e385/stages_quorum"
COPIED = [*PIPELINES, QUORUM]
PLUGINS = "0.6.0/replicas_plugins"
SECOND_ROUNDS = mark_current_slow(["0.6.0/second_round", "0.7.0/second_round"])
CENTURY_SECONDS = 100 * 365 * 24 * 3600


def copy_inputs(folder, *patterns):
    for path in (path for pattern in patterns for path in Path().glob(pattern)):
        (shutil.copytree if path.is_dir() else shutil.copy)(path, folder / path)


@pytest.fixture
def reopen(copy_release, tmp_path, monkeypatch):
    """Returns what the release recorded, and its study with steps left to take."""

    def open_study(feature):
        expected = copy_release(feature)
        text = re.sub("steps += 4", "steps = 8", Path("tiny.diamond").read_text())
        (tmp_path / "study").mkdir()
        study = Consortium(tmp_path / "study", text, monkeypatch, len(expected["used"]))
        copy_inputs(study.folder, "base", "words.json", "owner", "adapter")
        Path("run").rename(study.run_dir)
        for site, word in enumerate(expected["used"]):
            folder = Path(f"site{site}").rename(study.site_dir(site)).parent
            copy_inputs(folder, f"site{site}.csv", "*.jsonl", "words.json", "base")
            copy_inputs(folder, "owner", "adapter")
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


@pytest.mark.parametrize(
    "feature",
    mark_current_slow(["d1d4dddc/masked", *PRIVATE, *STOPPED, *COPIED, PLUGINS]),
)
def test_a_served_run_opens(feature, copy_release, call_json):
    stored = copy_release(feature)["stored"]
    assert_status("run", stored["status"], call_json)
    assert_status("site0", stored["site status"], call_json)
    for budget in stored["audit"].get("budgets", ()):  # The folder has moved since.
        budget["file"] = str(Path.cwd() / Path(budget["file"]).name)
    assert_has(call_json("audit", "site0", "--format=json"), stored["audit"])
    if feature in COPIED:  # An export merges adapters, which rounds.
        assert_weights("run", stored["weights"], atol=1e-6)
    elif feature not in (*STOPPED, PLUGINS):
        assert_weights("run", stored["weights"])
        assert_weights("site0", stored["weights"])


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
    expected, study = reopen("d1d4dddc/masked")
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
@pytest.mark.parametrize("feature", PRIVATE)
def test_a_private_served_run_goes_on(feature, reopen, call_json):
    expected, study = reopen(feature)
    budget = study.site_dir(0).with_name("policy.budget")
    [name] = read_ledger(budget).runs
    study.train(load_text(Path("policy0.diamond").read_text())[0].policy)
    assert [site.count("resuming from step 4") for site in study.sites] == [1, 1]
    study.assert_all_have_the_model_of(study.run_dir)
    resumed = expected["resumed"]
    # The metrics depend on the new noise. Only noisy ones reach the coordinator.
    noisy = ["evaluation"] if "metrics = noisy" in study.text else []
    assert_status(study.run_dir, resumed["status"], call_json, noisy)
    assert_status(study.site_dir(0), resumed["site status"], call_json, ["evaluation"])
    for run in (study.run_dir, study.site_dir(0)):
        assert read_promise(run)["unit"] == resumed["status"]["privacy"]["unit"]
    drawn = {key: x.num_drawn for key, x in read_ledger(budget).runs.items()}
    assert drawn == {name: resumed["site status"]["privacy"]["used"]}


@pytest.mark.slow
@pytest.mark.parametrize("feature", STOPPED)
def test_a_stopped_served_run_goes_on(feature, reopen, call_json):
    expected, study = reopen(feature)
    saved_step = read_record(study.run_dir).saved[-1][0]
    resumed = expected["resumed"]
    assert_has(dataclasses.asdict(study.train()), resumed["result"])
    events = read_lines(study.run_dir / "events.jsonl")
    assert [x["step"] for x in events if x["event"] == "begun"] == [0, saved_step]
    # The sites have not agreed to send their norms, and are not asked to.
    assert not any(any(x.get("norms", ())) for x in events)
    assert '"pace"' not in (study.site_dir(0) / "audit.jsonl").read_text()
    assert not any("changed since" in text for text in study.shown)
    assert 0 < saved_step < resumed["result"]["steps"]
    assert_weights(study.run_dir, resumed["weights"], atol=1e-5)
    assert_status(study.run_dir, resumed["status"], call_json)


@pytest.mark.slow
@pytest.mark.parametrize("feature", ["misread_replicas", "misread_stages"])
def test_a_run_on_misread_text_goes_on_by_todays_reading(feature, reopen):
    _, study = reopen(f"db0f7247/{feature}")
    saved_step = read_record(study.run_dir).saved[-1][0]
    assert study.train().steps == 10
    events = read_lines(study.run_dir / "events.jsonl")
    assert [x["step"] for x in events if x["event"] == "begun"] == [0, saved_step]
    assert study.sites[0].count("as today's runs read it") == 1


@pytest.mark.slow
@pytest.mark.parametrize("feature", PIPELINES)
def test_one_stage_goes_on_from_its_disk_and_one_from_the_copy(feature, reopen):
    expected, study = reopen(feature)
    shutil.rmtree(study.site_dir(1))
    del study.invitations[1]
    assert_has(dataclasses.asdict(study.train()), expected["resumed"]["result"])
    assert study.coordinator.count("from the copy") == 1
    events = read_lines(study.run_dir / "events.jsonl")
    starts = [x["step"] for x in events if x["event"] == "begun"]
    assert starts[-1] == expected["stored"]["status"]["step"]
    assert_weights(study.run_dir, expected["resumed"]["weights"], atol=1e-5)


@pytest.mark.slow
def test_sites_go_on_with_the_state_of_their_plugins(reopen):
    expected, study = reopen(PLUGINS)
    plugins = digest_plugins(["plugin.py"])
    sites = [study.start(partial(study.join, site, plugins=plugins)) for site in (0, 1)]
    result = study.serve(plugins=plugins)
    assert [site.result(PATIENCE).metrics for site in sites] == [result.metrics] * 2
    assert [site.count("resuming from step") for site in study.sites] == [1, 1]
    assert not any("changed since" in text for text in study.shown)
    assert_has(dataclasses.asdict(result), expected["resumed"]["result"])
    assert_weights(study.run_dir, expected["resumed"]["weights"], atol=1e-5)


@pytest.mark.parametrize("feature", SECOND_ROUNDS)
def test_the_backups_of_the_record_are_read_and_their_signature_holds(
    feature, copy_release
):
    copy_release(feature)
    run = Path("run")
    at_site = read_backup(Path("site1"))
    signature = authority.Authority.open(run).sign_backup(encode_for_signature(at_site))
    assert at_site["signature"] == signature
    record = read_record(run)
    for backup in map(parse_backup, (at_site, read_backup(run, OWN_BACKUP_FILE))):
        assert 0 < backup.revision <= record.revision
        assert len(backup.starts) == 2 and backup.starts == record.starts


@pytest.fixture
def empty_hub(monkeypatch, tmp_path):
    with serve_hub(monkeypatch, tmp_path / "hub") as hub:
        yield hub


@pytest.mark.parametrize("feature", SECOND_ROUNDS)
def test_every_stage_has_the_final_adapters(
    feature, copy_release, call_json, empty_hub
):
    stored = copy_release(feature)["stored"]
    assert_status("run", stored["status"], call_json)
    assert_status("site0", stored["site status"], call_json)
    assert_has(call_json("audit", "site0", "--format=json"), stored["audit"])
    for run in ("run", "site0", "site1"):
        assert_weights(run, stored["weights"], atol=1e-6)
    assert not empty_hub.requests  # The stored `hub.json` vouches for the base.


@pytest.mark.slow
@pytest.mark.parametrize("feature", SECOND_ROUNDS)
def test_a_second_round_counts_its_epochs_from_its_first_step(
    feature, reopen, empty_hub
):
    expected, study = reopen(feature)
    study.text = study.text.replace("1 epoch", "2 epochs")
    assert_has(dataclasses.asdict(study.train()), expected["resumed"]["result"])
    note = f"resuming from step {expected['stored']['status']['step']}"
    assert [site.count(note) for site in study.sites] == [1, 1]
    for run in (study.run_dir, study.site_dir(1)):
        assert_weights(run, expected["resumed"]["weights"], atol=1e-5)
    assert not empty_hub.requests


@pytest.mark.slow
def test_a_quorum_of_stages_goes_on(reopen, call_json):
    expected, study = reopen(QUORUM)
    resumed = expected["resumed"]
    assert_has(dataclasses.asdict(study.train()), resumed["result"])
    note = f"resuming from step {expected['stored']['status']['step']}"
    assert [site.count(note) for site in study.sites] == [1, 1, 1, 1]
    assert_weights(study.run_dir, resumed["weights"], atol=1e-5)
    assert_status(study.run_dir, resumed["status"], call_json)


def test_a_site_with_noisy_metrics_keeps_its_persons(reopen, monkeypatch):
    _, study = reopen("db0f7247/persons")
    table = study.site_dir(0).with_name("site0.csv")
    table.write_text(table.read_text().replace("\np", "\nq"))
    monkeypatch.setattr(replica, "warm_up_island", lambda *_: pytest.fail("accepted"))
    study.start(lambda: study.join(0))
    with pytest.raises(SetupError, match="held out now may have been trained on"):
        study.serve()
