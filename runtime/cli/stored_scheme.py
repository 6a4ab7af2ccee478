"""Reads the scheme that a run has stored, which needs none of the files it came from.

That text has its bases, constants and overrides written out. Saved as a file, it
resumes the run after the original or one of its bases has been changed or lost.
"""

import contextlib
from pathlib import Path

from diamond.dsl.diagnostics.wording import escape_text
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.storage.sites import peek_at_record
from diamond.runtime.upgrade.former_words import update_words


def peek_at_scheme(run_dir: Path) -> str | None:
    """Returns the scheme of a served run or a last checkpoint, if one is readable."""
    text = peek_at_record(run_dir).get("scheme")
    if text is None:
        run = RunDirectory(run_dir)
        with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
            text = run.peek_at_meta(run.list_saved_steps()[-1])["scheme"]
    if not isinstance(text, str):
        return None
    # A run's files are untrusted, and this text goes to a terminal.
    return "\n".join(map(escape_text, update_words(text).split("\n")))
