"""Draws the secret batches of a differentially private run, with the system's entropy.

Whatever is computed from a gradient that has all of its noise costs no further privacy.
So the noise must be complete before the gradient is compressed lossily, is applied to a
replica that may drift from the others, or leaves its *site*, the holder of the data.
Until one of these happens, devices may add up their gradients exactly, and the devices
that do so are a *group*. Only the group's sum is ever used, so its K devices can share
the noise. If the sum needs noise of standard deviation sigma, each adds noise of
`sigma / sqrt(K)`, since the variances add up.

The batch is cut into *parts*. A part goes to devices that are all in the same group and
in the same process. Each part is sampled from its own fixed slice of its site's rows:
every row is taken with the same probability, and the sample is padded to a fixed size.
The slices do not overlap, so no row reaches two groups, and no process has to tell
another which rows it drew.

If the run protects persons, its data lists one row for each (`data/persons.py`), so all
that is said here of rows holds for persons. Only the finished sample is widened to a
fixed number of rows of each person.
"""

import math
import os
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import jax
import numpy as np
from numpy.typing import NDArray

from diamond.compiler.step.privacy.secret_noise import KEY_WORDS
from diamond.compiler.step.task import EXAMPLE_INDICES, KEYS, NOISE_SCALES, WEIGHTS
from diamond.dsl.legality.privacy import count_group_devices
from diamond.dsl.vocabulary import Private, Scheme
from diamond.dsl.vocabulary.queries.roles import count_unit_rows
from diamond.runtime.core.data.array_dataset import ArrayDataset, RationedBatches
from diamond.runtime.core.data.dataset import (
    ALL_ROWS,
    Batch,
    Dataset,
    concat_batches,
    make_batch_shapes,
)
from diamond.runtime.core.data.persons import PersonDataset
from diamond.runtime.core.data.python.user_datasets import UserDataset
from diamond.runtime.core.data.sampling import Integers
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.core.data.sites.partition import to_rows
from diamond.runtime.extensions.privacy.accounting import Mechanism, calibrate_sigma
from diamond.runtime.failures import DataError, SetupError

# A part of a batch has room for a sample whose size is this many standard deviations
# above the mean size. A larger sample loses rows at random until it fits.
# `accounting.py` includes that loss of rows when it computes the guarantee, where it
# adds less than 0.1 % to epsilon.
HEADROOM = 4.5


def draw_secret_bits(*shape: int) -> NDArray[np.uint64]:
    """Returns bits that no seed reproduces."""
    return np.frombuffer(os.urandom(8 * math.prod(shape)), np.uint64).reshape(shape)


def draw_sample(num_rows: int, expected: float, room: int) -> Integers:
    """Takes each row with probability `expected / num_rows`, up to `room` rows.

    Example:
        >>> sorted(draw_sample(3, 3, room=4).tolist()), len(draw_sample(3, 3, room=2))
        ([0, 1, 2], 2)
    """
    rows = np.arange(num_rows) if expected >= num_rows else np.array([-1])
    # The distance from one chosen row to the next has a geometric distribution. Drawing
    # these distances takes far fewer random numbers than one for every row.
    while rows[-1] < num_rows and expected < num_rows:
        uniform = (draw_secret_bits(room) + 0.5) * 2.0**-64
        gaps = 1 + np.floor(np.log(uniform) / math.log1p(-expected / num_rows))
        rows = np.append(rows, rows[-1] + np.cumsum(gaps.astype(np.int64)))
    rows = rows[(rows >= 0) & (rows < num_rows)]
    return rows[np.argsort(draw_secret_bits(len(rows)))[:room]]


def number_examples(data: Dataset) -> Dataset:
    """Returns data whose examples can be read by index, or raises `DataError`."""
    flat = data.flat if isinstance(data, UserDataset) else data
    if isinstance(flat, SiteDataset):
        return data
    try:
        rows = to_rows(data)
    except DataError:
        raise DataError(
            "`privacy` needs examples that it can sample by number, not finished "
            "batches or a table that is too large for memory: give `diamond.dataset` "
            "arrays or a dataset with `__getitem__`, or use `data arrays`"
        ) from None
    return replace(data, flat=rows, to_rows=None) if flat is not data else rows  # type: ignore[type-var]


