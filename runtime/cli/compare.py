"""`diamondc compare`."""

import itertools
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import click

from diamond.runtime.cli import options
from diamond.runtime.cli.output import (
    print_diagnostics,
    print_error,
    print_json,
    print_note,
)
from diamond.runtime.cli.plugin import plugins
from diamond.runtime.cli.scheme import load_scheme

if TYPE_CHECKING:
    from diamond.dsl.vocabulary import Link, Scheme

AS_WRITTEN = "as written"


class Row(NamedTuple):
    """A scheme and what its plan costs.

    Attributes:
        file: The scheme's file.
        tried: The values that `--try` has set, such as `train.remat=blocks`.
        axis: The outermost mesh axis with replicas, or else the outermost one; None
            on one device.
        sent_bytes: What a device sends over this axis, mean a step; None where only the
            compiled program shows it.
        dense_bytes: What an uncompressed all-reduce at each step would send there.
        wire_seconds: How long the links are busy, mean a step, over all axes whose link
            is known; None where that of `axis` is not.
        latency: Seconds of a message over `axis`; None where its link is not known.
        memory_bytes: What a device holds, with an estimate of the activations.
        wire_bytes_per_step: What a device sends over each axis, mean a step.
    """

    file: str
    tried: tuple[str, ...]
    axis: str | None
    sent_bytes: float | None
    dense_bytes: float
    wire_seconds: float | None
    latency: float | None
    memory_bytes: int
    wire_bytes_per_step: dict[str, float]


def _read_tries(
    context: click.Context, parameter: click.Parameter, texts: tuple[str, ...]
) -> list[list[str]]:
    """Returns the overrides of each `--try`."""
    tries = []
    for text in texts:
        path, has_values, values = text.partition("=")
        if not has_values:
            raise click.BadParameter(f"`{text}` is not of the form PATH=VALUE,VALUE")
        tries.append([f"{path}={value}" for value in split_values(values)])
    return tries


@click.command(
    epilog=options.format_examples(
        "diamondc compare examples/digits.diamond examples/two_sites.diamond",
        "diamondc compare my.diamond --try replicas.host.compression=int8,powersgd",
        'diamondc compare my.diamond --link "50 Mbit/s, 20 ms" \\',
        '    --try "replicas.host.consistency=local(every=10),local(every=100)"',
        "diamondc compare *.diamond --plot costs.png",
        "diamondc compare *.diamond --format json | jq .[0].file",
    )
)
@click.argument("files", nargs=-1, required=True, type=click.Path())
@click.option(
    "--try",
    "tries",
    metavar="PATH=VALUE,..",
    multiple=True,
    callback=_read_tries,
    help="Also compare each scheme with these values in place of its own. If repeated, "
    "all combinations are compared.",
)
@click.option(
    "--link",
    metavar="LINK",
    help='The network between the outermost replicas, such as "50 Mbit/s, 20 ms".',
)
@click.option(
    "--plot",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Also draw what decides the order: .png, .pdf or .svg.",
)
@options.overrides
@plugins
@options.output_format
def compare(
    files: tuple[str, ...],
    tries: list[list[str]],
    link: str | None,
    plot: Path | None,
    overrides: tuple[str, ...],
    output_format: str,
) -> int:
    """Rank schemes by what they send, without training.

    All figures are those of the plan, as `explain` has them: the bytes that a device
    sends a step over the outermost axis with replicas, their share of an uncompressed
    all-reduce at every step, the time on the links of all axes, and the memory of a
    device. The least time comes first, or the fewest bytes where a link is unknown.

    A scheme that is refused is left out, with its errors on stderr and the exit code 1.
    """
    from diamond.dsl.diagnostics.diagnostic import SchemeError
    from diamond.runtime.failures import InvalidSchemeError

    network = None if link is None else _read_link(link)
    combinations = [(), *itertools.product(*tries)] if tries else [()]
    rows, exit_code = [], 0
    for file, tried in itertools.product(files, combinations):
        try:
            rows.append(_plan_row(file, tried, overrides, network))
        except SchemeError as error:
            print_diagnostics(error.diagnostics, error.source)
            exit_code = 1
        except InvalidSchemeError as error:
            print_error(f"{' '.join((file, *tried))}: {error}")
            exit_code = 1
    rows = _rank(rows)
    if any(row.latency == 0 for row in rows):
        print_note(
            f"the link of {_name_axis(rows)} counts with a latency of 0, which favours "
            'many small messages: add its own, as in --link "50 Mbit/s, 20 ms"'
        )
    if rows and output_format == "json":
        print_json([row._asdict() for row in rows])
    elif rows:
        click.echo("\n".join(_format_rows(rows)))
    if rows and plot:
        _draw_rows(rows, plot, link)
    return exit_code


def split_values(text: str) -> Iterator[str]:
    """Yields the values of a list, whose commas stand outside of brackets and quotes.

    Example:
        >>> list(split_values("int8, local(every = 2, delay = 1),none"))
        ['int8', 'local(every = 2, delay = 1)', 'none']
    """
    depth, value = 0, ""
    for part in re.findall(r'"[^"]*"|.', text, re.DOTALL):
        depth += (part in "([") - (part in ")]")
        if part == "," and depth == 0:
            yield value.strip()
            value = ""
        else:
            value += part
    yield value.strip()


