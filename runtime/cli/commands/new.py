"""`diamondc new`: writes a small project to start from.

A template's files are rendered in memory (`new_templates.py`). This module writes
either all of them or none, and then prints the commands to try next. The project of
`--model` is written by `fine_tuning/` instead.
"""

import contextlib
import importlib.util
import os
import re
import shlex
import sys
from collections.abc import Iterable
from pathlib import Path

import click

from diamond.dsl.vocabulary.base.constraints import to_identifier
from diamond.runtime.base.storage.files import to_local_path
from diamond.runtime.base.system.extras import format_extra_command
from diamond.runtime.cli import options
from diamond.runtime.cli.new_templates import TEMPLATES, Files, Template, render_project
from diamond.runtime.cli.output import print_note
from diamond.runtime.failures import SetupError, wrap_os_errors

EPILOG = "\n".join(
    [
        "\b",
        "Templates:",
        *(f"  {name:<11}{template.summary}" for name, template in TEMPLATES.items()),
        "",
        options.format_examples(
            "diamondc new first",
            "diamondc new my-study --template two-sites",
            "diamondc new . --template text",
            "diamondc new crew --model Qwen/Qwen3-32B --chats mine.jsonl "
            "--site rtx4090,40,250 --site rtx3060,20,100",
        ),
    ]
)

SERVED = """
`run` simulates the sites. With the extra `sites`, these commands serve them instead:
  diamondc serve {name}.diamond --listen 127.0.0.1:0 --out runs/served &
  for n in 0 1 2; do
    diamondc invite runs/served --site $n --name Clinic$n > $n.txt
    diamondc join $n.txt --policy policy$n.diamond --out runs/clinic$n --yes &
  done; wait
  diamondc report runs/served --to report.html
  diamondc audit policy0.diamond
Real sites each join from their own machine, without --yes. For them, listen on an
address that they can reach."""


@click.command(epilog=EPILOG)
@click.argument("name", type=click.Path(file_okay=False))
@click.option(
    "--template",
    type=click.Choice(list(TEMPLATES)),
    default="digits",
    show_default=True,
    help="The kind of project.",
)
@click.option(
    "--model",
    metavar="MODEL",
    help="In place of a template, fine-tune this model: OWNER/MODEL[@REVISION] on the "
    "Hugging Face Hub or the address of its page, a downloaded folder or its "
    "config.json, or a folder that `diamondc import` has written inside the project.",
)
@click.option(
    "--site",
    "sites",
    multiple=True,
    metavar="CARD,UP,DOWN[,MS]",
    help="A machine that fine-tunes --model: its GPU, such as rtx4090, or `cpu`; its "
    "upload and download in Mbit/s; and its latency one way, by default 30 ms. Repeat "
    "it for each machine, beginning with your own. Write two GPUs of one machine as "
    "CARD+CARD.",
)
@click.option(
    "--chats",
    type=click.Path(dir_okay=False),
    metavar="FILE",
    help="The conversations that --model learns. They are copied into the project.",
)
@click.option(
    "--fields",
    metavar="QUESTION,ANSWER",
    help="The columns or keys of --chats that have a question and its answer, or the "
    "one that has a list of messages. Usual names are found without it.",
)
@click.option(
    "--start",
    type=options.LocalPath(file_okay=False),
    metavar="FOLDER",
    help="Start from these adapters of --model, which `diamondc export --adapter` or "
    "`peft` has written. They are copied into the project.",
)
@click.option(
    "--max-lost",
    type=click.FloatRange(0, 100),
    metavar="PERCENT",
    help="The share of --chats that may be cut or left out, by default 10.",
)
def new(
    name: str,
    template: str,
    model: str | None,
    sites: tuple[str, ...],
    chats: str | None,
    fields: str | None,
    start: Path | None,
    max_lost: float | None,
) -> None:
    """Write a new project, from a template or for fine-tuning a model.

    Creates the directory NAME with a scheme and its data, and prints the commands to
    try next. The scheme is named after the directory: my-study gets my_study.diamond.
    The directory may exist, but no file is ever overwritten.

    With --chats, or a model on the Hub, the scheme is ready to train. It pins the
    model's commit, takes its sequence length and its steps from the conversations, and
    has a pipeline stage for each GPU. No weights are downloaded. If the model is too
    large for the VRAM, its frozen weights are quantized to four bits, and then the
    sequences are shortened. If it still does not fit, or too much would be lost, the
    command writes nothing, and exits with 1.

    A local model without --chats gets a draft, whose layout `diamondc plan` chooses.
    That needs only its config.json, unless the model has yet to be imported.
    """
    scheme_name = _derive_scheme_name(name)
    directory = to_local_path(name)
    row = TEMPLATES[template]
    if (fields or start or max_lost is not None) and not chats:
        raise click.UsageError("--max-lost, --fields and --start need --chats")
    if model or sites or chats:
        if not model or not sites or template != "digits":
            raise click.UsageError(
                "--model, --site and any --chats go together, without --template; "
                "write a site as CARD,UP,DOWN in Mbit/s, as in --site rtx4090,40,250"
            )
        file = directory / f"{scheme_name}.diamond"
        share = max_lost and max_lost / 100
        _write_tuning(
            file, model, sites, chats=chats, fields=fields, start=start, max_lost=share
        )
        return
    files = render_project(template, scheme_name)
    _write_new_files(directory, files)
    for path in files:
        click.echo(f"wrote {click.format_filename(directory / path)}")
    if name in TEMPLATES and name != template:
        print_note(
            f"this is the template {template}; --template {name} selects that one"
        )
    click.echo("\nNext:")
    for command in _list_next_commands(directory, scheme_name, row):
        click.echo(f"  {command}")
    if row.is_for_sites:
        click.echo(SERVED.format(name=scheme_name))


