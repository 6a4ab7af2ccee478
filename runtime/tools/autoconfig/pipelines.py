"""Lists the pipeline settings to try, and estimates their codecs' convergence cost."""

import math
import re
from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary import Cast, Int8, Pipeline, Rotated, Scheme
from diamond.dsl.vocabulary.external_models.imported import get_folder
from diamond.dsl.vocabulary.plugins import PluginCodec
from diamond.dsl.vocabulary.queries.roles import iter_active_strategies
from diamond.dsl.vocabulary.queries.stages import get_bottleneck, select_cut
from diamond.runtime.tools.autoconfig.priors_table import LEAST_EXCESS

# The values for `bits = auto` and for `compression = auto`, the most exact one first.
# Without `predict`, fewer bits visibly change what a model computes, so only `vary`
# can ask for them.
BITS = ("8", "6", "4")
CODECS = ("none", *(f"rotated(bits = {bits})" for bits in BITS))
# With these bits, adapters in three stages keep their held-out loss in the trials of
# `benchmarks/fine_tuning/few_bits/loss.py`. The gradient at a later cut gets more than
# that at the first, since its error reaches more of the model.
_PREDICTED_BITS = 3
_FIRST_GRADIENT_BITS = 0.5
_LATER_GRADIENT_BITS = 3
# One bit by token is taken to have the squared error of two bits for all tokens, which
# each further bit divides by this ratio.
_ONE_BIT_ERROR = 0.12
_ERROR_RATIO = 3.4
# By the bits of `rotated`, the cosine between the first stage's gradient and the exact
# one, for SmolLM2-135M-Instruct. `benchmarks/fine_tuning/pipeline_codecs.py gradient`
# measures it.
_COSINES = {2: 0.816, 3: 0.94, 4: 0.974, 5: 0.993, 6: 0.998, 7: 0.9996, 8: 0.9999}
# `predict` is taken to leave this share of the error, which is about half a bit.
_PREDICTED_ERROR = 0.55
# The other codecs count as `rotated` with the most bits that do no better there.
_INT8_BITS = 5
_CAST_BITS = {"bf16": 8, "fp16": 8, "fp8_e4m3": 5, "fp8_e5m2": 4}
# More microbatches gain next to nothing, and take long to simulate.
MAX_MICROBATCHES = 1024
# Numbers of microbatches that differ by a smaller factor are about equally good.
_LEAST_RATIO = 1.3


class StageBits(NamedTuple):
    """The bits that a stage sends and receives for each value of its activations."""

    sent: float
    received: float


def tunes_adapters(scheme: Scheme) -> bool:
    """Returns whether a run is like the trials of bits by token."""
    is_pretrained = scheme.train.pretrained or get_folder(scheme.model)
    has_bottlenecks = get_bottleneck(scheme)
    return bool(is_pretrained and scheme.train.adapt and not has_bottlenecks)


def make_leanest(num_stages: int, *, is_tuning: bool) -> Rotated:
    """Returns the fewest bits that the planner may choose, given `tunes_adapters`.

    Example:
        >>> format_codec(make_leanest(3, is_tuning=True))
        'rotated(bits = 3, gradient_bits = [0.5, 3], predict = true)'
        >>> format_codec(make_leanest(4, is_tuning=True))
        'rotated(bits = 4, gradient_bits = [1, 3, 3])'
    """
    bits = int(BITS[-1])
    if not is_tuning:
        return Rotated(bits)
    if num_stages > 3:
        # The errors of all cuts add up, so more cuts than in the trials get more bits.
        later = [_LATER_GRADIENT_BITS] * (num_stages - 2)
        return Rotated(bits, gradient_bits=(2 * _FIRST_GRADIENT_BITS, *later))
    # A single cut counts as a later one, since half of the model lies before it.
    codec = Rotated(_PREDICTED_BITS, gradient_bits=_LATER_GRADIENT_BITS, predict=True)
    if num_stages < 3:
        return codec
    return replace(codec, gradient_bits=(_FIRST_GRADIENT_BITS, _LATER_GRADIENT_BITS))


