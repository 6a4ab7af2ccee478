"""Computes a regression's features from a table's columns, as its `terms` say.

The `terms` are the transforms that the user lists: logarithms, powers, bands (a number
cut into ranges, with a one-hot feature for each), splines, and interactions (products
of the features of several columns). The regression itself sees only the derived
features, so it needs no code for the transforms. Each transform works on NumPy arrays,
which fitting uses, and on JAX arrays, which prediction uses.

Splines are restricted cubic splines, which are cubic between given points, the *knots*,
and linear beyond the outermost ones. Their features are those of Harrell, "Regression
Modeling Strategies" (2015), 2.4.
"""

import bisect
import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from diamond.dsl.vocabulary.transforms import (
    Bands,
    Interaction,
    Log,
    Powers,
    Spline,
    Transform,
)
from diamond.runtime.core.tasks.sums_contract import Columns, Sums
from diamond.runtime.extensions.statistics.moments import check_unknowns, name_columns
from diamond.runtime.extensions.tables.wildcards import select_columns


class Variable(NamedTuple):
    """The features that stand for one column, or for one interaction."""

    features: Sequence[str]
    compute: Callable[[Any], list[Any]]  # from `Rows.x` to a vector for each feature
    # These are the *levels*, or distinct values, of a categorical column. The first is
    # the reference, with which the others are compared.
    levels: tuple[str, ...] = ()
    # Linear combinations of a spline's features give B-splines, each of which is zero
    # outside one range of the column's values. This field lists those ranges. Whoever
    # receives the features' sums can combine them in the same way, and so learns a sum
    # over the rows of one range alone. A site's policy therefore checks that each range
    # holds enough rows to hide an individual.
    supports: Sequence[tuple[float, float]] = ()

    def mark_gaps(self, x: Any) -> Any:
        """Returns which rows have no value: NaN for a number, or none of the levels."""
        vectors = self.compute(x)
        return sum(vectors) == 0 if self.levels else np.isnan(vectors[0])

    def drop_reference(self) -> Variable:
        """Returns the variable without the feature of its reference level, if any."""
        start = 1 if self.levels else 0
        return Variable(self.features[start:], lambda x: self.compute(x)[start:])


class Design:
    """The features of a regression, and how to compute them from a table's rows.

    Attributes:
        columns: The names of the derived features. Numeric features come first, then
            interactions, then the one-hot features of categorical columns.
        variables: The features that stand for each column of the table, by its name.
            The columns that match a name in `unfitted` are left out.
        interactions: The variables that each interaction multiplies.
        terms: The indices of the derived features of each column and each interaction.

    Raises:
        ValueError: If a term does not suit the columns.
    """

    def __init__(
        self, terms: Sequence[Transform], columns: Columns, unfitted: Sequence[str] = ()
    ) -> None:
        plain = _list_variables(columns)
        skipped = select_columns(unfitted, plain)
        self.variables = {name: v for name, v in plain.items() if name not in skipped}
        if skipped and not self.variables:
            raise ValueError("`unfitted` names all columns: leave one to the model")
        for term in terms:
            if isinstance(term, Interaction):
                continue
            name = self._find(term.column)
            if plain[name].levels:
                raise ValueError(
                    f"`terms` transforms `{name}`, which is a category: move it from "
                    "`categories` to `inputs`"
                )
            if self.variables[name] is not plain[name]:
                raise ValueError(f"`terms` transforms `{name}` twice: remove one")
            make = _TRANSFORMS[type(term)]
            self.variables[name] = make(term, name, columns.features.index(name))
        crossed = [
            [*map(self._find, term.columns)]
            for term in terms
            if isinstance(term, Interaction)
        ]
        self.interactions = [[self.variables[x] for x in names] for names in crossed]
        categories = {name: v for name, v in self.variables.items() if v.levels}
        numbers = {name: v for name, v in self.variables.items() if not v.levels}
        self._parts = [
            *numbers.values(),
            *map(_multiply, self.interactions),
            *categories.values(),
        ]
        ends = itertools.accumulate((len(v.features) for v in self._parts), initial=0)
        spans = itertools.starmap(range, itertools.pairwise(ends))
        names = *numbers, *map(":".join, crossed), *categories
        self.terms = dict(zip(names, spans, strict=True))
        features = tuple(name for part in self._parts for name in part.features)
        # Only a model without `terms` may have standardized columns, so the derived
        # features are then some of the table's own.
        if skipped and columns.shifts:
            columns = take_features(columns, [*map(columns.features.index, features)])
        self.columns = columns._replace(
            features=features,
            categories={name: v.levels for name, v in categories.items()},
        )

    def derive(self, x: Any) -> Any:
        """Converts rows of the table's features to rows of the derived ones."""
        vectors = [vector for part in self._parts for vector in part.compute(x)]
        return x.__array_namespace__().stack(vectors).T

    def adapt(self, sums: Sums) -> Sums:
        """Wraps a model of the derived features, so that it takes the table's rows."""
        derive, predict, measure = self.derive, sums.predict, sums.measure
        return sums._replace(
            statistics=lambda params, rows: sums.statistics(
                params, rows.with_features(derive(rows.x))
            ),
            predict=predict and (lambda params, x: predict(params, derive(x))),
            measure=measure
            and (
                lambda params, rows: measure(params, {**rows, "x": derive(rows["x"])})
            ),
        )

    def _find(self, name: str) -> str:
        matches = select_columns([name], list(self.variables))
        if len(matches) != 1:
            raise ValueError(
                f"`terms` names `{name}`, but the model's columns are "
                f"{name_columns(self.variables) or 'none'}: name one of them, or add "
                "it to `inputs` or `categories` and not to `unfitted`"
            )
        return matches[0]


