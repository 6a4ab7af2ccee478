"""Adds noise to the held-out metrics that a site sends, under `metrics = noisy`.

Each held-out *unit*, a row or a person, has a loss and perhaps an accuracy. These are
cut to a fixed range and added up over the site's units, and each sum gets Gaussian
noise. The sums of all evaluations together keep the run's epsilon and delta.

That costs nothing beyond what the run has booked. A unit is either trained on or held
out, and never both, so it affects either the noisy gradients or these sums, and each of
the two keeps the whole guarantee by itself. This is known as *parallel composition*.
It needs a split that the unit's values do not affect, and that stays the same when the
run is resumed. The split follows from the places of the rows or the IDs of the persons,
which the guarantee takes as given (`accounting.py`). So `budget.py` refuses a site that
returns with other settings of its data, or with other files.
"""

import math
import random
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from diamond.compiler.step.task import PREDICTED, Task
from diamond.dsl.vocabulary import Private, Train
from diamond.runtime.core.data.dataset import Dataset
from diamond.runtime.core.data.persons import PersonDataset
from diamond.runtime.core.data.sampling import Integers
from diamond.runtime.core.training.evaluation.site_metrics import Sums
from diamond.runtime.core.training.metrics import NOISE
from diamond.runtime.extensions.privacy.accounting import Mechanism, calibrate_sigma
from diamond.runtime.failures import InvalidSchemeError

# An evaluation that is repeated after an interruption gets new noise, so the noise is
# calibrated for this many evaluations more than the scheme has.
SPARE_EVALUATIONS = 2


def count_allowed_evaluations(train: Train) -> int:
    """Returns the number of evaluations to calibrate the noise for."""
    return math.ceil(train.steps / (train.evaluate or train.steps)) + SPARE_EVALUATIONS


def list_noisy_sums(task: Task, measured: Iterable[str]) -> list[str]:
    """Returns the names of the sums that `add_noise` gives, from those of the task.

    Raises:
        InvalidSchemeError: If one example can affect the metrics of others.
    """
    if task.measures_batches:
        raise InvalidSchemeError(
            "`metrics = noisy` bounds what each example adds alone, but this loss "
            "reports a value of a whole batch: remove one of the two"
        )
    names = task.report(dict.fromkeys(measured, 1.0)).keys() & {"loss", "accuracy"}
    return sorted([*names, *(name + NOISE for name in names)])


def measure_units(
    task: Task, chunks: Iterable[Mapping[str, Any]], data: Dataset
) -> list[dict[str, float]]:
    """Returns the metrics of each held-out unit of a site.

    `chunks` has the results of `Task.measure` for the site's held-out rows, in order.
    A person's metrics are those of all their rows together.
    """
    columns = defaultdict(list)
    for chunk in chunks:
        for name in chunk.keys() - {PREDICTED}:
            columns[name].append(chunk[name])
    if not columns:
        return []
    values = {name: np.concatenate(x, dtype=np.float64) for name, x in columns.items()}
    units: Integers = np.arange(len(next(iter(values.values()))))
    if isinstance(data, PersonDataset):
        _, units = np.unique(data.owners[data.held_out_rows], return_inverse=True)
    means = (np.bincount(units, x) / np.bincount(units) for x in values.values())
    rows = np.transpose([*means]).tolist()
    return [task.report(dict(zip(values, row, strict=True))) for row in rows]


def add_noise(
    units: list[dict[str, float]], privacy: Private, num_evaluations: int
) -> Sums:
    """Returns the noisy sums of the units' metrics, and the variance of each noise."""
    limits = {"loss": privacy.max_loss, "accuracy": 1.0}
    limits = {name: x for name, x in limits.items() if name in units[0]}
    # Every evaluation reads every unit, like a step that samples with probability 1.
    mechanism = Mechanism(1, 1, 1, num_evaluations)
    # Divided by their limits, a unit's k metrics are a vector of norm sqrt(k) at most.
    sigma = calibrate_sigma(mechanism, privacy.epsilon, privacy.delta)
    sigma *= math.sqrt(len(limits))
    totals = {}
    for name, limit in limits.items():
        # A NaN would show through any noise, so it counts as the worst value.
        worst = limit if name == "loss" else 0.0
        values = np.nan_to_num([unit[name] for unit in units], nan=worst)
        noise = random.SystemRandom().normalvariate(0, sigma * limit)
        total = np.clip(values, 0, limit).sum() + noise
        totals[name] = float(np.clip(total, 0, len(units) * limit))
        totals[name + NOISE] = (sigma * limit) ** 2
    return Sums(totals, len(units))
