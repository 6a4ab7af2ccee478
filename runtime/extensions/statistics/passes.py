"""Adds up a statistical model's sums over sites, by reusing the gradient all-reduce.

A *pass* sums a model's statistics over the rows of all sites, the holders of the data.
To add up the devices' sums, it reuses the compiled step of synchronous data
parallelism. A device's "batch" is its vector of sums, and the "loss" is the dot product
of that vector with a parameter, so the "gradient" is the vector itself. Each device
multiplies its vector by the number of devices, so the mean of the "gradients" is the
total of the sums. Because the step is an ordinary one, checkpoints, the checks of the
compiled communication, and runs between sites all work as they do for a neural network.
`Passes.step` surrounds the compiled step with the work of the host: summing over the
rows before it, and updating the model after it.
"""

import dataclasses
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from diamond.compiler.step.state import State
from diamond.compiler.step.task import Task
from diamond.runtime.core.data import Batch, Dataset
from diamond.runtime.core.data.dataset import (
    ALL_ROWS,
    ROLES,
    GatherResults,
    gather_locally,
)
from diamond.runtime.core.data.python.user_datasets import count_held_out
from diamond.runtime.core.data.sites.dataset import SiteCounts, SiteDataset
from diamond.runtime.core.tasks.sums_contract import (
    LOSS,
    Arrays,
    Columns,
    StudyRows,
    Sums,
)
from diamond.runtime.core.training.engine import FitError
from diamond.runtime.extensions.statistics.rows import (
    add_up,
    iter_rows,
    join_blocks,
    list_blocks,
    make_rows,
)

