"""Pipeline schedules: GPipe, 1F1B, interleaved 1F1B and zero bubble.

A schedule orders the forward (F) and backward (B) passes of M microbatches on each of S
stages. The result is a `ScheduleTable`, built in plain Python at compile time and
executed by `pipeline.py`. Every schedule finishes all backward passes before the
optimizer update, so all compute the same gradient. They differ in memory use and in the
bubble, the fraction of time that a stage is idle if all operations take equally long.
"""

from collections.abc import Sequence

from diamond.compiler.parallelism.stages.table import (
    ScheduleTable,
    Work,
    schedule_work,
    verify_table,
)
from diamond.dsl import vocabulary


def gpipe(num_stages: int, num_microbatches: int) -> ScheduleTable:
    """Schedules all forward passes, then all backward passes in reverse order.

    The bubble is (S-1)/(M+S-1), and every stage stores all M inputs.

    References:
        Huang et al., "GPipe: efficient training of giant neural networks using pipeline
        parallelism", arXiv 1811.06965, 2018.

    Example:
        >>> table = gpipe(num_stages=2, num_microbatches=3)
        >>> table.bubble, table.max_live_inputs(0)
        (0.25, 3)
    """
    forwards = [Work("F", m) for m in range(num_microbatches)]
    backwards = [Work("B", m) for m in reversed(range(num_microbatches))]
    return schedule_work([forwards + backwards] * num_stages, num_microbatches)


def one_f_one_b(num_stages: int, num_microbatches: int) -> ScheduleTable:
    """Schedules each backward pass as early as possible (PipeDream-Flush).

    Stage s runs S-1-s warmup forwards and then alternates F and B. The bubble is the
    same as GPipe's, but the stage stores at most S-s inputs instead of M.

    References:
        Narayanan et al., "Memory-efficient pipeline-parallel DNN training",
        arXiv 2006.09503, 2020.

    Example:
        >>> table = one_f_one_b(num_stages=2, num_microbatches=4)
        >>> table.bubble, table.max_live_inputs(0), table.max_live_inputs(1)
        (0.2, 2, 1)
    """
    return schedule_work(_order_1f1b(num_stages, num_microbatches), num_microbatches)


def interleaved(
    num_stages: int, num_microbatches: int, num_chunks: int
) -> ScheduleTable:
    """Schedules 1F1B with v = `num_chunks` non-adjacent chunks of blocks per stage.

    Stage s holds the chunks s, s+S, s+2S, ... Operations are v times shorter, which
    reduces the bubble to (S-1)/(vM+S-1). In return, activations are sent v times as
    often and somewhat more of them are stored.

    Raises:
        ValueError: If `num_microbatches` is not a multiple of `num_stages`.

    References:
        Narayanan et al., "Efficient large-scale language model training on GPU clusters
        using Megatron-LM", arXiv 2104.04473, 2021, section 2.2.

    Example:
        >>> interleaved(num_stages=2, num_microbatches=4, num_chunks=2).bubble == 1 / 9
        True
    """
    if num_microbatches % num_stages:
        raise ValueError(
            f"{num_microbatches} microbatches are not a multiple of {num_stages} stages"
        )
    # A group of S microbatches passes through all chunks before the next group starts.
    forwards = [
        Work("F", microbatch, chunk)
        for start in range(0, num_microbatches, num_stages)
        for chunk in range(num_chunks)
        for microbatch in range(start, start + num_stages)
    ]
    backwards = [Work("B", f.microbatch, num_chunks - 1 - f.chunk) for f in forwards]
    # Warmup covers the first group's trip to the last chunk, plus the round trip from
    # stage s to the last stage.
    num_warmup = (num_chunks - 1) * num_stages
    orders = [
        _alternate(forwards, backwards, num_warmup + 2 * (num_stages - 1 - s))
        for s in range(num_stages)
    ]
    return schedule_work(orders, num_microbatches, num_chunks)


def zero_bubble(num_stages: int, num_microbatches: int) -> ScheduleTable:
    """Schedules 1F1B and fills idle ticks with deferred weight gradients (ZB-H1).

    B computes only the input gradient, which the previous stage waits for. The weight
    gradient W runs when a stage would otherwise idle or store more than S microbatches.
    For M >= S the bubble is (S-1)/(3M+S-1).

    References:
        Qi, Wan, Huang, Lin, "Zero bubble pipeline parallelism", arXiv 2401.10241, 2023,
        section 2.1. We omit the paper's post-update validation.

    Example:
        >>> table = zero_bubble(num_stages=2, num_microbatches=4)
        >>> table.bubble == 1 / 13, table.max_live_inputs(1)
        (True, 2)
    """
    orders = _order_1f1b(num_stages, num_microbatches)
    for order in orders:
        for m in range(num_microbatches):
            # A microbatch is stored from F until W. To stay within 1F1B's peak of S,
            # W must precede the F that is S microbatches later.
            deadline = Work("F", m + num_stages)
            index = order.index(deadline) if deadline in order else len(order)
            order.insert(index, Work("W", m))
    return schedule_work(orders, num_microbatches)


def _order_1f1b(num_stages: int, num_microbatches: int) -> list[list[Work]]:
    """Returns each stage's operations in 1F1B order."""
    forwards = [Work("F", m) for m in range(num_microbatches)]
    backwards = [Work("B", m) for m in range(num_microbatches)]
    return [
        _alternate(forwards, backwards, num_stages - 1 - s) for s in range(num_stages)
    ]


def _alternate(
    forwards: Sequence[Work], backwards: Sequence[Work], num_warmup: int
) -> list[Work]:
    """Returns `num_warmup` forwards, then F/B pairs, then the remaining backwards."""
    pairs = list(zip(forwards[num_warmup:], backwards, strict=False))
    steady_state = [work for pair in pairs for work in pair]
    return [*forwards[:num_warmup], *steady_state, *backwards[len(pairs) :]]


SINGLE_CHUNK_SCHEDULES = {
    "gpipe": gpipe,
    "one_f_one_b": one_f_one_b,
    "zero_bubble": zero_bubble,
}


def make_table(config: vocabulary.Pipeline, num_stages: int) -> ScheduleTable:
    """Builds and verifies the schedule that a `pipeline` strategy specifies.

    Raises:
        ValueError: If the schedule does not support the configured number of chunks or
            microbatches.

    Example:
        >>> config = vocabulary.Pipeline("gpipe", microbatches=3)
        >>> make_table(config, num_stages=2).bubble
        0.25
    """
    if config.schedule == "interleaved":
        table = interleaved(num_stages, config.microbatches, config.chunks)
    elif config.chunks == 1:
        table = SINGLE_CHUNK_SCHEDULES[config.schedule](num_stages, config.microbatches)
    else:
        raise ValueError(
            f"`{config.schedule}` has one chunk per stage, not {config.chunks}"
        )
    verify_table(table)
    return table
