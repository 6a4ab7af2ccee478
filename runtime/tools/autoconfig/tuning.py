"""Proposes neighboring settings for the planner's local search.

A pipeline has too many combinations of microbatches, codecs and cuts to price them all,
and each value of `accumulate` takes a trace. So `search.py` moves from one candidate to
a better one nearby, until there is none.
"""

import math
from collections.abc import Iterator

from diamond.compiler.actors.stages.balance import balance_blocks
from diamond.compiler.actors.stages.timing import estimate_pipeline_time
from diamond.compiler.cost.machine import crosses_hosts
from diamond.compiler.cost.memory import count_peak_bytes
from diamond.compiler.parallelism.pipeline import count_microbatches
from diamond.dsl.vocabulary import Pipeline
from diamond.dsl.vocabulary.queries import site_hardware as sites
from diamond.dsl.vocabulary.queries.stages import get_bottleneck
from diamond.runtime.tools.autoconfig import pipelines
from diamond.runtime.tools.autoconfig.candidates import Candidate, Pricer
from diamond.runtime.tools.autoconfig.cut_bits import list_fitted_codecs
from diamond.runtime.tools.comparison.intervals import MARGIN

# Nothing is compressed for a link that takes less than this share of a step.
_LEAST_WAIT = 0.01
# If no stage computes for this share of the time, a cut cannot make a step much faster.
_LEAST_BUSY = 0.5


def wants_exchange(candidate: Candidate, name: str) -> bool:
    """Returns whether a lossy exchange may help over an axis. A bus never gets one."""
    axis = candidate.plan.axis(name)
    return not axis.strategy and crosses_hosts(axis) and _uses_link(candidate, name)


def _uses_link(candidate: Candidate, axis: str) -> bool:
    """Returns whether sending less over an axis could make a candidate faster."""
    step = candidate.runs[0].step
    return step.wire.get(axis, 0) > _LEAST_WAIT * step.seconds


def iter_nearby_pipelines(
    candidate: Candidate, axis: str, pricer: Pricer
) -> Iterator[list[str]]:
    """Yields groups of pipelines that differ from a candidate's in one setting.

    The groups that are cheap to price come first.
    """
    own = candidate.plan.axis(axis).strategy
    if not isinstance(own, Pipeline) or _exceeds_all_devices(candidate, pricer):
        return
    codec = pipelines.format_codec(own.compression)
    # What does not fit is ranked by its memory, so each codec would be traced in vain.
    fits = candidate.memory <= pricer.count_usable_bytes(candidate)
    if fits and (_uses_link(candidate, axis) or codec != "none"):
        codecs = *pipelines.CODECS, *list_fitted_codecs(candidate, pricer.machine)
        yield [pipelines.write(own.microbatches, x, own.blocks) for x in codecs]
    counts = pipelines.list_microbatches(own.microbatches * _count_rows(candidate))
    fewer = [count for count in counts if count < own.microbatches]
    more = [count for count in counts if count > own.microbatches]
    yield [pipelines.write(count, codec, own.blocks) for count in fewer[-1:] + more[:1]]
    if not candidate.scaled_at and (blocks := _rebalance(candidate, pricer)):
        yield [pipelines.write(own.microbatches, codec, blocks)]


def _exceeds_all_devices(candidate: Candidate, pricer: Pricer) -> bool:
    """Returns whether the stages' state alone is too large, wherever they are cut."""
    states = [stage.state_bytes for stage in candidate.stages]
    return sum(states) > len(states) * pricer.count_mean_usable_bytes(candidate)


def find_next_accumulate(
    candidate: Candidate, before: Candidate | None, usable: float
) -> int | None:
    """Returns the least greater `accumulate` that may fit, or None if there is none.

    Args:
        candidate: One that needs more than `usable` bytes.
        before: The same with a smaller `accumulate`, if that has been priced.
        usable: The bytes to get below. With 0, the result is the greatest value.
    """
    own, rows = candidate.scheme.train.accumulate, _count_rows(candidate)
    states = (stage.state_bytes for stage in candidate.stages)
    fixed: float = min(states, default=count_peak_bytes(candidate.plan))
    if rows == 1 or fixed >= usable > 0:
        return None
    # Two points tell how much of the memory does not shrink with the examples. A value
    # of 1 is no such point, since it needs no sum of gradients.
    if before and (last := before.scheme.train.accumulate) > 1:
        fixed = (own * candidate.memory - last * before.memory) / (own - last)
    least = (candidate.memory - fixed) / (usable - fixed) if usable > fixed else rows
    factors = range(max(math.ceil(least), 2), rows)
    return own * next((factor for factor in factors if rows % factor == 0), rows)


def _count_rows(candidate: Candidate) -> int:
    """Returns the examples that a device computes at once."""
    plan = candidate.plan
    num_parts = candidate.scheme.train.accumulate * count_microbatches(plan.axes)
    return plan.batch // plan.num_batch_shards // num_parts


def _rebalance(candidate: Candidate, pricer: Pricer) -> tuple[int, ...] | None:
    """Returns a cut that would make the stages fit, or clearly faster, if there is one.

    The default cut knows only shapes and data sheets. This one starts from the traced
    memory and time of each stage, and knows the links over which replicas exchange.
    """
    hosted, stages = candidate.hosted, candidate.stages
    counts = tuple(len(stage.part.blocks) for stage in stages)
    if hosted is None or stages[0].part.form or not all(counts):
        return None  # Only equal blocks can be moved by counting them.
    time = estimate_pipeline_time(hosted, stages, pricer.machine)
    flops = [stage.programs["backward"][0].product_flops for stage in stages]
    block_bytes = pricer.stages.count_block_bytes(hosted)
    sizes = [sum(t.nbytes for t in stage.plan.tensors) for stage in stages]
    peaks = [(stage.peak_bytes, stage.state_bytes) for stage in stages]

    def load(index: int, count: int) -> tuple[float, float]:
        stage, added = stages[index], count - counts[index]
        growth = added * block_bytes / sizes[index]
        devices = candidate.device and sites.list_stage_devices(hosted, index)
        hosts = [candidate._replace(device=x) for x in devices or ()] or [candidate]
        usable = min(map(pricer.count_usable_bytes, hosts))
        # The embedding has no products, so the first stage shows those of a block.
        work = 1 + added * flops[0] / counts[0] / max(flops[index], 1)
        seconds = work * (1 - time.idle_shares[index]) * time.step.seconds
        if hosted.num_replicas > 1:
            outer, peers = hosted.axes[0], range(index, hosted.num_hosts, len(stages))
            rate = min(sites.find_host_rates(hosted, outer, x).bandwidth for x in peers)
            sent = stage.plan.wire_bytes()[outer.name] * hosted.num_host_devices
            seconds += (1 + growth) * 8 * sent / rate
        peak, state = peaks[index]
        return max(1, (peak + growth * state) / usable), seconds

    bottleneck = get_bottleneck(hosted.scheme)
    cut = balance_blocks(counts, load, bottleneck.every if bottleneck else 1)
    (excess, seconds), (new_excess, new_seconds) = (
        map(max, zip(*map(load, range(len(each)), each), strict=True))
        for each in (counts, cut)
    )
    is_faster = seconds > max(MARGIN * new_seconds, _LEAST_BUSY * time.step.seconds)
    return cut if new_excess == 1 and (excess > 1 or is_faster) else None
