"""Defines the map-reduce interface of models that are fitted from summed statistics.

A site is one holder of data, and a step of a run is one pass over the rows of all
sites. Every site cuts its training rows into chunks and adds up their `statistics`, one
all-reduce adds up the sites' sums, and every site applies `update` to the totals. Only
the all-reduce is compiled. The functions here run on the host, on NumPy arrays in fp64,
so they may branch, raise, and call LAPACK or a jitted function.

This is the statistical query form of Chu et al., "Map-Reduce for Machine Learning on
Multicore" (2006).
"""

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

import jax
from numpy.typing import NDArray

Arrays = dict[str, NDArray[Any]]
Records = list[dict[str, Any]]  # the rows of a table, with None for an empty cell
# Key of an optional statistic: the loss, summed over rows. The run logs its mean.
LOSS = "loss"


class Rows(NamedTuple):
    """A chunk of one site's training rows, without padding. It must not be modified.

    Attributes:
        x: `float64[rows, features]`, in either memory order. Categories are one-hot,
            except for `factors`, which gets the index of each, or -1 if it is missing.
        y: `float64[rows]` for numbers, and `int32[rows]` for class indices. Zeros if
            the data has no target.
        weights: `float64[rows]`, as the `weight` column has them, or else ones.
    """

    x: NDArray[Any]
    y: NDArray[Any]
    weights: NDArray[Any]


class StudyRows(Rows):
    """`Rows` with the further columns of a study, such as events and clusters.

    A pass hands these to the model. They still unpack into `x`, `y` and `weights`.

    Attributes:
        roles: The further columns that the table has, by their role. `EVENT` is 1.0 for
            an event and 0.0 for a censored row, `OFFSET` is added to the linear
            predictor, and rows with the same `CLUSTER` form one cluster.
        min_rows: The fewest rows that a count may cover, if it is not 0. The site's
            policy, which limits what may leave the site, sets it.
        withheld: For a column in which the policy has replaced some values by gaps, the
            most values that this can have affected in each group of `describe`.
    """

    roles: Mapping[str, NDArray[Any]] = MappingProxyType({})
    min_rows: int = 1
    withheld: Mapping[str, NDArray[Any]] = MappingProxyType({})

    def with_features(self, x: NDArray[Any]) -> StudyRows:
        """Returns the same rows with other features."""
        rows = StudyRows(x, self.y, self.weights)
        rows.roles, rows.min_rows = self.roles, self.min_rows
        rows.withheld = self.withheld
        return rows


class Columns(NamedTuple):
    """What all sites know of the data before the first pass.

    Attributes:
        features: The name of each column of `Rows.x`: `age`, `scan[2]`, `city=Rome`.
        target: The name of the target, or "" if there is none.
        classes: The name of each class index. Empty if the targets are numbers.
        categories: The values of each categorical column, in the order of indices.
        num_rows: Number of training rows of all sites.
        shifts: What `scale = standard` subtracted from each feature, or else empty.
        scales: What it then divided each by, or else empty.
    """

    features: tuple[str, ...]
    target: str = ""
    classes: tuple[str, ...] = ()
    categories: Mapping[str, tuple[str, ...]] = {}
    num_rows: int = 0
    shifts: tuple[float, ...] = ()
    scales: tuple[float, ...] = ()


class Sums(NamedTuple):
    """A learning algorithm whose only use of the data is to sum over rows.

    Parameters and statistics are flat dicts of arrays, whose keys, shapes and dtypes
    never change. The parameters are the whole state, and are saved in checkpoints.

    Attributes:
        init: `seed -> params`, which is the same at all sites.
        statistics: `(params, rows) -> sums`. The sums of two chunks must add up to
            those of their union. They are all that leaves a site. To learn their
            shapes, the function is called once with the initial parameters and a row of
            zeros.
        update: `(params, totals) -> params`. May raise `FitError`.
        done: `(params before, params after an update) -> whether the run ends`.
        predict: `(params, x) -> outputs`, in JAX, with a leading dim of rows.
        measure: `(params, batch) -> metrics` of shape `[rows]` with a "loss", in JAX.
            A batch of held-out rows has `x`, `y`, and perhaps weights `w` with a mean
            near 1.
        report: Converts the means of `measure` to the reported metrics.
        max_passes: A bound on the number of passes that holds for all data, if any.
        tabulate: `params -> records`, the table that a run ends with.
        export: `params -> arrays`, the model without the state of its solver.
        is_rough: `params -> whether the next pass may estimate its sums`. A site with
            many rows then reads a sample, and scales its sums up.
        needs_whole_site: `params -> whether the next pass takes all rows of a site as
            one chunk`, for statistics that add up over sites but not over their parts.
        tabulate_more: `params -> further tables`, by their names.
    """

    init: Callable[[int], Arrays]
    statistics: Callable[[Arrays, StudyRows], Arrays]
    update: Callable[[Arrays, Arrays], Arrays]
    done: Callable[[Arrays, Arrays], bool]
    predict: Callable[[Any, jax.Array], jax.Array] | None = None
    measure: Callable[[Any, Mapping[str, jax.Array]], dict[str, jax.Array]] | None = (
        None
    )
    report: Callable[[dict[str, float]], dict[str, float]] = dict
    max_passes: int | None = None
    tabulate: Callable[[Arrays], Records] = lambda params: []
    export: Callable[[Arrays], Arrays] = dict
    is_rough: Callable[[Arrays], bool] = lambda params: False
    needs_whole_site: Callable[[Arrays], bool] = lambda params: False
    tabulate_more: Callable[[Arrays], dict[str, Records]] = lambda params: {}


# A factory builds a built-in model from its term (its settings in the scheme), the
# columns and `train.tolerance`. It raises `ValueError` if the term does not suit the
# columns.
SumsFactory = Callable[[Any, Columns, float], Sums]
