"""NumPy reference for `allreduce(reduce = median | trimmed | clipped, faulty = f)`.

These means stay near the values of the sound replicas even if f of the N replicas, or
*members*, send arbitrary values. For each tensor, member i sends an array v_i, which is
compressed and decoded on the way. Sort the N values of an element, with NaN last.
`median` is the middle one, or the mean of the two in the middle. `trimmed` is the mean
of all but the first f and the last f. `clipped` starts at the median y, and repeats
three times

    y <- y + (1/N) sum_i (v_i - y) min(1, r / |v_i - y|)

where r is the (f + 1)-th largest of the lengths |v_i - y|. Each difference v_i - y is
thus cut to a length of at most r, so in one repetition no member moves y by more than
`r / N`. A member whose length is NaN or infinite is left out of the sum. If r itself is
NaN or infinite, more than f members are faulty, and nothing is clipped or left out.

References:
    Yin, Chen, Ramchandran and Bartlett, "Byzantine-robust distributed learning", arXiv
    1803.01498, 2018; Karimireddy, He and Jaggi, "Learning from history for Byzantine
    robust optimization", arXiv 2012.10333, 2021.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np

from diamond.dsl.vocabulary import AllReduce, Term, TopK
from diamond.runtime.core.reference import compression
from diamond.runtime.core.reference.context import ExchangeContext
from diamond.runtime.core.reference.vectors import Array, Leaves


def reduce_robustly(
    config: AllReduce,
    codec: Term,
    values: list[Leaves],
    states: list[Any],
    context: ExchangeContext,
) -> tuple[Leaves, list[Any]]:
    """Returns the robust mean of `values[member][leaf]`, and the codecs' new states."""
    # A robust mean needs each member's decoded values separately. `compression.push`
    # gives those for other codecs, but top-k is implemented only as an all-reduce. So
    # that all-reduce is run on each member alone, where its mean is just what the
    # member sends.
    if isinstance(codec, TopK):
        alone = [
            compression.all_reduce(codec, [leaves], [state], context)
            for leaves, state in zip(values, states, strict=True)
        ]
        sent, states = [x for x, _ in alone], [state for _, [state] in alone]
    else:
        sent, states = compression.push(codec, values, states, context)
    reduce = {"median": take_median, "trimmed": trim, "clipped": clip}[config.reduce]
    return [reduce(arrays, config.faulty) for arrays in zip(*sent, strict=True)], states


def take_median(arrays: Sequence[Array], faulty: int = 0) -> Array:
    """Returns the median of each element, which does not depend on `faulty`."""
    ordered, count = np.sort(arrays, axis=0), len(arrays)
    return np.asarray(ordered[(count - 1) // 2] / 2 + ordered[count // 2] / 2)


def trim(arrays: Sequence[Array], faulty: int) -> Array:
    """Returns the trimmed mean of each element.

    Example:
        >>> trim([np.array([x]) for x in (1.0, np.nan, 2.0, -50.0)], faulty=1)
        array([1.5])
    """
    return np.asarray(np.sort(arrays, axis=0)[faulty:-faulty].mean(axis=0))


def clip(arrays: Sequence[Array], faulty: int) -> Array:
    """Returns the clipped mean, where a length is the norm over a whole array."""
    center = take_median(arrays)
    for _ in range(3):
        with np.errstate(over="ignore", invalid="ignore"):
            differences = [array - center for array in arrays]
            lengths = [np.sqrt(np.sum(d * d)) for d in differences]
        radius = np.sort(lengths)[-1 - faulty]
        total = np.zeros_like(center)
        for difference, length in zip(differences, lengths, strict=True):
            if length <= radius or not np.isfinite(radius):
                total += difference
            elif np.isfinite(length):
                total += difference * (radius / length)
        center = np.asarray(center + total / len(arrays))
    return center
