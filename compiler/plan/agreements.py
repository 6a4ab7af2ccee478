"""Flattens the schedules of a replica axis into a sequence of agreements.

A `replicas` block has three clauses: centralization (the topology), consistency (the
exchange rule) and compression (the codec). Each clause can change during a run
on an independent schedule, and some codecs add built-in warm-up stages.
`merge_schedules` splits the run at every such change, so that later passes only see
*agreements*: step ranges in which all three settings are constant.
"""

from dataclasses import replace
from itertools import zip_longest
from typing import Any, NamedTuple

from diamond.compiler.plan import Agreement
from diamond.dsl import vocabulary
from diamond.dsl.vocabulary import Phase, Replicas, list_phases
from diamond.dsl.vocabulary.scheme import Centralization, Compression
from diamond.dsl.vocabulary.traits import exchanges_gradients

# Fraction of values sent in each warm-up stage of Deep Gradient Compression (Lin et
# al., 2018, arXiv:1712.01887).
DGC_DENSITIES = (0.25, 0.0625, 0.015625, 0.00390625)


class CodecPhase(NamedTuple):
    """A codec that is active for `start <= step < stop`.

    Attributes:
        value: Codec configuration for these steps.
        start: First step, inclusive.
        stop: Last step, exclusive, or None for the rest of the run.
        origin: Index of the phase in the user's schedule that this one was expanded
            from. All warm-up stages of a codec have the same origin.
    """

    value: Compression
    start: int
    stop: int | None
    origin: int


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
    topologies: tuple[Phase[Any], ...] = list_phases(block.centralization)
    rules: tuple[Phase[Any], ...] = list_phases(block.consistency)
    codecs = expand_codec_phases(block.compression)
    boundaries = {phase.start for phase in (*topologies, *rules)}
    boundaries.update(phase.start for phase in codecs)
    starts = sorted(boundaries)
    agreements: list[Agreement] = []
    previous_key: tuple[object, ...] | None = None
    codec_index = codec_start = 0
    for start, stop in zip_longest(starts, starts[1:]):
        rule_index = _find_phase_index(rules, start)
        rule = rules[rule_index]
        topology = topologies[_find_phase_index(topologies, start)]
        codec = codecs[_find_phase_index(codecs, start)]
        state_key = _make_state_key(topology.value, rule, codec)
        # Codec state, such as the error-feedback residual, is reinitialized at a
        # boundary unless the previous agreement's state is still meaningful.
        if state_key != previous_key:
            codec_index, codec_start = len(agreements), start
        previous_key = state_key
        agreements.append(
            Agreement(
                axis=block.axis,
                start=start,
                stop=stop,
                rule_index=rule_index,
                rule_start=rule.start,
                codec_index=codec_index,
                codec_start=codec_start,
                centralization=topology.value,
                consistency=rule.value,
                compression=codec.value,
            )
        )
    return tuple(agreements)


def expand_codec_phases(compression: Any) -> tuple[CodecPhase, ...]:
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
    phases: list[CodecPhase] = []
    for origin, phase in enumerate(list_phases(compression)):
        start = phase.start
        for codec, num_steps in _list_warmup_stages(phase.value):
            stop = start + num_steps
            if phase.stop is not None:  # The user's phase may end during the warm-up.
                stop = min(stop, phase.stop)
            phases.append(CodecPhase(codec, start, stop, origin))
            start = stop
        phases.append(CodecPhase(_drop_warmup(phase.value), start, phase.stop, origin))
    return tuple(phase for phase in phases if phase.start != phase.stop)


def _list_warmup_stages(codec: Compression) -> list[tuple[Compression, int]]:
    """Returns `(codec, num_steps)` for each stage of a codec's warm-up."""
    match codec:
        case vocabulary.PowerSgd():
            return [(vocabulary.NoCompression(), codec.start)]
        case vocabulary.OneBit():
            # The dense warm-up is a `OneBit` too, so the momentum that it accumulates
            # carries over (see `_make_state_key`).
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


def _make_state_key(
    centralization: Centralization, rule: Phase[Any], codec: CodecPhase
) -> tuple[object, ...]:
    """Returns a key that is equal for adjacent agreements that share codec state.

    The state stays valid while the same codec encodes the same quantity for the same
    reduction. Gradients mean the same under every rule, whereas parameter deltas are
    relative to a reference point that each rule phase resets. The all-reduce algorithm
    (ring, tree) does not affect the mean and is not part of the key.
    """
    is_gradient = exchanges_gradients(centralization, rule.value)
    return (
        codec.origin,
        type(codec.value),
        None if is_gradient else rule.start,
        type(centralization),
        getattr(centralization, "reduce", None),
        getattr(centralization, "weights", None),
    )


def _find_phase_index(phases: tuple[Phase[Any] | CodecPhase, ...], step: int) -> int:
    """Returns the index of the phase that is active at `step`."""
    return max(index for index, phase in enumerate(phases) if phase.start <= step)
