"""Looks up what a model's way of learning needs, as its row states it."""

from diamond.dsl.vocabulary.base.entries import BY_SUMS, ModelEntry, Regime
from diamond.dsl.vocabulary.plugins import PluginSums
from diamond.dsl.vocabulary.registry import MODELS


def find_regime(model: object) -> Regime:
    """Returns the regime of a scheme's model. By default, it is gradient descent.

    Example:
        >>> from diamond.dsl.vocabulary import KMeans, Mlp
        >>> find_regime(KMeans()).precision, find_regime(Mlp()).precision
        ('fp64', None)
    """
    return find_model_entry(model).regime


def find_model_entry(model: object) -> ModelEntry:
    """Returns the row of a built-in model, or one with defaults for any other."""
    # A term outlives its row in `FAMILIES` if a later plugin takes its name.
    regime = BY_SUMS if isinstance(model, PluginSums) else Regime()
    rows = (row for row in MODELS if isinstance(model, row.term))
    return next(rows, None) or ModelEntry("", type(model), regime=regime)


def has_clusters(model: object) -> bool:
    """Returns whether a model's standard errors need the `group` of each row."""
    is_built_in = bool(find_model_entry(model).name)  # A plugin's words are its own.
    return is_built_in and getattr(model, "errors", None) == "clustered"
