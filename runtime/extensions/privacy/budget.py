"""Keeps a differentially private run within its budget, over restarts and rollbacks.

The noise is calibrated for a fixed number of *draws*, each of which is the secret
random sample of rows for one step. A step that is repeated needs a new draw, so a run
has some spare ones. Every draw is counted on disk before it is made, so after a crash
the count may be too high, which is safe, but never too low. A draw is taken off the
count again only if no step has used it. The files that keep the count are the *ledgers*
of `ledger.py`: one in the run's directory, and one beside each policy that applies. A
batch consists of *parts* (`sampling.py`). Each part is sampled from its own slice of
the rows, for some of the devices of one process. Each part has a count of its own.
"""

import contextlib
import datetime
import os
import secrets
import threading
from collections import Counter
from collections.abc import Iterator, Mapping
from copy import replace
from pathlib import Path
from typing import Any

from diamond.dsl.legality.policy import check_person, check_window
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary import Policy, Scheme
from diamond.dsl.vocabulary.queries.roles import has_noisy_metrics, unset_waivers
from diamond.runtime.base.storage import presence
from diamond.runtime.base.storage.run_layout import PRIVACY_FILE, RunDirectory
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.dataset import CONTENTS_KEY, Dataset, LogFn, no_log
from diamond.runtime.core.data.python.user_datasets import count_held_out
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.extensions.privacy.ledger import (
    ROW,
    Booking,
    edit_ledger,
    locate_budget,
    read_ledger,
)
from diamond.runtime.extensions.privacy.metrics import count_allowed_evaluations
from diamond.runtime.extensions.privacy.promise import (
    keeps_evaluations,
    make_promise,
    write_promise,
)
from diamond.runtime.extensions.privacy.sampling import PrivateBatches, Sampling
from diamond.runtime.extensions.privacy.spare_steps import (
    advise_on_crashes,
    count_allowed_steps,
    count_reserved,
)
from diamond.runtime.extensions.privacy.units import check_units, name_unit
from diamond.runtime.failures import DataError, SetupError
from diamond.runtime.upgrade.former_defaults import omit_former_defaults

# The ledgers store `Sampling.max_sample` under this name.
_MAX_SAMPLE = "padded rows of a part"
# The noise depends on these fields of a booking, so a resumed run must keep them.
_FIXED = "unit", "epsilon", "delta", "steps", "evaluations"
_ANEW = "train in a new directory, whose epsilon adds to this run's"


def check_budgets(
    scheme: Scheme, run_dir: Path, policies: Mapping[Path, Policy], note: LogFn = no_log
) -> None:
    """Raises `SetupError` unless the policies' budgets have room for this run.

    Nothing is written to the ledgers yet. `policies` are keyed by the path of their
    ledger of sent bytes, and `note` is told how much other runs have spent.
    """
    if (privacy := scheme.train.privacy) is None:
        if keeps_evaluations(policies.values()):
            raise SetupError("the policy has an `epsilon`: add `privacy` to `train`")
        return
    name = next(iter(read_ledger(run_dir / PRIVACY_FILE).runs), "")
    booking = Booking(privacy.epsilon, privacy.delta, 0, {})
    for path, policy in policies.items():
        for finding in (*check_window(scheme, policy), *check_person(scheme, policy)):
            raise SetupError(f"{finding.message}: {finding.help}")
        ledger = read_ledger(locate_budget(path))
        ledger.check_room(name, booking, policy)
        if policy.epsilon is not None:
            spent = ledger.count_spent("epsilon", name)
            note(f"other runs have spent {spent:g} of epsilon = {policy.epsilon:g}")
        if policy.group and any(x.unit == ROW for x in ledger.runs.values()):
            warning = as_warning(
                "some of those runs have protected only rows, and may have spent more "
                f"on a `{policy.group}` who has several"
            )
            note(warning)
    if not keeps_evaluations(policies.values()):
        warning = as_warning(
            "no policy with an `epsilon` applies, so nothing adds this run to "
            "others on the same rows: give one with `--policy`"
        )
        note(warning)


