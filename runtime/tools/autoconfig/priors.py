"""Predicts how many extra steps an exchange needs to converge, without training.

A *penalty* is the steps that a scheme needs to reach a loss, over those of synchronous,
uncompressed training with the same optimizer. `priors_table` has it for two tiny tasks.
This module carries it over to a scheme's model, members and optimizer, with a spread
that grows with the distance. `published.py` decides whether the result holds at the
size of a run. Neither imports JAX.
"""

import math
import statistics
from collections.abc import Iterator
from functools import cache
from typing import Any, NamedTuple

from diamond.dsl.vocabulary import (
    AllReduce,
    Chats,
    Even,
    Local,
    NoCompression,
    ParameterServer,
    Pipeline,
    PowerSgd,
    Replicas,
    Scheme,
    Text,
    Transformer,
    Zero,
)
from diamond.dsl.vocabulary.phases import DataLength
from diamond.dsl.vocabulary.plugins import PluginCodec
from diamond.dsl.vocabulary.queries.roles import (
    find_zero_codec_axis,
    get_partition,
    iter_strategies,
)
from diamond.runtime.tools.autoconfig.pipelines import iter_excesses
from diamond.runtime.tools.autoconfig.priors_table import (
    LEAST_EXCESS,
    MAX_RATIO,
    MEMBERS,
    Estimate,
    Table,
    interpolate,
    read_trials,
)

PERIODS = (2, 4, 8, 16, 32, 64, 128, 256, 512)
# DiLoCo is tried around the periods with which large runs were published.
DILOCO_PERIODS = (16, 30, 60, 100, 200)
# The spread, as a share of the excess: from one task to another, and for each doubt.
TRANSFER, TRANSFER_PER_DOUBT = 0.5, 0.15
# The spread of an excess near zero: that of the seeds, and for each doubt.
NOISE, NOISE_PER_DOUBT = 0.03, 0.02
# In a run of fewer rounds, much depends on where the last one falls.
FEW_ROUNDS = 4
# The transformer of the trials has this width.
TRIAL_WIDTH = 32
# The cost of a rank was checked up to this width. It is not extrapolated, since
# `plan --write` lengthens a run by the penalty.
MAX_CHECKED_WIDTH = 128


class Penalty(NamedTuple):
    """Steps to the loss of synchronous training, over the steps that it takes.

    Attributes:
        factor: The value to plan with.
        low: The least that is plausible.
        high: The most that is plausible.
        basis: Where the figures come from, in a few words.
        caution: A guess at what `factor` leaves out. It multiplies time and money in
            the ranking, or the lossiest exchange would win, but lengthens no run.
        is_known: Whether `factor` covers all that may cost steps.
    """

    factor: float
    low: float
    high: float
    basis: str
    caution: float = 1.0
    is_known: bool = True


EXACT = Penalty(1.0, 1.0, 1.0, "exact")


def list_exchanges() -> list[tuple[str, str]]:
    """Returns the `(consistency, compression)` to choose from, the exact one first."""
    quantizers = ("none", "int8", "int4")
    gradient_codecs = (*quantizers, "cast", "powersgd(rank = 4)", "topk(density = 1 %)")
    exchanges = [("synchronous", codec) for codec in gradient_codecs]
    exchanges += [("pipelined(delay = 1)", codec) for codec in quantizers]
    for every in PERIODS:
        waited, delay = f"local(every = {every})", f"delay = {every - 1}"
        overlapped = f"local(every = {every}, {delay}, progress = keep)"
        exchanges += [(r, codec) for r in (waited, overlapped) for codec in quantizers]
        # The presets `sparseloco` and `sparse_overlap`.
        exchanges += [
            (waited, "tile_topk(density = 3.125 %, bits = 2, decay = 0.95)"),
            (
                f"local(every = {every}, outer = nesterov(lr = 0.8, momentum = 0), "
                f"{delay}, progress = keep, unsent = keep)",
                "tile_topk(density = 1.5625 %, bits = 1, feedback = false)",
            ),
        ]
    for every in DILOCO_PERIODS:
        diloco = f"local(every = {every}, outer = nesterov(lr = 0.7, momentum = 0.9))"
        exchanges += [(diloco, codec) for codec in quantizers]
    return exchanges


