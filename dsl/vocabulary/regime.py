"""Looks up what a model's way of learning needs, as its row states it."""

from diamond.dsl.vocabulary.entries import BY_SUMS, Regime
from diamond.dsl.vocabulary.plugins import PluginSums
from diamond.dsl.vocabulary.tables import MODELS


def find_regime(model: object) -> Regime:
    """Returns the regime of a scheme's model. By default, it is gradient descent.

    Example:
        >>> from diamond.dsl.vocabulary import KMeans, Mlp
        >>> find_regime(KMeans()).precision, find_regime(Mlp()).precision
        ('fp64', None)
    """
    # A term outlives its row in `FAMILIES` if a later plugin takes its name.
    if isinstance(model, PluginSums):
        return BY_SUMS
    return next((row.regime for row in MODELS if isinstance(model, row.term)), Regime())