class Budget:
    """Counts a run's draws in several ledgers, any of which can refuse one.

    Args:
        name: The random name under which the ledgers count the run. A copy of the run's
            directory has the same name, so a policy's ledger counts the draws of both
            together.
        booking: The epsilon, delta and steps that the run may spend.
        ledgers: The files that keep the count, each with its policy if it has one.
    """

    def __init__(
        self, name: str, booking: Booking, ledgers: Mapping[Path, Policy | None]
    ) -> None:
        self._name, self._booking, self._ledgers = name, booking, ledgers
        self._reserved, self._lock = Counter[int](), threading.Lock()

    def charge(self, parts: range) -> None:
        """Counts one draw for each part.

        Raises:
            DataError: If the run's steps are used up.
            SetupError: If a policy has no room for the run, or a ledger is unusable.
        """
        # Two threads may draw, since a site reads ahead while it waits for the others.
        with self._lock:
            if lacking := [part for part in parts if not self._reserved[part]]:
                count = count_reserved(self._booking.steps)
                for path, policy in self._ledgers.items():
                    count = self._reserve(path, policy, lacking, count)
                self._reserved.update(dict.fromkeys(lacking, count))
            self._reserved.subtract(parts)

    def refund(self, parts: range, count: int) -> None:
        """Takes the draws that no step has used off the counts in the ledgers.

        These are the draws that were reserved but never made, and `count` draws of each
        part whose batches were read ahead and then discarded. Refunding them costs no
        privacy, since the samples and the noise of all other draws are independent of
        them. A draw that a step has begun with, or whose reading failed, is never
        refunded.
        """
        with self._lock:
            unused = self._reserved + Counter(dict.fromkeys(parts, count))
            # The reserved draws are forgotten before the ledgers change. Otherwise a
            # later step could use one that the ledgers no longer count.
            self._reserved.clear()
            for path in self._ledgers if unused else ():
                # A ledger that cannot be written counts too many, which is safe.
                with contextlib.suppress(SetupError), edit_ledger(path) as ledger:
                    booked = ledger.runs.get(self._name)
                    for part, number in unused.items():
                        if booked and booked.drawn.get(str(part), 0) >= number:
                            booked.drawn[str(part)] -= number

    def charge_evaluation(self) -> int:
        """Counts one evaluation whose metrics leave with noise, before they leave.

        Returns:
            The number of evaluations that the noise must be calibrated for, or 0 if
            they are used up.
        """
        allowed = self._booking.evaluations
        for path, policy in self._ledgers.items():
            with self._lock, self._edit_booking(path, policy) as booked:
                if booked.evaluated >= allowed:
                    return 0
                booked.evaluated += 1
        return allowed

    @contextlib.contextmanager
    def _edit_booking(self, path: Path, policy: Policy | None) -> Iterator[Booking]:
        """Yields the run's booking in a ledger, and adds it if the policy allows."""
        wanted = self._booking
        with edit_ledger(path) as ledger:
            ledger.check_room(self._name, wanted, policy)
            unused = replace(wanted, drawn={}, evaluated=0)
            booked = ledger.runs.setdefault(self._name, unused)
            _check_unchanged(booked, wanted)
            booked.study = wanted.study
            yield booked

    def _reserve(
        self, path: Path, policy: Policy | None, parts: list[int], count: int
    ) -> int:
        """Records up to `count` further draws of each part, and returns how many."""
        wanted = self._booking
        with self._edit_booking(path, policy) as booked:
            drawn = {str(part): booked.drawn.get(str(part), 0) for part in parts}
            count = min(count, wanted.steps - max(drawn.values()))
            if count <= 0:
                raise DataError(
                    f"the privacy budget is used up: its noise is calibrated for "
                    f"{wanted.steps:,} steps, repeated ones included; to end with the "
                    "model of the last checkpoint, set `steps` to its step"
                )
            booked.sampling |= wanted.sampling
            booked.drawn |= {part: n + count for part, n in drawn.items()}
        return count


def _keep_max_sample(sampling: Sampling, booked: Booking) -> Sampling:
    """Returns `sampling` with the largest sample size that the ledger records."""
    # A sample's size is random, and is cut off at a limit on which the noise depends.
    # So a resumed run keeps the limit that it began with. In some stored runs, that
    # limit was rounded up to a whole number of microbatches. Under another setting of
    # `accumulate`, a step may have room for fewer rows, and the run is then refused.
    max_sample = booked.sampling.get(_MAX_SAMPLE, sampling.max_sample)
    if max_sample > sampling.room:
        raise SetupError(
            f"this run's noise is calibrated for samples of up to {max_sample} rows, "
            f"but a step now takes {sampling.room}: resume it with the mesh that it "
            f"began with and a multiple of its first `accumulate`, or {_ANEW}"
        )
    return replace(sampling, max_sample=max_sample)


