"""What a release stored of each feature opens, and goes on as that release did.

`record_features.py` wrote the folders. They are never written again.
"""

import dataclasses
from pathlib import Path

import pytest

from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.federation.network.errors import RefusedError
from diamond.runtime.federation.network.invitation import (
    format_invitation,
    read_invitation,
)
from tests.helpers.studies import Consortium
from tests.releases.expected import assert_has, mark_current_slow, read_lines

RELEASE = "b95044f4"
# Their journals have the formats 1 to 4.
JOURNAL_RELEASES = mark_current_slow([RELEASE, "9ec9e385", "0.6.0", "0.7.0"])


@pytest.fixture
def copy_feature(copy_release):
    return lambda feature: copy_release(f"{RELEASE}/{feature}")


@pytest.mark.parametrize(
    "feature", ["sums", "population", "by_loss", "rows", "offload", "served"]
)
def test_status(feature, copy_feature, call_json):
    stored = copy_feature(feature)["stored"]
    [status] = call_json("status", "run", "--format", "json")
    assert (status["state"], status["step"]) == ("finished", stored["steps"])
    assert_has(status["evaluation"], stored["metrics"])


def test_a_regression_goes_on_until_its_errors_are_accurate(copy_feature, call_json):
    """That takes one pass more than its release made."""
    expected = copy_feature("sums")
    longer = "--set=train.steps=8"
    result = call_json("run", "tiny.diamond", "--out=run", longer, "--format=json")
    assert_has(result, expected["resumed"] | {"steps": 5})
    log = read_lines("run/metrics.jsonl")
    assert_has(log[:5], expected["log"][:5])
    assert [x["step"] for x in log if "converged" in x] == [5]


@pytest.mark.slow
def test_offloaded_parameters_go_on(copy_feature, call_json):
    """Their text is read in today's order, so the later losses are other ones."""
    stored = copy_feature("offload")["stored"]
    command = "run", "tiny.diamond", "--out=run", "--format=json"
    assert_has(call_json(*command)["metrics"], stored["metrics"])
    result = call_json(*command, "--set=train.steps=8")
    assert result["metrics"]["loss"] < stored["metrics"]["loss"]


@pytest.mark.slow
@pytest.mark.parametrize("feature", ["population", "by_loss", "rows"])
def test_a_run_goes_on(feature, copy_feature, call_json):
    expected = copy_feature(feature)
    log = Path("run/metrics.jsonl")
    stored = log.read_text()
    longer = f"--set=train.steps={expected['resumed']['steps']}"
    result = call_json("run", "tiny.diamond", "--out=run", longer, "--format=json")
    assert_has(result, expected["resumed"])
    # A run that began anew would reach the same losses, but with other timings.
    assert log.read_text().startswith(stored)
    assert_has(read_lines(log), expected["log"])


@pytest.mark.slow
@pytest.mark.parametrize("uses_new_invitation", [False, True])
def test_a_served_run_goes_on(uses_new_invitation, copy_feature, tmp_path, monkeypatch):
    expected = copy_feature("served")
    text = Path("tiny.diamond").read_text().replace("steps = 4", "steps = 8")
    (tmp_path / "study").mkdir()
    study = Consortium(tmp_path / "study", text, monkeypatch)
    Path("run").rename(study.run_dir)
    words = expected["used"]
    if uses_new_invitation:
        words[1] = expected["unused"]
    for site, word in enumerate(words):
        Path(f"site{site}").rename(study.site_dir(site))
        Path(f"site{site}.csv").replace(
            study.site_dir(site).with_name(f"site{site}.csv")
        )
        # The port of the recording may be taken. Keys and secret stay as they are.
        moved = dataclasses.replace(read_invitation(word), address=study.address)
        study.invitations[site] = format_invitation(moved)
    admitted = Authority.open(study.run_dir).list_admitted()

    result = study.train()
    assert_has(dataclasses.asdict(result), expected["resumed"])
    assert [site.count("resuming from step 4") for site in study.sites] == [1, 1]
    study.assert_all_have_the_model_of(study.run_dir)
    still_admitted = admitted.keys() & Authority.open(study.run_dir).list_admitted()
    assert len(still_admitted) == 2 - uses_new_invitation


def test_the_unused_invitation_admits_its_site_once(copy_feature):
    invitation = read_invitation(copy_feature("served")["unused"])
    authority = Authority.open(Path("run"))
    first, second = authority.list_admitted()  # Any two keys will do.
    site, certificate = authority.enroll(invitation.secret, second)
    assert site == invitation.site == authority.list_admitted()[certificate] == 1
    with pytest.raises(RefusedError, match="used already"):
        authority.enroll(invitation.secret, first)


@pytest.mark.parametrize("release", JOURNAL_RELEASES)
def test_a_sweep_finds_its_trials(release, copy_trials, call_json):
    stored = copy_trials("sweep", release)["stored"]
    assert [trial["status"] for trial in stored["trials"]][1:] == ["finished", "paused"]
    # The stored trials have used up this time.
    [found] = call_json(
        "sweep", "tiny.diamond", "--out=sweeps", "--for=1s", "--format=json"
    )
    assert_has(found, stored)
    assert found["seconds"] == stored["seconds"]


@pytest.mark.slow
@pytest.mark.parametrize("release", JOURNAL_RELEASES)
def test_a_sweep_goes_on_with_its_paused_trial(release, copy_trials, call_json):
    expected = copy_trials("sweep", release)
    logs = sorted(Path("sweeps").glob("*/trial-*/metrics.jsonl"))
    *ended, paused = (log.read_text() for log in logs)
    [found] = call_json(
        "sweep", "tiny.diamond", "--out=sweeps", "--trials=3", "--format=json"
    )
    assert_has(found, expected["resumed"])
    assert [log.read_text() for log in logs[:2]] == ended
    assert paused and logs[2].read_text().startswith(paused)


@pytest.mark.parametrize("release", JOURNAL_RELEASES)
@pytest.mark.parametrize("seeds", [2, pytest.param(3, marks=pytest.mark.slow)])
def test_a_comparison_trains_only_the_seeds_that_its_journal_lacks(
    seeds, release, copy_trials, call_json
):
    expected = copy_trials("compare", release)
    command = f"compare tiny.diamond --to loss=0.1 --seeds {seeds} --format json"
    [found] = call_json(*command.split(), "--journal=journal.jsonl")["schemes"]
    assert_has(found["trials"][:2], expected["stored"]["schemes"][0]["trials"])
    # Each training adds a line, after the one that names the format.
    # A record leads from the present digest of a training to its stored name.
    lines = [x for x in read_lines("journal.jsonl") if "training" not in x]
    stored = [x for x in expected["journal"] if "training" not in x]
    assert_has(lines, stored[: 1 + seeds])


@pytest.mark.parametrize("release", JOURNAL_RELEASES[1:])
@pytest.mark.parametrize(
    ("feature", "path"), [("compare", "journal.jsonl"), ("sweep", "sweeps/*")]
)
def test_a_report_reads_a_stored_journal(feature, path, release, copy_release):
    copy_release(f"{release}/{feature}")
    [source] = Path().glob(path)
    assert run_guarded(diamondc, ["report", str(source), "--to=report.html"]) == 0
    # From format 2 on, a journal has the text of its scheme.
    assert "momentum" in Path("report.html").read_text()
