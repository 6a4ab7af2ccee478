"""Describes a run's differential privacy guarantee, in one wording for all commands.

This *promise* consists of epsilon and delta, the unit that they protect, such as one
row, and a list of *exceptions*: facts about the data that a run may reveal without
noise. Whatever a private run stores or sends must be covered by the noise, or be named
in that list. `tests/runtime/extensions/privacy/test_neighbours.py` checks this for
every kind of data.
"""

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from diamond.dsl.diagnostics.wording import escape_text
from diamond.dsl.vocabulary import (
    Among,
    Chats,
    Huber,
    Images,
    MeanSquaredError,
    Policy,
    Scheme,
    Table,
    Text,
)
from diamond.dsl.vocabulary.external_models.imported import get_folder
from diamond.dsl.vocabulary.queries.roles import find_person_column, has_noisy_metrics
from diamond.runtime.base.storage.run_layout import PRIVACY_FILE
from diamond.runtime.extensions.privacy.ledger import edit_ledger, read_ledger
from diamond.runtime.failures import SetupError
from diamond.runtime.upgrade.budgets import UNLISTED_FILES, list_outside

TITLE = "differential privacy"
_UNITS: dict[type, str] = {
    Table: "one training row; a person with several rows is not covered",
    Images: "one training image; a person with several images is not covered",
    Chats: "one training conversation; a person with several is not covered",
    Text: "one window of training text; a document with several is not covered",
}
_ANY_UNIT = "one training example; a person with several examples is not covered"
# The exceptions below describe something that stays in a run's model or files, such as
# the pretrained weights that it started from. So once one of them has applied, it stays
# in the promise even if the run is resumed with a scheme that no longer causes it. A
# resumed run recognizes them by their stored text, which therefore must not change.
_PRETRAINED = "whatever the pretrained weights have learned of the same rows"
_CHOSEN = "which checkpoint `keep` or `stop` chooses, by held-out metrics without noise"


def keeps_evaluations(policies: Iterable[Policy | None]) -> bool:
    """Returns whether exact held-out metrics must stay at the site.

    Those metrics have no noise, so epsilon does not bound what they reveal. They
    therefore stay at the site if any of the policies limits `epsilon`.
    """
    return any(policy and policy.epsilon is not None for policy in policies)


def withholds_metrics(scheme: Scheme, policies: Iterable[Policy | None]) -> bool:
    """Returns whether a site sends its coordinator no metrics, not even with noise."""
    return keeps_evaluations(policies) and not has_noisy_metrics(scheme)


