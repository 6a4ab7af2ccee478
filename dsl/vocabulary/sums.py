"""The models that learn by sums: further choices for the `model` block.

    model logistic { l2 = 1.0 }

A step of such a model is one pass over all rows, which maps them to statistics, and one
all-reduce, which adds these up. So the result does not depend on how the rows are split
among sites. The models are in `runtime/sums/`.
"""

from typing import Any

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import Term, arg
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.plugins import PluginSums
from diamond.dsl.vocabulary.transforms import Transform


def _l2_arg() -> Any:
    """Declares the penalty of a regression."""
    return arg(
        "penalty on the squared coefficients, not the intercept, beside the loss "
        "summed over all rows",
        default=0.0,
        minimum=0.0,
    )


def _intercept_arg() -> Any:
    """Declares whether a regression has a constant term."""
    return arg("whether the model has an intercept", default=True)


def _errors_arg() -> Any:
    """Declares the kind of a regression's standard errors."""
    return arg(
        "standard errors that trust the model, allow any variance, or allow any "
        "correlation within each `group` of the table",
        default="classical",
        choices=("classical", "robust", "clustered"),
    )


def _terms_arg() -> Any:
    """Declares the derived columns of a regression."""
    return arg(
        "transforms of columns, and interactions", default=(), family="transform"
    )


def _also_arg() -> Any:
    """Declares the summaries that share the passes of a regression."""
    return arg("further tables of the same rows", default=(), family="summary")


def _by_arg() -> Any:
    """Declares the column whose levels are the groups of a summary."""
    return arg(
        "the category or target whose levels are the groups",
        default=None,
        allows_bare_name=True,
    )


@record
class Describe(Term):
    """Counts, shares, means and standard deviations: a paper's first table."""

    by: str | None = _by_arg()


@record
class KaplanMeier(Term):
    """Survival curves on a grid of times, with medians and the log-rank test."""

    every: float = arg("step of the grid, in the target's unit", exclusive_minimum=0.0)
    until: float = arg("end of the grid", exclusive_minimum=0.0)
    by: str | None = _by_arg()


@record
class Linear(Term):
    """Least squares, or ridge regression with scikit-learn's `alpha = l2`."""

    l2: float = _l2_arg()
    intercept: bool = _intercept_arg()
    errors: str = _errors_arg()
    terms: tuple[Transform, ...] = _terms_arg()
    also: tuple[Describe | KaplanMeier, ...] = _also_arg()


@record
class Logistic(Term):
    """Logistic regression of two or more classes, with scikit-learn's `C = 1 / l2`."""

    l2: float = _l2_arg()
    intercept: bool = _intercept_arg()
    errors: str = _errors_arg()
    terms: tuple[Transform, ...] = _terms_arg()
    baseline: str | float | bool | None = arg(
        "the class with which the others are compared",
        default=None,
        allows_bare_name=True,
    )
    firth: bool = arg(
        "Firth's correction, which is finite also for separated classes", default=False
    )
    auroc: bool = arg(
        "take a further pass for the area under the ROC curve of the fitted rows",
        default=False,
    )
    also: tuple[Describe | KaplanMeier, ...] = _also_arg()


@record
class Poisson(Term):
    """Poisson regression of counts, or of rates if the table has an `exposure`."""

    l2: float = _l2_arg()
    intercept: bool = _intercept_arg()
    errors: str = _errors_arg()
    terms: tuple[Transform, ...] = _terms_arg()
    also: tuple[Describe | KaplanMeier, ...] = _also_arg()


@record
class Cox(Term):
    """Cox regression of the time to an `event`, stratified by site."""

    errors: str = _errors_arg()
    terms: tuple[Transform, ...] = _terms_arg()
    also: tuple[Describe | KaplanMeier, ...] = _also_arg()


@record
class KMeans(Term):
    """k-means clustering by Lloyd's algorithm."""

    clusters: int = arg("number of clusters", default=8, minimum=1)


@record
class Components(Term):
    """Principal component analysis."""

    rank: int = arg("number of components", default=2, minimum=1)


@record
class Factors(Term):
    """Factorizes the ratings of two `categories` by alternating least squares."""

    rank: int = arg("length of each factor", default=10, minimum=1)
    l2: float = arg(
        "penalty on a squared factor, for each of its ratings",
        default=0.1,
        exclusive_minimum=0.0,
    )


Regression = Linear | Logistic | Poisson | Cox
SumsModel = (
    Regression | Describe | KaplanMeier | KMeans | Components | Factors | PluginSums
)


def get_terms(model: object) -> tuple[Transform, ...]:
    """Returns the `terms` of a regression, and none for any other model."""
    return model.terms if isinstance(model, Regression) else ()


def get_also(model: object) -> tuple[Describe | KaplanMeier, ...]:
    """Returns the `also` of a regression, and none for any other model."""
    return model.also if isinstance(model, Regression) else ()


def has_classes(model: object, data: object) -> bool:
    """Returns whether a model that learns by sums takes its targets as classes."""
    if not isinstance(model, Describe | PluginSums) or not isinstance(data, Table):
        return isinstance(model, Logistic)
    if isinstance(model, Describe) and data.target:
        is_grouped = (model.by or "").casefold() == data.target.casefold()
        if is_grouped or (data.event_class is not None and not data.event):
            return True
    return data.target_type == "names"


def learns_by_sums(model: object) -> bool:
    """Returns whether a scheme's model learns by sums, and not by gradient descent."""
    return isinstance(model, SumsModel)
