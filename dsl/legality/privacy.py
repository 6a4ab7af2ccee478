"""Legality rules for differential privacy (`train.privacy`).

The guarantee holds only if an example affects the run through nothing but its clipped
gradient, to which noise is added. These rules reject each setting that opens another
way.

The module also counts the devices whose gradients are summed without compression or
delay. Only their sum is ever used, and their noise adds up in it, so each of them needs
to add only a share of the noise.
"""

import math
from collections.abc import Iterator

from diamond.dsl.legality import fixes
from diamond.dsl.legality.finding import Finding, Fix, SchemePath
from diamond.dsl.legality.timeline import (
    iter_own_codecs,
    iter_phases,
    list_block_phases,
)
from diamond.dsl.vocabulary.centralization import AllReduce, ParameterServer
from diamond.dsl.vocabulary.compression import NoCompression
from diamond.dsl.vocabulary.consistency import ByLoss, Local, Synchronous
from diamond.dsl.vocabulary.data import Table, Text
from diamond.dsl.vocabulary.losses import CrossEntropy
from diamond.dsl.vocabulary.models import ResNet
from diamond.dsl.vocabulary.parallelism import Ensemble, Expert, Population, Rows, Zero
from diamond.dsl.vocabulary.queries.roles import (
    find_person_column,
    find_site_axis,
    find_zero_codec_axis,
    list_zero_axes,
)
from diamond.dsl.vocabulary.redundancy import Coded
from diamond.dsl.vocabulary.registry import term_name
from diamond.dsl.vocabulary.scheme import Scheme

# A conflict has the path of the offending setting, its name with the reason, and
# advice or fixes.
Conflict = tuple[SchemePath, str, str | tuple[Fix, ...]]
_STRATEGY_REASONS: dict[type, str] = {
    Expert: "examples compete for the experts, so one affects the others",
    Rows: "the rows that a step touches show its examples",
    Ensemble: "each member would spend the budget again",
    Population: "each member would spend the budget again",
}


def check_privacy(scheme: Scheme) -> Iterator[Finding]:
    """Rejects each setting through which examples would affect a run without noise."""
    if scheme.train.privacy is None:
        return
    for conflicts in (_iter_leaks, _iter_unbuilt):
        for conflict in conflicts(scheme):
            yield report_privacy_conflict(
                conflict, is_unbuilt=conflicts is _iter_unbuilt
            )


def report_privacy_conflict(conflict: Conflict, *, is_unbuilt: bool) -> Finding:
    """Returns the error about a setting that a private run cannot have."""
    path, reason, advice = conflict
    return Finding(
        "D210",
        f"`privacy` cannot be combined with {reason}",
        path,
        help=advice if isinstance(advice, str) else None,
        fixes=() if isinstance(advice, str) else advice,
        labels=((("train", "privacy"), "the promise"),),
        is_unbuilt=is_unbuilt,
    )


