"""Schemes with a pipeline, over a tiny transformer."""

import dataclasses
import functools
import math
import random
from typing import Any

from diamond.compiler.program.build import build_program
from diamond.compiler.program.program import Program
from diamond.compiler.step.task import Task
from diamond.dsl.vocabulary import (
    Cast,
    CrossEntropy,
    Int8,
    NoCompression,
    Pipeline,
    Rotated,
    Scheme,
    Sequence,
    Tensor,
    Transformer,
    Zero,
)
from diamond.runtime.core.tasks.task import make_task
from tests.helpers import products
from tests.helpers.cut_bits import draw_cut_bits
from tests.helpers.experts import EXPERT
from tests.helpers.shards import EXAMPLES, TOKENS, Tokens, cut_scheme

MODEL = Transformer(layers=4, width=8, heads=2, context=TOKENS, expansion=2.0)
TERMS = {
    "gpipe": Pipeline("gpipe", microbatches=4),
    "one_f_one_b": Pipeline("one_f_one_b", microbatches=4),
    "interleaved": Pipeline("interleaved", microbatches=4, chunks=2),
    "zero_bubble": Pipeline("zero_bubble", microbatches=4),
}
BOUNDARY_CODECS = (NoCompression(), Rotated(), Int8(block=5), Cast(), Cast("fp8_e4m3"))


def piped(
    term: Pipeline,
    stages: int,
    *outer: tuple[str, int, Any],
    model: Transformer = MODEL,
    precision: str = "fp64",
    **train: Any,
) -> Scheme:
    """Returns a scheme with a pipeline inside other axes.

    Args:
        term: The pipeline.
        stages: Its stages.
        outer: Name, size and strategy or exchange of the axes outside.
        model: The model.
        precision: `fp32` or `fp64`.
        train: More of what `Train` takes.
    """
    scheme = cut_scheme(*outer, ("stage", stages, term), precision=precision)
    train = dataclasses.replace(scheme.train, **train)
    return dataclasses.replace(scheme, model=model, train=train)


def count_examples(scheme: Scheme) -> int:
    """Returns the size of a batch that the scheme can divide, also by odd numbers."""
    pipelines = {
        each.axis: each.strategy.microbatches
        for each in scheme.parallelism
        if isinstance(each.strategy, Pipeline)
    }
    counts = [pipelines.get(axis.name, axis.size) for axis in scheme.mesh]
    num_parts = scheme.train.accumulate * math.prod(counts)
    is_power_of_two = num_parts.bit_count() == 1
    return EXAMPLES if is_power_of_two else num_parts


@functools.lru_cache(maxsize=8)
def piped_task(scheme: Scheme) -> Task:
    """Returns the task of such a scheme."""
    return make_task(scheme, Tokens())


def piped_program(scheme: Scheme, num_examples: int = EXAMPLES) -> Program:
    """Compiles such a scheme."""
    shapes = Tokens(num_examples).example_shapes()
    return build_program(scheme, piped_task(scheme), shapes)


def draw_pipeline(seed: int) -> Scheme:
    """Draws a scheme that the checker accepts: a pipeline, shards and exchanges."""
    return products.draw_legal(_drawn, seed)


def _drawn(draw: random.Random) -> Scheme:
    exchange = {
        "centralization": draw.choice(products.CENTRALIZATIONS),
        "consistency": draw.choice(products.RULES),
        "compression": draw.choice(products.CODECS),
    }
    beside: list[tuple[str, int, Any]] = [
        ("host", 2, Zero(draw.choice((1, 2, 3)))),
        ("lane", 2, Sequence("all_to_all")),
        ("chip", 2, Tensor()),
        ("room", 2, EXPERT),
    ]
    if draw.random() < 0.7:
        outer = [("site", 2, exchange), draw.choice(beside)]
    else:
        outer = [("site", draw.choice((2, 3, 3)), exchange)]
    # Scaling by a power of two commutes with the codecs, so only other counts show
    # whether the engines divide a gradient at the same point.
    term = dataclasses.replace(
        draw.choice(list(TERMS.values())),
        microbatches=draw.choice((2, 3, 5, 6)),
        compression=draw.choice(BOUNDARY_CODECS),
    )
    term = draw_cut_bits(term, num_stages=2)
    # An ignored token gives the microbatches unequal numbers of counted tokens.
    loss = draw.choice(({}, {"loss": CrossEntropy(ignore=3)}))
    model, accumulate = products.draw_kv_heads(draw, MODEL), draw.choice((1, 2, 3))
    if term.chunks > 1:
        model = dataclasses.replace(model, layers=draw.choice((3, 4, 5, 6)))
    return piped(term, 2, *outer, model=model, accumulate=accumulate, **loss)
