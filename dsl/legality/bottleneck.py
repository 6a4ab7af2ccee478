"""Legality rules for `boundary = bottleneck(...)` of the built-in transformer."""

import itertools
from collections.abc import Iterator

from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.legality.finding import Finding, label_size
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.parallelism import Pipeline
from diamond.dsl.vocabulary.queries.roles import iter_active_strategies
from diamond.dsl.vocabulary.scheme import Scheme

_PATH = ("model", "boundary")


def check_sizes(scheme: Scheme) -> Iterator[Finding]:
    """Requires a bottleneck to lie between two blocks, and not to widen the model."""
    model = scheme.model
    if not isinstance(model, Transformer) or model.boundary is None:
        return
    if model.boundary.width > model.width:
        yield Finding(
            "D158",
            f"a `bottleneck` of `width = {model.boundary.width}` is wider than the "
            "model",
            (*_PATH, "width"),
            expected=f"at most {model.width}",
            labels=((("model", "width"), f"{model.width} channels"),),
        )
    if model.boundary.every >= model.layers:
        yield Finding(
            "D158",
            f"`every = {model.boundary.every}` puts no `bottleneck` between the blocks "
            f"of a model with `layers = {model.layers}`",
            (*_PATH, "every"),
            help="make `every` smaller than `layers`, or remove `boundary`",
            labels=((("model", "layers"), format_count(model.layers, "block")),),
        )


def check_cuts(scheme: Scheme) -> Iterator[Finding]:
    """Requires each cut of a pipeline to fall on a bottleneck, if the model has any."""
    model = scheme.model
    if not isinstance(model, Transformer) or model.boundary is None:
        return
    every = model.boundary.every
    if every >= model.layers:  # `check_sizes` reports a model without any bottleneck.
        return
    num_segments = -(-model.layers // every)
    for axis, pipeline in iter_active_strategies(scheme, Pipeline):
        chunk_size, rest = divmod(model.layers, axis.size * pipeline.chunks)
        strategy = f"`pipeline over {axis.name}`"
        if pipeline.blocks:
            cuts = itertools.accumulate(pipeline.blocks[:-1])
            # There is no bottleneck before the first block, or after the last one.
            wide = (x for x in cuts if x % every or x in (0, model.layers))
            if (cut := next(wide, None)) is not None:
                yield Finding(
                    "D159",
                    f"{strategy} cuts the model after {format_count(cut, 'block')}, "
                    "where it has no `bottleneck`",
                    ("parallelism", axis.name, "blocks"),
                    expected=f"a multiple of {every} for each stage but the last"
                    if cut % every
                    else "at least one block for each stage",
                    help="change `blocks`, or remove it for the most even cut",
                    labels=(((*_PATH, "every"), "the blocks of a segment"),),
                )
        elif pipeline.chunks == 1 and num_segments < axis.size <= model.layers:
            yield Finding(
                "D159",
                f"{strategy} cuts the model {axis.size - 1} times, but it has only "
                f"{format_count(num_segments - 1, 'bottleneck')}",
                (*_PATH, "every"),
                help=f"write `every = {chunk_size}`, or use at most {num_segments} "
                "stages",
                labels=(label_size(axis, "stages"),),
            )
        # Another rule reports a depth that does not divide into equal chunks.
        elif pipeline.chunks > 1 and not rest and chunk_size % every:
            advice = f"write `every = {chunk_size}`"
            if model.layers % every == 0:
                advice += (
                    f", or let the size of `{axis.name}` times `chunks` divide the "
                    f"model's {num_segments} segments"
                )
            yield Finding(
                "D159",
                f"{strategy} cuts the model after {format_count(chunk_size, 'block')}, "
                "where it has no `bottleneck`",
                (*_PATH, "every"),
                expected=f"a number that divides {chunk_size}",
                help=advice,
                labels=(label_size(axis, "stages"),),
            )
