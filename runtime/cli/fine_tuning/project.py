"""Writes the folder of a fine-tuning: the model's config, the data and the settings.

Planning reads the model's small files and the conversations where the run will. So they
are written first, and are removed again if no scheme comes of them. A local model
without `--chats` gets a *draft*, which is a scheme that is not planned yet, and needs
no more than a config.
"""

import contextlib
import filecmp
import os
import shutil
from pathlib import Path

from diamond.dsl.diagnostics.source import Source
from diamond.runtime.base.console.progress import Progress
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.cli.fine_tuning.job import Job, render_draft
from diamond.runtime.cli.fine_tuning.model import BaseModel, open_model
from diamond.runtime.cli.fine_tuning.names import quote_path
from diamond.runtime.cli.fine_tuning.site_machines import CPU, SiteMachine, list_cards
from diamond.runtime.cli.gc_freeze import freeze_imports
from diamond.runtime.cli.new_templates import TEMPLATES
from diamond.runtime.failures import SetupError, wrap_os_errors

_CHATS = "chats.jsonl"


def write_project(
    file: Path,
    model_name: str,
    chats_file: Path | None,
    machines: tuple[SiteMachine, ...],
    progress: Progress,
    *,
    fields: tuple[str, ...] = (),
    start: Path | None = None,
    max_lost: float | None = None,
) -> tuple[str, list[str]]:
    """Writes the scheme `file`, and returns its summary and the next commands.

    Raises:
        SetupError: If the model or the folder cannot be used.
        DataError: If the model's files or the conversations cannot be read.
        InvalidSchemeError: If the model does not fit.
    """
    project = file.parent
    note = progress.note
    with wrap_os_errors(f"{file} cannot be written"), contextlib.ExitStack() as undo:
        for folder in reversed(file.parents):
            if not folder.exists():
                folder.mkdir()
                undo.callback(shutil.rmtree, folder, ignore_errors=True)
        with progress.show_activity("reading the model's small files"):
            has_chats = chats_file is not None
            model = open_model(model_name, project, undo, note, has_chats=has_chats)
        name = _place_chats(chats_file, project, undo, note)
        if not (has_chats or model.hub or model.needs_import):
            _write_scheme(file, render_draft(file, model, name, machines), undo)
            return _describe_draft(file, model, len(list_cards(machines)))
        with progress.show_activity("loading the planner"), freeze_imports():
            # These take seconds to import, which a draft is spared.
            import jax

            from diamond.runtime.cli.fine_tuning import adapters, fit, length, summary
        # Planning needs no card, and must not take the memory of one that is training.
        jax.config.update("jax_platforms", "cpu")
        earlier = None
        if start:
            with progress.show_activity("reading the adapters"):
                earlier = adapters.place_adapters(start, model, project, undo, note)
        with progress.show_activity("reading the conversations"):
            chats = length.read_conversations(
                project,
                name,
                model,
                note,
                fields=fields,
                start=earlier.folder if earlier else None,
                max_lost=max_lost,
            )
            cards = list_cards(machines)
            context = length.choose_context(
                chats, model, len(cards), is_on_cpu=CPU in cards
            )
            rows = length.choose_first_length(chats, model, context, len(cards), note)
        with progress.show_activity("planning"):
            job = Job(file, model, chats, machines, rows, adapters=earlier)
            fitted = fit.fit_job(job, note)
        _write_scheme(file, fitted.job.render(), undo)
    return summary.describe_fit(fitted, rows.context), summary.list_next_steps(
        fitted.job
    )


def _write_scheme(file: Path, scheme: Source, undo: contextlib.ExitStack) -> None:
    """Writes the project's last file, after which nothing is undone."""
    with file.open("x", encoding="utf-8") as stream:
        undo.callback(file.unlink)
        stream.write(scheme.text)
    undo.pop_all()


def _describe_draft(
    file: Path, model: BaseModel, num_sites: int
) -> tuple[str, list[str]]:
    """Returns the summary of a draft, and the next commands."""
    lines = ["this is a draft, in which `diamondc plan` fills in each `auto`"]
    folder = file.parent / model.folder
    if not (folder / "tokenizer.json").exists():
        lines.append(f"before training, put the rest of the model into {folder}")
    engine = ""
    if num_sites > 1:
        lines.append("the coordinator's link counts as free, unless you add it")
        # Sites meet through a coordinator, as the actor engine's hosts do.
        engine = " --engine actors"
    name = quote_path(file)
    commands = [f"diamondc plan {name}{engine} --write", f"diamondc explain {name}"]
    return "\n  ".join(lines), commands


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