def count_bits(codec: Rotated, cut: int, *, is_gradient: bool) -> float:
    """Returns the mean bits of a value in one message, without its statistics."""
    own = select_cut(codec, cut)
    bits = own.gradient_bits if is_gradient and own.gradient_bits else own.bits
    assert not isinstance(bits, tuple)
    return bits


def list_stage_bits(codec: Rotated, num_stages: int) -> list[StageBits]:
    """Returns the load on the link of each stage.

    Example:
        >>> [x.sent for x in list_stage_bits(Rotated(4, gradient_bits=(1, 3)), 3)]
        [4, 5, 3]
    """
    cuts = range(num_stages - 1)
    # Nothing crosses before the first stage, or after the last.
    forward = [0, *(count_bits(codec, cut, is_gradient=False) for cut in cuts), 0]
    backward = [0, *(count_bits(codec, cut, is_gradient=True) for cut in cuts), 0]
    return [
        StageBits(
            sent=forward[stage + 1] + backward[stage],
            received=forward[stage] + backward[stage + 1],
        )
        for stage in range(num_stages)
    ]


def format_codec(codec: object) -> str:
    """Returns a codec as the planner writes it, with whole bits as whole numbers."""
    return re.sub(r"\.0\b", "", format_term(codec, with_defaults=True))


def write(count: int, codec: str = "none", cut: tuple[int, ...] = ()) -> str:
    """Returns the text of a pipeline with so many microbatches.

    Example:
        >>> write(8, cut=(3, 1))
        'pipeline(microbatches = 8, blocks = [3, 1])'
    """
    compression = "" if codec == "none" else f", compression = {codec}"
    blocks = f", blocks = {list(cut)}" if cut else ""
    return f"pipeline(microbatches = {count}{compression}{blocks})"


def list_microbatches(rows: int) -> list[int]:
    """Returns the numbers of microbatches that are worth trying for so many examples.

    Example:
        >>> list_microbatches(60), list_microbatches(7)
        ([1, 2, 3, 4, 6, 10, 15, 20, 30, 60], [1, 7])
    """
    counts: list[int] = []
    for count in range(min(rows, MAX_MICROBATCHES), 0, -1):
        if rows % count == 0 and (not counts or _LEAST_RATIO * count <= counts[-1]):
            counts.append(count)
    return counts[::-1]


def iter_excesses(scheme: Scheme) -> Iterator[float]:
    """Yields the logarithm of the factor by which a pipeline's codec adds steps.

    A gradient at an angle to the exact one has 1 / cosine^2 times the squared norm for
    the same progress. The steps are taken to grow by that factor, as if the codec's
    error were independent noise. Like any lossy exchange, a codec also costs
    `LEAST_EXCESS`, so that none is chosen where it saves next to no time.
    """
    for axis, pipeline in iter_active_strategies(scheme, Pipeline):
        match pipeline.compression:
            case Rotated():
                like = pipeline.compression
            case Int8():
                like = Rotated(_INT8_BITS)
            case Cast(to=dtype):
                like = Rotated(_CAST_BITS[dtype])
            case PluginCodec():  # Its error is unknown, so it counts as the largest.
                like = Rotated(min(_COSINES))
            case _:
                continue
        yield LEAST_EXCESS + estimate_excess(like, axis.size)


def estimate_excess(codec: Rotated, num_stages: int) -> float:
    """Returns the part of `iter_excesses` that depends on the bits."""
    excess = 0.0
    for cut in range(num_stages - 1):
        bits = int(count_bits(codec, cut, is_gradient=False))
        share = _PREDICTED_ERROR if codec.predict else 1
        excess -= 2 * share * math.log(_COSINES[bits]) / (num_stages - 1)
        if codec.gradient_bits:
            mean_bits = count_bits(codec, cut, is_gradient=True)
            error = _ONE_BIT_ERROR / _ERROR_RATIO ** (mean_bits - 1)
            # That error reaches only the stages before the cut.
            excess += error * (cut + 1) / num_stages
    return excess