def _check_unchanged(booked: Booking, wanted: Booking) -> None:
    """Raises `SetupError` if a resumed run would need other noise than it has had."""
    before, after = (
        {name: getattr(x, name) for name in _FIXED} | x.sampling
        for x in (booked, wanted)
    )
    # A process knows the numbers of rows only of its own sites, so the two bookings may
    # list different sites. Only the entries that both have are compared.
    for name in filter(before.__contains__, after):
        if before[name] != after[name] and name == CONTENTS_KEY:
            raise SetupError(
                "this site's data has changed, so what is held out now may have been "
                "trained on, which `metrics = noisy` does not cover: restore the files "
                f"that the run began with, or {_ANEW}"
            )
        if before[name] != after[name]:
            raise SetupError(
                f"this run's noise is calibrated for {name} = {before[name]}, not "
                f"{after[name]}: resume it as it began, or {_ANEW}"
            )


def _list_contents(digests: Mapping[str, str]) -> list[str]:
    """Returns the digests of the data's contents, among those of a run's settings."""
    return sorted(digest for key, digest in digests.items() if CONTENTS_KEY in key)


def _list_sites(data: Dataset) -> list[int]:
    return list(data.datasets) if isinstance(data, SiteDataset) else [0]


def _list_numbers(
    sampling: Sampling, data: Dataset, num_processes: int
) -> dict[str, Any]:
    """Returns the numbers on which the noise depends, and which must not change.

    The numbers of rows at other sites are left out, since those sites may join later or
    change their data.
    """
    numbers: dict[str, Any] = {
        "examples in a part of a batch": sampling.batch / sampling.num_parts,
        "parts of a site": sampling.parts_per_site,
    }
    for site in _list_sites(data):
        numbers[f"rows of site {site}"] = sampling.site_rows[site]
    # The ledgers count draws by the index of the part, which follows from the index of
    # the site. If a site resumed under another index, its count would start again at 0.
    # So that index must not change either.
    if num_processes == 1:
        numbers["first site"] = _list_sites(data)[0]
    return numbers


def open_batches(
    scheme: Scheme,
    data: Dataset,
    sampling: Sampling | None,
    run: RunDirectory,
    policies: Mapping[Path, Policy],
    note: LogFn,
    num_processes: int = 1,
    *,
    is_served: bool = False,
) -> Dataset:
    """Returns what a run trains on: secret samples within a budget, or else `data`.

    Args:
        scheme: The declaration of the run, with its length in steps.
        data: The run's examples.
        sampling: The result of `plan_sampling`, which is None without `privacy`.
        run: The run's directory, which must exist.
        policies: The result of `collect_policies`.
        note: A function that receives messages for the user.
        num_processes: The number of processes that share the mesh.
        is_served: Whether this is one site, which trains in a coordinator's rounds.

    Raises:
        SetupError: If training would exceed a policy's budget, or break the run's
            guarantee of privacy.
    """
    check_budgets(scheme, run.path, policies)
    path, saved_step = run.path / PRIVACY_FILE, max(run.list_saved_steps(), default=0)
    if sampling is None:
        if presence.exists(path):  # An earlier start was private.
            write_promise(run.path, scheme)
        return data
    if (
        num_processes > 1
        and keeps_evaluations(policies.values())
        and count_held_out(data)
    ):
        raise SetupError(
            "the processes of a mesh evaluate together, and the policy's `epsilon` "
            "keeps held-out metrics at the site: set `held_out = 0`, or use `serve`"
        )
    steps, privacy = scheme.train.steps, sampling.privacy
    numbers = _list_numbers(sampling, data, num_processes)
    check_units(scheme, data, note)
    wanted = Booking(
        privacy.epsilon,
        privacy.delta,
        count_allowed_steps(steps),
        numbers,
        unit=name_unit(scheme),
        study=scheme.name,
        date=datetime.datetime.now(datetime.UTC).date().isoformat(),
    )
    if has_noisy_metrics(scheme):
        wanted.evaluations = count_allowed_evaluations(scheme.train)
        # Other settings could hold out a row that earlier steps have trained on.
        # Budgets of earlier releases leave out what was then a default.
        numbers["data"] = format_term(unset_waivers(omit_former_defaults(scheme).data))
        # So could the same rows in another order, or under other IDs. Nothing tells
        # those from corrected values, so the files must not change at all.
        if is_served:
            numbers[CONTENTS_KEY] = _list_contents(data.fingerprint.digests)
    with edit_ledger(path) as ledger:
        name, booked = next(iter(ledger.runs.items()), (secrets.token_hex(8), wanted))
        if saved_step and not booked.num_drawn:
            raise SetupError(
                f"{run.path} has checkpoints, but no record of private steps in "
                f"`{PRIVACY_FILE}`, so nothing can be promised of them: choose another "
                "output directory"
            )
        if booked.num_drawn or booked.evaluated:
            # Like the steps, the evaluations stay those that the run began with.
            if wanted.evaluations and booked.evaluations:
                wanted.evaluations = booked.evaluations
            # A stored booking may lack the digest, but the checkpoints have it.
            if saved_step and CONTENTS_KEY in numbers.keys() - booked.sampling.keys():
                fields = run.peek_at_meta(saved_step)["fields"]
                booked.sampling[CONTENTS_KEY] = _list_contents(fields)
            _check_unchanged(booked, replace(wanted, steps=booked.steps))
            numbers = booked.sampling | numbers
            wanted = replace(booked, sampling=numbers, study=scheme.name)
            sampling = _keep_max_sample(sampling, booked)
        wanted.sampling[_MAX_SAMPLE] = sampling.max_sample
        if steps > wanted.steps:
            raise SetupError(
                f"this run's noise is calibrated for {wanted.steps:,} steps, not "
                f"{steps:,}: lower `steps`, or {_ANEW}"
            )
        ledger.runs = {name: wanted}
        if is_served:
            budgets = (locate_budget(x).resolve() for x in policies)
            own = (os.path.relpath(x, run.path.resolve()) for x in budgets)
            ledger.budgets = [*dict.fromkeys([*ledger.budgets, *own])]
        ledger.promise = make_promise(scheme, policies.values(), ledger.promise)
    _describe_budget(data, sampling, wanted, note)
    # At a site that joins a coordinator, the user has already seen how much of the
    # policy's epsilon is spent, when asked whether to take part.
    if not is_served:
        _describe_spending(name, wanted, policies, note)
    if advice := advise_on_crashes(scheme, wanted, saved_step, is_served):
        note(advice)
    # The run's own ledger is charged last, so that it counts no draw that a policy's
    # ledger refuses. A policy inside the scheme uses that same file, perhaps by another
    # path, so the paths are resolved to keep a draw from counting twice.
    ledgers: dict[Path, Policy | None] = {
        locate_budget(x).resolve(): p for x, p in policies.items()
    }
    ledgers[path.resolve()] = ledgers.pop(path.resolve(), None)
    budget = Budget(name, wanted, ledgers)
    return PrivateBatches(
        data,
        sampling,
        wanted.steps,
        budget.charge,
        num_processes,
        budget.refund,
        budget.charge_evaluation,
    )