def _iter_leaks(scheme: Scheme) -> Iterator[Conflict]:
    privacy = scheme.train.privacy
    assert privacy is not None
    if privacy.unit == "person" and not find_person_column(scheme):
        reason = "`unit = person` for this data: nothing says whose row each is"
        advice = "use `data table`, with the column of the persons' IDs as `group`"
        yield ("train", "privacy", "unit"), reason, advice
    held_out = getattr(scheme.data, "held_out", None)
    if privacy.metrics == "noisy" and not isinstance(held_out, int | float):
        reason = "`metrics = noisy` for this data: a held-out row may be trained on too"
        advice = "use built-in data, with a fraction as `held_out`"
        yield ("train", "privacy", "metrics"), reason, advice
    if getattr(scheme.model, "norm", None) == "batchnorm":
        reason = "`batchnorm`: its statistics mix the examples, and have no noise"
        other = "layernorm" if isinstance(scheme.model, ResNet) else "none"
        yield ("model", "norm"), reason, f"set `norm = {other}`"
    if isinstance(table := scheme.data, Table):
        if table.scale == "standard":
            reason = "`scale = standard`: the columns' means would have no noise"
            yield ("data", "scale"), reason, "use `limits`, with ranges in `known`"
        if table.missing == "mean":
            reason = "`missing = mean`: the columns' means would have no noise"
            yield ("data", "missing"), reason, "use `missing = drop`"
        if table.weight is not None:
            reason = "`weight`: every weight is divided by the mean of all"
            yield ("data", "weight"), reason, "remove it"
    if (
        isinstance(text := scheme.data, Text)
        and text.separator is not None
        and not text.split_files
    ):
        reason = "this `separator`: one file that has it would change all attention"
        yield ("data", "separator"), reason, "set `split_files = true`"
    loss = scheme.train.loss
    if isinstance(loss, CrossEntropy) and loss.weights == "balanced":
        reason = "`weights = balanced`: the counts of classes would have no noise"
        yield ("train", "loss"), reason, "list weights that you know without the data"
    for phase, rule in iter_phases(scheme, Local):
        if isinstance(rule.adaptive, ByLoss):
            reason = "`by_loss`: a private run has no training loss"
            yield (*phase.path, "adaptive"), reason, "use `by_rate`"
    for path, codec in iter_own_codecs(scheme):
        reason = (
            f"`{term_name(codec)}`: the promise is not checked for a plugin's codec"
        )
        yield path, reason, "use a built-in codec, such as `int8`"
    for block in scheme.replicas:
        if isinstance(block.redundancy, Coded):
            reason = "`coded`: several replicas would have the same secret sample"
            yield ("replicas", block.axis, "redundancy"), reason, "remove it"
    for clause in scheme.parallelism:
        if why := _STRATEGY_REASONS.get(type(clause.strategy)):
            reason = f"`{term_name(clause.strategy)}`: {why}"
            yield (
                ("parallelism", clause.axis),
                reason,
                fixes.replace_strategy(scheme, clause.axis),
            )


def _iter_unbuilt(scheme: Scheme) -> Iterator[Conflict]:
    why = "a device needs an example's whole gradient to clip it"
    for clause in scheme.parallelism:
        if not isinstance(clause.strategy, (Zero, *_STRATEGY_REASONS)):
            reason = f"`{term_name(clause.strategy)}`: {why}"
            yield (
                ("parallelism", clause.axis),
                reason,
                fixes.replace_strategy(scheme, clause.axis),
            )
    if scheme.train.skip_spikes is not None:
        reason = "`skip_spikes`: the norm of a private gradient is mostly its noise"
        yield ("train", "skip_spikes"), reason, "remove it"


def count_group_devices(scheme: Scheme, *, has_sites: bool) -> int:
    """Returns how many devices sum their gradients before anything else reads them.

    These devices can divide the noise among themselves, since only their sum is used.
    The group grows from the innermost mesh axis outwards. It ends before an axis with a
    codec or a delay, or one that connects sites. Along such an axis, what one member
    sends is seen by itself, so it must already carry the full noise.

    Example:
        >>> from diamond.dsl.vocabulary import Axis, Int8, Replicas
        >>> mesh = Axis("host", 2), Axis("chip", 4)
        >>> replicas = Replicas("host", compression=Int8()), Replicas("chip")
        >>> scheme = Scheme("a", mesh=mesh, replicas=replicas)
        >>> count_group_devices(scheme, has_sites=False)
        4
    """
    codec_axis = find_zero_codec_axis(scheme)
    exact = {axis.name for axis in list_zero_axes(scheme) if axis != codec_axis}
    for block in scheme.replicas:
        terms = (phase.term for phase in list_block_phases(block))
        if block.redundancy is None and all(map(_is_exact, terms)):
            exact.add(block.axis)
    if has_sites and (site_axis := find_site_axis(scheme)):
        exact.discard(site_axis.name)
    sizes = []
    for axis in reversed(scheme.mesh):
        if axis.name not in exact and axis.size > 1:
            break
        sizes.append(axis.size)
    return math.prod(sizes)


def _is_exact(term: object) -> bool:
    """Returns whether a term of a `replicas` block leaves gradients an exact sum.

    A term that is not listed here counts as inexact, which errs towards more noise.
    """
    if isinstance(term, AllReduce):
        return term == AllReduce(algorithm=term.algorithm)
    if isinstance(term, ParameterServer):
        return not term.backup
    return isinstance(term, Synchronous | NoCompression)