def _write_tuning(
    file: Path,
    model: str,
    sites: tuple[str, ...],
    *,
    chats: str | None,
    fields: str | None,
    start: Path | None,
    max_lost: float | None,
) -> None:
    """Writes the project of `--model`, and prints its summary and the next commands."""
    from diamond.runtime.base.console.progress import Progress, ProgressLines
    from diamond.runtime.base.console.progress_bar import ProgressBar
    from diamond.runtime.cli.fine_tuning.names import find_chats, parse_model
    from diamond.runtime.cli.fine_tuning.project import write_project
    from diamond.runtime.cli.fine_tuning.site_machines import parse_machines

    machines = parse_machines(sites)
    model = parse_model(model)
    chats_file = find_chats(chats) if chats else None
    names = tuple(map(str.strip, fields.split(","))) if fields else ()
    _check_absent([file])
    # Somebody waits for this command even if it has no terminal, as in a notebook.
    progress: Progress = ProgressLines(sys.stderr, reminder_seconds=8)
    if sys.stderr.isatty():
        progress = ProgressBar(sys.stderr)
    summary, commands = write_project(
        file,
        model,
        chats_file,
        machines,
        progress,
        fields=names,
        start=start,
        max_lost=max_lost,
    )
    click.echo(f"wrote {click.format_filename(file)}\n\n{summary}\n\nNext:")
    for command in commands:
        click.echo(f"  {command}")


def _check_absent(paths: Iterable[Path]) -> None:
    if existing := [str(path) for path in paths if os.path.lexists(path)]:
        raise SetupError(
            f"nothing was written, because that would overwrite {', '.join(existing)}: "
            "choose another name"
        )


def _derive_scheme_name(directory: str) -> str:
    """Returns a name that the language accepts, from a directory's last component."""
    if not directory or not directory.isprintable():
        raise SetupError(
            f"{directory!r} cannot name a project: choose a name such as my-study"
        )
    # Unlike `Path.resolve`, this keeps the name of a symbolic link.
    last = Path(os.path.abspath(directory)).name  # noqa: PTH100
    if last.endswith(".diamond"):
        raise SetupError(
            f"{directory} would be a directory, not a scheme: leave out `.diamond`"
        )
    if not re.search("[A-Za-z0-9]", last):
        raise SetupError(
            f"the scheme is named after the directory {directory}, which needs an "
            "ASCII letter or digit: choose a name such as my-study"
        )
    return to_identifier(last)


def _write_new_files(directory: Path, files: Files) -> None:
    """Creates all of the files or, after an error, none of them."""
    paths = {directory / name: data for name, data in files.items()}
    _check_absent(paths)
    with contextlib.ExitStack() as undo:
        for path, data in paths.items():
            with wrap_os_errors(f"{path} cannot be written"):
                for parent in reversed(path.parents):
                    if not parent.exists():
                        parent.mkdir()
                        undo.callback(parent.rmdir)
                with path.open("xb") as file:
                    undo.callback(path.unlink)
                    file.write(data)
        undo.pop_all()


def _list_next_commands(directory: Path, scheme_name: str, row: Template) -> list[str]:
    """Returns shell commands that install what is missing and use the project."""
    commands = []
    if row.optional_module and importlib.util.find_spec(row.optional_module) is None:
        install = format_extra_command(row.extra)
        commands.append(f"{install}  # this template needs {row.optional_module}")
    if directory != Path():
        # `cd` would take a leading dash for an option.
        prefix = "./" if str(directory).startswith("-") else ""
        commands.append(shlex.join(["cd", f"{prefix}{directory}"]))
    if row.download:
        commands.append(row.download)
    names = {"file": f"{scheme_name}.diamond", "name": scheme_name}
    return commands + [f"diamondc {line.format(**names)}" for line in row.commands]
