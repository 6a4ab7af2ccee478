"""Holds a private run to its budget, over all its restarts and rollbacks."""

import math
import secrets
import threading
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from diamond.dsl.vocabulary import Policy, Scheme
from diamond.runtime.data.dataset import Dataset, LogFn, no_log
from diamond.runtime.data.sites import SiteDataset
from diamond.runtime.data.user_datasets import count_held_out
from diamond.runtime.failures import DataError, SetupError
from diamond.runtime.privacy.ledger import Booking, edit_ledger, read_ledger
from diamond.runtime.privacy.promise import (
    keeps_evaluations,
    make_promise,
    write_promise,
)
from diamond.runtime.privacy.sampling import PrivateBatches, Sampling
from diamond.runtime.storage.run_layout import LEDGER_FILE, PRIVACY_FILE, RunDirectory

# Steps beyond the run's length, for those that a restart or a rollback repeats. This
# share costs about 2 % more noise. A stop also loses the few that were read ahead.
SPARE_SHARE, MIN_SPARE = 0.05, 5
STEPS_PER_WRITE = 1 / 1000  # as a share of all, which is what a kill may waste
_ANEW = "train in a new directory, whose epsilon adds to this run's"


def count_allowed_steps(steps: int) -> int:
    """Returns the steps to calibrate the noise for.

    Example:
        >>> count_allowed_steps(360), count_allowed_steps(20)
        (378, 25)
    """
    return steps + max(math.ceil(SPARE_SHARE * steps), MIN_SPARE)


def locate_budget(traffic_ledger: Path) -> Path:
    """Returns a policy's ledger of privacy, given that of its bytes."""
    if traffic_ledger.name == LEDGER_FILE:
        return traffic_ledger.with_name(PRIVACY_FILE)
    # Links to one policy, as from the folder of each study, share its budget.
    return Path(f"{traffic_ledger.with_suffix('').resolve()}.budget")


def check_budgets(
    scheme: Scheme, run_dir: Path, policies: Mapping[Path, Policy], note: LogFn = no_log
) -> None:
    """Raises `SetupError` unless the policies have room for a run. Books nothing."""
    if (privacy := scheme.train.privacy) is None:
        if keeps_evaluations(policies.values()):
            raise SetupError("the policy has an `epsilon`: add `privacy` to `train`")
        return
    name = next(iter(read_ledger(run_dir / PRIVACY_FILE).runs), "")
    booking = Booking(privacy.epsilon, privacy.delta, 0, {})
    for path, policy in policies.items():
        ledger = read_ledger(locate_budget(path))
        ledger.check_room(name, booking, policy)
        if policy.epsilon is not None:
            spent = ledger.count_spent("epsilon", name)
            note(f"other runs have spent {spent:g} of epsilon = {policy.epsilon:g}")
    if not keeps_evaluations(policies.values()):
        note(
            "warning: no policy with an `epsilon` applies, so nothing adds this run to "
            "others on the same rows: give one with `--policy`"
        )


