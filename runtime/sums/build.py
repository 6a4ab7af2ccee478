"""Builds the model that a scheme fits by sums, and binds it to the data.

A scheme is the user's declaration of a run. Its `model` names either a built-in model
from `MODELS` or an algorithm that the user has defined with `sums`. `make_passes` is
the entry point for a run.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from diamond.dsl import plugins
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.plugins import PluginSums
from diamond.dsl.vocabulary.sums import (
    Components,
    Cox,
    Describe,
    Factors,
    KaplanMeier,
    KMeans,
    Linear,
    Logistic,
    Poisson,
    Regression,
    get_also,
    get_terms,
)
from diamond.dsl.vocabulary.tables import find_term, term_name
from diamond.runtime.data import Dataset
from diamond.runtime.data.dataset import LogFn
from diamond.runtime.data.user_datasets import count_held_out
from diamond.runtime.sums.columns import describe_columns
from diamond.runtime.sums.components import components
from diamond.runtime.sums.contract import Arrays, Columns, Rows, Sums, SumsFactory
from diamond.runtime.sums.cox import cox
from diamond.runtime.sums.describe import describe
from diamond.runtime.sums.design import Design
from diamond.runtime.sums.factors import factors
from diamond.runtime.sums.joined import join_sums
from diamond.runtime.sums.kaplan_meier import kaplan_meier
from diamond.runtime.sums.kmeans import kmeans
from diamond.runtime.sums.passes import Passes
from diamond.runtime.sums.regression import regression

MODELS: dict[type, SumsFactory] = {
    Linear: regression,
    Logistic: regression,
    Poisson: regression,
    Cox: cox,
    Describe: describe,
    KaplanMeier: kaplan_meier,
    KMeans: kmeans,
    Components: components,
    Factors: factors,
}


def sums(
    statistics: Callable[[Arrays, Rows], Mapping[str, Any]],
    update: Callable[[Arrays, Arrays], Mapping[str, Any]],
    *,
    init: Mapping[str, Any] | Callable[[int], Mapping[str, Any]],
    done: Callable[[Arrays, Arrays], bool] | None = None,
    **optional: Any,
) -> Sums:
    """Defines an algorithm that maps rows to statistics, adds them up, and updates.

    Pass the result to `diamond.run` as `model`, or return it from a `@diamond.model`.
    The functions get NumPy arrays in flat dicts, and must not modify them.

    Args:
        statistics: `(params, rows) -> sums` over a chunk of rows, which has `rows.x`,
            `rows.y` and `rows.weights`. Several threads call it. A sum named `loss` is
            logged.
        update: `(params, totals) -> params`, given the sums over all rows of all sites.
        init: The first parameters, or a function from the seed to them.
        done: `(before, after) -> bool`, which gets the parameters around an update and
            says whether the run ends. By default, it ends when no parameter has changed
            by more than `train.tolerance`, relative to 1 or to its size.
        **optional: `predict`, `measure`, `max_passes` and the rest of `Sums`.

    Example:
        >>> import diamond, tempfile
        >>> mean = diamond.sums(
        ...     lambda params, rows: {"x": rows.x.sum(0), "count": len(rows.x)},
        ...     lambda params, totals: {"mean": totals["x"] / totals["count"]},
        ...     init={"mean": np.zeros(64)},
        ... )
        >>> scheme = diamond.Scheme("mean", data=diamond.Digits(held_out=0))
        >>> result = diamond.run(
        ...     scheme, tempfile.mkdtemp(), model=mean
        ... )  # doctest: +SKIP
        >>> result.load_model()["mean"].shape  # doctest: +SKIP
        (64,)
    """
    start: Any = init if callable(init) else lambda seed: init
    functions: Any = statistics, update, done
    return Sums(start, *functions, **optional)


def name_user_sums(scheme: Scheme, algorithm: Sums) -> Scheme:
    """Returns the scheme with a model `sums` that stands for the user's algorithm."""

    def sums(columns: Columns) -> Sums:
        return algorithm

    plugins.model(sums)
    entry = find_term("sums", "model")
    assert entry is not None
    return replace(scheme, model=entry.term())


def _make_built_in(model: Any, columns: Columns, tolerance: float) -> Sums:
    """Builds a built-in model, on derived features if the model has `terms`."""
    make = MODELS[type(model)]
    if not (terms := get_terms(model)):
        return make(model, columns, tolerance)
    design = Design(terms, columns)
    return design.adapt(make(model, design.columns, tolerance))


def make_sums(scheme: Scheme, columns: Columns) -> Sums:
    """Builds a scheme's model, or raises `ValueError` if it does not suit the data."""
    model, tolerance = scheme.model, scheme.train.tolerance
    if not isinstance(model, PluginSums):
        main = _make_built_in(model, columns, tolerance)
        for part in get_also(model):
            other = _make_built_in(part, columns, tolerance)
            main = join_sums(main, term_name(part), other)
        return main
    algorithm = model.make_sums(columns)
    if not isinstance(algorithm, Sums):
        raise ValueError("a model that takes `columns` must return `diamond.sums(...)`")

    def has_settled(before: Arrays, after: Arrays) -> bool:
        return all(
            np.allclose(after[k], x, tolerance, tolerance) for k, x in before.items()
        )

    done: Any = algorithm.done  # `sums` leaves it None by default.
    return algorithm._replace(done=done or has_settled)


def make_passes(scheme: Scheme, data: Dataset, note: LogFn) -> tuple[Scheme, Passes]:
    """Binds a scheme's model to its data, and caps the steps at the model's bound.

    A step is one pass over the rows. The returned scheme has no more steps than the
    model's `max_passes`. `note` receives warnings for the user.
    """
    columns = describe_columns(scheme, data)
    if isinstance(scheme.model, Logistic) and not columns.classes:
        raise ValueError("`logistic` needs targets that are the indices of classes")
    num_devices = math.prod(axis.size for axis in scheme.mesh)
    model, seed = make_sums(scheme, columns), scheme.train.seed
    takes_views = isinstance(scheme.model, Regression)
    passes = Passes(model, columns, data, num_devices, seed, takes_views)
    if model.measure is None and count_held_out(data):
        note(
            "warning: this model neither fits nor scores held-out rows: set "
            "`held_out = 0.0`"
        )
    steps = min(scheme.train.steps, model.max_passes or scheme.train.steps)
    return replace(scheme, train=replace(scheme.train, steps=steps)), passes