def estimate_penalty(scheme: Scheme) -> Penalty:
    """Returns the penalty of all of a legal scheme's exchanges and codecs together.

    A topology, rule or codec like which nothing was measured counts as free, so that
    the others can still be compared. It only raises the upper limit.

    Example:
        >>> estimate_penalty(Scheme("alone")).factor
        1.0
    """
    penalty = add_width_penalty(scheme, _estimate_exchanges(scheme))
    return add_pipeline_penalty(scheme, penalty)


def add_width_penalty(scheme: Scheme, penalty: Penalty) -> Penalty:
    """Carries a penalty that was found at `TRIAL_WIDTH` over to a wider transformer.

    Bits and densities keep the same share of a gradient at any width, but the rank of
    `powersgd` does not. So rank 4 at four times the width counts as rank 1 did. An MLP
    on the digits shows no such loss. Adapters are left out too, since their matrices
    have one short side at any width.
    """
    model = scheme.model
    if not isinstance(model, Transformer) or scheme.train.adapt is not None:
        return penalty
    width = min(model.width, MAX_CHECKED_WIDTH)
    table, excess = _make_table("text"), 0.0
    for _, block in iter_lossy_exchanges(scheme):
        if isinstance(block.compression, PowerSgd):
            narrow, wide = (
                table.estimate_codec(block.compression, block.consistency, scale)
                for scale in (1.0, TRIAL_WIDTH / width)
            )
            if narrow is not None and wide is not None:
                excess += wide.excess - narrow.excess
    if excess <= 0:
        return penalty
    basis = f"{penalty.basis}; the rank's cost is estimated for a width of {width}"
    if width < model.width:
        basis += f", though the model has {model.width:,}"
    # Large models may need less than a proportional rank, so the lower limit stays.
    return Penalty(
        penalty.factor * math.exp(excess),
        penalty.low,
        penalty.high * math.exp(excess * (1 + TRANSFER)),
        basis,
    )


def add_pipeline_penalty(scheme: Scheme, penalty: Penalty) -> Penalty:
    """Multiplies the penalty of a scheme's exchanges by that of a pipeline's codec."""
    for excess in iter_excesses(scheme):
        basis = "from the error of a pretrained model's gradient"
        pipelines = iter_strategies(scheme, Pipeline)
        if any(isinstance(x.compression, PluginCodec) for _, x in pipelines):
            basis = "a guess, since nothing is known of a plugin's error"
        if penalty != EXACT:
            basis = f"{penalty.basis}; for the pipeline's codec, {basis}"
        # Training may not notice the error at all, and the rule may understate it.
        factor, high = math.exp(excess), math.exp(2 * excess + NOISE)
        penalty = Penalty(
            penalty.factor * factor, penalty.low, penalty.high * high, basis
        )
    return penalty


def _estimate_exchanges(scheme: Scheme) -> Penalty:
    task = _choose_task(scheme)
    parts = [
        part
        for members, block in iter_lossy_exchanges(scheme)
        for part in _estimate_parts(scheme, task, members, block)
    ]
    known = [part for part in parts if part is not None]
    if not parts:
        return EXACT
    excess = sum(part.excess for part in known)
    doubts = sum(part.doubts for part in known)
    doubts += scheme.train.optimizer.name not in ("adam", "adamw")
    # Members whose data differ drift apart faster, and never more slowly.
    partition = get_partition(scheme)
    skew = 0 if partition is None or isinstance(partition, Even) else 4
    basis = f"from trials of a tiny {'transformer' if task == 'text' else 'MLP'}"
    if len(known) < len(parts):
        basis += ", leaving out what was never measured"
    elif doubts + skew >= 2:
        basis += ", extrapolated"
    low = max(excess - _find_spread(excess, doubts), -NOISE)
    high = excess + _find_spread(excess, doubts + skew)
    if len(known) < len(parts):
        high = max(high, math.log(MAX_RATIO))
    return Penalty(math.exp(excess), math.exp(low), math.exp(high), basis)


def knows_codec(scheme: Scheme, block: Replicas) -> bool:
    """Whether the priors say what the codec of a block costs under its rule."""
    table = _make_table(_choose_task(scheme))
    return table.estimate_codec(block.compression, block.consistency) is not None


