"""A step that is saved again is not lost, wherever the saving ends."""

import contextlib
import shutil

import pytest

from diamond.runtime.core.checkpoints import copies, manifest


def write_step(path, text, *, is_complete=True):
    shutil.rmtree(path, ignore_errors=True)
    (path / "state").mkdir(parents=True)
    (path / "state/x").write_text(text)
    if is_complete:
        (path / manifest.NAME).write_text(text)


@pytest.mark.parametrize("is_complete", [False, True])
@pytest.mark.parametrize("error", [OSError, KeyboardInterrupt])
def test_a_step_is_either_the_old_or_the_new_one(tmp_path, error, is_complete):
    step, own = tmp_path / "step-00000004", tmp_path / "step-00000004.backup"
    write_step(step, "old")
    write_step(own, "the user's")
    with contextlib.suppress(error), copies.keep_backup(step):
        write_step(step, "new", is_complete=is_complete)
        raise error
    if error is KeyboardInterrupt:
        copies.restore_backups(tmp_path)
    texts = {(step / name).read_text() for name in ("state/x", manifest.NAME)}
    assert texts == {"new" if is_complete else "old"}
    assert sorted(tmp_path.iterdir()) == [step, own]
