"""`diamondc plan`: chooses a value for each `auto` of a `.diamond` file.

The search is in `runtime.tools.autoconfig`. This module has the options, and writes the
file.
"""

import dataclasses
import math
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from diamond.dsl.diagnostics.source import Source
from diamond.runtime.cli import options
from diamond.runtime.cli.commands.fmt import rewrite_file
from diamond.runtime.cli.commands.plot import prepare_chart
from diamond.runtime.cli.gc_freeze import freeze_imports
from diamond.runtime.cli.output import print_json, print_note
from diamond.runtime.cli.plugin import PLUGIN_FILES_KEY, plugins
from diamond.runtime.failures import InvalidSchemeError, SetupError

if TYPE_CHECKING:
    from diamond.compiler.cost.machine import Engine
    from diamond.runtime.tools.autoconfig.goals import Goal, Objective
    from diamond.runtime.tools.autoconfig.offers import Offer
    from diamond.runtime.tools.autoconfig.report import Row
    from diamond.runtime.tools.autoconfig.search import Search


@click.command(
    epilog=options.format_examples(
        "diamondc plan my.diamond",
        'diamondc plan my.diamond --for money --budget "12 h" --write',
        'diamondc plan my.diamond --set "hardware.site=10 Mbit/s, 40 ms"',
        "diamondc plan my.diamond --measure --plot plan.png",
    )
)
@options.scheme_file
@click.option(
    "--for",
    "objective",
    type=click.Choice(["time", "money", "memory"]),
    default="time",
    show_default=True,
    help="What to minimize. Money needs a `price` or `spot` in `hardware`.",
)
@click.option(
    "--budget",
    "budgets",
    metavar="LIMIT",
    multiple=True,
    help='A limit for the run, such as "500 USD", "12 h" or each of them.',
)
@click.option(
    "--engine",
    type=click.Choice(["mesh", "actors"]),
    help="Plan only for this engine; by default, for the better one.",
)
@click.option(
    "--direct",
    is_flag=True,
    help="Plan for stages that bypass the coordinator: `launch`, or `join --listen`.",
)
@click.option(
    "--write", is_flag=True, help="Put the choice and its steps into the file."
)
@click.option(
    "--accept",
    type=click.Choice(["nf4", "lora", "bottleneck"]),
    help="Plan with a change of the model, which is otherwise only offered: adapters "
    "on a base in four bits, adapters alone, or bottlenecks between stages. --write "
    "also puts it into the file.",
)
@click.option(
    "--measure",
    is_flag=True,
    help="Train the leading candidates on a small copy of the model, to learn their "
    "steps to the loss. Takes minutes.",
)
@click.option(
    "--seeds",
    "num_seeds",
    type=click.IntRange(min=1),
    default=3,
    show_default=True,
    metavar="N",
    help="Trainings of each candidate under --measure.",
)
@click.option(
    "--plot",
    "plot_path",
    type=options.LocalPath(dir_okay=False),
    metavar="FILE",
    help="Also plot the candidates' time against the bandwidth: .png, .pdf or .svg.",
)
@options.data_root
@options.overrides
@plugins
@options.output_format
def plan(
    file: str,
    objective: "Objective",
    budgets: tuple[str, ...],
    engine: "Engine | None",
    direct: bool,
    write: bool,
    accept: str | None,
    measure: bool,
    num_seeds: int,
    plot_path: Path | None,
    data_root: str | None,
    overrides: tuple[str, ...],
    output_format: str,
) -> None:
    """Choose a value for each `auto` of a scheme.

    The command ranks layouts, consistency rules and codecs by what it takes to reach
    the loss that synchronous training has after `train.steps`, and says why the
    alternatives lose. It needs the `link` of each axis that has an `auto`, but no
    devices. All figures are estimates.

    `parallelism { auto over AXIS }` leaves the most to the planner. That includes a
    pipeline's microbatches, codec and cut, and the exchange of replicas on a link below
    100 Gbit/s. For a transformer or an imported model, it also includes
    rematerialization (`remat`) and gradient accumulation (`accumulate`), unless you
    have written them.

    The file changes only with --write. If nothing fits the memory or the budget, the
    command shows what comes closest, writes nothing, and exits with 1.
    """
    from diamond.dsl import holes
    from diamond.dsl.syntax.source_file import read_source

    source = read_source(file)
    # Before the slow import of JAX, so that errors in the file appear immediately.
    holes.check_fillable(source, overrides)
    if write:
        holes.check_writable(source, overrides)
    if plot_path:
        plot_path = prepare_chart(plot_path, "plan")
    with freeze_imports():
        from diamond.runtime.assembly.run_storage import open_root
        from diamond.runtime.tools.autoconfig import offers, planner, report

    goal = _make_goal(objective, budgets)._replace(engine=engine, is_direct=direct)
    scheme = planner.load_any(source, overrides)
    change = offers.get_change(scheme, accept) if accept else None
    if change:
        overrides = (*overrides, change)
        scheme = planner.load_any(source, overrides)
    root = open_root(data_root or Path(file).parent, scheme, print_note)
    search = planner.search_file(source, overrides, root, goal, print_note)
    if measure:
        planner.measure_best(search, root, num_seeds, print_note)
    rows = report.list_rows(search)
    failure = report.describe_failure(search, rows[0])

    def search_with(more: Sequence[str]) -> "Search":
        print_note(f"trying {more[0]}, for an offer")
        machine = search.pricer.machine
        changed = [*overrides, *more]
        # If nothing fits, an offer only has to show a way. Taking it finds the best.
        own = goal._replace(takes_first_fit=not search.fits(rows[0].candidate))
        return planner.search_file(
            source, changed, root, own, machine=machine, progress=print_note
        )

    changes = offers.list_changes(scheme)
    if offer := offers.find_offer(search, rows[0].candidate, changes, search_with):
        words = _list_offer_options(offer, rows[0], is_written=write and not failure)
        offer = offer._replace(command=_format_command("plan", overrides, *words))
    if output_format == "json":
        print_json(report.serialize_report(search, rows, offer))
    else:
        click.echo(report.format_report(search, rows, offer))
    if plot_path:
        _plot(search, rows, plot_path)
    if failure:
        raise InvalidSchemeError(failure + ", or take the offer above" * bool(offer))
    if not search.decisions and not change:
        state = f"{file} has no `auto` to fill in, as in `compression = auto`"
    elif write:
        overrides = _write_choice(source, overrides, rows[0], change)
        state = f"wrote the first into {file}, with {rows[0].steps:,} steps"
        state += " to that loss" * rows[0].is_known
    else:
        state = "--write puts the first into the file"
        if holes.list_unwritable(source, overrides):
            state += ", once each `auto` stands there and not in --set"
        overrides = _add_choice(source, overrides, rows[0])
    checks = _iter_checks(overrides, search, rows[0]) if search.decisions else ()
    print_note("\n".join(["", state, *checks, *_iter_starts(overrides, rows[0])]))