@dataclass(frozen=True)
class Sampling:
    """The sizes by which a private run fills its batches. None of them is secret.

    Attributes:
        privacy: The scheme's `epsilon` and `delta`, and `clip`, the norm to which each
            example's gradient is clipped.
        batch: The expected number of examples in a step, over all parts.
        num_parts: The number of equal parts into which a batch is cut.
        max_sample: The most examples in a part. A larger sample loses rows at random.
        room: The size of a part with its padding, which is `max_sample` or more.
            It is rounded up so that the part divides evenly among its devices and
            microbatches. A padding row has the weight 0 in the gradient, so the noise
            that is needed does not depend on `room`.
        num_devices: The number of devices in the mesh, which share a batch equally.
        group_size: The number of devices in a group, each of which adds a share of the
            noise.
        site_rows: The number of training rows at each site. Without sites, its one
            entry counts all training rows.
        unit_rows: The number of rows that a step reads of each sampled person, or 1 if
            the run protects rows.
    """

    privacy: Private
    batch: int
    num_parts: int
    max_sample: int
    room: int
    num_devices: int
    group_size: int
    site_rows: tuple[int, ...]
    unit_rows: int = 1

    @property
    def parts_per_site(self) -> int:
        """The number of parts that each site fills, each from a slice of its rows."""
        return self.num_parts // len(self.site_rows)

    def pad_shapes(self, data: Dataset) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes of the examples that a step takes."""
        num_rows = self.num_parts * self.room * self.unit_rows
        return make_batch_shapes(data.example_shapes(), num_rows)

    def find_sigma(self, site: int, steps: int) -> float:
        """Returns the noise with which a site can take `steps` steps within its budget.

        The result is a standard deviation, as a multiple of the clipping norm.
        """
        share = self.site_rows[site] / self.parts_per_site
        expected, promise = self.batch / self.num_parts, self.privacy
        return max(
            calibrate_sigma(
                Mechanism(num_rows, expected, self.max_sample, steps),
                promise.epsilon,
                promise.delta,
            )
            for num_rows in {math.floor(share), math.ceil(share)}
        )


def plan_sampling(scheme: Scheme, data: Dataset, num_processes: int) -> Sampling | None:
    """Returns the sampling of a scheme with `privacy`, and otherwise None."""
    if scheme.train.privacy is None:
        return None
    site_rows = [data.num_examples or 0]
    if isinstance(data, SiteDataset):
        site_rows = [counts.num_train for counts in data.counts]
        # `data.counts` has the numbers of rows that the sites reported to each other,
        # and a site's data may have changed since then. The noise must suit the rows
        # that are really sampled, so the current number is used for each site whose
        # data this process holds.
        for site, own in data.datasets.items():
            site_rows[site] = own.num_examples or site_rows[site]
    num_devices = math.prod(axis.size for axis in scheme.mesh)
    group_size = count_group_devices(scheme, has_sites=isinstance(data, SiteDataset))
    part_size = math.gcd(group_size, num_devices // num_processes)
    batch = next(iter(data.example_shapes().values())).shape[0]
    expected = batch * part_size / num_devices
    multiple = part_size * scheme.train.accumulate
    max_sample = math.ceil(expected + HEADROOM * math.sqrt(expected))
    room = math.ceil(max_sample / multiple) * multiple
    num_parts = num_devices // part_size
    unit_rows = count_unit_rows(scheme)
    return Sampling(
        privacy=scheme.train.privacy,
        batch=batch,
        num_parts=num_parts,
        max_sample=max_sample,
        room=room,
        num_devices=num_devices,
        group_size=group_size,
        site_rows=tuple(site_rows),
        unit_rows=unit_rows,
    )


class PrivateBatches(RationedBatches):
    """A dataset whose batches are secret, and new at every call.

    Args:
        data: The examples to sample from. Any attribute that this class lacks is taken
            from `data`.
        sampling: The sizes of the samples.
        steps: The number of *draws*, or secret samples of each part, that the noise is
            calibrated for.
        charge: A function that counts one draw for each of the given parts, or raises
            an error if the budget is used up.
        num_processes: The number of processes that share the mesh.
        refund: A function that gives unused draws of the given parts back to the
            budget.
        charge_evaluation: A function that counts one noisy evaluation. It returns the
            number of those that the noise is calibrated for, or 0 if they are used up.
    """

    def __init__(
        self,
        data: Dataset,
        sampling: Sampling,
        steps: int,
        charge: Callable[[range], None],
        num_processes: int = 1,
        refund: Callable[[range, int], None] = lambda parts, count: None,
        charge_evaluation: Callable[[], int] = lambda: 0,
    ) -> None:
        self._data, self._sampling, self._charge = data, sampling, charge
        self._num_processes, self._refund = num_processes, refund
        self._parts = range(0)  # A process draws the same parts of every batch.
        sites = data.datasets if isinstance(data, SiteDataset) else {0: data}
        self._sites = {site: to_rows(number_examples(x)) for site, x in sites.items()}
        self._steps, self.charge_evaluation = steps, charge_evaluation

    def __getattr__(self, name: str) -> Any:
        return getattr(self._data, name)

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes of a padded batch, without what `_draw` adds to it."""
        return self._sampling.pad_shapes(self._data)

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        """Draws a new sample for each part that lies in the slice `rows` of a batch.

        `step` is ignored, since a sample must not be reproducible.
        """
        sampling = self._sampling
        room, num_parts = sampling.room * sampling.unit_rows, sampling.num_parts
        start, stop, _ = rows.indices(num_parts * room)
        # If two processes drew the same part, both could pick the same row. That row
        # would then affect the step twice as much as the noise allows for.
        is_shared = (stop - start) * self._num_processes > num_parts * room
        if start % room or stop % room or is_shared:
            raise SetupError(
                "`privacy` needs each process's devices side by side in the mesh: give "
                "the outermost axis one member for each process"
            )
        parts = self._parts = range(start // room, stop // room)
        self._charge(parts)
        return concat_batches([self._draw(part) for part in parts])

    def put_back(self, count: int) -> None:
        """Gives `count` drawn batches back to the budget. They must never be used.

        To avoid a write to disk at every step, the budget counts several draws before
        they are made. This method also gives back those that were counted but never
        made. So call it whenever training stops, even with a `count` of 0.
        """
        self._refund(self._parts, count)

    def _draw(self, part: int) -> Batch:
        """Returns one part of a batch, with example weights and keys for the noise."""
        sampling, room = self._sampling, self._sampling.room
        site, index = divmod(part, sampling.parts_per_site)
        data: ArrayDataset = self._sites[site]
        own = data.train_rows[index :: sampling.parts_per_site]
        expected = sampling.batch / sampling.num_parts
        chosen = draw_sample(len(own), expected, sampling.max_sample)
        # Padding is computed like any example, so the duration of a step does not
        # reveal the size of the sample.
        rows = own[np.pad(chosen, (0, room - len(chosen)))]
        if isinstance(data, PersonDataset):
            uniform = draw_secret_bits(room) * 2.0**-64
            rows = data.choose_rows(rows, sampling.unit_rows, uniform)
        is_chosen = np.arange(len(rows)) < len(chosen) * sampling.unit_rows
        # Each device adds up its examples' gradients times this weight, and the devices
        # then take their mean. The result is the sum of all gradients divided by the
        # expected size of the batch. Dividing by the actual size would reveal that
        # size, which is secret.
        weight = sampling.num_devices / sampling.batch
        sigma = sampling.find_sigma(site, self._steps) / math.sqrt(sampling.group_size)
        return data.read_to_train(rows, draw_secret_bits) | {
            WEIGHTS: np.float32(weight) * is_chosen,
            NOISE_SCALES: np.full(len(rows), weight * sigma, np.float32),
            KEYS: draw_secret_bits(len(rows), KEY_WORDS // 2).view(np.uint32),
            EXAMPLE_INDICES: draw_secret_bits(len(rows)).astype(np.uint32),
        }
