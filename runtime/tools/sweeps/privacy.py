"""Adds up the privacy budget that a search's differentially private trials spend.

Each trial is a training run with its own guarantee of `epsilon` and `delta`. The choice
of the best trial depends on all of them, however. So the guarantee for the chosen
hyperparameters and the chosen model is the sum over all trials. The trials' values come
from a *ledger*, a file in which each private run records its `epsilon` and `delta`
before it trains.
"""

from typing import Any

from diamond.dsl.diagnostics.wording import format_count
from diamond.runtime.base.storage.run_layout import PRIVACY_FILE
from diamond.runtime.extensions.privacy.ledger import edit_ledger, read_ledger
from diamond.runtime.tools.sweeps.search import Search

_CHOICE = "this model's choice among "


def count_spent(search: Search) -> dict[str, Any] | None:
    """Returns the trials' total `epsilon` and `delta`, and their number.

    The result is None if the search is not private.
    """
    # A private sweep must state a `policy` that limits its total budget, and every
    # trial records its own `epsilon` and `delta` in that policy's ledger before it
    # trains. The ledger, which is in the search's directory, therefore has all trials,
    # including those that were stopped early or have failed.
    ledger = read_ledger(search.directory / PRIVACY_FILE)
    if not ledger.runs:
        return None
    totals = {name: ledger.count_spent(name, "") for name in ("epsilon", "delta")}
    return {**totals, "trials": len(ledger.runs)}


def describe_choice(search: Search) -> str | None:
    """Returns a sentence on the privacy of the best trial, if the sweep is private."""
    if (spent := count_spent(search)) is None:
        return None
    return (
        f"{_CHOICE}{format_count(spent['trials'], 'trial')} costs their total, "
        f"epsilon = {spent['epsilon']:g} and delta = {spent['delta']:g}"
    )


def record_choice(search: Search) -> None:
    """Adds the sentence of `describe_choice` to the best trial's stored guarantee.

    The guarantee has a list of what the trial's own `epsilon` does not cover, which
    `diamondc status` and `diamondc report` show. The sentence goes into that list. It
    replaces the one from any earlier call.
    """
    if (best := search.best) and (choice := describe_choice(search)):
        with edit_ledger(search.find_run(best) / PRIVACY_FILE) as ledger:
            outside = ledger.promise.get("outside", ())
            others = (line for line in outside if not line.startswith(_CHOICE))
            ledger.promise["outside"] = [choice, *others]
