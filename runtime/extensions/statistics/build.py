"""Builds a scheme's statistical model, such as a regression, for its data's columns.

A scheme is the user's declaration of a run. Its `model` names either a built-in model
from `MODELS` or an algorithm that the user has defined with `sums`. `make_sums` is the
entry point for a run.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.plugins import PluginSums
from diamond.dsl.vocabulary.registry import term_name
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
    get_description,
)
from diamond.runtime.core.tasks.sums_contract import (
    Arrays,
    Columns,
    Rows,
    Sums,
    SumsFactory,
)
from diamond.runtime.extensions.statistics.joined import join_sums
from diamond.runtime.extensions.statistics.models.components import components
from diamond.runtime.extensions.statistics.models.describe import describe
from diamond.runtime.extensions.statistics.models.factors import factors
from diamond.runtime.extensions.statistics.models.kaplan_meier import kaplan_meier
from diamond.runtime.extensions.statistics.models.kmeans import kmeans
from diamond.runtime.extensions.statistics.regressions.cox import cox
from diamond.runtime.extensions.statistics.regressions.crude import fit_crude
from diamond.runtime.extensions.statistics.regressions.design import Design
from diamond.runtime.extensions.statistics.regressions.regression import regression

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
            by more than `train.tolerance`, plus that tolerance times the parameter's
            own magnitude.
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


def _make_built_in(
    model: Any,
    columns: Columns,
    tolerance: float,
    unfitted: tuple[str, ...],
) -> Sums:
    """Builds a built-in model, with any transforms of its features.

    The model's setting `terms` lists the transforms, such as logarithms and splines.
    A regression leaves out the `unfitted` columns, which are only described.
    """
    make: Any = MODELS[type(model)]
    if isinstance(model, KaplanMeier):
        return kaplan_meier(model, columns, tolerance, unfitted)
    if not isinstance(model, Regression):
        return MODELS[type(model)](model, columns, tolerance)
    design = Design(model.terms, columns, unfitted)
    is_derived = bool(model.terms or unfitted)
    fitted = design.columns if is_derived else columns
    main: Sums = make(model, fitted, tolerance, terms=design.terms)
    if model.crude and design.variables:
        # These settings ask for a closing pass whose results a crude fit does not show.
        unwanted: Any = {"auroc": False, "proportionality": None}
        alone = replace(
            model, **{k: x for k, x in unwanted.items() if hasattr(model, k)}
        )
        crude = fit_crude(design, lambda own: make(alone, own, tolerance))
        main = join_sums(main, "crude", crude)
    return design.adapt(main) if is_derived else main


def make_sums(scheme: Scheme, columns: Columns) -> Sums:
    """Builds a scheme's model, or raises `ValueError` if it does not suit the data."""
    model, tolerance = scheme.model, scheme.train.tolerance
    if not isinstance(model, PluginSums):
        unfitted = get_description(model).unfitted
        main = _make_built_in(model, columns, tolerance, unfitted)
        for part in get_also(model):
            other = _make_built_in(part, columns, tolerance, unfitted)
            main = join_sums(main, term_name(part), other)
        return main
    algorithm = model.make_sums(columns)
    if not isinstance(algorithm, Sums):
        raise ValueError("a model that takes `columns` must return `diamond.sums(...)`")

    def has_settled(before: Arrays, after: Arrays) -> bool:
        return all(
            np.allclose(after[k], x, tolerance, tolerance) for k, x in before.items()
        )

    # This is None if the user gave `diamond.sums` no `done` function.
    done: Any = algorithm.done
    return algorithm._replace(done=done or has_settled)