def _make_goal(objective: "Objective", budgets: Sequence[str]) -> "Goal":
    from diamond.runtime.tools.autoconfig.goals import Goal

    goal = Goal(objective)
    for text in budgets:
        try:
            goal = goal.with_budget(text)
        except ValueError as error:
            raise click.BadParameter(str(error), param_hint="--budget") from None
    return goal


def _plot(search: "Search", rows: "Sequence[Row]", path: Path) -> None:
    """Plots the rows over the outermost open axis, or else the outermost link."""
    from diamond.runtime.tools.autoconfig.chart import plot_bandwidths
    from diamond.runtime.tools.autoconfig.report import OTHER_TARIFFS

    axis = search.find_link(rows[0].candidate)
    if axis is None:
        raise SetupError("--plot varies a link's bandwidth, but `hardware` has no link")
    # The other rows are the first on other hosts.
    candidates = {x.label: x.candidate for x in rows if x.label not in OTHER_TARIFFS}
    plot_bandwidths(search, candidates, axis, path)


def _write_choice(
    source: Source, overrides: tuple[str, ...], row: "Row", change: str | None
) -> tuple[str, ...]:
    """Writes a row and any accepted change, and returns the overrides that remain."""
    from diamond.dsl.holes import fill_holes
    from diamond.dsl.load import load_source
    from diamond.dsl.overrides import read_path
    from diamond.dsl.syntax.source_file import read_source, restore_encoding

    if read_source(source.name).text != source.text:
        raise SetupError(
            f"{source.name} has changed since planning began, and is left as it is: "
            "plan again"
        )
    is_set = "train.steps" in map(read_path, overrides)
    steps = row.steps if is_set or row.steps != row.candidate.plan.steps else None
    text = fill_holes(source, row.candidate.values, overrides, steps, change)
    if change:
        path = read_path(change)
        overrides = tuple(x for x in overrides if not read_path(x).startswith(path))
    rewrite_file(Path(source.name), restore_encoding(source.name, text))
    written = load_source(dataclasses.replace(source, text=text), overrides).scheme
    if steps is None or written.train.steps == steps:
        return overrides
    return (*overrides, f"train.steps={steps}")


def _add_choice(
    source: Source, overrides: tuple[str, ...], row: "Row"
) -> tuple[str, ...]:
    """Returns the overrides that make a row of the unchanged file."""
    from diamond.dsl.holes import list_overrides

    overrides = list_overrides(source, overrides, row.candidate.values)
    is_longer = row.steps != row.candidate.plan.steps
    return (*overrides, f"train.steps={row.steps}") if is_longer else overrides