class Budget:
    """Counts a run's draws in several ledgers, any of which can refuse one.

    Args:
        name: Identifies the run, also in a copy of its directory.
        booking: What it may spend.
        ledgers: The policy, if any, of each file.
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
        with self._lock:  # A site also reads while it waits for a mean.
            if lacking := [part for part in parts if not self._reserved[part]]:
                count = math.ceil(self._booking.steps * STEPS_PER_WRITE)
                for path, policy in self._ledgers.items():
                    count = self._reserve(path, policy, lacking, count)
                self._reserved.update(dict.fromkeys(lacking, count))
            self._reserved.subtract(parts)

    def _reserve(
        self, path: Path, policy: Policy | None, parts: list[int], count: int
    ) -> int:
        """Records up to `count` further draws of each part, and returns how many."""
        wanted = self._booking
        with edit_ledger(path) as ledger:
            ledger.check_room(self._name, wanted, policy)
            booked = ledger.runs.setdefault(self._name, replace(wanted, drawn={}))
            _check_unchanged(booked, wanted)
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


def _check_unchanged(booked: Booking, wanted: Booking) -> None:
    before, after = (
        {"epsilon": x.epsilon, "delta": x.delta, "steps": x.steps, **x.sampling}
        for x in (booked, wanted)
    )
    # Each process knows the rows of its own sites.
    for name in filter(before.__contains__, after):
        if before[name] != after[name]:
            raise SetupError(
                f"this run's noise is calibrated for {name} = {before[name]}, not "
                f"{after[name]}: resume it as it began, or {_ANEW}"
            )


def _list_sites(data: Dataset) -> list[int]:
    return list(data.datasets) if isinstance(data, SiteDataset) else [0]


def _list_numbers(
    sampling: Sampling, data: Dataset, num_processes: int
) -> dict[str, Any]:
    """Returns what must stay as it is. Other sites may come, or change their data."""
    numbers: dict[str, Any] = {
        "examples in a part of a batch": sampling.batch / sampling.num_parts,
        "padded rows of a part": sampling.room,
        "parts of a site": sampling.parts_per_site,
    }
    for site in _list_sites(data):
        numbers[f"rows of site {site}"] = sampling.site_rows[site]
    if num_processes == 1:  # Under another number, a site's draws would count anew.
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
) -> Dataset:
    """Returns what a run trains on: secret samples within a budget, or else `data`.

    Args:
        scheme: What is trained, with its length in steps.
        data: Its examples.
        sampling: The result of `plan_sampling`.
        run: Its directory, which exists.
        policies: Result of `collect_policies`.
        note: Receives what the user should know.
        num_processes: Those that share the mesh.

    Raises:
        SetupError: If going on would break a promise of the run or of a policy.
    """
    check_budgets(scheme, run.path, policies)
    path, saved_step = run.path / PRIVACY_FILE, max(run.list_saved_steps(), default=0)
    if sampling is None:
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
    wanted = Booking(
        privacy.epsilon, privacy.delta, count_allowed_steps(steps), numbers
    )
    with edit_ledger(path) as ledger:
        name, booked = next(iter(ledger.runs.items()), (secrets.token_hex(8), wanted))
        if saved_step and not booked.num_drawn:
            raise SetupError(
                f"{run.path} has checkpoints, but no record of private steps in "
                f"`{PRIVACY_FILE}`, so nothing can be promised of them: choose another "
                "output directory"
            )
        if booked.num_drawn:
            _check_unchanged(booked, replace(wanted, steps=booked.steps))
            wanted = replace(booked, sampling=booked.sampling | numbers)
        if steps > wanted.steps:
            raise SetupError(
                f"this run's noise is calibrated for {wanted.steps:,} steps, not "
                f"{steps:,}: lower `steps`, or {_ANEW}"
            )
        ledger.runs, ledger.promise = (
            {name: wanted},
            make_promise(scheme, policies.values(), ledger.promise),
        )
    _describe_budget(scheme, data, sampling, wanted, saved_step, note)
    # The run's own file comes last, so that a policy's refusal leaves it unused.
    ledgers: dict[Path, Policy | None] = {
        locate_budget(x): p for x, p in policies.items()
    }
    ledgers[path] = ledgers.pop(path, None)
    charge = Budget(name, wanted, ledgers).charge
    return PrivateBatches(data, sampling, wanted.steps, charge, num_processes)


def describe_noise(sampling: Sampling, data: Dataset, steps: int) -> str:
    """Returns the noise of the local sites, which takes seconds to calibrate."""
    sigmas = sorted(sampling.find_sigma(site, steps) for site in _list_sites(data))
    span = " to ".join(dict.fromkeys(f"{x:.3g}" for x in (sigmas[0], sigmas[-1])))
    count = sampling.num_devices // sampling.group_size
    where = f", in each of {count:,} groups of devices" * (count > 1)
    return f"noise of {span} times the clip{where}, for at most {steps:,} steps"


def warn_of_delta(sampling: Sampling | None) -> list[str]:
    """Returns a line if `delta` is so large that the promise says little."""
    if sampling is None or sampling.privacy.delta * max(sampling.site_rows) < 1:
        return []
    return [
        f"warning: with {max(sampling.site_rows):,} rows, this `delta` would allow "
        "publishing some of them: lower it"
    ]


def _describe_budget(
    scheme: Scheme,
    data: Dataset,
    sampling: Sampling,
    booking: Booking,
    saved_step: int,
    note: LogFn,
) -> None:
    noise, steps = describe_noise(sampling, data, booking.steps), scheme.train.steps
    note(
        f"private with epsilon {booking.epsilon:g} and delta {booking.delta:g}: {noise}"
    )
    for warning in warn_of_delta(sampling):
        note(warning)
    last_step = saved_step + booking.steps - booking.num_drawn
    if last_step < steps:
        note(
            f"warning: repeated steps have used so much of the budget that the run "
            f"stops at step {last_step:,}: to end there in order, set `steps` to it"
        )
    elif min(scheme.train.checkpoint or steps, steps - saved_step) > last_step - steps:
        note(
            f"{last_step - steps:,} steps are spare, and a crash repeats those since "
            "the last checkpoint: to survive one, set `checkpoint` below that"
        )
