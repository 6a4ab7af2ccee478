"""A run whose release misread its text goes on by today's reading, and says so once.

`record_features.py` wrote the folders. Format 3 took the records of `misread_text` for
plain text, and learned a conversation of `misread_chats` that is marked. Format 4 left
out the tokenizer's first token.
"""

import json
import shutil
from pathlib import Path

import jax
import numpy as np
import pytest

import diamond
from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.core.checkpoints.manifest import read_manifest
from diamond.runtime.failures import SetupError
from diamond.runtime.upgrade.metadata import REREAD, adopt_digests
from tests.releases.expected import assert_weights, read_lines

TEXTS = ["d1d4dddc/misread_text", "db0f7247/misread_text"]
CHATS = "d1d4dddc/misread_chats"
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


def test_an_edited_file_is_still_refused(copy_release):
    copy_release(TEXTS[1])
    notes = Path("notes.jsonl")
    notes.write_text(notes.read_text().replace("rose", "sky"))
    with pytest.raises(SetupError, match="has changed since this run began"):
        diamond.run(diamond.load("tiny.diamond", "train.steps=5"), "run")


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


def test_the_windows_of_a_private_run_change_only_on_request(copy_release):
    copy_release(TEXTS[1])
    saved = read_manifest(STORED).meta

    def adopt(more):
        current = saved | {"fields": saved["fields"] | {"data contents": "new"} | more}
        return adopt_digests(saved, 4, current, {}, Path())

    assert adopt({})[REREAD] and adopt({})["fields"]["data contents"] == "new"
    assert adopt({"train.privacy": "dp(epsilon = 3)"}) == saved
