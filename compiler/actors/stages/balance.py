"""Chooses how many blocks each stage gets, if the scheme does not say.

Among the cuts that fit the devices, the best is that whose slowest stage is fastest. If
none fits, it is that whose fullest device is least full. Without named accelerators,
the stages count as equally fast, and memory plays no part. If blocks differ, so may the
bytes that cross between them, and a slower cut is better if it saves enough of those.

The coordinator and all sites derive the cut by themselves, and must agree. So memory is
reckoned here from shapes and data sheets alone. `estimates.py` is more exact, but its
traces take long, and depend on the libraries and the environment of each machine.
"""

import functools
import math
from collections.abc import Callable, Sequence
from statistics import fmean
from typing import Any

import jax

from diamond.compiler.cost.machine import look_up_machine
from diamond.compiler.kernels.token_blocks import choose_block_size, is_long
from diamond.compiler.passes.count_memory import count_bytes, list_stored_tensors
from diamond.compiler.plan import Plan
from diamond.dsl.vocabulary.hardware import GPU_SHARE
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.dsl.vocabulary.queries.site_hardware import list_stage_devices

# Gives the load of a stage with so many blocks, from an optional first one on. That is
# the factor by which it exceeds its memory, or 1 if it fits, and its time in any unit.
LoadFn = Callable[..., tuple[float, float]]
# Narrower cuts are sought among those that are at most so many times slower.
_SLOWDOWNS = 1, 1.1, 1.25, 1.5
# What a block saves for its backward pass, in multiples of its input, by `remat`. Any
# other value saves only the input. The block that is being computed takes more.
_SAVED, _WORKING = {"none": 32, "products": 12}, 64


def balance_blocks(even: Sequence[int], load: LoadFn, every: int) -> tuple[int, ...]:
    """Returns the cut with the least load on any stage.

    Args:
        even: The most even cut. It is kept unless another is better.
        load: Weighs a stage, given its index and its number of blocks.
        every: The blocks between two places at which the model may be cut.

    Example:
        >>> balance_blocks((10, 10, 10), weigh_work(3, head=8), every=1)
        (11, 11, 8)
    """
    cuts, others = [tuple(even)], [every] * (len(even) - 1)
    while sum(others) < sum(even):
        cuts.append((*others, sum(even) - sum(others)))
        # The last stage gives up a segment, to the stage that bears it best.
        loads = [load(stage, count + every) for stage, count in enumerate(others)]
        others[loads.index(min(loads))] += every

    def rank(cut: Sequence[int]) -> Any:
        excess, seconds = zip(*map(load, range(len(cut)), cut), strict=True)
        # Among equals, the one nearest to the even cut spreads the memory best.
        return sorted(excess, reverse=True), max(seconds), abs(cut[-1] - even[-1])

    return min(cuts, key=rank)


def balance_unlike(
    num_stages: int, load: LoadFn, crossing: Sequence[int]
) -> tuple[int, ...]:
    """Returns a cut that is both fast and narrow, for blocks that differ.

    Links may be unknown, so time and bytes count alike: a cut that is a tenth slower
    must send a tenth less. `crossing` has the bytes of a cut before each block.

    Example:
        >>> load = weigh_work(2, head=1, blocks=[1] * 7)
        >>> balance_unlike(2, load, [1] * 7), balance_unlike(2, load, [1] * 3 + [2] * 4)
        ((3, 4), (2, 5))
    """
    load = functools.cache(load)

    def search(limit: tuple[float, float], sizes: Sequence[int]) -> Any:
        """Returns the bytes, loads and counts of the narrowest cut within a load."""
        # This has the best way for the stages so far to hold each number of blocks.
        best: dict[int, Any] = {0: (0, [], ())}
        for stage in range(num_stages):
            before, best = best, {}
            for start, (sent, loads, counts) in before.items():
                sent += sizes[start] if 0 < start < len(sizes) else 0
                for count in range(1, len(sizes) - start + 1):
                    if (own := load(stage, count, start)) <= limit:
                        way = sent, sorted([*loads, own])[::-1], (*counts, count)
                        best[start + count] = min(best.get(start + count, way), way)
        return best[len(sizes)]

    _, [(excess, seconds), *_], _ = search((math.inf, 0), [0] * len(crossing))
    ways = [search((excess, factor * seconds), crossing) for factor in _SLOWDOWNS]
    return tuple(min(ways, key=lambda way: way[0] * way[1][0][1])[2])


