"""Generates `docs/reference/commands.md` from the help texts of `diamondc`.

A test compares the page with the result, and rewrites it under `--update-golden`.
"""

import inspect
import re
import textwrap
from collections import Counter, defaultdict
from collections.abc import Container, Iterator
from pathlib import Path

import click

from diamond.runtime.cli.command import TASKS, diamondc
from docs.generate.markdown import Cells, escape, format_page, table

DETAILS = Path(__file__).parents[1] / "reference/details.md"
NUM_EXAMPLES = 2
MORE = "`diamondc COMMAND --help` has further examples."
# A test compares these with the environment variables that the source reads.
VARIABLES = {
    "DIAMONDC_TRACEBACKS": "If set, the tracebacks of library threads are shown in "
    "full, and not summarized in one line.",
    "DIAMONDC_DATA_CACHE_GIB": "Limits the cache of data from buckets; by default 50.",
    "DIAMONDC_PROGRAM_CACHE_GIB": "Limits the [cache of compiled "
    "programs](caches.md); by default 1. With 0, nothing is stored or deleted.",
    "DIAMOND_ATTENTION": "`blockwise` turns the fused kernels of attention off.",
    "DIAMOND_LOSS": "`one_pass` selects [another kernel](kernels.md) for the loss.",
    "DIAMOND_EXPERTS": "`ragged` does so for the products of a mixture.",
    "DIAMOND_PRODUCTS": "`by_tensor` does so for `products = fp8`.",
    "XDG_CACHE_HOME": "Holds the [caches](caches.md), in `diamondc/`; by default "
    "`~/.cache`.",
    "NO_COLOR": "If set, output has no colours.",
    "FORCE_COLOR": "If set, output has colours even outside a terminal.",
    "JAX_PLATFORMS": "`cpu` keeps a run off the accelerators.",
    "JAX_LOCAL_DEVICE_IDS": "Lists the GPUs of its host that a process may use.",
    "JAX_COORDINATOR_BIND_ADDRESS": "The IP address on which process 0 listens, or "
    "0.0.0.0 for all; by default, that of `--coordinator`.",
    "XLA_CLIENT_MEM_FRACTION": "The share of a GPU's memory for a run; by default 0.9.",
    "XLA_FLAGS": "Goes to XLA. Diamond adds the number of virtual CPU devices.",
}
ELSEWHERE = (
    "The guides name the variables of [buckets](../guides/buckets.md), "
    "[schedulers](../guides/clusters.md) and "
    "[Ray](../guides/clusters.md#on-a-ray-cluster)."
)


def format_commands() -> str:
    """Returns the page: each command with its options, exit codes and variables."""
    parent = click.Context(diamondc, info_name="diamondc")
    commands = {
        name: diamondc.get_command(parent, name)
        for name in diamondc.list_commands(parent)
    }
    overview = [
        (
            task if name == names[0] else "",
            f"[`{name}`](#diamondc-{name})",
            commands[name].get_short_help_str(limit=200),
        )
        for task, names in TASKS.items()
        for name in names
    ]
    *_, which_to_use = _format_text(diamondc.help)
    parts = [which_to_use, MORE, table(("task", "command", "what it does"), overview)]
    users = defaultdict(list)
    for name, command in commands.items():
        for row in _list_options(command):
            users[row].append(name)
    shared = {row: names for row, names in users.items() if len(names) > 1}
    for task, names in TASKS.items():
        parts.append(f"## {task}")
        for name in names:
            context = click.Context(commands[name], parent, info_name=name)
            parts += _describe(context, shared)
    codes = re.findall(r"^  (\d+) +(.*)$", diamondc.epilog, re.MULTILINE)
    variables = [(f"`{name}`", meaning) for name, meaning in VARIABLES.items()]
    parts += [
        "## Shared options",
        "A command takes those of these options that its section lists.",
        _format_shared(shared),
        "## Exit codes",
        table(("code", "meaning"), codes),
        "## Environment variables",
        table(("variable", "meaning"), variables),
        ELSEWHERE,
        *_format_text(diamondc.epilog.split("\n\n")[-1], level="## "),
    ]
    return format_page("Commands", __name__, parts)


