"""Pipeline schedules, each as the order of work of every stage.

`gpipe`: all forwards, then all backwards in the opposite order.

    stage s    F0 F1 ... F(M-1), then B(M-1) ... B1 B0

With S stages, and forwards as long as backwards, a stage is idle for (S-1)/(M+S-1) of
the time. It holds all M microbatches between the two halves.

Reference: Huang, Cheng, Bapna, Firat, Chen, Chen, Lee, Ngiam, Le, Wu, Chen, "GPipe:
efficient training of giant neural networks using pipeline parallelism",
arXiv 1811.06965, 2018.

`one_f_one_b`: each backward runs as soon as possible.

    stage s    S-1-s forwards, then a forward and a backward by turns, then the
               backwards that are left

It is idle as long as `gpipe`, (S-1)/(M+S-1), but holds at most S - s microbatches
instead of M. All backwards finish before the update, so gradients use one version of
the parameters ("PipeDream-flush").

Reference: Narayanan, Phanishayee, Shi, Chen, Zaharia, "Memory-efficient
pipeline-parallel DNN training", arXiv 2006.09503, 2020; Narayanan et al., "Efficient
large-scale language model training on GPU clusters using Megatron-LM",
arXiv 2104.04473, 2021, section 2.2.

`interleaved`: a stage holds several chunks of blocks, far apart in the model.

    stage s    holds chunks s, s + S, s + 2 S, ...; microbatches go in groups of S, a
               group through all chunks: 2 (S-1-s) + (v-1) S forwards first, then a
               forward and a backward by turns, then the backwards that are left

A tick is 1/v as long as one of `one_f_one_b`, so that filling the pipeline takes 1/v of
the time: a stage is idle for (S-1)/(vM+S-1) of the time. In return, activations are
sent v times as often, and a few more are held.

The number of microbatches must be a multiple of the stages.

Reference: Narayanan et al., "Efficient large-scale language model training on GPU
clusters using Megatron-LM", arXiv 2104.04473, 2021, section 2.2.

`zero_bubble`: gradients with respect to the weights fill ticks that would be idle
(ZB-H1).

    B    the gradient by a stage's input, which the stage before waits for
    W    the gradient by its weights, which nobody waits for

Forwards and B take the order of `one_f_one_b`. A stage does W when it would be idle, or
when it holds S microbatches, as many as the first stage of `one_f_one_b`. With F, B and
W equally long, it is idle for (S-1)/(3M+S-1) of the time, instead of (S-1)/(M+S-1) for
`one_f_one_b`.

Reference: Qi, Wan, Huang, Lin, "Zero bubble pipeline parallelism", arXiv 2401.10241,
2023, section 2.1. We apply the optimizer after all microbatches, without the paper's
validation after the update.
"""

from collections.abc import Callable, Sequence

from diamond.compiler.parallelism.stages.table import (
    Column,
    Done,
    Kind,
    ScheduleTable,
    Work,
    is_ready,
    list_done,
    schedule_work,
    verify_table,
)
from diamond.compiler.plan import MeshAxis
from diamond.dsl import vocabulary


def gpipe(stages: int, microbatches: int) -> ScheduleTable:
    """Returns the table.

    Example:
        >>> gpipe(2, 3).bubble, gpipe(2, 3).max_live_inputs(0)
        (0.25, 3)
    """
    numbers = range(microbatches)
    forwards = [Work("F", m) for m in numbers]
    backwards = [Work("B", m) for m in reversed(numbers)]
    return schedule_work([forwards + backwards] * stages, microbatches, 1)


def one_f_one_b(stages: int, microbatches: int) -> ScheduleTable:
    """Returns the table.

    Example:
        >>> table = one_f_one_b(2, 4)
        >>> table.bubble, table.max_live_inputs(0), table.max_live_inputs(1)
        (0.2, 2, 1)
    """
    orders = [order_one_f_one_b(stage, stages, microbatches) for stage in range(stages)]
    return schedule_work(orders, microbatches, 1)


def order_one_f_one_b(stage: int, stages: int, microbatches: int) -> list[Work]:
    """Returns the order in which a stage works."""
    forwards = [Work("F", m) for m in range(microbatches)]
    backwards = [Work("B", m) for m in range(microbatches)]
    return alternate(forwards, backwards, stages - 1 - stage)


def alternate(
    forwards: Sequence[Work], backwards: Sequence[Work], first: int
) -> list[Work]:
    """Returns some forwards, then forwards and backwards in turn, then the rest."""
    first = min(first, len(forwards))
    turns = [
        work for pair in zip(forwards[first:], backwards, strict=False) for work in pair
    ]
    remaining = backwards[len(forwards) - first :]
    return [*forwards[:first], *turns, *remaining]


