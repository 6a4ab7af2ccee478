"""What a sweep of private runs spends, and what its best trial can therefore promise.

Each trial keeps its own `epsilon`, but the choice of the best depends on all of them.
So the chosen values and the chosen model have the total of all trials as their promise.
"""

from typing import Any

from diamond.dsl.diagnostics.wording import format_count
from diamond.runtime.privacy.ledger import edit_ledger, read_ledger
from diamond.runtime.storage.run_layout import PRIVACY_FILE
from diamond.runtime.sweeps.search import Search

_CHOICE = "this model's choice among "


def count_spent(search: Search) -> dict[str, Any] | None:
    """Returns the `epsilon` and `delta` of all `trials`, if any trained privately."""
    # A private sweep needs a policy, whose ledger also has pruned and failed trials.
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
    """Adds that sentence to the best trial's promise, for `status` and `report`."""
    if (best := search.best) and (choice := describe_choice(search)):
        with edit_ledger(search.find_run(best) / PRIVACY_FILE) as ledger:
            outside = ledger.promise.get("outside", ())
            others = (line for line in outside if not line.startswith(_CHOICE))
            ledger.promise["outside"] = [choice, *others]
