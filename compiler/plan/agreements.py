"""The time line of an axis: its three schedules merged into agreements."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

from diamond.compiler.plan import Agreement
from diamond.dsl import vocabulary
from diamond.dsl.vocabulary import Phase, Replicas, phases_of
from diamond.dsl.vocabulary.traits import exchanges_gradients

DGC_DENSITIES = (0.25, 0.0625, 0.015625, 0.00390625)

Stages = list[tuple[Any, int | None]]


class CodecPhase(NamedTuple):
    """A codec at the steps `start <= step < stop`.

    Attributes:
        value: The codec.
        start: First step.
        stop: First step after the end, or None.
        origin: Index of the phase of the schedule that it belongs to.
    """

    value: Any
    start: int
    stop: int | None
    origin: int


def merge_schedules(block: Replicas) -> tuple[Agreement, ...]:
    """Merges the schedules of one axis's three choices into one time line.

    Example:
        >>> from diamond.dsl.vocabulary import Int8
        >>> from diamond.dsl.vocabulary import NoCompression
        >>> from diamond.dsl.vocabulary import Scheduled
        >>> codecs = Scheduled(((NoCompression(), 10), (Int8(), None)))
        >>> merged = merge_schedules(Replicas("host", compression=codecs))
        >>> [(each.start, each.stop) for each in merged]
        [(0, 10), (10, None)]
    """
    centralizations: tuple[Phase[Any], ...] = phases_of(block.centralization)
    consistencies: tuple[Phase[Any], ...] = phases_of(block.consistency)
    codecs = expand_codec_phases(block.compression)
    starts = sorted(
        {phase.start for phase in (*centralizations, *consistencies)}
        | {phase.start for phase in codecs}
    )
    merged: list[Agreement] = []
    last_key: tuple[Any, ...] | None = None
    for start, stop in zip(starts, [*starts[1:], None], strict=True):
        rule_index = _phase_at(consistencies, start)
        rule = consistencies[rule_index]
        centralization = centralizations[_phase_at(centralizations, start)].value
        codec = codecs[_phase_at(codecs, start)]
        key = _codec_state_key(centralization, rule, codec)
        codec_index, codec_start = len(merged), start
        if key == last_key:
            codec_index, codec_start = merged[-1].codec_index, merged[-1].codec_start
        last_key = key
        merged.append(
            Agreement(
                axis=block.axis,
                start=start,
                stop=stop,
                rule_index=rule_index,
                rule_start=rule.start,
                codec_index=codec_index,
                codec_start=codec_start,
                centralization=centralization,
                consistency=rule.value,
                compression=codec.value,
            )
        )
    return tuple(merged)


def expand_codec_phases(compression: Any) -> tuple[CodecPhase, ...]:
    """Returns the phases of a compression clause, with its codecs' own warm-ups.

    Example:
        >>> [
        ...     phase.start
        ...     for phase in expand_codec_phases(vocabulary.PowerSgd(start=100))
        ... ]
        [0, 100]
    """
    phases: list[CodecPhase] = []
    for origin, phase in enumerate(phases_of(compression)):
        start, find_stages = phase.start, _WARM_UPS.get(type(phase.value))
        stages = find_stages(phase.value) if find_stages else [(phase.value, None)]
        for value, length in stages:
            # A phase may end before its codec has warmed up.
            ends = [phase.stop, None if length is None else start + length]
            stop = min((end for end in ends if end is not None), default=None)
            if stop is None or stop > start:
                phases.append(CodecPhase(value, start, stop, origin))
                start = start if stop is None else stop
    return tuple(phases)


def _powersgd(term: vocabulary.PowerSgd) -> Stages:
    return [(vocabulary.NoCompression(), term.start), (replace(term, start=0), None)]


def _onebit(term: vocabulary.OneBit) -> Stages:
    return [(term, term.start), (replace(term, start=0), None)]


def _dgc(term: vocabulary.Dgc) -> Stages:
    stages: Stages = []
    for index, density in enumerate(DGC_DENSITIES):
        length = term.warmup * (index + 1) // 4 - term.warmup * index // 4
        codec = replace(term, density=max(density, term.density), warmup=0)
        stages.append((codec, length))
    return [*stages, (replace(term, warmup=0), None)]


_WARM_UPS: dict[type, Callable[[Any], Stages]] = {
    vocabulary.PowerSgd: _powersgd,
    vocabulary.OneBit: _onebit,
    vocabulary.Dgc: _dgc,
}


def _codec_state_key(
    centralization: Any, rule: Phase[Any], codec: CodecPhase
) -> tuple[Any, ...]:
    """Returns what must stay the same for a codec to go on with its state.

    That is the phase of the schedule that the codec belongs to, and what it encodes.
    Gradients are the same under every rule, while a displacement is measured from an
    anchor of its rule. The route of the messages does not matter, as long as they form
    the same mean.
    """
    is_gradient = exchanges_gradients(centralization, rule.value)
    kind = (getattr(centralization, name, None) for name in ("reduce", "weights"))
    mean = type(centralization), *kind
    values = None if is_gradient else rule.start
    return values, mean, codec.origin, type(codec.value)


def _phase_at(phases: tuple[Any, ...], step: int) -> int:
    """Returns the index of the phase that holds at a step."""
    return max(index for index, phase in enumerate(phases) if phase.start <= step)
