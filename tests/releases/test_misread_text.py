"""A run whose release misread its text goes on by today's reading, and says so once.

`record_features.py` wrote the folders. Format 3 took the records of `misread_text` for
plain text, and learned a conversation of `misread_chats` that is marked. Format 4 left
out the tokenizer's first token.
"""

import json
import re
import shutil
from pathlib import Path
from types import SimpleNamespace

import jax
import numpy as np
import pytest

import diamond
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.core.checkpoints.manifest import read_manifest
from diamond.runtime.extensions.privacy.ledger import read_ledger
from diamond.runtime.failures import SetupError
from diamond.runtime.upgrade.metadata import REREAD, adopt_digests
from tests.releases.expected import assert_weights, read_lines

TEXTS = ["d1d4dddc/misread_text", "db0f7247/misread_text"]
CHATS = "d1d4dddc/misread_chats"
SWAPPED = {"rose": "sky", "sky": "rose"}
STORED = Path("run/checkpoints/step-00000004")


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.fixture
def resume(capsys):
    def resume(steps, *options):
        command = "run", "tiny.diamond", "--out=run", f"--set=train.steps={steps}"
        assert run_guarded(diamondc, [*command, *options]) == 0
        return " ".join(capsys.readouterr().err.split())

    return resume


@pytest.mark.fast_cases(TEXTS[0])
@pytest.mark.parametrize("feature", [*TEXTS, CHATS])
def test_the_run_goes_on_whole_and_says_so_once(feature, copy_release, resume):
    copy_release(feature)
    stored, log = read_files(STORED), read_lines("run/metrics.jsonl")
    assert "read as today's runs read it" in resume(5)
    assert read_files(STORED) == stored
    assert "today's runs" not in resume(6)
    lines = read_lines("run/metrics.jsonl")
    assert lines[: len(log)] == log
    assert [x["step"] for x in lines if "changed" in x] == [4]


@pytest.mark.slow
@pytest.mark.parametrize("feature", TEXTS)
def test_the_next_step_has_the_stored_state_and_todays_batch(
    feature, copy_release, resume
):
    copy_release(feature)
    scheme = diamond.load("tiny.diamond")
    program = diamond.compile(scheme)
    batch = diamond.open_data(scheme).batch_at(4)
    assert 1 in batch["x"]  # This is the tokenizer's first token.
    state, _ = program.step(diamond.restore(program, "run"), program.shard(batch))
    resume(5)
    expected = {
        jax.tree_util.keystr(keys, simple=True, separator="."): np.asarray(x)
        for keys, x in jax.tree.leaves_with_path(program.params(state))
    }
    assert_weights("run", expected, atol=1e-6)


@pytest.mark.parametrize(
    ("feature", "name"),
    [
        (TEXTS[1], "notes.jsonl"),
        *((feature, "words.json") for feature in TEXTS),
        pytest.param(CHATS, "base/tokenizer.json", marks=pytest.mark.slow),
    ],
)
def test_an_edited_file_is_still_refused(feature, name, copy_release):
    copy_release(feature)
    inputs, text = Path("run/inputs.json").read_bytes(), Path(name).read_text()
    Path(name).write_text(re.sub("rose|sky", lambda x: SWAPPED[x[0]], text))
    with pytest.raises(SetupError, match="has changed since this run began"):
        diamond.run(diamond.load("tiny.diamond"), "run")
    assert Path("run/inputs.json").read_bytes() == inputs


def test_a_file_that_is_gone_is_missed(copy_release):
    copy_release(TEXTS[1])
    saved = read_manifest(STORED).meta
    run = RunDirectory(Path("run"))
    store = SimpleNamespace(run=run, meta=saved, inputs=run.read_inputs(), root=Path())
    more = saved | {"checksums": saved["checksums"] | {"data contents of b": "0"}}
    assert REREAD not in adopt_digests(more, 4, store)
    Path("b").touch()
    assert REREAD in adopt_digests(more, 4, store)


@pytest.mark.slow
def test_the_first_start_may_change_the_batch(copy_release, resume):
    copy_release(TEXTS[1])
    assert "today's runs" in resume(5, "--set=data.batch=2", "--change")


@pytest.mark.slow
def test_other_data_is_refused_once_the_run_has_gone_on(copy_release, resume):
    copy_release(CHATS)
    resume(5)
    chats = Path("chats.jsonl")
    chats.write_text(chats.read_text().replace("rose", "sky"))
    with pytest.raises(SetupError, match="has changed since this run began"):
        diamond.run(diamond.load("tiny.diamond", "train.steps=6"), "run")


@pytest.mark.slow
def test_chats_keep_their_rows_after_the_stored_step_is_gone(copy_release, resume):
    copy_release(CHATS)
    resume(5)
    shutil.rmtree(STORED)
    assert "rows of 512 tokens" in resume(6)
    assert json.loads(Path("run/inputs.json").read_text())["format"] == 3


@pytest.mark.slow
@pytest.mark.parametrize("release", ["d1d4dddc", "db0f7247"])
def test_a_private_run_keeps_its_windows_and_its_budget(release, copy_release, resume):
    copy_release(f"{release}/misread_private")
    [(name, before)] = read_ledger(Path("run/privacy.json")).runs.items()
    resume(8)
    after = read_ledger(Path("run/privacy.json")).runs[name]
    assert after.num_drawn - before.num_drawn == 4
    assert (after.epsilon, after.steps) == (before.epsilon, before.steps)
    assert after.sampling.items() >= before.sampling.items()


@pytest.mark.slow
def test_actors_keep_the_former_best_step(copy_release, call_json):
    copy_release("db0f7247/misread_actors")
    launch = "launch tiny.diamond --engine=actors --hosts=2 --out=run --format=json"
    log = Path("run/metrics.jsonl").read_text()
    call_json(*launch.split())
    assert "changed" not in Path("run/metrics.jsonl").read_text().removeprefix(log)
    call_json(*launch.split(), "--set=train.steps=12")
    run = RunDirectory(Path("run"))
    assert run.peek_at_meta(12)["former_best"] == [4] and 4 in run.list_saved_steps()