def describe_noise(sampling: Sampling, data: Dataset, steps: int) -> str:
    """Describes the noise of the local sites. Its calibration may take seconds."""
    sigmas = sorted(sampling.find_sigma(site, steps) for site in _list_sites(data))
    span = " to ".join(dict.fromkeys(f"{x:.3g}" for x in (sigmas[0], sigmas[-1])))
    count = sampling.num_devices // sampling.group_size
    where = f", in each of {count:,} groups of devices" * (count > 1)
    return f"noise of {span} times the clip{where}, for at most {steps:,} steps"


def warn_of_delta(sampling: Sampling | None) -> list[str]:
    """Returns a warning if `delta` is at least 1/N for a site with N rows.

    With such a delta, even a run that published some rows would meet the guarantee.
    """
    if sampling is None or sampling.privacy.delta * max(sampling.site_rows) < 1:
        return []
    return [
        as_warning(
            f"with {max(sampling.site_rows):,} rows, this `delta` would allow "
            "publishing some of them: lower it"
        )
    ]


def _describe_budget(
    data: Dataset, sampling: Sampling, booking: Booking, note: LogFn
) -> None:
    noise = describe_noise(sampling, data, booking.steps)
    note(
        f"private with epsilon {booking.epsilon:g} and delta {booking.delta:g}: {noise}"
    )
    for warning in warn_of_delta(sampling):
        note(warning)


def _describe_spending(
    name: str, booking: Booking, policies: Mapping[Path, Policy], note: LogFn
) -> None:
    """Says how much of each policy's epsilon this run and the others have spent."""
    for path, policy in policies.items():
        if policy.epsilon is not None:
            spent = read_ledger(locate_budget(path)).count_spent("epsilon", name)
            note(
                f"this run spends {booking.epsilon:g} of the policy's epsilon = "
                f"{policy.epsilon:g}, and others have spent {spent:g}, as "
                f"{locate_budget(path)} records"
            )
