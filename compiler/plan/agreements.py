"""Splits a run into step ranges in which the exchange settings are constant.

A `replicas` block has three clauses: centralization, consistency and compression. Each
can change during a run on an independent schedule, and some codecs add warm-up stages.
`merge_schedules` splits the run at every such change, so that later passes only see
*agreements*: step ranges in which all three settings are constant.
"""

from dataclasses import replace
from itertools import zip_longest
from typing import Any

from diamond.compiler.plan import Agreement
from diamond.dsl import vocabulary
from diamond.dsl.vocabulary import Phase, Replicas, list_phases
from diamond.dsl.vocabulary.queries.traits import GRADIENT_RULES
from diamond.dsl.vocabulary.scheme import Compression

# Fraction of values sent in each warm-up stage of Deep Gradient Compression (Lin et
# al., 2018, arXiv:1712.01887).
DGC_DENSITIES = (0.25, 0.0625, 0.015625, 0.00390625)


def merge_schedules(block: Replicas) -> tuple[Agreement, ...]:
    """Merges the three clause schedules of a `replicas` block.

    Returns:
        Agreements in step order. They are contiguous, the first starts at step 0, and
        the last is open-ended.

    Example:
        >>> from diamond.dsl.vocabulary import Int8, NoCompression, Scheduled
        >>> codecs = Scheduled(((NoCompression(), 10), (Int8(), None)))
        >>> merged = merge_schedules(Replicas("host", compression=codecs))
        >>> [(agreement.start, agreement.stop) for agreement in merged]
        [(0, 10), (10, None)]
    """
    centralizations: tuple[Phase[Any], ...] = list_phases(block.centralization)
    consistencies: tuple[Phase[Any], ...] = list_phases(block.consistency)
    compressions: tuple[Phase[Any], ...] = list_phases(block.compression)
    stages = expand_codec_phases(block.compression)
    starts = sorted({phase.start for phase in centralizations + consistencies + stages})
    agreements: list[Agreement] = []
    previous_key: tuple[object, ...] | None = None
    codec_index = codec_start = 0
    for start, stop in zip_longest(starts, starts[1:]):
        centralization = _find_phase(centralizations, start).value
        consistency = _find_phase(consistencies, start)
        compression = _find_phase(stages, start).value
        # Codec state, such as the error-feedback residual, stays valid while the same
        # codec encodes the same quantity for the same reduction.
        # Gossip needs no exception, since no other phase follows its first.
        is_gradient = isinstance(consistency.value, GRADIENT_RULES)
        state_key = (
            _find_phase(compressions, start).start,  # Equal for all warm-up stages.
            type(compression),
            # Gradients mean the same in every consistency phase, whereas parameter
            # deltas are relative to a reference point that each phase resets.
            None if is_gradient else consistency.start,
            # The all-reduce algorithm (ring, tree) does not affect the mean.
            type(centralization),
            getattr(centralization, "reduce", None),
            getattr(centralization, "weights", None),
        )
        if state_key != previous_key:
            codec_index, codec_start = len(agreements), start
        previous_key = state_key
        agreements.append(
            Agreement(
                axis=block.axis,
                start=start,
                stop=stop,
                rule_index=consistencies.index(consistency),
                rule_start=consistency.start,
                codec_index=codec_index,
                codec_start=codec_start,
                centralization=centralization,
                consistency=consistency.value,
                compression=compression,
            )
        )
    return tuple(agreements)


def expand_codec_phases(compression: Any) -> tuple[Phase[Compression], ...]:
    """Returns the phases of a compression clause with codec warm-ups made explicit.

    For example, `powersgd(start = 100)` becomes 100 uncompressed steps followed by
    PowerSGD. Stages of length zero are dropped.

    Args:
        compression: A single codec or a `Scheduled` sequence of codecs.

    Example:
        >>> [
        ...     phase.start
        ...     for phase in expand_codec_phases(vocabulary.PowerSgd(start=100))
        ... ]
        [0, 100]
    """
    phases: list[Phase[Compression]] = []
    for phase in list_phases(compression):
        start = phase.start
        for codec, num_steps in _list_warmup_stages(phase.value):
            stop = start + num_steps
            if phase.stop is not None:  # The user's phase may end during the warm-up.
                stop = min(stop, phase.stop)
            phases.append(Phase(codec, start, stop))
            start = stop
        phases.append(Phase(_drop_warmup(phase.value), start, phase.stop))
    return tuple(phase for phase in phases if phase.start != phase.stop)


def _list_warmup_stages(codec: Compression) -> list[tuple[Compression, int]]:
    """Returns `(codec, num_steps)` for each stage of a codec's warm-up."""
    match codec:
        case vocabulary.PowerSgd():
            return [(vocabulary.NoCompression(), codec.start)]
        case vocabulary.OneBit():
            # The dense warm-up is a `OneBit` too, so the momentum that it accumulates
            # carries over (see `merge_schedules`).
            return [(codec, codec.start)]
        case vocabulary.Dgc(warmup=warmup):
            stages: list[tuple[Compression, int]] = []
            for index, density in enumerate(DGC_DENSITIES):
                # Four nearly equal lengths that add up to exactly `warmup`.
                num_steps = warmup * (index + 1) // 4 - warmup * index // 4
                stage = replace(codec, warmup=0, density=max(density, codec.density))
                stages.append((stage, num_steps))
            return stages
    return []


def _drop_warmup(codec: Compression) -> Compression:
    """Returns the codec that is active after the warm-up."""
    if isinstance(codec, vocabulary.PowerSgd | vocabulary.OneBit):
        return replace(codec, start=0)
    return replace(codec, warmup=0) if isinstance(codec, vocabulary.Dgc) else codec


def _find_phase(phases: tuple[Phase[Any], ...], step: int) -> Phase[Any]:
    """Returns the phase that is active at `step`."""
    return [phase for phase in phases if phase.start <= step][-1]
