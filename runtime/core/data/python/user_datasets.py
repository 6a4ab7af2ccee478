"""Defines the datasets that `diamond.dataset` returns.

A `UserDataset` shows batches as the user's tree. The run itself reads the flat dataset
inside it, which `flatten_dataset` returns.
"""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from diamond.compiler.plan.cohort import COHORT
from diamond.compiler.step.batch_tree import Template, unflatten_batch
from diamond.runtime.base.console.hazards import as_hazard
from diamond.runtime.core.data.array_dataset import (
    ArrayDataset,
    cast_array,
    get_32_bit_type,
)
from diamond.runtime.core.data.dataset import (
    ALL_ROWS,
    Batch,
    Dataset,
    Fingerprint,
    LogFn,
    no_log,
)
from diamond.runtime.core.data.rules import CURRENT, Rules
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.failures import SetupError

Dtypes = Mapping[str, np.dtype[Any]]
Gather = Callable[[Any], list[Any]]


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class FunctionDataset:
    """A dataset whose batches come from a function of the step.

    Attributes:
        read_batch: Pure function `(step, rows) -> batch`, in any dtypes.
        held_out_batch: The evaluation arrays, which may have zero rows.
        shapes: The shape of each array in a global batch.
        dtypes: The type to which each array is cast.
        fingerprint: Digests that identify the data in checkpoints.
        num_examples: Examples per epoch, or None if there are no epochs.
        num_classes: Number of classes, or None if unknown.
    """

    read_batch: Callable[[int, slice], Batch]
    held_out_batch: Batch
    shapes: Mapping[str, tuple[int, ...]]
    dtypes: Dtypes
    fingerprint: Fingerprint
    num_examples: int | None = None
    num_classes: int | None = None

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        """Returns the slice `rows` of the batch for a zero-based step."""
        return self._cast(self.read_batch(step, rows), f"the batch of step {step}")

    def held_out(self) -> Batch:
        """Returns the evaluation examples as one batch, which may have zero rows."""
        return self._cast(self.held_out_batch, "`held_out`")

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes and dtypes of a batch."""
        return {
            name: jax.ShapeDtypeStruct(shape, self.dtypes[name])
            for name, shape in self.shapes.items()
        }

    def _cast(self, batch: Batch, subject: str) -> Batch:
        return {
            name: cast_array(x, f"`{name}` of {subject}", self.dtypes[name])
            for name, x in batch.items()
        }


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class UserDataset:
    """A dataset whose batches have the structure that the user gave them.

    Attributes:
        flat: The same data with batches as flat dicts.
        template: The user's tree, with the name of each array in its place.
        source_dtypes: The type that each array had, before any narrowing to 32 bits.
        blurred: The arrays in which float32 would blur how the examples differ.
        to_rows: For a map-style dataset, a function that returns it as an
            `ArrayDataset`, whose rows can be dealt to sites or sampled.
        for_process: For a loader, a function that returns `flat` as one of several
            processes reads it. It takes the rank, and a function that gathers a value
            from all processes.
    """

    flat: ArrayDataset | FunctionDataset | SiteDataset
    template: Template
    source_dtypes: Dtypes
    blurred: Sequence[str] = ()
    to_rows: Callable[[], ArrayDataset] | None = None
    for_process: Callable[[int, Gather], FunctionDataset] | None = None

    @property
    def num_classes(self) -> int | None:
        """Number of classes, or None if unknown."""
        return self.flat.num_classes

    @property
    def num_examples(self) -> int | None:
        """Examples per epoch, or None if there are no epochs."""
        return self.flat.num_examples

    @property
    def fingerprint(self) -> Fingerprint:
        """Digests that identify the data in checkpoints."""
        return self.flat.fingerprint

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Any:
        """Returns the slice `rows` of the batch for a zero-based step."""
        arrays = self.flat.batch_at(step, rows)
        batch = unflatten_batch(self.template, arrays)
        # A program needs to know a batch's clients, for which only a dict has room.
        has_room = COHORT in arrays and isinstance(batch, dict)
        return batch | {COHORT: arrays[COHORT]} if has_room else batch

    def held_out(self) -> Any:
        """Returns the evaluation examples as one batch, which may have zero rows."""
        return unflatten_batch(self.template, self.flat.held_out())

    def example_shapes(self) -> Any:
        """Returns the shapes and dtypes of a batch."""
        return unflatten_batch(self.template, self.flat.example_shapes())


def choose_dtypes(dtypes: Dtypes, precision: str | None = None) -> dict[str, Any]:
    """Narrows 64-bit types as JAX does, unless a run's `precision` says otherwise."""

    def choose(dtype: np.dtype[Any]) -> Any:
        # A run enables JAX's 64-bit mode only after it has opened its data.
        if precision == "fp64":
            return dtype
        if precision is not None and dtype == np.float64:
            return np.dtype(np.float32)
        return jax.dtypes.canonicalize_dtype(dtype)

    return {name: choose(dtype) for name, dtype in dtypes.items()}


def refuse_loader(data: Dataset, runner: str) -> None:
    """Raises `SetupError` if the data is a loader, whose state `runner` cannot save."""
    if data.fingerprint.loader:
        raise SetupError(
            f"{runner} cannot save the state of a loader: give `diamond.dataset` "
            "arrays, a dataset with `__getitem__` or a function of the step, or use "
            "`diamondc run` or `launch` with the mesh engine"
        )


def count_held_out(data: Dataset) -> int:
    """Returns the number of held-out examples, reading them only if it must."""
    if isinstance(data, SiteDataset):
        return sum(site.num_held_out for site in data.counts)
    if isinstance(data, ArrayDataset):
        return len(data.held_out_rows)
    return len(next(iter(data.held_out().values())))


def flatten_dataset(
    data: Dataset, precision: str, log: LogFn = no_log, rules: Rules = CURRENT
) -> tuple[Dataset, Template]:
    """Returns the dataset that a run reads, and the template of the user's batches."""
    if not isinstance(data, UserDataset):
        return data, {name: name for name in data.example_shapes()}
    flat, dtypes = data.flat, choose_dtypes(data.source_dtypes, precision)
    for name in data.blurred:
        if dtypes[name] == np.float32:
            message = (
                f"float32 blurs the differences within `{name}`: subtract an offset, "
                "or set `precision = fp64`"
            )
            log(as_hazard("rounded_numbers", message))
    # The batches of a function have always kept their types.
    if rules.widens_integers and data.num_examples is not None:
        dtypes = {name: get_32_bit_type(dtype) for name, dtype in dtypes.items()}
    if isinstance(flat, SiteDataset):
        sites: Mapping[int, Any] = flat.datasets
        sites = {i: dataclasses.replace(x, dtypes=dtypes) for i, x in sites.items()}
        return dataclasses.replace(flat, datasets=sites), data.template
    return dataclasses.replace(flat, dtypes=dtypes), data.template


def restore_tree(source: object, flat: ArrayDataset | SiteDataset) -> Dataset:
    """Gives the batches of `flat` the structure of those of `source`, if it has any."""
    if isinstance(source, UserDataset):
        return UserDataset(flat, source.template, source.source_dtypes, source.blurred)
    return flat