def take_features(columns: Columns, indices: Sequence[int]) -> Columns:
    """Returns the columns with only some features, which split no category."""
    kept: dict[str, Any] = {
        key: values and tuple(values[i] for i in indices)
        for key, values in columns._asdict().items()
        if key in ("features", "shifts", "scales")
    }
    categories = {
        name: levels
        for name, levels in columns.categories.items()
        if levels and f"{name}={levels[0]}" in kept["features"]
    }
    return columns._replace(categories=categories, **kept)


def _list_variables(columns: Columns) -> dict[str, Variable]:
    def select(start: int, levels: tuple[str, ...] = ()) -> Variable:
        part = slice(start, start + (len(levels) or 1))
        return Variable(columns.features[part], lambda x: list(x.T[part]), levels)

    start = len(columns.features) - sum(map(len, columns.categories.values()))
    variables = {name: select(i) for i, name in enumerate(columns.features[:start])}
    for name, levels in columns.categories.items():
        if levels:
            variables[name] = select(start, levels)
        start += len(levels)
    return variables


def _multiply(variables: Sequence[Variable]) -> Variable:
    """Returns an interaction: all products of one feature from each variable."""

    def compute(x: Any) -> list[Any]:
        products = itertools.product(*(factor.compute(x) for factor in factors))
        return list(map(math.prod, products))

    factors = [variable.drop_reference() for variable in variables]
    check_unknowns(math.prod(len(factor.features) for factor in factors))
    names = itertools.product(*(factor.features for factor in factors))
    return Variable(list(map(":".join, names)), compute)


def _take_log(term: Log, name: str, index: int) -> Variable:
    return Variable(
        [f"log({name}{term.plus:+.15g})" if term.plus else f"log({name})"],
        lambda x: [x.__array_namespace__().log(x[:, index] + term.plus)],
    )


def _take_powers(term: Powers, name: str, index: int) -> Variable:
    def compute(x: Any) -> list[Any]:
        base = (x[:, index] - term.center) / term.per
        return [base**power for power in range(1, term.degree + 1)]

    name = f"({name}{-term.center:+.15g})" if term.center else name
    name = f"({name}/{term.per:.15g})" if term.per != 1 else name
    higher = (f"{name}^{power}" for power in range(2, term.degree + 1))
    return Variable([name, *higher], compute)


def _cut_bands(term: Bands, name: str, index: int) -> Variable:
    def compute(x: Any) -> list[Any]:
        values = x[:, index]
        # A file in single precision, Stata's default, has 0.699999988 for 0.7. That
        # very number counts as the edge. A whole number is left alone, since it may
        # well be meant as it stands.
        for edge in term.edges:
            if (narrow := float(np.float32(edge))) < edge and narrow % 1:
                values = x.__array_namespace__().where(values == narrow, edge, values)
        return [1.0 * ((low <= values) & (values < high)) for low, high in bands]

    def describe(low: float, high: float) -> str:
        if low == -math.inf:
            return f"under {high:.15g}"
        end = "or more" if high == math.inf else f"to under {high:.15g}"
        return f"{low:.15g} {end}"

    bands = list(itertools.pairwise([-math.inf, *term.edges, math.inf]))
    if term.reference is not None:
        bands.insert(0, bands.pop(bisect.bisect(term.edges, term.reference)))
    levels = tuple(itertools.starmap(describe, bands))
    return Variable([f"{name}={level}" for level in levels], compute, levels)


def _make_spline(term: Spline, name: str, index: int) -> Variable:
    *knots, penultimate, last = term.knots

    def compute(x: Any) -> list[Any]:
        # Dividing by the squared range of the knots gives the cube the same unit as the
        # column.
        def cube(knot: float) -> Any:
            return (x[:, index] - knot).clip(0) ** 3 / (last - knots[0]) ** 2

        # These two terms cancel the cubic and quadratic parts beyond the last knot, so
        # that the spline is linear there.
        near, far = (cube(k) / (last - penultimate) for k in (penultimate, last))
        bends = (cube(k) - near * (last - k) + far * (penultimate - k) for k in knots)
        return [x[:, index], *bends]

    names = [name + "'" * count for count in range(len(knots) + 1)]
    # A cubic B-spline spans four intervals between knots.
    ends = [-math.inf] * 2 + [*term.knots] + [math.inf] * 2
    return Variable(names, compute, supports=list(zip(ends, ends[4:], strict=False)))


_TRANSFORMS: dict[type, Callable[[Any, str, int], Variable]] = {
    Log: _take_log,
    Powers: _take_powers,
    Bands: _cut_bands,
    Spline: _make_spline,
}
