"""Checks that the folder of `model imported` has the files of `diamondc import`.

That command converts a PyTorch model to a folder that Diamond can train. Only the
files' presence is checked here, and none is read, so that checking stays instant.
"""

import os
import shlex
from collections.abc import Iterator
from pathlib import Path

from diamond.dsl.check.pretrained_files import advise_download
from diamond.dsl.legality.data import advise_path, find_path_problem
from diamond.dsl.legality.finding import Finding
from diamond.dsl.vocabulary.hub.hugging_face import CONFIG
from diamond.dsl.vocabulary.hub.imported import GRAPH_FILE, REQUIRED_FILES, get_folder
from diamond.dsl.vocabulary.scheme import Scheme


def advise_import(name: str) -> str:
    """Returns advice on how to import and use a folder of `transformers` or timm."""
    to = f"{Path(name).name}-imported"
    command = shlex.join(["diamondc", "import", name, "--to", to])
    return f'run `{command}`, and write `model imported {{ folder = "{to}" }}`'


def find_import_problem(root: Path, name: str) -> tuple[str, str] | None:
    """Returns what is wrong with an imported folder and what to do, or None."""
    if reason := find_path_problem(name):
        return f"`{name}` {reason}", advise_path(name, "a folder")
    missing = [x for x in REQUIRED_FILES if not os.path.lexists(root / name / x)]
    advice = f"write it with `diamondc import FOLDER --to {shlex.quote(name)}`"
    if not os.path.lexists(root / name):
        if download := advise_download(name, root):
            advice += f"; {download}, then {advise_import(name)}"
        return f"`{name}` does not exist", advice
    if GRAPH_FILE in missing and os.path.lexists(root / name / CONFIG):
        return f"`{name}` has not been imported", advise_import(name)
    return (f"`{name}` has no `{missing[0]}`", advice) if missing else None


def check_imported_files(scheme: Scheme, root: Path) -> Iterator[Finding]:
    """Warns if the folder of an imported model is missing or incomplete.

    This is only a warning, since a site in a run between machines may check the scheme
    before it has received the model.
    """
    if (name := get_folder(scheme.model)) and (
        found := find_import_problem(root, name)
    ):
        place = ("model", "folder")
        yield Finding("D150", found[0], place, help=found[1], severity="warning")