def weigh_work(num_stages: int, head: float, blocks: Sequence[float] = (1,)) -> LoadFn:
    """Returns the loads on unknown devices, if the head has the work of `head` blocks.

    If the blocks differ, `blocks` has the work of each, in the same unit.

    Checkpoints that do not record their cut have this one, so it must never change.
    """

    def load(stage: int, count: int, start: int = 0) -> tuple[float, float]:
        work = count * fmean(blocks[start : start + count])
        # A stage runs a block forward, again before its backward pass, and then
        # backward at twice that cost. The last stage has no need of the first pass.
        return 1, 4 * work if stage < num_stages - 1 else 3 * (work + head)

    return load


def _count_logit_bytes(head_flops: float, inputs: Any) -> float:
    """Returns the memory of an example's logits, if the blocks' inputs are tokens."""
    stream = max(jax.tree.leaves(inputs), key=lambda x: x.size, default=None)
    if stream is None or stream.ndim != 3:
        return 0
    _, num_tokens, width = stream.shape
    num_held = choose_block_size(num_tokens) if is_long(num_tokens) else num_tokens
    num_classes = head_flops / (2 * num_tokens * width)
    return float(8 * num_held * num_classes)  # A logit has a gradient, both in fp32.


def weigh_devices(
    hosted: HostedPipeline,
    plan: Plan,
    paths: Sequence[frozenset[str]],
    flops: Sequence[float],
    inputs: Any,
) -> LoadFn:
    """Returns the loads on the scheme's accelerators, in a stage's worst replica.

    Args:
        hosted: The pipeline.
        plan: That of the whole model.
        paths: The parameters of the embedding, of each block, and of the head. One
            block may stand for all, if they are equal.
        flops: The forward work of these blocks and of the head, for one example.
        inputs: The shapes that enter a block, for one example.
    """
    remat, stored = hosted.scheme.train.remat, list_stored_tensors(plan)
    trained = sum(t.elements for t in stored if t.needs_gradient)
    # A trained value has a gradient and their sum. Among replicas, it is taken to have
    # three more copies under any exchange, so that `plan` can vary those under one cut.
    extra = plan.optimizer_bytes + 4 * trained * (5 if hosted.num_replicas > 1 else 2)
    extra -= sum(item.bytes for item in plan.memory if item.is_on_host)
    embedding, *blocks, head = (
        sum(t.nbytes for t in own)
        + extra * sum(t.elements for t in own if t.needs_gradient) / max(trained, 1)
        for own in ([t for t in stored if t.path in part] for part in paths)
    )
    rows = plan.batch / plan.num_batch_shards / plan.accumulate
    rows /= hosted.pipeline.microbatches
    stream = rows * count_bytes(inputs)
    logits = rows * _count_logit_bytes(flops[-1], inputs)
    # A backward pass costs one forward pass, and another for the trained weights.
    passes = 2 + trained / sum(t.elements for t in stored)

    def load(stage: int, count: int, start: int = 0) -> tuple[float, float]:
        block, forward = (fmean(x[start : start + count]) for x in (blocks, flops[:-1]))
        is_last = stage == hosted.axis.size - 1
        size = count * (block + _SAVED.get(remat, 1) * stream)
        size += max(_WORKING * stream, logits * is_last)
        size += embedding * (stage == 0) + head * is_last
        # Only the last stage can do without computing its blocks a second time.
        num_passes = count * (passes + (not is_last or remat not in _SAVED))
        work = rows * (num_passes * forward + is_last * passes * flops[-1])
        moved = num_passes * (block + _WORKING * stream)
        devices = list_stage_devices(hosted, stage)
        machines = [look_up_machine(each, plan.precision) for each in devices]
        seconds = max(work / x.product_flops + moved / x.bandwidth for x in machines)
        return max(1, *(size / GPU_SHARE / x.memory for x in machines)), seconds

    return load
