"""Looks up a model's *regime*: gradient descent, or fitting from summed statistics.

Neural networks learn by gradient descent on batches. Statistical models, such as
regressions, learn from sums over all rows, in fp64 on the CPU. A built-in model's row
in `dsl/vocabulary/registry.py` states its regime.
"""

from diamond.dsl.vocabulary.base.entries import BY_SUMS, ModelEntry, Regime
from diamond.dsl.vocabulary.plugins import PluginSums
from diamond.dsl.vocabulary.queries.roles import is_masked
from diamond.dsl.vocabulary.registry import MODELS
from diamond.dsl.vocabulary.scheme import Scheme


def find_regime(model: object) -> Regime:
    """Returns the regime of a scheme's model. By default, it is gradient descent.

    Example:
        >>> from diamond.dsl.vocabulary import KMeans, Mlp
        >>> find_regime(KMeans()).precision, find_regime(Mlp()).precision
        ('fp64', None)
    """
    return find_model_entry(model).regime


def find_model_entry(model: object) -> ModelEntry:
    """Returns a built-in model's row in the registry, or a default row for others."""
    # A plugin's model is recognized by its class, since it loses its row in the
    # registry if a later plugin takes the same name.
    regime = BY_SUMS if isinstance(model, PluginSums) else Regime()
    rows = (row for row in MODELS if isinstance(model, row.term))
    return next(rows, None) or ModelEntry("", type(model), regime=regime)


def has_clusters(model: object) -> bool:
    """Returns whether a model has clustered standard errors.

    Such errors allow for correlation among rows that belong together, such as the
    visits of one patient. The table's `group` names the column that identifies those
    rows.
    """
    # A plugin's model may use the name `errors` for something else.
    is_built_in = bool(find_model_entry(model).name)
    return is_built_in and getattr(model, "errors", None) == "clustered"


def may_log_norm(scheme: Scheme, has_policy: bool) -> bool:
    """Returns whether the norm of a site's gradients may leave it, for the log."""
    # These settings limit what leaves a site, and none allows for a gradient's norm.
    is_confidential = has_policy or scheme.train.privacy or is_masked(scheme)
    return find_regime(scheme.model).has_gradients and not is_confidential
