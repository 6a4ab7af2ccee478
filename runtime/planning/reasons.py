"""Picks the alternatives that a user would ask about, and says why each loses."""

import math
from collections.abc import Hashable

from diamond.dsl.diagnostics.wording import format_bytes, format_seconds
from diamond.runtime.planning.candidates import Candidate, Rejection
from diamond.runtime.planning.decisions import find_family
from diamond.runtime.planning.search import Alternative, Search

# A cause that adds less than this share of the computation is within the error.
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
        changes = {k: v for k, v in option.items() if v != winner.values[k]}
        is_plain = option == decision.options[0] and not decision.is_layout
        # A user expects an answer for each layout, but not for each illegal pair.
        is_open = decision.is_layout or isinstance(result, Candidate)
        if is_plain or (len(changes) == 1 and is_open):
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
    coding = sum(theirs.step.coding.values()) - sum(ours.step.coding.values())
    waits = {k: v - ours.step.exposed[k] for k, v in theirs.step.exposed.items()}
    longer = theirs.step.seconds - ours.step.seconds
    compute = theirs.step.compute - ours.step.compute
    steps = _get_factor(other) / _get_factor(best)
    saving = f", and saves {format_seconds(-longer)} of each" if longer < 0 else ""
    # Each cause, by the seconds that it adds to one of the best's steps.
    causes = {
        f"coding takes {format_seconds(abs(coding))} more a step, and saves "
        f"{format_seconds(max(0, -sum(waits.values())))}": coding,
        f"computing takes {format_seconds(abs(compute))} more a step": compute,
        f"it needs {steps:.2f}x the steps{saving}": (steps - 1) * ours.step.seconds,
        f"interruptions leave {theirs.goodput:.0%} of the time useful": (
            (ours.goodput / theirs.goodput - 1) * ours.step.seconds
            if theirs.goodput
            else math.inf
        ),
    }
    for axis, seconds in waits.items():
        wait = format_seconds(abs(seconds))
        causes[f"a step waits {wait} longer for the link of {axis}"] = seconds
    cause = max(causes, key=causes.__getitem__)
    return cause if causes[cause] > TIE * ours.step.compute else "about as fast"


def _get_factor(candidate: Candidate) -> float:
    return candidate.penalty.factor if candidate.penalty else 1.0
