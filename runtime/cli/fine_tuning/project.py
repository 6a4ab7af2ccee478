"""Fills a project's folder with a model's small files, conversations and a scheme.

Planning reads the first two where the run will. So they are written first, and are
removed again if no scheme comes of them.
"""

import contextlib
import filecmp
import os
import shutil
from pathlib import Path

import jax

from diamond.runtime.base.console.progress import Progress
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.cli.fine_tuning.adapters import place_adapters
from diamond.runtime.cli.fine_tuning.fit import fit_job
from diamond.runtime.cli.fine_tuning.job import Job
from diamond.runtime.cli.fine_tuning.length import (
    choose_context,
    choose_length,
    read_conversations,
)
from diamond.runtime.cli.fine_tuning.model import open_model
from diamond.runtime.cli.fine_tuning.site_machines import CPU, Home, list_cards
from diamond.runtime.cli.fine_tuning.summary import describe_fit, list_next_steps
from diamond.runtime.cli.new_templates import TEMPLATES
from diamond.runtime.failures import SetupError, wrap_os_errors

_CHATS = "chats.jsonl"


def write_project(
    file: Path,
    model_name: str,
    chats_file: Path | None,
    homes: tuple[Home, ...],
    progress: Progress,
    *,
    fields: tuple[str, ...] = (),
    start: Path | None = None,
) -> tuple[str, list[str]]:
    """Writes the scheme `file`, and returns its summary and the next commands.

    Raises:
        SetupError: If the model or the folder cannot be used.
        DataError: If the model's files or the conversations cannot be read.
        InvalidSchemeError: If the model does not fit.
    """
    # Planning needs no card, and must not take the memory of one that is training.
    jax.config.update("jax_platforms", "cpu")
    project = file.parent
    cards = list_cards(homes)
    note = progress.note
    with wrap_os_errors(f"{file} cannot be written"), contextlib.ExitStack() as undo:
        for folder in reversed(file.parents):
            if not folder.exists():
                folder.mkdir()
                undo.callback(shutil.rmtree, folder, ignore_errors=True)
        with progress.show_activity("reading the model's small files"):
            model = open_model(model_name, project, undo, note)
            adapters = (
                place_adapters(start, model, project, undo, note) if start else None
            )
        with progress.show_activity("reading the conversations"):
            name = _place_chats(chats_file, project, undo, note)
            chats = read_conversations(
                project,
                name,
                model,
                note,
                fields=fields,
                start=adapters.folder if adapters else None,
            )
            context = choose_context(chats, model, len(cards), is_on_cpu=CPU in cards)
            length = choose_length(chats, model, context, len(cards), note)
        with progress.show_activity("planning"):
            fit = fit_job(
                Job(file, model, chats, homes, length, adapters=adapters), note
            )
        with file.open("x", encoding="utf-8") as stream:
            undo.callback(file.unlink)
            stream.write(fit.job.render().text)
        undo.pop_all()
    return describe_fit(fit, context), list_next_steps(fit.job)


def _place_chats(
    source: Path | None, project: Path, undo: contextlib.ExitStack, note: NoteFn
) -> str:
    """Returns the conversations' name in the project, outside which no scheme reads."""
    if source is None:
        target = project / _CHATS
        if not os.path.lexists(target):
            undo.callback(target.unlink, missing_ok=True)
            target.write_bytes(TEMPLATES["chat"].make_files()[_CHATS])
            note(as_warning(f"without --chats, {target} has generated conversations"))
        return _CHATS
    if source.resolve().is_relative_to(project.resolve()):
        return source.resolve().relative_to(project.resolve()).as_posix()
    target = project / source.name
    if not os.path.lexists(target):
        undo.callback(target.unlink, missing_ok=True)
        # The copy is as private as its source.
        shutil.copy(source, target)
        note(f"copied the conversations to {target}")
    elif not filecmp.cmp(source, target, shallow=False):
        raise SetupError(
            f"nothing was written, because that would overwrite {target}: rename one "
            "of the two files, or choose another name for the project"
        )
    return target.name