def _choose_task(scheme: Scheme) -> str:
    is_text = isinstance(scheme.data, Text | Chats)
    return "text" if is_text or isinstance(scheme.model, Transformer) else "digits"


def iter_lossy_exchanges(scheme: Scheme) -> Iterator[tuple[int, Replicas]]:
    """Yields the members and clauses of each axis that does not take the exact mean."""
    sizes = {axis.name: axis.size for axis in scheme.mesh}
    # The codec of `zero` acts on gradients, like that of synchronous replicas.
    sharded = [
        Replicas(axis.name, compression=zero.compression)
        for axis, zero in iter_strategies(scheme, Zero)
        if axis == find_zero_codec_axis(scheme)
    ]
    for block in (*scheme.replicas, *sharded):
        plain = Replicas(block.axis, block.centralization)
        if sizes[block.axis] > 1 and not (block == plain and takes_mean(block)):
            yield sizes[block.axis], block


def takes_mean(block: Replicas) -> bool:
    """Whether all members get the mean of what all of them sent."""
    match block.centralization:
        case AllReduce(reduce="mean") | ParameterServer(backup=0):
            return block.redundancy is None
    return False


def _estimate_parts(
    scheme: Scheme, task: str, members: int, block: Replicas
) -> Iterator[Estimate | None]:
    """Yields the excess of each clause, or None for one that is unknown."""
    if not takes_mean(block):
        yield None
    table = _make_table(task)
    rule: Any = block.consistency
    of_rule = table.estimate_rule(rule)
    if of_rule is None:
        yield None
        # Its period still counts, whatever else the rule does.
        if isinstance(rule, Local):
            stand_in = Local(rule.every, delay=rule.delay, progress=rule.progress)
            of_rule = table.estimate_rule(stand_in)
    if of_rule is not None and isinstance(rule, Local):
        yield _adapt_local_steps(of_rule, scheme, task, members, rule.every)
    elif of_rule is not None and of_rule.excess > 0:
        # The mean of gradients does not depend on how the batch is split.
        yield of_rule
    if not isinstance(block.compression, NoCompression):
        yield table.estimate_codec(block.compression, rule)


def _adapt_local_steps(
    estimate: Estimate, scheme: Scheme, task: str, members: int, every: int
) -> Estimate:
    """Carries the excess of a `local` over to a scheme's optimizer and members."""
    excess, doubts = estimate
    if scheme.train.optimizer.name == "sgd":
        # Adam divides by the noise of a member's own gradients, and so steps less far
        # at any period. SGD has only the part of the excess that grows with the period.
        with_sgd, with_adam = _compare_probes("digits_sgd", MEMBERS, "digits")
        excess -= with_adam - with_sgd
    scale = _scale_by_members(task, members)
    doubts += scale.doubts
    if not isinstance(scheme.train.steps, DataLength):
        doubts += max(math.log2(FEW_ROUNDS * every / scheme.train.steps), 0)
    return Estimate(max(excess * scale.excess, LEAST_EXCESS), doubts)


def _find_spread(excess: float, doubts: float) -> float:
    share = TRANSFER + TRANSFER_PER_DOUBT * doubts
    return excess * share + NOISE + NOISE_PER_DOUBT * doubts


@cache
def _make_table(task: str) -> Table:
    return Table([t for t in read_trials() if (t.task, t.members) == (task, MEMBERS)])


@cache
def _scale_by_members(task: str, members: int) -> Estimate:
    """Returns the excess of local steps with some members over that with `MEMBERS`."""
    sizes = {trial.members for trial in read_trials() if trial.task == task}
    pairs = {size: _compare_probes(task, size, task) for size in sizes}
    return interpolate([(n, own / usual) for n, (own, usual) in pairs.items()], members)


@cache
def _compare_probes(task: str, members: int, main_task: str) -> tuple[float, float]:
    """Returns the mean excess of a series, and of the same exchanges in a main one."""
    own, usual = (
        {(t.rule, t.codec): t.excess for t in read_trials() if t[:2] == series}
        for series in ((task, members), (main_task, MEMBERS))
    )
    return statistics.fmean(own.values()), statistics.fmean(usual[key] for key in own)