# The state has two entries beside the model's parameters: the vector in which the
# all-reduce leaves the totals, and whether the model is done.
TOTALS, IS_DONE = "diamond_totals", "diamond_is_done"
# A *chunk* is the rows that a model sums in one call. It has about this many values, so
# that it fits in the CPU's L2 cache together with a temporary array or two.
CHUNK_VALUES = 2**16
StepFn = Callable[[State, Batch], tuple[State, Any]]
RestrictFn = Callable[[Arrays, Iterator[StudyRows]], Arrays]


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class PassDataset(SiteDataset):
    """The sites' data as the compiled step sees it, with one row for each device.

    A row has two fields: `shard` is the device's index, and `sums` is the vector that
    the device contributes to the all-reduce.
    """

    shape: tuple[int, int] = (1, 0)

    @property
    def evaluates_by_site(self) -> bool:
        """True, so that each site evaluates its held-out rows by itself.

        The compiled program cannot evaluate them, since its batches hold sums instead
        of examples.
        """
        return True

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        """Returns the same batch for every step. `Passes.step` fills in the sums."""
        shards = np.arange(self.shape[0], dtype=np.int32)[rows]
        return {"shard": shards, "sums": np.zeros((len(shards), self.shape[1]))}

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes of a batch of sums. Held-out batches still hold rows."""
        return {
            "shard": jax.ShapeDtypeStruct(self.shape[:1], np.int32),
            "sums": jax.ShapeDtypeStruct(self.shape, np.float64),
        }


class Passes:
    """A model that learns by sums, bound to its data and mesh.

    Args:
        sums: The model.
        columns: The names of the features and classes that the model was built for.
        data: The opened data. If a site has several devices, they divide its rows.
        num_devices: The size of the mesh.
        seed: The seed of the initial parameters.
        takes_views: Whether the model may get views of the data instead of copies. A
            view may be row-major or column-major, so this is safe only for a model
            whose sums are the same, bit for bit, in both layouts.

    Attributes:
        shapes: The shape of each statistic.
        row_shapes: The shapes of a batch of rows.
        data: The dataset of the compiled step.
        task: The stand-in for a model, loss and optimizer that the step trains.

    Raises:
        ValueError: If the model's functions do not return what `Sums` requires of them.
    """

    def __init__(
        self,
        sums: Sums,
        columns: Columns,
        data: Dataset,
        num_devices: int,
        seed: int,
        takes_views: bool = False,
    ) -> None:
        self._takes_views = takes_views
        # A site's policy may later change the two attributes below. `min_rows` keeps
        # small counts from pointing to individuals: a count that the site sends must be
        # 0 or at least this large. `may_sample` allows a pass to estimate its sums from
        # a sample of the rows.
        self.min_rows, self.may_sample = 1, True
        # A policy may also replace this function. It gets the parameters and all rows
        # of a site, and returns the parameters under which that site takes its sums.
        self.restrict: RestrictFn = lambda params, chunks: params
        # If a site must hide some values, a policy adds a function under its index,
        # which maps all rows of the site to the rows that are summed.
        self.withhold: dict[int, Callable[[StudyRows], StudyRows]] = {}
        self.sums, self.columns, self.row_shapes = sums, columns, data.example_shapes()
        self._start = _to_arrays(sums.init(seed), "`init`")
        width = len(columns.features)
        zeros: Batch = {"x": np.zeros((1, width))}
        zeros |= {role: np.zeros(1) for role in ROLES if role in self.row_shapes}
        with np.errstate(all="ignore"):
            probe = sums.statistics(self._start, make_rows(zeros, data.num_classes))
        self.shapes = {k: x.shape for k, x in _to_arrays(probe, "`statistics`").items()}
        # The vector of sums has one more entry at its end. It holds the total weight of
        # the rows, by which the summed loss is divided to give its mean.
        size = sum(map(math.prod, self.shapes.values())) + 1
        # Each chunk yields `size` sums, which must be added to a running total. So a
        # chunk is made large enough to hold about `size` values or more. With smaller
        # chunks, the adding would take longer than computing the sums.
        self._chunk_rows = max(max(CHUNK_VALUES, size) // max(width, 1), 256)
        if not isinstance(data, SiteDataset):
            counts = SiteCounts(columns.num_rows, count_held_out(data), {})
            data = SiteDataset({0: data}, (counts,), data.num_classes, data.fingerprint)
        fields = (getattr(data, field.name) for field in dataclasses.fields(data))
        self.data = PassDataset(*fields, shape=(num_devices, size))  # type: ignore[misc]
        self.task = self._make_task(size)

    def step(
        self,
        state: State,
        batch: Batch,
        all_reduce: StepFn,
        gather: GatherResults = gather_locally,
    ) -> tuple[State, dict[str, Any]]:
        """Takes one step, of which `all_reduce` is the compiled part.

        Args:
            state: The training state, whose buffers the step may overwrite.
            batch: This process's rows of `PassDataset.batch_at`.
            all_reduce: The compiled training step, which adds up the devices' sums.
            gather: Calls a function in every process and collects the results, so that
                all processes fail or finish together.

        Returns:
            The next state, and the mean loss of all sites' rows before the update.

        Raises:
            FitError: If the sums are not finite, or the model raises it.
        """
        before = self.read_params(state.params)
        after: Arrays = {}
        num_devices, sums = self.data.shape[0], np.zeros_like(batch["sums"])

        def run_pass() -> None:
            for row, shard in enumerate(batch["shard"].tolist()):
                # The all-reduce takes a mean, which this factor turns into a sum.
                sums[row] = num_devices * self._sum_shard(before, shard)

        def update() -> bool:
            result = self.sums.update(before, totals)
            after.update(_check(result, self._start, "`update`"))
            return bool(self.sums.done(before, after))

        gather(run_pass)
        state, _ = all_reduce(state, {**batch, "sums": sums})
        vector = np.array(state.params[TOTALS])
        totals = dict(self._split(vector))
        if names := [name for name, x in totals.items() if not np.isfinite(x).all()]:
            raise FitError(
                f"the sum `{names[0]}` of step {state.step} is not finite: look for "
                "huge values in the data, or set `scale = standard`"
            )
        is_done = any(gather(update))
        values = {**after, TOTALS: np.zeros_like(vector), IS_DONE: is_done}
        params = {k: _put_like(x, values[k]) for k, x in state.params.items()}
        loss = totals.get(LOSS, np.zeros(())).sum() / (vector[-1] or 1.0)
        return state._replace(params=params), {"loss": np.asarray(loss)}

    def is_done(self, state: State) -> bool:
        """Returns whether the model has said that the run ends with this state."""
        return bool(np.asarray(state.params[IS_DONE]))

    def read_params(self, params: Mapping[str, Any]) -> Arrays:
        """Copies the model's parameters out of a state's, in the types of `init`."""
        return {k: np.array(params[k]).astype(x.dtype) for k, x in self._start.items()}

    def _sum_shard(self, params: Arrays, shard: int) -> Any:
        """Returns one device's sums as a vector that ends with its rows' weight."""

        def summarize(rows: StudyRows) -> Any:
            rows = self.withhold[site](rows) if site in self.withhold else rows
            rows.min_rows = self.min_rows
            sums = self.sums.statistics(params, rows)
            if {k: np.shape(x) for k, x in sums.items()} != self.shapes:
                raise FitError(
                    "the shapes that `statistics` returns depend on the rows, and were "
                    f"{self.shapes} for one row: sum over the rows"
                )
            parts = [*(sums[name] for name in self.shapes), rows.weights.sum()]
            return np.concatenate(parts, axis=None, dtype=np.float64)

        num_parts = self.data.shape[0] // len(self.data.counts)
        site, part = divmod(shard, num_parts)
        data, size = self.data.datasets[site], self._chunk_rows
        params = self.restrict(params, iter_rows(data, size))
        if not (site in self.withhold or self.sums.needs_whole_site(params)):
            blocks = list_blocks(
                data, size, part, num_parts, as_views=self._takes_views
            )
        elif part == 0:
            blocks = join_blocks(list_blocks(data, size, 0, 1))
        else:
            # The model needs the site's rows in one chunk. The site's first device
            # reads them all, so its other devices have nothing to sum.
            blocks = []
        is_rough = self.may_sample and self.sums.is_rough(params)
        return add_up(summarize, data, blocks, is_rough)

    def _split(self, vector: Any) -> Iterator[tuple[str, Any]]:
        for name, shape in self.shapes.items():
            values, vector = np.split(vector, [math.prod(shape)])
            yield name, values.reshape(shape)

    def _make_task(self, size: int) -> Task:
        """Returns a task whose step leaves the mean of the batch's sums in `TOTALS`."""
        sums, start = self.sums, self._start

        def init(key: jax.Array) -> dict[str, jax.Array]:
            params = {**start, TOTALS: np.zeros(size), IS_DONE: 0.0}
            return {name: jnp.asarray(x, jnp.float64) for name, x in params.items()}

        def export(params: Any) -> Any:
            return {k: jnp.asarray(params[k]).astype(x.dtype) for k, x in start.items()}

        def measure(params: Any, batch: Any) -> dict[str, jax.Array]:
            if sums.measure is None:
                return {}
            x = batch["x"].reshape(len(batch["x"]), -1).astype(jnp.float64)
            columns = {k: v.reshape(len(x)) for k, v in batch.items() if k != "x"}
            return sums.measure(export(params), {**columns, "x": x})

        def make_module(params: Any) -> Any:
            params = self.read_params(params)
            return (
                jax.tree_util.Partial(sums.predict, params) if sums.predict else params
            )

        return Task(
            init,
            loss=lambda params, batch: params[TOTALS] @ batch["sums"][0],
            measure=measure,
            report=sums.report,
            # This optimizer adds the mean "gradient" to `TOTALS` unchanged. `TOTALS` is
            # zero before each step, so afterwards it holds that mean.
            optimizer=optax.identity(),
            dims=None,
            module=make_module,
            export=export,
            site_examples=tuple(site.num_train for site in self.data.counts),
            exchanged=(TOTALS,),
        )