def interleaved(stages: int, microbatches: int, chunks: int) -> ScheduleTable:
    """Returns the table.

    Raises:
        ValueError: If the number of microbatches is not a multiple of the stages.

    Example:
        >>> interleaved(2, 4, 2).bubble
        0.1111111111111111
    """
    if microbatches % stages:
        raise ValueError(
            f"{microbatches} microbatches are not a multiple of {stages} stages"
        )
    numbers = range(microbatches * chunks)
    forwards = [_work("F", k, stages, chunks) for k in numbers]
    backwards = [_work("B", k, stages, chunks) for k in numbers]
    first = [2 * (stages - 1 - s) + (chunks - 1) * stages for s in range(stages)]
    orders = [alternate(forwards, backwards, num) for num in first]
    return schedule_work(orders, microbatches, chunks)


def _work(kind: Kind, number: int, stages: int, chunks: int) -> Work:
    """Returns the n-th forward or backward, which is the same for all stages."""
    group, inside = divmod(number, stages * chunks)
    chunk, member = divmod(inside, stages)
    chunk = chunk if kind == "F" else chunks - 1 - chunk
    return Work(kind, group * stages + member, chunk)


Maker = Callable[[int, int, int], ScheduleTable]

SCHEDULES: dict[str, Maker] = {
    "gpipe": lambda stages, microbatches, chunks: gpipe(stages, microbatches),
    "one_f_one_b": lambda stages, microbatches, chunks: one_f_one_b(
        stages, microbatches
    ),
    "interleaved": interleaved,
    "zero_bubble": lambda stages, microbatches, chunks: zero_bubble(
        stages, microbatches
    ),
}


def make_table(term: vocabulary.Pipeline, stages: int) -> ScheduleTable:
    """Returns the verified table of a term of the language.

    Raises:
        ValueError: If the schedule does not support this number of chunks or
            microbatches.

    Example:
        >>> make_table(vocabulary.Pipeline("gpipe", microbatches=2), 2).bubble
        0.3333333333333333
    """
    table = SCHEDULES[term.schedule](stages, term.microbatches, term.chunks)
    if table.chunks != term.chunks:
        raise ValueError(
            f"`{term.schedule}` has one chunk per stage, not {term.chunks}"
        )
    verify_table(table)
    return table


def zero_bubble(stages: int, microbatches: int) -> ScheduleTable:
    """Returns the table.

    Example:
        >>> zero_bubble(2, 4).bubble, zero_bubble(2, 4).max_live_inputs(1)
        (0.07692307692307693, 2)
    """
    orders = [order_one_f_one_b(stage, stages, microbatches) for stage in range(stages)]
    weights: list[list[Work]] = [[] for _ in orders]
    done: Done = set()
    ticks: list[Column] = []
    while any(orders) or any(weights):
        column = tuple(
            _take_next(orders[stage], weights[stage], stage, stages, done)
            for stage in range(stages)
        )
        for stage, work in enumerate(column):
            if work is not None and work.kind == "B":
                weights[stage].append(Work("W", work.microbatch))
        done |= list_done(column, stages)
        ticks.append(column)
    return ScheduleTable(stages, microbatches, 1, tuple(ticks))


def _take_next(
    order: list[Work], weights: list[Work], stage: int, stages: int, done: Done
) -> Work | None:
    """Removes and returns the next work of a stage: F or B if possible, else W."""
    if order and is_ready(order[0], stage, stages, 1, done):
        kinds = [kind for kind, _, position in done if position == stage]
        num_held = kinds.count("F") - kinds.count("W")
        # Another forward would keep more than `one_f_one_b` does.
        if order[0].kind == "B" or num_held < stages:
            return order.pop(0)
    return weights.pop(0) if weights else None


def find_pipeline_axis(axes: Sequence[MeshAxis]) -> MeshAxis | None:
    """Returns the axis whose devices are stages, if there are several."""
    return next(
        (a for a in axes if isinstance(a.strategy, vocabulary.Pipeline) and a.size > 1),
        None,
    )


def count_microbatches(axes: Sequence[MeshAxis]) -> int:
    """Returns the number of microbatches of a pipeline."""
    axis = find_pipeline_axis(axes)
    return _pipeline_term(axis).microbatches if axis else 1


def make_axis_table(axis: MeshAxis) -> ScheduleTable:
    """Returns the schedule of a pipeline."""
    return make_table(_pipeline_term(axis), axis.size)


def _pipeline_term(axis: MeshAxis) -> vocabulary.Pipeline:
    assert isinstance(axis.strategy, vocabulary.Pipeline)
    return axis.strategy
