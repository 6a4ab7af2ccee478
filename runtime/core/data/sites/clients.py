"""Draws each round's clients, and the batches that they train on.

A round draws as many different clients as there are replicas, uniformly from those
that have an example. Each shuffles its examples anew and takes full batches from them,
starting another shuffled pass where one ends. With E epochs, a client with n examples
and batches of b takes ceil(E n / b) steps, and then waits for the round to end.

All of this is a function of the seed and the round, so a run can resume at any step.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Mapping
from fractions import Fraction
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.compiler.plan.cohort import COHORT, Cohort
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.phases import Epochs
from diamond.dsl.vocabulary.queries.clients import find_client_block, find_client_epochs
from diamond.dsl.vocabulary.queries.roles import count_sites
from diamond.runtime.core.data.array_dataset import ArrayDataset
from diamond.runtime.core.data.dataset import (
    ALL_ROWS,
    Batch,
    concat_batches,
    make_batch_shapes,
)
from diamond.runtime.core.data.sampling import Integers, draw_bits
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.failures import DataError

# The streams of `draw_bits` begin at these numbers, far from those of any epoch.
_COHORTS, _ORDERS, _AUGMENTATIONS = (index << 60 for index in (1, 2, 3))


class _Round(NamedTuple):
    """The clients of a round, their steps, and their rows as `[every, clients, b]`."""

    clients: Integers
    num_steps: Integers
    rows: Integers


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class ClientDataset(SiteDataset):
    """A `SiteDataset` with a dataset for each client, of which a batch has only some.

    Attributes:
        num_drawn: The number of clients in a round.
        batch_size: The number of examples that one of them takes in a step.
        seed: Decides the clients of each round, and the order of their examples.
        every: The number of steps in a round.
        epochs: The passes after which a client stops, or None if it takes all steps.

    Raises:
        DataError: If fewer clients have examples than a round draws.
    """

    datasets: Mapping[int, ArrayDataset]
    num_drawn: int
    batch_size: int
    seed: int = 0
    every: int = 1
    epochs: float | None = None

    def __post_init__(self) -> None:
        if len(self._eligible) < self.num_drawn:
            raise DataError(
                f"only {len(self._eligible):,} of the {len(self.counts):,} clients "
                f"have an example, but a round draws {self.num_drawn:,}: use a more "
                "even `partition`, or fewer replicas"
            )

    def count_steps(self, num_examples: int) -> int:
        """Returns the steps that a client's epochs take, if the round is that long."""
        if self.epochs is None:
            return self.every
        # The product of floats 1.1 * 50 / 5 would be rounded up to 12.
        return math.ceil(Fraction(str(self.epochs)) * num_examples / self.batch_size)

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        """Returns `rows` of a step's batch, and its `Cohort` under the key `COHORT`."""
        index, offset = divmod(step, self.every)
        clients, num_steps, all_rows = self._get_round(index)
        cohort = Cohort(
            clients=clients,
            examples=self._sizes[clients],
            is_training=offset < num_steps,
            steps_left=np.full(self.num_drawn, self.every - offset),
        )

        def draw(*shape: int, part: int = 0) -> Any:
            stream = _AUGMENTATIONS + step * self.num_drawn + part
            return draw_bits(self.seed, stream, math.prod(shape)).reshape(shape)

        if self._shares_arrays:
            batch = self.datasets[0].read_to_train(all_rows[offset].ravel(), draw)
        else:
            parts = enumerate(zip(clients.tolist(), all_rows[offset], strict=True))
            batch = concat_batches(
                [
                    self.datasets[client].read_to_train(
                        own_rows, functools.partial(draw, part=part)
                    )
                    for part, (client, own_rows) in parts
                ]
            )
        batch = {name: x[rows] for name, x in batch.items()}
        return {**batch, COHORT: np.array(cohort, np.int32)}

    def held_out(self) -> Batch:
        """Returns the held-out examples of all clients, in their order."""
        if not self._shares_arrays:
            return super().held_out()
        rows = np.concatenate([data.held_out_rows for data in self.datasets.values()])
        return dataclasses.replace(self.datasets[0], held_out_rows=rows).held_out()

    def held_out_by_site(self) -> tuple[Integers, ...]:
        """Returns no rows unless each replica stays one client, which is a site."""
        return self.held_out_by_client() if len(self.counts) == self.num_drawn else ()

    def held_out_by_client(self) -> tuple[Integers, ...]:
        """Returns each client's row indices in `held_out()`."""
        return super().held_out_by_site()

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes and dtypes of a global batch."""
        shapes = self.datasets[int(self._eligible[0])].example_shapes()
        return make_batch_shapes(shapes, self.num_drawn * self.batch_size)

    @functools.cached_property
    def _sizes(self) -> Integers:
        return np.array([client.num_train for client in self.counts], np.int64)

    @functools.cached_property
    def _eligible(self) -> Integers:
        return np.flatnonzero(self._sizes)

    @functools.cached_property
    def _shares_arrays(self) -> bool:
        """Whether the clients have rows of the same arrays, which one read can get."""
        return all(x.arrays is self.datasets[0].arrays for x in self.datasets.values())

    @functools.cached_property
    def _get_round(self) -> Callable[[int], _Round]:
        return functools.lru_cache(2)(self._draw_round)

    def _draw_round(self, index: int) -> _Round:
        positions = draw_subset(self.seed, index, len(self._eligible), self.num_drawn)
        clients = self._eligible[positions]
        sizes = self._sizes[clients].tolist()
        num_steps = [min(self.count_steps(size), self.every) for size in sizes]
        num_passes = [
            math.ceil(steps * self.batch_size / size)
            for steps, size in zip(num_steps, sizes, strict=True)
        ]
        bounds = np.cumsum([0, *np.multiply(num_passes, sizes)]).tolist()
        bits = draw_bits(self.seed, _ORDERS + index, bounds[-1])
        rows = np.empty((self.every, self.num_drawn, self.batch_size), np.int64)
        for i, client in enumerate(clients.tolist()):
            keys = bits[bounds[i] : bounds[i + 1]].reshape(-1, sizes[i])
            order = keys.argsort(axis=1, kind="stable").ravel()
            # A client that waits still needs rows, though they change nothing.
            order = order.take(np.arange(rows[:, i].size), mode="wrap")
            own_rows = self.datasets[client].train_rows[order]
            rows[:, i] = own_rows.reshape(self.every, self.batch_size)
        return _Round(clients, np.array(num_steps), rows)


def draw_subset(seed: int, round_index: int, size: int, count: int) -> list[int]:
    """Returns `count` different numbers below `size`, sorted.

    This is Floyd's algorithm, whose time does not depend on `size`.

    Example:
        >>> len(draw_subset(0, 7, 10**12, 5)), draw_subset(0, 7, 3, 3)
        (5, [0, 1, 2])
    """
    chosen: set[int] = set()
    bits = draw_bits(seed, _COHORTS + round_index, count).tolist()
    for last, number in zip(range(size - count, size), bits, strict=True):
        candidate = number % (last + 1)
        chosen.add(last if candidate in chosen else candidate)
    return sorted(chosen)


def make_clients(sites: SiteDataset, num_drawn: int, batch_size: int) -> ClientDataset:
    """Returns sites as clients, of which a round of one step draws `num_drawn`."""
    names = [field.name for field in dataclasses.fields(SiteDataset)]
    fields = {name: getattr(sites, name) for name in names}
    return ClientDataset(**fields, num_drawn=num_drawn, batch_size=batch_size)


def follow_rounds(data: Any, scheme: Scheme) -> Any:
    """Returns data whose batches follow the rounds and the seed of a scheme's clients.

    Data without sites, and that of a scheme without clients, is returned as it is.
    """
    block = find_client_block(scheme)
    if block is None or not isinstance(data, SiteDataset):
        return data
    if not isinstance(data, ClientDataset):
        batch_size = len(next(iter(data.datasets[0].example_shapes().values())))
        data = make_clients(data, count_sites(scheme), batch_size)
    epochs = find_client_epochs(block)
    data = dataclasses.replace(data, seed=scheme.train.seed, epochs=epochs)
    rule: Any = block.consistency
    if isinstance(every := rule.every, Epochs):
        every = data.count_steps(max(client.num_train for client in data.counts))
    return dataclasses.replace(data, every=every)