def _to_arrays(value: Any, subject: str) -> Arrays:
    if isinstance(value, Mapping) and all(map(str.isidentifier, map(str, value))):
        arrays = {name: np.asarray(x) for name, x in value.items()}
        if arrays and all(x.dtype.kind in "biuf" for x in arrays.values()):
            return arrays
    raise ValueError(
        f"{subject} must give a flat dict from names to arrays of real numbers, such "
        'as `{"total": x}`'
    )


def _check(params: Any, start: Arrays, subject: str) -> Arrays:
    """Returns new parameters in the types of `start`, which they must match."""
    shapes = {name: x.shape for name, x in start.items()}
    if not isinstance(params, Mapping) or shapes != {
        k: np.shape(x) for k, x in params.items()
    }:
        raise FitError(f"{subject} must return the keys and shapes of `init`: {shapes}")
    for name, x in params.items():
        if not np.isfinite(x).all():
            raise FitError(f"{subject} has made `{name}` NaN or infinite")
        if not np.can_cast(np.asarray(x).dtype, start[name].dtype, "same_kind"):
            raise FitError(
                f"{subject} returns `{name}` as {np.asarray(x).dtype}, but `init` as "
                f"{start[name].dtype}: use the same type"
            )
    return {name: np.asarray(params[name], x.dtype) for name, x in start.items()}


def _put_like(array: jax.Array, value: Any) -> jax.Array:
    value = np.array(value, np.float64)
    return jax.make_array_from_callback(array.shape, array.sharding, lambda _: value)
