"""Imported models, chats, studies and queued rounds of a release open and go on.

`record_features.py` wrote the folders, and stopped each run at its first checkpoint.
The run of `queued` then had two rounds in flight. That of `launched` had finished. That
of `token_store` went on with a doubled batch, and was stopped once more. That of
`plugins` has a rule's state and its mean in flight, and a schedule-free optimizer. That
of `clients` was amid a round. That of `own_code` has a loader's state, and a pipeline
over blocks that are no list. The two `odd` ones have padded shards.
"""

import re
import runpy
import shutil
import warnings
from pathlib import Path

import numpy as np
import pytest

import diamond
from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.extensions.external_models.pretrained.digests import BaseWeights
from diamond.runtime.extensions.external_models.pretrained.pins import read_pin
from diamond.runtime.upgrade.runs import read_origin
from tests.releases.expected import (
    assert_has,
    assert_weights,
    mark_current_slow,
    read_lines,
)

FEATURES = [
    "d1d4dddc/queued",
    "d1d4dddc/chats",
    "d1d4dddc/imported",
    "db0f7247/imported",
    "0.5.0/nf4",
    "0.5.0/token_store",
    "0.6.0/plugins",
    "0.6.0/imported_language",
    "0.7.0/clients",
    "0.7.0/gossip",
    "0.7.0/choco",
    "0.7.0/own_code",
    "0.7.0/odd_zero",
    "0.7.0/odd_vocabulary",
]
COMMAND = ("run", "tiny.diamond", "--format=json")


@pytest.fixture(params=["d1d4dddc", "db0f7247"])
def release(request):
    return request.param