def _read_link(text: str) -> "Link":
    """Reads a link as `hardware` has it."""
    from diamond.dsl.load import load_text

    scheme, _ = load_text(
        f"mesh {{ host = 2 }}\nreplicas over host {{ }}\n"
        f"hardware {{\n  link host = {text}\n}}",
        "--link",
    )
    return scheme.hardware[0]


def _plan_row(
    file: str, tried: tuple[str, ...], overrides: tuple[str, ...], link: "Link | None"
) -> Row:
    # Before JAX is imported, so that errors of the file come at once.
    scheme, source_map = load_scheme(file, (*overrides, *tried), quiet=bool(tried))

    import jax

    from diamond.compiler.program.explain import count_dense_bytes
    from diamond.runtime.training.session import open_session

    axis = _find_axis(scheme)
    if link is not None and axis is not None:
        others = tuple(each for each in scheme.hardware if each.axis != axis)
        scheme = replace(scheme, hardware=(replace(link, axis=axis), *others))
    # An earlier scheme may have switched 64-bit types on.
    jax.config.update("jax_enable_x64", scheme.train.precision == "fp64")
    session = open_session(scheme, Path(file).parent, engine=None)
    with source_map.locate_errors():
        plan = session.estimate_activations()
    sent, busy = plan.wire_bytes(), plan.wire_seconds()
    unknown = {name for t in plan.traffic if t.by_partitioner for name in t.axes}
    seconds = sum(busy.values()) if axis in busy else None
    return Row(
        file,
        tried,
        axis,
        sent_bytes=None if axis in unknown else sent.get(axis or "", 0.0),
        dense_bytes=count_dense_bytes(plan, plan.axis(axis)) if axis else 0.0,
        wire_seconds=seconds if any(sent.values()) or unknown else 0.0,
        latency=plan.axis(axis).latency if axis else None,
        memory_bytes=sum(item.bytes for item in plan.memory),
        wire_bytes_per_step=sent,
    )


def _find_axis(scheme: "Scheme") -> str | None:
    """Returns the outermost axis with replicas, or else the outermost one."""
    replicated = {block.axis for block in scheme.replicas}
    names = [axis.name for axis in scheme.mesh]
    return next((name for name in names if name in replicated), next(iter(names), None))


def _rank(rows: Sequence[Row]) -> list[Row]:
    """Sorts rows by their costs; unknown ones come last."""
    _, costs = _read_costs(rows)
    order = sorted(range(len(rows)), key=lambda i: (costs[i] is None, costs[i] or 0))
    return [rows[i] for i in order]


def _read_costs(rows: Sequence[Row]) -> tuple[str, list[float | None]]:
    """Returns the unit of the costs and each one: times if all are known, or bytes."""
    seconds = [row.wire_seconds for row in rows]
    return (
        ("B", [row.sent_bytes for row in rows]) if None in seconds else ("s", seconds)
    )


def _draw_rows(rows: Sequence[Row], to: Path, link: str | None) -> None:
    from diamond.runtime.cli.plot import require_matplotlib

    with require_matplotlib():
        from diamond.runtime.training.plot import plot_bars
    unit, costs = _read_costs(rows)
    axis = _name_axis(rows)
    links = f"link of {axis}: {link}" if link else "links: `hardware` of each scheme"
    labels = {
        "s": f"time on the wire, mean of a step\n{links}",
        "B": f"sent over {axis}, mean of a step",
    }
    pairs = zip(_name_rows(rows), costs, strict=True)
    known = {name: cost for name, cost in pairs if cost is not None}
    plot_bars(known, labels[unit], unit, to)


def _name_axis(rows: Sequence[Row]) -> str:
    axes = {row.axis for row in rows if row.axis}
    return axes.pop() if len(axes) == 1 else "outermost axis"


def _name_rows(rows: Sequence[Row]) -> list[str]:
    """Returns what tells the schemes apart: their files, or the values tried."""
    has_files = len({row.file for row in rows}) > 1
    has_tries = any(row.tried for row in rows)
    names = []
    for row in rows:
        tried = " ".join(row.tried) or (AS_WRITTEN if has_tries else "")
        file = row.file if has_files or not has_tries else ""
        names.append(" ".join(filter(None, (file, tried))))
    return names


def _format_rows(rows: Sequence[Row]) -> list[str]:
    from diamond.compiler.program.explain import format_quantity, format_ratio
    from diamond.dsl.diagnostics.wording import format_table

    titles = [
        f"sent over {_name_axis(rows)}",
        "of a dense all-reduce",
        "on the wire",
        "memory",
    ]
    table = [["", *titles]]
    for name, row in zip(_name_rows(rows), rows, strict=True):
        sent, seconds = row.sent_bytes, row.wire_seconds
        table.append(
            [
                name,
                "?" if sent is None else format_quantity(sent, "B"),
                "" if sent is None else format_ratio(sent, row.dense_bytes),
                "" if seconds is None else f"{seconds * 1e3:.3g} ms",
                format_quantity(row.memory_bytes, "B"),
            ]
        )
    return [*format_table(table), "", "bytes and time are those of a step, on average"]
