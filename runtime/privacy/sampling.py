"""Draws the secret batches of a differentially private run, with the system's entropy.

The noise must be complete before a gradient is compressed with loss, is applied to a
replica that may drift from the others, or leaves its *site*, the holder of the data.
All that follows then costs no privacy. The devices that add up their gradients before
that point are a *group*. If the whole noise has the standard deviation sigma, each of a
group's K devices adds noise of sigma / sqrt(K).

A *part* of the batch belongs to those devices of one group that are in one process. It
owns a fixed slice of its site's rows, takes each row with the same probability, and
pads the sample to a fixed size. So no row is in two groups, and no secret has to pass
between processes.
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
from diamond.runtime.data.array_dataset import ArrayDataset, RationedBatches
from diamond.runtime.data.dataset import (
    ALL_ROWS,
    Batch,
    Dataset,
    concat_batches,
    make_batch_shapes,
)
from diamond.runtime.data.python.user_datasets import UserDataset
from diamond.runtime.data.sampling import Integers
from diamond.runtime.data.sites.dataset import SiteDataset
from diamond.runtime.data.sites.partition import to_rows
from diamond.runtime.failures import DataError, SetupError
from diamond.runtime.privacy.accounting import Mechanism, calibrate_sigma

# A batch has room for a sample that is this many standard deviations above its mean
# size. A larger sample is thinned, which the accounting covers and which adds less than
# 0.1 % to epsilon.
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
    # The gaps between chosen rows are geometric, which saves a draw for every row.
    while rows[-1] < num_rows and expected < num_rows:
        uniform = (draw_secret_bits(room) + 0.5) * 2.0**-64
        gaps = 1 + np.floor(np.log(uniform) / math.log1p(-expected / num_rows))
        rows = np.append(rows, rows[-1] + np.cumsum(gaps.astype(np.int64)))
    rows = rows[(rows >= 0) & (rows < num_rows)]
    return rows[np.argsort(draw_secret_bits(len(rows)))[:room]]


def number_examples(data: Dataset) -> Dataset:
    """Returns data whose examples can be read by number, or raises `DataError`."""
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
        privacy: The scheme's `epsilon`, `delta` and `clip`.
        batch: The expected number of examples in a step, over all parts.
        num_parts: The number of equal parts into which a batch is cut.
        max_sample: The most examples in a part. A larger sample is thinned at random.
        room: The rows of a part, which are `max_sample` or more. The rest is padding
            of weight 0, so the noise does not depend on it.
        num_devices: The number of devices in the mesh, which share a batch equally.
        group_size: The number of devices whose noise adds up to the whole.
        site_rows: The training rows of each site, or of the whole data.
    """

    privacy: Private
    batch: int
    num_parts: int
    max_sample: int
    room: int
    num_devices: int
    group_size: int
    site_rows: tuple[int, ...]

    @property
    def parts_per_site(self) -> int:
        """The number of slices of a site's rows."""
        return self.num_parts // len(self.site_rows)

    def pad_shapes(self, data: Dataset) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes of the examples that a step takes."""
        return make_batch_shapes(data.example_shapes(), self.num_parts * self.room)

    def find_sigma(self, site: int, steps: int) -> float:
        """Returns a site's noise for so many steps, as a multiple of the clip."""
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
        # A local site's rows may have changed since the sites told each other their
        # counts.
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
    fields = batch, num_parts, max_sample, room, num_devices, group_size
    return Sampling(scheme.train.privacy, *fields, tuple(site_rows))


class PrivateBatches(RationedBatches):
    """A dataset whose batches are secret, and new at every call.

    Args:
        data: The examples, which are also what the other attributes describe.
        sampling: The sizes of the samples.
        steps: The number of draws that the noise is calibrated for.
        charge: A function that counts one draw for each of the given parts, or raises
            an error if the budget is used up.
        num_processes: The number of processes that share the mesh.
        refund: A function that takes unused draws of the given parts off the count.
    """

    def __init__(
        self,
        data: Dataset,
        sampling: Sampling,
        steps: int,
        charge: Callable[[range], None],
        num_processes: int = 1,
        refund: Callable[[range, int], None] = lambda parts, count: None,
    ) -> None:
        self._data, self._sampling, self._charge = data, sampling, charge
        self._num_processes, self._refund = num_processes, refund
        self._parts = range(0)  # A process draws the same parts of every batch.
        sites = data.datasets if isinstance(data, SiteDataset) else {0: data}
        self._sites = {site: to_rows(number_examples(x)) for site, x in sites.items()}
        self._steps = steps

    def __getattr__(self, name: str) -> Any:
        return getattr(self._data, name)

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes of a padded batch's examples, without weights and keys."""
        return self._sampling.pad_shapes(self._data)

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        """Draws the parts in `rows` of a batch, whatever the step."""
        room, num_parts = self._sampling.room, self._sampling.num_parts
        start, stop, _ = rows.indices(num_parts * room)
        # If two processes drew one part, a row could count twice.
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
        """Stops counting `count` batches, which the caller must discard unused.

        It also frees the draws that the budget has reserved, so call it at every stop.
        """
        self._refund(self._parts, count)

    def _draw(self, part: int) -> Batch:
        """Returns one part of a batch, with its weights and the keys of its noise."""
        sampling, room = self._sampling, self._sampling.room
        site, index = divmod(part, sampling.parts_per_site)
        data: ArrayDataset = self._sites[site]
        own = data.train_rows[index :: sampling.parts_per_site]
        expected = sampling.batch / sampling.num_parts
        chosen = draw_sample(len(own), expected, sampling.max_sample)
        # Padding is computed like any example, so the time of a step tells nothing.
        rows = own[np.pad(chosen, (0, room - len(chosen)))]
        # With this weight, the mean over devices divides the sum of the gradients by
        # the expected size of the batch, and never by its actual size, which is secret.
        weight = sampling.num_devices / sampling.batch
        sigma = sampling.find_sigma(site, self._steps) / math.sqrt(sampling.group_size)
        return data.read_to_train(rows, draw_secret_bits) | {
            WEIGHTS: np.float32(weight) * (np.arange(room) < len(chosen)),
            NOISE_SCALES: np.full(room, weight * sigma, np.float32),
            KEYS: draw_secret_bits(room, KEY_WORDS // 2).view(np.uint32),
            EXAMPLE_INDICES: draw_secret_bits(room).astype(np.uint32),
        }
