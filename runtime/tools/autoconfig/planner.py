"""Chooses a value for each `auto` of a `.diamond` file. Each such place is a *hole*.

`search_file` checks that the file has what a prediction needs, such as the speeds of
its links, and runs the search. `measure_best` can then test the leaders by training.
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from diamond.compiler.actors.stages.timing import estimate_pipeline_time
from diamond.compiler.cost.machine import Machine, is_bus
from diamond.compiler.passes.begin_plan import make_mesh_axes
from diamond.compiler.plan import iter_strategy_axes
from diamond.dsl.check.checker import read_unchecked
from diamond.dsl.diagnostics.diagnostic import Diagnostic, SchemeError
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.diagnostics.wording import format_seconds, join_words
from diamond.dsl.holes import check_fillable, find_holes, load_filled, locate_hole
from diamond.dsl.load import parse_with_overrides
from diamond.dsl.support import check_support
from diamond.dsl.vocabulary import NoCompression, Pipeline, Scheme
from diamond.dsl.vocabulary.hardware import MEASURED
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.dsl.vocabulary.queries.stages import find_listed_bits
from diamond.runtime.assembly.estimates.calibration import find_machine
from diamond.runtime.assembly.estimates.stages import DIRECT_ROUTES
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.dataset import LogFn, no_log
from diamond.runtime.failures import InvalidSchemeError, SetupError, wrap_value_errors
from diamond.runtime.tools.autoconfig.candidates import Candidate, Pricer
from diamond.runtime.tools.autoconfig.cut_bits import estimate_step_seconds, fit_bits
from diamond.runtime.tools.autoconfig.decisions import (
    Decision,
    Values,
    complete_decisions,
    describe_values,
    iter_combinations,
    list_decisions,
)
from diamond.runtime.tools.autoconfig.goals import Goal
from diamond.runtime.tools.autoconfig.search import Search
from diamond.runtime.tools.autoconfig.site_order import (
    NOTABLE_SHARE,
    choose_site_order,
    reorder_links,
)
from diamond.runtime.tools.autoconfig.trial import measure_penalties

# How many candidates `measure_best` trains, besides the plain one.
NUM_MEASURED = 6
# A pipeline's link is slow if its activations take this share of the time to compute.
SLOW_LINK_SHARE = 0.25
_ROUTES = "if the coordinator relays", f"{DIRECT_ROUTES} (--direct)"


def search_file(
    source: Source,
    overrides: Sequence[str],
    root: Path,
    goal: Goal,
    note: LogFn = no_log,
    machine: Machine | None = None,
    progress: LogFn | None = None,
) -> Search:
    """Prices the ways to fill a file's holes, as far as needed to find the best.

    Args:
        source: The file.
        overrides: As after `--set`.
        root: Directory against which paths in the scheme are resolved.
        goal: What makes a candidate better.
        note: Receives progress, and what is assumed.
        machine: The speeds of a device, in place of those of the file's `device`.
        progress: Receives the progress in place of `note`.

    Raises:
        SchemeError: If no values make the file valid, or an open axis has no link.
        InvalidSchemeError: If none make it fit its model or data.
        SetupError: If the goal needs a price that the file does not have.
    """
    check_fillable(source, overrides)
    decisions = list_decisions(find_holes(source, overrides))
    scheme = load_any(source, overrides)
    check_support(scheme, "plan", InvalidSchemeError)
    linked = {link.axis for link in scheme.hardware}
    _check_links(source, overrides, decisions, linked)
    _check_price(scheme, goal)
    decisions = complete_decisions(decisions, source, overrides, scheme)
    if free := [a.name for a in scheme.mesh if a.size > 1 and a.name not in linked]:
        note(f"without a link, {join_words(free, 'and')} counts as free of cost")
    if machine is None:
        if scheme.device is None:
            note("`hardware` names no `device`, so the plan is for this machine")
            machine = find_machine(replace(scheme, device=MEASURED), note)
        else:
            machine = find_machine(scheme, note, root)
        assert machine is not None
    buses = [axis.name for axis in make_mesh_axes(scheme) if is_bus(axis)]
    if buses and machine.platform == "cpu":
        note(
            f"the CPU devices along {join_words(buses, 'and')} are taken to share a "
            "process; for hosts, declare a link below 100 Gbit/s"
        )
    pricer = Pricer(source, overrides, root, machine, goal.engine, note, goal.is_direct)
    progress = progress or note

    def announce(values: Values) -> None:
        what = "; ".join(describe_values(decisions, values))
        progress(f"tracing {what or 'the model'}")

    pricer.announce = announce
    decisions = [_add_cuts(each, scheme, pricer) for each in decisions]
    search = Search(decisions, pricer, goal, progress)
    best = search.run()
    _warn_of_slow_pipeline(search, best, note)
    _advise_order(search, best, note)
    if best.stages:
        other = pricer.reprice(best._replace(is_direct=not best.is_direct), None)
        note(
            f"the times hold {_ROUTES[best.is_direct]}; {_ROUTES[other.is_direct]}, "
            f"the first row takes {format_seconds(other.runs[0].step.seconds)} a step"
        )
    return search


def _add_cuts(decision: Decision, scheme: Scheme, pricer: Pricer) -> Decision:
    """Gives a decision about `blocks` the cuts of the model as its options.

    Raises:
        InvalidSchemeError: If the model cannot be cut into programs of their own.
    """
    [hole, *_] = decision.holes
    if not decision.is_cut or hole.domain:
        return decision
    hosted = find_hosted_pipeline(scheme)
    if hosted is None:
        raise InvalidSchemeError(
            f"`blocks = auto` needs `{decision.axis}` as the outermost axis, or just "
            "inside an outermost axis of replicas: write the numbers, or remove it"
        )
    with wrap_value_errors():
        cuts = pricer.stages.list_blocks(hosted)
    return decision._replace(options=tuple({hole.path: cut} for cut in cuts))


def _warn_of_slow_pipeline(search: Search, best: Candidate, note: LogFn) -> None:
    """Warns if uncompressed activations cross a link slowly, and no codec was tried."""
    compute = search.get_run(best).step.compute
    for axis, pipeline in iter_strategy_axes(best.plan.axes, Pipeline):
        is_plain = (
            pipeline.compression == NoCompression()
            and f"parallelism.{axis.name}.compression" not in best.values
            and f"parallelism.{axis.name}" not in best.values
        )
        if not is_plain or not axis.bandwidth:
            continue
        # A codec saves neither the latency nor the sum of the ends' gradients.
        num_bytes = sum(
            message.operand_bytes * rate
            for message, rate in best.plan.iter_strategy_rates(axis)
            if message.kind == "collective-permute"
        )
        seconds = 8 * num_bytes / axis.bandwidth
        if best.stages:
            seconds = search.get_run(best).step.wire[axis.name]
        if seconds > SLOW_LINK_SHARE * compute:
            note(
                as_warning(
                    f"the pipeline over {axis.name} sends uncompressed activations for "
                    f"{format_seconds(seconds)} of a step that computes for "
                    f"{format_seconds(compute)}: write `compression = auto` in "
                    "`pipeline(...)` to fit their bits to the link"
                )
            )


def _advise_order(search: Search, best: Candidate, note: LogFn) -> None:
    """Names a faster order of the sites. Only their user can give them new numbers."""
    hosted = best.hosted
    if hosted is None or hosted.num_replicas > 1:
        return
    order = choose_site_order(hosted)
    # The cut would follow the cards to their new places, so only the links are moved.
    moved = hosted._replace(scheme=reorder_links(hosted, order))
    if moved == hosted:
        return
    machine = search.pricer.machine
    if find_listed_bits(hosted.pipeline.compression):  # They suit the former order.
        codec = fit_bits(moved, best.stages, machine)
        seconds = estimate_step_seconds(moved, best.stages, machine, codec)
    else:
        seconds = estimate_pipeline_time(moved, best.stages, machine).step.seconds
    before = search.get_run(best).step.seconds
    if seconds < NOTABLE_SHARE * before:
        note(
            as_warning(
                f"with the sites in the order {', '.join(map(str, order))}, a step "
                f"would take about {format_seconds(seconds)} in place of "
                f"{format_seconds(before)}, since a stage in the middle sends both "
                "ways: put each list of `hardware` in that order, and plan again with "
                "`compression = auto`"
            )
        )


def measure_best(search: Search, root: Path, seeds: int, note: LogFn = no_log) -> None:
    """Trains small copies of the leading candidates, and ranks those by the result.

    Raises:
        InvalidSchemeError: If there is no small copy, or none reaches the loss.
    """
    candidates = search.choose(search.list_candidates(), NUM_MEASURED)
    plain = search.find_plain(candidates[0])
    if all(plain.values != each.values for each in candidates):
        candidates.append(plain)
    schemes = [each.scheme for each in candidates]
    penalties = measure_penalties(schemes, root, seeds=seeds, note=note)
    search.set_penalties(candidates, penalties)
    if not any(penalties):
        raise InvalidSchemeError(
            "no candidate reached the loss of synchronous training on the small copy: "
            "leave more to `auto`, such as the whole `consistency` and `compression`"
        )


def load_any(source: Source, overrides: Sequence[str]) -> Scheme:
    """Returns the first legal scheme, to read what no hole affects."""
    errors, holes = [], find_holes(source, overrides)
    mesh = read_unchecked(parse_with_overrides(source, overrides).file)[0].mesh
    for values in iter_combinations(list_decisions(holes, mesh)):
        try:
            return load_filled(source, overrides, values).scheme
        except SchemeError as error:
            errors.append(error)
    raise errors[0]


def _check_links(
    source: Source,
    overrides: Sequence[str],
    decisions: Sequence[Decision],
    linked: set[str],
) -> None:
    """Raises `SchemeError` for each axis with an `auto` that is not in `linked`."""
    holes = {
        axis: hole
        for decision in decisions
        for hole in reversed(decision.holes)
        for axis in hole.axes
        if axis not in linked
    }
    errors = [
        locate_hole(
            source,
            overrides,
            hole,
            Diagnostic(
                "D034",
                f"this `auto` cannot be chosen, since axis `{axis}` has no link",
                help="give its bandwidth and its latency, as in "
                f"`hardware {{ link {axis} = 50 Mbit/s, 20 ms }}`",
            ),
        )
        for axis, hole in holes.items()
    ]
    if errors:
        raise SchemeError(tuple(errors), source)


def _check_price(scheme: Scheme, goal: Goal) -> None:
    price = scheme.price or scheme.spot
    if price is None and (goal.objective == "money" or goal.currency):
        raise SetupError(
            "money can be planned only with the price of a device: add "
            f"`price = 2.10 {goal.currency or 'USD'}/h` to `hardware`"
        )
    if price is not None and goal.currency not in (None, price.currency):
        raise SetupError(
            f"the budget is in {goal.currency}, but the price is in {price.currency}: "
            "give both in one currency"
        )
