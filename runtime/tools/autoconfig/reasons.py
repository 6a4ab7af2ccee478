"""Picks the alternatives that a user would ask about, and says why each loses."""

import math
from collections.abc import Hashable
from dataclasses import replace

from diamond.compiler.cost.step_time import estimate_step_time
from diamond.dsl.diagnostics.wording import format_bytes, format_money, format_seconds
from diamond.dsl.vocabulary import NoCompression
from diamond.runtime.tools.autoconfig.candidates import (
    Candidate,
    Rejection,
    count_steps,
)
from diamond.runtime.tools.autoconfig.decisions import find_family
from diamond.runtime.tools.autoconfig.priors import iter_lossy_exchanges
from diamond.runtime.tools.autoconfig.search import Alternative, Search

# A difference of less than this share of a run's time or money is within the error.
TIE = 0.01


def list_obvious(search: Search, best: Candidate) -> list[Alternative]:
    """Returns, for each decision, its plainest option and its best of each other kind.

    Options that change several holes at once are left to the ranking.
    """
    ranks = {id(each): n for n, each in enumerate(search.list_candidates())}
    alternatives = search.list_alternatives(best)
    obvious: dict[Hashable, Alternative] = {}
    for each in sorted(alternatives, key=lambda x: ranks.get(id(x.result), math.inf)):
        decision, option, result, winner = each
        changes = {k: v for k, v in option.items() if v != winner.values.get(k)}
        is_plain = option == decision.options[0] and not decision.is_layout
        # A user expects an answer for each layout, but not for each illegal pair.
        is_open = decision.is_layout or isinstance(result, Candidate)
        if is_plain or decision.is_free_strategy or (len(changes) == 1 and is_open):
            key = decision.is_layout, decision.axis, find_family(changes)
            obvious.setdefault(key, each if is_plain else each._replace(option=changes))
    return sorted(obvious.values(), key=lambda x: search.decisions.index(x.decision))


def explain_loss(search: Search, alternative: Alternative) -> str:
    """Returns the main reason for which an option lost."""
    best, other = alternative.winner, alternative.result
    if isinstance(other, Rejection):
        return other.reason
    memory = f"{'' if other.counts_coding else 'at least '}{format_bytes(other.memory)}"
    if not search.fits(other):
        return f"does not fit: it needs {memory}"
    if other.penalty is None and best.penalty is not None:
        return "its steps to the loss were not measured, or it did not reach that loss"
    if search.goal.measure_excess(search.get_run(other)) > 1:
        return f"over budget: {_explain_time(search, best, other)}"
    if search.goal.objective == "memory" and other.memory > best.memory:
        return f"it needs {memory}"
    return _explain_time(search, best, other)


def _explain_time(search: Search, best: Candidate, other: Candidate) -> str:
    ours, theirs = search.get_run(best), search.get_run(other)
    if theirs.seconds <= (1 + TIE) * ours.seconds:
        price = other.scheme.price or other.scheme.spot
        extra = (theirs.money or 0) - (ours.money or 0)
        if price and extra > TIE * (ours.money or 0):
            return f"it costs {format_money(extra, price.currency)} more"
        is_faster = theirs.seconds < (1 - TIE) * ours.seconds
        if is_faster and other.caution > best.caution:
            saved = 1 - theirs.seconds / ours.seconds
            return f"it saves {saved:.0%} of the time, but may lose more in steps"
        return "faster, but no better for the goal" if is_faster else "about as fast"
    our_parts, their_parts = _split_step(search, best), _split_step(search, other)
    # Each cause, by the seconds that it adds to one of the best's steps.
    causes = {}
    for key, (phrase, seconds) in their_parts.items():
        extra = seconds - our_parts[key][1]
        causes[phrase.format(format_seconds(abs(extra)))] = extra
    steps = count_steps(other.plan, other.penalty) / count_steps(
        best.plan, best.penalty
    )
    saved = ours.step.seconds - theirs.step.seconds
    saving = f", and saves {format_seconds(saved)} of each" if saved > 0 else ""
    causes[f"it needs {steps:.2f}x the steps{saving}"] = (steps - 1) * ours.step.seconds
    slowdown = ours.goodput / theirs.goodput if theirs.goodput else math.inf
    useful = f"interruptions leave {theirs.goodput:.0%} of the time useful"
    causes[useful] = (slowdown - 1) * ours.step.seconds
    engine = "" if ours.engine == theirs.engine else f" (--engine {theirs.engine})"
    return max(causes, key=causes.__getitem__) + engine


def _split_step(search: Search, candidate: Candidate) -> dict[str, tuple[str, float]]:
    """Returns the parts of a step: a phrase for a surplus of each, and its seconds."""
    run, plan = search.get_run(candidate), candidate.plan
    copies = "a step waits {} longer for copies from and to the host"
    parts = {
        "compute": ("computing takes {} more a step", run.step.compute),
        "copies": (copies, run.step.transfers),
    }
    work = run.step.coding
    if not candidate.stages:
        # `coding` also has the processor time of the collectives, but only over links.
        axes = tuple(replace(axis, bandwidth=None) for axis in plan.axes)
        unlinked = replace(plan, axes=axes)
        work = estimate_step_time(unlinked, search.pricer.machine, run.engine).coding
    blocks = (block for _, block in iter_lossy_exchanges(candidate.scheme))
    coded = {block.axis for block in blocks if block.compression != NoCompression()}
    for axis, seconds in work.items():
        verb = "coding" if axis in coded else "averaging"
        parts[f"work {axis}"] = f"{verb} takes {{}} more a step over {axis}", seconds
        parts[f"send {axis}"] = (
            f"sending over {axis} takes {{}} more of the processor's time a step",
            run.step.coding[axis] - seconds,
        )
        parts[f"wait {axis}"] = (
            f"a step waits {{}} longer for the link of {axis}",
            run.step.exposed.get(axis, 0.0),
        )
    return parts
