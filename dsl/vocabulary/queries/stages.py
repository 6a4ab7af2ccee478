"""Tells which blocks each pipeline stage holds, and the codec at each boundary."""

import itertools
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from diamond.dsl.vocabulary.compression import Rotated
from diamond.dsl.vocabulary.models import Bottleneck, Transformer
from diamond.dsl.vocabulary.parallelism import Pipeline
from diamond.dsl.vocabulary.queries.roles import iter_active_strategies
from diamond.dsl.vocabulary.scheme import Scheme


def get_bottleneck(scheme: Scheme) -> Bottleneck | None:
    """Returns the narrow boundaries of a scheme's model, if it has any.

    Example:
        A plugin's own parameter of that name may mean anything.

        >>> from diamond.dsl.vocabulary.plugins import PluginModel, make_term
        >>> waves = make_term(lambda boundary="periodic", *, rngs: 0, PluginModel)()
        >>> print(get_bottleneck(Scheme("a", model=waves)))
        None
    """
    return scheme.model.boundary if isinstance(scheme.model, Transformer) else None


def count_stage_blocks(scheme: Scheme, num_blocks: int) -> tuple[int, ...]:
    """Returns the number of blocks of each stage, from the first to the last.

    These are the pipeline's `blocks` if it sets them. Otherwise the cut is as even as
    it can be, and earlier stages get what is left over, because the last stage also
    computes the head. A model with bottlenecks is divided in whole segments, which are
    the runs of blocks between two bottlenecks.

    Args:
        scheme: A legal scheme. Without a pipeline, it has a single stage.
        num_blocks: The number of blocks of the model.

    Example:
        >>> from diamond.dsl.vocabulary import Axis, Parallel
        >>> stages = (Parallel(Pipeline(), "stage"),)
        >>> scheme = Scheme("a", mesh=(Axis("stage", 4),), parallelism=stages)
        >>> count_stage_blocks(scheme, 30)
        (8, 8, 7, 7)
    """
    for axis, pipeline in iter_active_strategies(scheme, Pipeline):
        if pipeline.blocks:
            return pipeline.blocks
        return _divide(num_blocks, axis.size, _count_segment_blocks(scheme))
    return (num_blocks,)


def count_chunk_blocks(scheme: Scheme, stage_blocks: Sequence[int]) -> tuple[int, ...]:
    """Returns the number of blocks of each chunk, in the order of the model.

    The model passes through the first chunk of every stage, then through the second of
    every stage, and so on. Each stage divides its blocks among its chunks in the way in
    which `count_stage_blocks` divides the model. Under the default cut, the chunks thus
    differ as little as the stages do, and the earliest get what is left over.

    Args:
        scheme: A scheme with a pipeline of several stages.
        stage_blocks: The number of blocks of each stage.

    Example:
        >>> from diamond.dsl.vocabulary import Axis, Parallel
        >>> stages = (Parallel(Pipeline("interleaved", chunks=2), "stage"),)
        >>> scheme = Scheme("a", mesh=(Axis("stage", 2),), parallelism=stages)
        >>> count_chunk_blocks(scheme, (4, 3))
        (2, 2, 2, 1)
    """
    [(_, pipeline)] = iter_active_strategies(scheme, Pipeline)
    every = _count_segment_blocks(scheme)
    by_stage = [_divide(count, pipeline.chunks, every) for count in stage_blocks]
    return tuple(own[chunk] for chunk in range(pipeline.chunks) for own in by_stage)


def _count_segment_blocks(scheme: Scheme) -> int:
    bottleneck = get_bottleneck(scheme)
    return bottleneck.every if bottleneck else 1


def _divide(num_blocks: int, num_parts: int, every: int) -> tuple[int, ...]:
    """Divides blocks evenly in segments of `every`. Earlier parts get the rest."""
    share, rest = divmod(-(-num_blocks // every), num_parts)
    # The last segment may be shorter than the others.
    ends = [
        min((part * share + min(part, rest)) * every, num_blocks)
        for part in range(num_parts + 1)
    ]
    return tuple(end - start for start, end in itertools.pairwise(ends))


def find_listed_bits(codec: object) -> dict[str, tuple[Any, ...]]:
    """Returns the settings of a pipeline's codec that have a number for each cut."""
    if not isinstance(codec, Rotated):
        return {}
    settings = {"bits": codec.bits, "gradient_bits": codec.gradient_bits}
    return {name: bits for name, bits in settings.items() if isinstance(bits, tuple)}


def select_cut[CodecT](codec: CodecT, cut: int) -> CodecT | Rotated:
    """Returns the codec between the stages `cut` and `cut + 1`, which has no lists.

    Example:
        >>> select_cut(Rotated(gradient_bits=(1, 3)), cut=1).gradient_bits
        3
    """
    if not isinstance(codec, Rotated):
        return codec
    listed = find_listed_bits(codec)
    return replace(codec, **{name: bits[cut] for name, bits in listed.items()})


def has_token_bits(codec: object) -> bool:
    """Returns whether the tokens of a gradient get bits by their weight."""
    return isinstance(codec, Rotated) and codec.gradient_bits is not None