@pytest.mark.parametrize("feature", mark_current_slow([*FEATURES, "db0f7247/launched"]))
def test_a_stored_run_opens(feature, copy_release, call_json):
    stored = copy_release(feature)["stored"]
    [status] = call_json("status", "run", "--format=json")
    assert_has(status, stored["status"])
    # An export merges adapters and averages replicas, which rounds.
    assert_weights("run", stored["weights"], atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("feature", ["0.5.0/nf4", "0.5.0/stages_nf4"])
def test_a_stored_run_is_merged_into_its_original_weights(feature, copy_release):
    copy_release(feature)
    for target in None, "original":
        diamond.export("run", f"{target}.safetensors", merge_into=target)
    default, original = (x.read_bytes() for x in Path().glob("*.safetensors"))
    assert default == original


@pytest.mark.slow
@pytest.mark.parametrize("feature", FEATURES)
def test_a_stopped_run_goes_on(feature, copy_release, call_json):
    expected = copy_release(feature)
    pin = read_pin(Path("run"))
    log = Path("run/metrics.jsonl")
    stored = log.read_text()
    assert_has(call_json(*COMMAND, "--out=run"), expected["resumed"]["result"])
    assert_weights("run", expected["resumed"]["weights"], atol=1e-5)
    # A run that began anew would reach the same losses, but with other timings.
    assert log.read_text().startswith(stored)
    if feature == "0.6.0/plugins":
        # A rule's messages are gathered now, so that their mean is not encoded again.
        # In each of two more rounds, 13 means of four bytes go to two other sites.
        expected["log"][1]["sent_bytes"]["site"] = 160 + 2 * 13 * 4 * 2
    assert_has([x for x in read_lines(log) if "changed" not in x], expected["log"])
    if feature == "0.5.0/nf4":
        # Otherwise the run would take its unchanged base for another.
        base = BaseWeights(diamond.load("tiny.diamond"), Path(), print)
        assert pin == base.match_hash(pin).digests == read_pin(Path("run"))
    if feature == "d1d4dddc/chats":
        # The run keeps its rules once its old checkpoints are gone.
        shutil.rmtree("run/checkpoints")
        assert read_origin(Path("run")).format == 3


@pytest.mark.slow
@pytest.mark.parametrize("rate", ["0.75", "0.5"])
def test_the_stored_digests_tell_whether_a_plugin_was_edited(rate, copy_release):
    copy_release("0.6.0/plugins")
    plugin = Path("plugin.py")
    plugin.write_text(plugin.read_text().replace("0.75", rate))
    runpy.run_path("plugin.py")
    with warnings.catch_warnings(record=True, action="always") as caught:
        diamond.run(diamond.load("tiny.diamond", "train.steps=4"), "run")
    text = " ".join(str(warning.message) for warning in caught)
    if rate == "0.75":
        assert "changed since" not in text
    else:  # Another JAX may trace the rule to other operations.
        assert re.search("rule.* (changed since|could not be compared)", text)


@pytest.mark.slow
def test_launched_stages_go_on(copy_release, call_json):
    resumed = copy_release("db0f7247/launched")["resumed"]
    log = Path("run/metrics.jsonl")
    stored = log.read_text()
    command = "launch tiny.diamond --engine=actors --hosts=2 --out=run --format=json"
    assert_has(call_json(*command.split(), "--set=train.steps=8"), resumed["result"])
    assert_weights("run", resumed["weights"], atol=1e-5)
    assert log.read_text().startswith(stored)


@pytest.mark.slow
def test_an_imported_folder_trains_anew(release, copy_release, call_json):
    resumed = copy_release(f"{release}/imported")["resumed"]
    assert_has(call_json(*COMMAND, "--out=another"), resumed["result"])
    assert_weights("another", resumed["weights"], atol=1e-5)


@pytest.mark.slow
def test_the_run_of_an_imported_model_predicts_without_its_folder(
    release, copy_release
):
    stored = copy_release(f"{release}/imported")["stored"]
    shutil.rmtree("base")
    found = diamond.predict("run", "notes.csv")["probabilities"]
    np.testing.assert_allclose(found, stored["probabilities"], 0, 1e-6)


def test_a_chat_model_answers_without_its_folder(copy_release, capsys):
    stored = copy_release("d1d4dddc/chats")["stored"]
    shutil.rmtree("base")
    command = "sample run --chat --prompt rose --tokens 6 --temperature 0"
    assert run_guarded(diamondc, command.split()) == 0
    assert capsys.readouterr().out == stored["answer"]


def select_findings(result):
    """Returns the numbers of a study's result. Its notes may be reworded.

    Release 0.3.0 rounded the lower end of a median's interval up, which was a fault.
    """
    tables = {name: x for name, x in result["tables"].items() if name != "notes"}
    tables["medians"] = [
        {key: x for key, x in row.items() if key != "lower"}
        for row in tables["medians"]
    ]
    return {key: result[key] for key in ("steps", "loss", "table")} | {"tables": tables}


def test_a_study_has_its_tables(release, copy_release):
    stored = select_findings(copy_release(f"{release}/study")["stored"])
    assert_has(diamond.tabulate("run"), stored["table"])
    tables = {name: diamond.tabulate("run", name) for name in stored["tables"]}
    assert_has(tables, stored["tables"])


@pytest.mark.slow
def test_the_report_of_a_study_has_its_figures(release, copy_release):
    cells = copy_release(f"{release}/study")["cells"]
    # A page shows four digits of a test's statistic. The tables above have all of them.
    figures = {
        f"{float(cell):.4g}" if before in ("chi squared", "likelihood ratio") else cell
        for before, cell in zip(["", *cells], cells, strict=False)
        if re.match(r"-?\d", cell)
    }
    assert run_guarded(diamondc, ["report", "run", "--to=report.html"]) == 0
    page = Path("report.html").read_text()
    assert figures and figures <= {*re.findall("<[td]d[^>]*>(.*?)</[td]d>", page)}


@pytest.mark.slow
def test_a_stopped_study_goes_on(release, copy_release, call_json):
    resumed = copy_release(f"{release}/study")["resumed"]
    log = Path("stopped/metrics.jsonl")
    stored = log.read_text()
    assert_has(call_json(*COMMAND, "--out=stopped"), select_findings(resumed))
    assert log.read_text().startswith(stored)
