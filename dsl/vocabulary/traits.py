"""Groups of terms with a common property, derived from the tables."""

from typing import Final

from diamond.dsl.vocabulary import centralization, compression, consistency
from diamond.dsl.vocabulary.losses import (
    BinaryCrossEntropy,
    Huber,
    Loss,
    MeanSquaredError,
)
from diamond.dsl.vocabulary.tables import COMPRESSION, CONSISTENCY, term_name

Terms = tuple[type, ...]
GRADIENT_RULES: Final[Terms] = tuple(
    row.term for row in CONSISTENCY if row.exchanges == "gradients"
)
LOOSE_RULES: Final[Terms] = tuple(row.term for row in CONSISTENCY if row.is_loose)
VERSIONED_RULES: Final[Terms] = tuple(r.term for r in CONSISTENCY if r.has_versions)
# Loose rules under which the copies never become equal again, unlike `local`.
DIVERGING_RULES: Final[Terms] = tuple(
    rule for rule in LOOSE_RULES if rule is not consistency.Local
)

BLOCKWISE_CODECS: Final[Terms] = tuple(
    row.term for row in COMPRESSION if row.is_blockwise
)
VECTOR_CODECS: Final[Terms] = tuple(
    row.term for row in COMPRESSION if row.encodes_vectors
)
ADDITIVE_CODECS: Final[Terms] = tuple(
    row.term for row in COMPRESSION if row.is_additive
)
SHARED_STATE_CODECS: Final[Terms] = tuple(r.term for r in COMPRESSION if r.shares_state)
GOSSIP_CODECS: Final[Terms] = (
    compression.NoCompression,
    *(row.term for row in COMPRESSION if row.is_blockwise and not row.needs_feedback),
)
GRADIENT_ONLY_CODECS: Final[Terms] = tuple(
    row.term for row in COMPRESSION if row.gradients_only
)

# The rules that support each way to combine contributions.
SERVER_RULES: Final[Terms] = tuple(r for r in GRADIENT_RULES if r not in LOOSE_RULES)
GOSSIP_RULES: Final[Terms] = (consistency.Synchronous, consistency.Local)
ADASUM_RULES: Final[Terms] = (consistency.Synchronous, consistency.Local)
MAJORITY_RULES: Final[Terms] = (consistency.Synchronous,)


def exchanges_gradients(center: object, rule: object) -> bool:
    """Whether an axis exchanges gradients, not parameters.

    Example:
        >>> exchanges_gradients(centralization.AllReduce(), consistency.Synchronous())
        True
        >>> exchanges_gradients(centralization.Gossip(), consistency.Synchronous())
        False
    """
    return isinstance(rule, GRADIENT_RULES) and not isinstance(
        center, centralization.Gossip
    )


def is_loose(center: object, rule: object) -> bool:
    """Whether the copies over an axis may differ between steps."""
    return isinstance(center, centralization.Gossip) or isinstance(rule, LOOSE_RULES)


def is_streaming(rule: object) -> bool:
    """Whether a rule uses fragments, a delay or partial merging."""
    if not isinstance(rule, consistency.Local):
        return False
    return rule.fragments > 1 or rule.delay > 0 or rule.merge > 0


def exchange_period(center: object, rule: object) -> int | None:
    """Returns the steps between two exchanges of parameters; None without exchanges."""
    if isinstance(rule, consistency.Consistency) and type(rule) not in GRADIENT_RULES:
        return int(getattr(rule, "every", 1))
    return 1 if isinstance(center, centralization.Gossip) else None


def exchange_kind(center: object, rule: object) -> str:
    """Returns the name for how an axis exchanges: its rule, or `gossip`."""
    return term_name(center if isinstance(center, centralization.Gossip) else rule)


def is_power_of_two(number: int) -> bool:
    """Whether a number is 1, 2, 4, 8 and so on.

    Example:
        >>> [number for number in range(1, 9) if is_power_of_two(number)]
        [1, 2, 4, 8]
    """
    return number & (number - 1) == 0


def has_numeric_targets(loss: Loss) -> bool:
    """Whether a loss compares each output with a number, instead of classes.

    Example:
        >>> from diamond.dsl.vocabulary import CrossEntropy
        >>> has_numeric_targets(Huber()), has_numeric_targets(CrossEntropy())
        (True, False)
    """
    return isinstance(loss, BinaryCrossEntropy | MeanSquaredError | Huber)