def make_promise(
    scheme: Scheme,
    policies: Iterable[Policy] = (),
    earlier: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Returns the promise as JSON data, which is empty if the run is not private.

    Args:
        scheme: The declaration of the run.
        policies: The policies of the sites that this process runs. A policy that the
            scheme itself states applies too.
        earlier: The promise of the run that is resumed. If its steps were taken under
            an exception, such as pretrained weights, that exception still applies, even
            if the scheme no longer causes it.
    """
    if (privacy := scheme.train.privacy) is None:
        return {}
    is_kept = keeps_evaluations([*policies, scheme.policy])
    lasting = {
        _PRETRAINED: scheme.train.pretrained or get_folder(scheme.model),
        _CHOSEN: scheme.train.keep or scheme.train.stop,
        UNLISTED_FILES: False,
    }
    used, column = list_outside(earlier or {}), find_person_column(scheme)
    unit = _UNITS.get(type(scheme.data), _ANY_UNIT)
    if column:
        unit = f"one person, with all the rows that have their `{column}`"
    outside = [
        *(line for line, applies in lasting.items() if applies or line in used),
        "the numbers of rows, and the names of columns"
        if _has_known_values(scheme)
        else "the numbers of rows, the shape of an example, the highest class or token "
        "in an array, and the names of columns, classes and categories",
        *_list_table_exceptions(scheme),
        "each row's place, and so any value by which rows are sorted, held out or "
        "dealt to sites, such as an image's class",
        "the exact held-out metrics, which `run` and each site show; those that a site "
        "sends to a coordinator have noise, which protects the held-out examples alike"
        if has_noisy_metrics(scheme)
        else "the held-out examples: their metrics have no noise"
        + ", and stay at the site" * is_kept,
        "one digest of the data in each checkpoint, which confirms a guess of a row if "
        "the others in it are known, and shows whether the data has changed",
        "how long the run takes, and whether it refuses the data",
        "what `explain`, warnings and errors say of the data, and the cache "
        "`.diamond`, all of which stay where the data is",
        "what a plugin or your own code computes from several rows, or has learned "
        "before this run, and the rounding of floats",
        "other runs on the same rows, such as a sweep's other trials, even if only the "
        "best is kept: their epsilons and deltas add up",
    ]
    return {
        "epsilon": privacy.epsilon,
        "delta": privacy.delta,
        "unit": unit,
        "outside": outside,
    }


def _has_known_values(scheme: Scheme) -> bool:
    """Returns whether the scheme states all categories and classes of a table."""
    if not isinstance(table := scheme.data, Table):
        return False
    has_classes = not isinstance(scheme.train.loss, MeanSquaredError | Huber)
    names = [*table.categories, *[table.target or ""] * has_classes]
    known = {x.column.casefold() for x in table.known if isinstance(x, Among)}
    return known.issuperset(name.casefold() for name in names)


def _list_table_exceptions(scheme: Scheme) -> Iterator[str]:
    """Yields the further exceptions that apply if the data is a table."""
    if not isinstance(table := scheme.data, Table):
        return
    if find_person_column(scheme):
        yield (
            "the numbers of persons; and a person who is at several sites, or has "
            "several IDs, counts once for each, so their epsilons and deltas add up"
        )
    yield (
        "how the table's files are written, such as their quotes and the types of "
        "their columns, which is detected from the rows unless the scheme states it"
    )
    if table.where or table.missing == "drop":
        yield (
            "how many rows `where` and `missing = drop` leave out, and which of the "
            "values that the scheme lists occur"
        )


def format_promise(promise: Mapping[str, Any]) -> list[str]:
    """Returns lines for a result of `make_promise` or `read_promise`."""
    if not promise:
        return []
    lines = [
        f"epsilon = {promise['epsilon']:g} and delta = {promise['delta']:g}, for all "
        "updates, checkpoints and models of this run",
        f"protects {promise['unit']}",
    ]
    if "steps" in promise:
        lines.append(f"{promise['used']:,} of its {promise['steps']:,} steps are used")
    lines += ["outside the promise:", *(f"  {each}" for each in promise["outside"])]
    return [escape_text(line) for line in lines]


def write_promise(run_dir: Path, scheme: Scheme) -> None:
    """Records the promise in the directory of a run that draws no samples itself.

    A coordinator draws none, since only the sites have rows to sample. A run without
    `privacy` draws none either, and promises nothing. Its directory may still hold the
    promise of an earlier, private start, which would be false for this run and is
    cleared. That is allowed only if that start drew no sample, and so spent no budget.

    Raises:
        SetupError: If private samples were drawn in this directory. That does not keep
            a coordinator from resuming, since the sites count their draws in their own
            directories.
    """
    with edit_ledger(run_dir / PRIVACY_FILE) as ledger:
        if any(booking.num_drawn for booking in ledger.runs.values()):
            raise SetupError(
                f"{run_dir} has a run with `privacy`, whose promise other steps "
                "would break: resume it as it began, or choose another directory"
            )
        ledger.runs, ledger.promise = {}, make_promise(scheme, (), ledger.promise)


def read_promise(run_dir: Path) -> dict[str, Any]:
    """Returns a run's promise and its count of used steps, or raises `SetupError`."""
    ledger = read_ledger(run_dir / PRIVACY_FILE)
    match ledger.promise:
        case {"epsilon": float() | int(), "delta": float(), "unit": _, "outside": [*_]}:
            counts = [
                {"steps": x.steps, "used": x.num_drawn} for x in ledger.runs.values()
            ]
            outside = {"outside": list_outside(ledger.promise)}
            return ledger.promise | outside | next(iter(counts), {})
    return {}
