"""Chooses the bit widths at each pipeline boundary to suit the links' bandwidths.

The search starts with the fewest bits that are known to be safe. It then gives more to
one message after the other, for as long as the steps that this saves outweigh the time
that it adds to each. Only the sizes of the messages change, so nothing is traced.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from diamond.compiler.actors.stages.estimates import StageEstimate
from diamond.compiler.actors.stages.timing import estimate_pipeline_time
from diamond.compiler.cost.machine import Machine
from diamond.dsl.vocabulary import Rotated
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.dsl.vocabulary.queries.stages import select_cut
from diamond.runtime.tools.autoconfig import pipelines
from diamond.runtime.tools.autoconfig.candidates import Candidate
from diamond.runtime.tools.autoconfig.stages import resize_messages

# The values to which a cut may be raised, for each setting of `rotated`.
_CHOICES = {
    "bits": sorted(map(int, pipelines.BITS)),
    "gradient_bits": [1, 2, 3, 4, 6, 8],
}
# With more bits than these, the error is too small to repay the search of `predict`.
_MAX_PREDICTED_BITS = 4


def list_fitted_codecs(candidate: Candidate, machine: Machine) -> list[str]:
    """Returns the text of `fit_bits`, or nothing if the stages run in lockstep."""
    if hosted := candidate.hosted:
        return [pipelines.format_codec(fit_bits(hosted, candidate.stages, machine))]
    return []


def fit_bits(
    hosted: HostedPipeline, stages: Sequence[StageEstimate], machine: Machine
) -> Rotated:
    """Returns the codec that suits the links of stages with `rotated` or no codec."""

    def estimate_cost(codec: Rotated) -> float:
        """Returns the seconds for the progress of one exact step."""
        seconds = estimate_step_seconds(hosted, stages, machine, codec)
        return seconds * math.exp(pipelines.estimate_excess(codec, len(stages)))

    is_tuning = pipelines.tunes_adapters(hosted.scheme)
    leanest = pipelines.make_leanest(len(stages), is_tuning=is_tuning)
    return raise_bits(leanest, len(stages) - 1, estimate_cost)


def estimate_step_seconds(
    hosted: HostedPipeline,
    stages: Sequence[StageEstimate],
    machine: Machine,
    codec: Rotated,
) -> float:
    """Returns the time that a step of the stages would take with another codec."""
    other = hosted._replace(pipeline=replace(hosted.pipeline, compression=codec))
    resized = [resize_messages(stage, hosted, other) for stage in stages]
    return estimate_pipeline_time(other, resized, machine).step.seconds


def raise_bits(
    codec: Rotated, num_cuts: int, estimate_cost: Callable[[Rotated], float]
) -> Rotated:
    """Returns a codec in which more bits for any one message would cost no less."""
    cost = estimate_cost(codec)
    while True:
        before = codec
        # A turn raises each message by one choice, so that two can share a link's room.
        for setting in _CHOICES:
            for cut in range(num_cuts):
                raised = _raise_one(codec, setting, cut, num_cuts)
                if raised and (new_cost := estimate_cost(raised)) < cost:
                    codec = raised
                    cost = new_cost
        if codec == before:
            break
    fewest = min(codec.bits) if isinstance(codec.bits, tuple) else codec.bits
    return codec if fewest <= _MAX_PREDICTED_BITS else replace(codec, predict=None)


def _raise_one(codec: Rotated, setting: str, cut: int, num_cuts: int) -> Rotated | None:
    """Returns the codec with the next choice at one cut, or None if there is none."""
    bits = [getattr(select_cut(codec, each), setting) for each in range(num_cuts)]
    if bits[cut] is None or bits[cut] >= max(_CHOICES[setting]):
        return None
    bits[cut] = min(choice for choice in _CHOICES[setting] if choice > bits[cut])
    value: Any = tuple(bits) if len(set(bits)) > 1 else bits[0]
    return replace(codec, **{setting: value})
