"""Chooses how many blocks each stage gets, if the scheme does not say.

Among the cuts that fit the devices, the best is that whose slowest stage is fastest. If
none fits, it is that whose fullest device is least full. Without named accelerators,
the stages count as equally fast, and memory plays no part.

The coordinator and all sites derive the cut by themselves, and must agree. So memory is
reckoned here from shapes and data sheets alone. `estimates.py` is more exact, but its
traces take long, and depend on the libraries and the environment of each machine.
"""

from collections.abc import Callable, Sequence
from typing import Any

from diamond.compiler.cost.machine import look_up_machine
from diamond.compiler.passes.count_memory import count_bytes, list_stored_tensors
from diamond.compiler.plan import Plan
from diamond.dsl.vocabulary.hardware import GPU_SHARE
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.dsl.vocabulary.queries.site_hardware import list_stage_devices

# Gives the load of a stage with so many blocks. That is the factor by which it exceeds
# its memory, or 1 if it fits, and then its time in any unit.
LoadFn = Callable[[int, int], tuple[float, float]]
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


def weigh_work(num_stages: int, head: float) -> LoadFn:
    """Returns the loads on unknown devices, if the head has the work of `head` blocks.

    Checkpoints that do not record their cut have this one, so it must never change.
    """
    # A stage runs a block forward, again before its backward pass, and then backward at
    # twice that cost. The last stage has no need of the first of these passes.
    return lambda stage, n: (1, 4 * n if stage < num_stages - 1 else 3 * (n + head))


def weigh_devices(
    hosted: HostedPipeline,
    plan: Plan,
    paths: Sequence[frozenset[str]],
    flops: tuple[float, float],
    inputs: Any,
) -> LoadFn:
    """Returns the loads on the scheme's accelerators, in a stage's worst replica.

    Args:
        hosted: The pipeline.
        plan: That of the whole model.
        paths: The parameters of the embedding, of one block, and of the head.
        flops: The forward work of a block and of the head, for one example.
        inputs: The shapes that enter a block, for one example.
    """
    remat, stored = hosted.scheme.train.remat, list_stored_tensors(plan)
    trained = sum(t.elements for t in stored if t.needs_gradient)
    # A trained value has a gradient and their sum. Among replicas, it is taken to have
    # three more copies under any exchange, so that `plan` can vary those under one cut.
    extra = plan.optimizer_bytes + 4 * trained * (5 if hosted.num_replicas > 1 else 2)
    embedding, block, head = (
        sum(t.nbytes for t in own)
        + extra * sum(t.elements for t in own if t.needs_gradient) / max(trained, 1)
        for own in ([t for t in stored if t.path in part] for part in paths)
    )
    rows = plan.batch / plan.num_batch_shards / plan.accumulate
    rows /= hosted.pipeline.microbatches
    stream = rows * count_bytes(inputs)
    # A backward pass costs one forward pass, and another for the trained weights.
    passes = 2 + trained / sum(t.elements for t in stored)

    def load(stage: int, count: int) -> tuple[float, float]:
        is_last = stage == hosted.axis.size - 1
        size = count * (block + _SAVED.get(remat, 1) * stream) + _WORKING * stream
        size += embedding * (stage == 0) + head * is_last
        # Only the last stage can do without computing its blocks a second time.
        num_passes = count * (passes + (not is_last or remat not in _SAVED))
        work = rows * (num_passes * flops[0] + is_last * passes * flops[1])
        moved = num_passes * (block + _WORKING * stream)
        devices = list_stage_devices(hosted, stage)
        machines = [look_up_machine(each, plan.precision) for each in devices]
        seconds = max(work / x.product_flops + moved / x.bandwidth for x in machines)
        return max(1, *(size / GPU_SHARE / x.memory for x in machines)), seconds

    return load
