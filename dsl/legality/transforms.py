"""Legality rules for a regression's `terms`, such as splines and interactions."""

import itertools
from collections.abc import Iterator, Sequence

from diamond.dsl.legality.finding import Finding
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.sums import get_terms
from diamond.dsl.vocabulary.transforms import Bands, Interaction, Spline


def check_terms(scheme: Scheme) -> Iterator[Finding]:
    """Rejects terms that are malformed, or that a setting of the data would distort."""
    for message, advice in _iter_faults(scheme):
        yield Finding("D179", message, ("model", "terms"), help=advice)


def _iter_faults(scheme: Scheme) -> Iterator[tuple[str, str]]:
    terms = get_terms(scheme.model)
    if terms and getattr(scheme.data, "scale", None) == "standard":
        yield "`terms` take columns in their own units", "remove `scale = standard`"
    for term in terms:
        match term:
            case Bands() if not _rise(term.edges, 1):
                message = f"the bands of `{term.column}` need `edges` that rise"
                yield message, "write them as in `edges = [50, 65]`"
            case Bands() if getattr(scheme.data, "missing", None) == "mean":
                message = f"a missing `{term.column}` would count in the mean's band"
                yield message, "set `missing = drop`"
            case Spline() if not _rise(term.knots, 3):
                message = f"the spline of `{term.column}` needs three `knots` that rise"
                yield message, "write them as in `knots = [20, 25, 35]`"
            case Interaction() if len(set(term.columns)) < max(len(term.columns), 2):
                message = "an interaction needs two or more different `columns`"
                yield message, "name each once, and use `powers` for a square"


def _rise(values: Sequence[float], min_count: int) -> bool:
    """Returns whether there are at least `min_count` values, strictly increasing."""
    pairs = itertools.pairwise(values)
    return len(values) >= min_count and all(low < high for low, high in pairs)
