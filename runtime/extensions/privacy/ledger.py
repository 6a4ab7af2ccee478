"""Reads and writes the files that record how much privacy the runs have spent.

    RUN/privacy.json        the promise of that run, and its booking
    site.diamond.budget     beside a policy: the bookings of all runs under it

A run's *promise* is the privacy guarantee that the user is shown. Its *booking* is the
epsilon and delta that it may spend, with a count of the steps that it has used. A run
books its whole epsilon and delta at its start. The epsilons and deltas of several runs
on the same rows add up. A site's policy may limit those totals, and a run whose booking
would exceed a limit is refused.

Each step of a private run trains on a secret random sample of the rows. The step is
counted on disk before its sample is drawn, so a killed process can leave a count that
is too high, but never one that is too low. The counts are kept apart from the
checkpoints, so going back to an earlier checkpoint does not undo them. The module does
not import JAX, so reading these files needs no slow import.
"""

import contextlib
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from msgspec import field
from msgspec.structs import asdict

from diamond.dsl.vocabulary import Policy
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.run_layout import LEDGER_FILE, PRIVACY_FILE
from diamond.runtime.base.storage.untrusted_json import (
    Count,
    StoredRecord,
    check_type,
    from_json,
    parse_json,
    to_json,
)
from diamond.runtime.failures import SetupError, format_reason

# A new format needs a migration in `upgrade/budgets.py`.
FORMAT = 3
MAX_LEDGER_BYTES = 2**24
ROW = "row"


class Booking(StoredRecord):
    """The privacy that one run may spend, and the steps that it has used so far.

    Attributes:
        epsilon: The bound on the run's privacy loss.
        delta: The probability with which that bound may fail.
        steps: The number of steps that the run's noise is calibrated for.
        sampling: The other numbers that determine how much noise is needed, such as the
            size of a sample, by name.
        drawn: The number of steps that are used up, by the index of a *part*. A part is
            the share of each batch that some devices sample from their own slice of the
            rows (`sampling.py`).
        unit: What the run protects. That is `ROW` for single examples of any kind, or
            else a person with the name of the column that identifies them.
        study: The name of the run's scheme, if it is known.
        date: The day on which the run began, as in 2024-03-31, if it is known.
        evaluations: The number of evaluations that the noise on held-out metrics is
            calibrated for (`metrics.py`).
        evaluated: The number of those that are used up.
    """

    epsilon: float
    delta: float
    steps: Count
    sampling: dict[str, Any]
    drawn: dict[str, Count] = field(default_factory=dict)
    unit: str = ROW
    study: str = ""
    date: str = ""
    evaluations: Count = 0
    evaluated: Count = 0

    def __post_init__(self) -> None:
        for number in (self.epsilon, self.delta):
            if not 0 < number < math.inf:
                raise ValueError("a number is out of range")

    @property
    def num_drawn(self) -> int:
        """The number of steps that are used up, in the part that has used the most."""
        return max(self.drawn.values(), default=0)


class Ledger(StoredRecord):
    """The contents of a `privacy.json` or of a policy's `.budget`.

    Attributes:
        runs: The booking of each run, under a random name that identifies the run.
        promise: The run's privacy guarantee, as `diamondc status` and `diamondc report`
            show it. It is empty in a policy's file.
        budgets: At a site that has joined a coordinator, the paths of its policies'
            files of this kind, relative to the run's directory.
    """

    runs: dict[str, Booking] = field(default_factory=dict)
    promise: dict[str, Any] = field(default_factory=dict)
    budgets: list[str] = field(default_factory=list)

    def count_spent(self, name: str, run: str) -> float:
        """Returns the `epsilon` or `delta` that all runs but `run` have booked."""
        return math.fsum(getattr(x, name) for key, x in self.runs.items() if key != run)

    def find_exceeded(
        self, run: str, booking: Booking, policy: Policy | None
    ) -> str | None:
        """Returns the policy's limit that this booking would exceed, or None.

        The result is "epsilon" or "delta". Each limit applies to the sum over all runs.
        """
        if policy is None or policy.epsilon is None or policy.delta is None:
            return None
        for name in ("epsilon", "delta"):
            total = self.count_spent(name, run) + getattr(booking, name)
            # The margin allows for rounding, so that 0.1 + 0.2 fits into 0.3.
            if total > getattr(policy, name) * (1 + 1e-9):
                return name
        return None

    def check_room(self, run: str, booking: Booking, policy: Policy | None) -> None:
        """Raises `SetupError` if the policy's totals do not cover one more run."""
        if name := self.find_exceeded(run, booking, policy):
            spent, limit = self.count_spent(name, run), getattr(policy, name)
            way_out = f"ask for at most {limit - spent:.3g}, or " * (spent < limit)
            raise SetupError(
                f"the policy allows `{name} = {limit:g}` over all runs, of which "
                f"{spent:g} is spent, and this run asks for "
                f"{getattr(booking, name):g}: {way_out}raise the policy's `{name}`"
            )


def locate_budget(traffic_ledger: Path) -> Path:
    """Returns the file of a policy's privacy budget, given that of its sent bytes."""
    if traffic_ledger.name == LEDGER_FILE:
        return traffic_ledger.with_name(PRIVACY_FILE)
    # A site may keep one policy file, with a symbolic link to it in the folder of each
    # project. The links are resolved, so that all those projects share one budget.
    return Path(f"{traffic_ledger.with_suffix('').resolve()}.budget")


@contextlib.contextmanager
def _explain_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError, TypeError, LookupError) as error:
        raise SetupError(
            f"the privacy budget {path} cannot be used: {format_reason(error)}; "
            "nothing else tells what is spent, so restore it rather than delete it"
        ) from error


def read_ledger(path: Path) -> Ledger:
    """Returns a ledger, which is empty if there is no file, or raises `SetupError`."""
    with _explain_errors(path):
        try:
            text = files.read_regular(path.parent, path.name, MAX_LEDGER_BYTES)
        except FileNotFoundError:
            return Ledger()
        data = check_type(dict, parse_json(text))
        if data["format"] not in range(1, FORMAT + 1):
            raise ValueError("a later release has written it")
        bookings = from_json(data["runs"], dict[str, Booking])
        budgets = from_json(data.get("budgets", []), list[str])
        return Ledger(bookings, check_type(dict, data["promise"]), budgets)


@contextlib.contextmanager
def edit_ledger(path: Path) -> Iterator[Ledger]:
    """Yields a ledger under a lock, and writes it back unless the block raises."""
    with contextlib.ExitStack() as stack:
        with _explain_errors(path):
            stack.enter_context(files.lock_directory(path.parent))
        yield (ledger := read_ledger(path))
        text = to_json({"format": FORMAT, **asdict(ledger)}) + "\n"
        with _explain_errors(path):
            files.write_atomic(path.parent, path.name, text.encode())