def _format_command(name: str, overrides: Sequence[str], *words: str) -> str:
    """Returns another command on the same file, with the same data and plugins."""
    context = click.get_current_context()
    shared = [word for override in overrides for word in ("--set", override)]
    # The coordinator of a served run reads no data.
    if context.params["data_root"] and name != "serve":
        shared = ["--data-root", context.params["data_root"], *shared]
    shared += _list_plugin_options()
    return shlex.join(["diamondc", name, context.params["file"], *shared, *words])


def _list_plugin_options() -> list[str]:
    names = click.get_current_context().meta[PLUGIN_FILES_KEY]
    return [word for name in names for word in ("--plugin", name)]


def _list_offer_options(offer: "Offer", row: "Row", is_written: bool) -> list[str]:
    """Returns the options with which `plan` takes an offer, for the same goal."""
    given = click.get_current_context().params
    # These are the settings that were `auto` and that a pipeline has filled.
    filled = (x for x, text in row.candidate.values.items() if text != "replicas")
    paths = [path for path in filled if path.startswith("parallelism.")]
    layout = offer.layout
    if is_written:
        layout = layout or tuple(f"{path}=auto" for path in paths)
        # The file now has the steps of this row, whose penalty must not count twice.
        if row.steps != row.candidate.plan.steps:
            layout = (*layout, f"train.steps={row.candidate.plan.steps}")
    elif any(f"{path}=replicas" in layout for path in paths):
        # An open strategy finds the replicas by itself, if they are faster.
        is_same_batch = offer.candidate.plan.batch == row.candidate.plan.batch
        is_found = is_same_batch and offer.run.seconds < row.run.seconds
        layout = () if is_found and offer.name != "replicas" else layout
    words = ["--accept", offer.name] * (offer.name != "replicas")
    words += [word for override in layout for word in ("--set", override)]
    words += ["--engine", given["engine"]] * bool(given["engine"])
    words += ["--for", given["objective"]] * (given["objective"] != "time")
    words += [word for budget in given["budgets"] for word in ("--budget", budget)]
    words += ["--direct"] * offer.candidate.is_direct
    return words + ["--write"] * (given["write"] and not layout)


def _iter_checks(
    overrides: Sequence[str], search: "Search", row: "Row"
) -> Iterator[str]:
    """Yields how to check the steps of a lossy choice, if one host can train it."""
    from diamond.dsl.support import list_objections
    from diamond.runtime.tools.autoconfig.pipelines import iter_excesses
    from diamond.runtime.tools.autoconfig.priors import iter_lossy_exchanges
    from diamond.runtime.tools.autoconfig.published import is_small

    choice, engine = row.candidate, row.run.engine
    scheme = choice.scheme
    is_lossy = any(iter_lossy_exchanges(scheme)) or any(iter_excesses(scheme))
    can_compare = is_lossy and not list_objections(scheme, "compare_to")
    if can_compare and is_small(scheme, choice.num_parameters):
        words = ["--plain", "--to", "loss"]
        # `compare` trains the stages of a pipeline on one mesh, to the same losses.
        if not choice.hosted:
            words += ["--engine", engine] * (engine != "mesh")
        yield (
            "to check it, by training it and the plain scheme here to the loss of "
            f"{math.ceil(row.steps / 2):,} synchronous steps:"
        )
        yield f"  {_format_command('compare', overrides, *words)}"


def _iter_starts(overrides: Sequence[str], row: "Row") -> Iterator[str]:
    """Yields the commands that start the choice, in a cluster and at separate sites."""
    from diamond.compiler.cost.machine import crosses_hosts
    from diamond.runtime.federation.spec.check import check_site_scheme

    scheme, hosted = row.candidate.scheme, row.candidate.hosted
    if scheme.accelerator is not None:
        yield "`diamondc explain --certify` compiles it, and tells whether it fits"
    yield "to train it on one host or in a cluster:"
    if row.run.engine == "mesh":
        yield f"  {_format_command('run', overrides)}"
        if any(map(crosses_hosts, row.candidate.plan.axes[:1])):
            yield "for sites that share no disk, plan with --engine actors"
        return
    count = hosted.num_hosts if hosted else scheme.mesh[0].size
    hosts = "--hosts", str(count)
    yield f"  {_format_command('launch', overrides, '--engine', 'actors', *hosts)}"
    try:
        check_site_scheme(scheme, count)
    except InvalidSchemeError, SetupError:
        return  # Some schemes can be launched, but not served.
    run = f"runs/{scheme.name}"
    serve = *hosts, "--listen", "0.0.0.0:8443", "--out", run
    listen = " --listen 0.0.0.0:8444 --address SITE:8444" * row.candidate.is_direct
    yield f"or to serve it from a HOST that each site N (0 to {count - 1}) reaches:"
    yield f"  {_format_command('serve', overrides, *serve)}"
    yield f"  diamondc invite {run} --site N --address HOST:8443 > invitation.txt"
    join = shlex.join(["diamondc", "join", "invitation.txt", *_list_plugin_options()])
    yield f"  {join}{listen}  # at that site"