def _describe(context: click.Context, shared: Container[Cells]) -> Iterator[str]:
    command = context.command
    usage = " ".join([context.command_path, *command.collect_usage_pieces(context)])
    yield f"### `{context.command_path}`"
    yield f"```text\n{usage.rstrip()}\n```"
    yield from _format_text(command.help)
    name = context.info_name
    if f"\n## `{name}`\n" in DETAILS.read_text(encoding="utf-8"):
        yield f"See also [`{name}` in detail]({DETAILS.name}#{name})."
    options = _list_options(command)
    if own := [row for row in options if row not in shared]:
        yield table(("option", "meaning"), own)
    if others := [_name_flags(row) for row in options if row in shared]:
        yield f"[Shared options](#shared-options): {', '.join(others)}."
    yield from _format_text(command.epilog or "")


def _list_options(command: click.Command) -> list[Cells]:
    return [
        _describe_option(option)
        for option in command.params
        if isinstance(option, click.Option) and not option.hidden
    ]


def _name_flags(row: Cells) -> str:
    """Returns the flags of an option's row, without their values."""
    return ", ".join(f"`{flag}`" for flag in re.findall(r"`(-[\w-]+)", row[0]))


def _format_shared(shared: dict[Cells, list[str]]) -> str:
    """Returns the table of the options that are the same in several commands."""
    counts = Counter(map(_name_flags, shared))
    rows = []
    for row, names in sorted(shared.items()):
        flags, meaning = row
        if counts[_name_flags(row)] > 1:
            flags += " of " + ", ".join(f"`{name}`" for name in names)
        rows.append((flags, meaning))
    return table(("option", "meaning"), rows)


def _describe_option(option: click.Option) -> Cells:
    """Returns an option's row of the table: its flags, and its meaning.

    The row is built from the option's fields, since click's own layout of the help
    changes between versions.
    """
    name = ", ".join(f"`{flag}`" for flag in (*option.opts, *option.secondary_opts))
    meaning = _format_prose(option.help or "")
    choices = getattr(option.type, "choices", ())
    if choices and ", ".join(choices) in meaning:
        meaning = meaning.replace(", ".join(choices), f"`{'`, `'.join(choices)}`")
    elif choices:
        meaning += f" Takes {', '.join(f'`{choice}`' for choice in choices)}."
    elif not option.is_flag:
        # GitHub would end the cell at a bar, even in code.
        value = re.sub(r" ?\| ?", "` or `", option.metavar or option.type.name.upper())
        name = f"{name[:-1]} {value}`"
    if option.required:
        meaning += " Required."
    elif option.show_default:
        meaning += f" Default: `{option.default}`."
    return name, meaning


def _format_prose(text: str) -> str:
    """Returns a paragraph on one line, with the names of options as code."""
    pattern = r"(`[^`]*`)|--[a-z][a-z-]*"
    return escape(
        re.sub(pattern, lambda m: m[1] or f"`{m[0]}`", " ".join(text.split()))
    )


def _format_text(text: str, level: str = "") -> Iterator[str]:
    """Yields the paragraphs of a help text in Markdown.

    A paragraph that click does not rewrap, such as a list of examples, becomes a block
    of code. With a `level` such as "## ", its title becomes a heading.
    """
    for paragraph in filter(None, inspect.cleandoc(text).split("\n\n")):
        if not paragraph.startswith("\b"):
            yield _format_prose(paragraph)
            continue
        lines = paragraph.splitlines()[1:]
        if lines[0].endswith(":"):
            title = lines.pop(0)
            if level:
                yield level + title.removesuffix(":")
            elif title == "Examples:":
                # A backslash continues an example on the next line.
                lines = re.split(r"(?<!\\)\n", "\n".join(lines))[:NUM_EXAMPLES]
            else:
                yield title
        yield "```text\n" + textwrap.dedent("\n".join(lines)) + "\n```"
