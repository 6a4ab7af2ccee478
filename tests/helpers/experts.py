"""Schemes with a mixture of experts, over a tiny transformer."""

import dataclasses
import functools
import random
from typing import Any

from diamond.compiler.program.build import build_program
from diamond.compiler.program.program import Program
from diamond.compiler.step.task import Task
from diamond.dsl.vocabulary import (
    Axis,
    Expert,
    Parallel,
    Pipeline,
    Scheme,
    Tensor,
    Transformer,
)
from diamond.runtime.core.tasks.task import make_task
from tests.helpers import products
from tests.helpers.shards import SEQUENCES, TOKENS, ZEROS, Tokens, cut_scheme

MODEL = Transformer(layers=2, width=16, heads=2, context=TOKENS, expansion=2.0)
# So little room that tokens are dropped in every batch of the tests.
EXPERT = Expert(experts=4, top_k=2, capacity=0.75, balance=0.1)


def mixed(*axes: tuple[str, int, Any], **given: Any) -> Scheme:
    """Returns a scheme over some axes; see `cut_scheme`."""
    return cut_scheme(*axes, **{"model": MODEL, **given})


def task_of(scheme: Scheme) -> Task:
    """Returns the task of such a scheme, the same for the same model and training."""
    [term] = [p.strategy for p in scheme.parallelism if isinstance(p.strategy, Expert)]
    pipes = [p for p in scheme.parallelism if isinstance(p.strategy, Pipeline)]
    stages = [axis for axis in scheme.mesh if axis.name in {p.axis for p in pipes}]
    alone = dataclasses.replace(
        scheme,
        mesh=(Axis("lane", 1), *stages),
        parallelism=(Parallel(term, "lane"), *pipes),
        replicas=(),
    )
    return _task(alone)


@functools.cache
def _task(scheme: Scheme) -> Task:
    return make_task(scheme, Tokens())


def mixed_program(scheme: Scheme) -> Program:
    """Compiles such a scheme."""
    return build_program(scheme, task_of(scheme), Tokens().example_shapes())


def draw_mixture(seed: int) -> Scheme:
    """Draws a scheme that the checker accepts: experts, shards and exchanges."""
    return products.draw_legal(_drawn, seed)


def _drawn(draw: random.Random) -> Scheme:
    exchange = {
        "centralization": draw.choice(products.CENTRALIZATIONS),
        "consistency": draw.choice(products.RULES),
        "compression": draw.choice(products.CODECS),
    }
    inner: list[tuple[str, int, Any]] = [("lane", 2, _term(draw))]
    others: list[tuple[str, int, Any]] = [
        ("host", 2, draw.choice(ZEROS)),
        ("row", 2, draw.choice(SEQUENCES)),
        ("chip", 2, Tensor()),
    ]
    inner += draw.sample(others, draw.choice((0, 1, 1, 2)))
    draw.shuffle(inner)
    room = 8 // 2 ** len(inner)
    site = [("site", room, exchange)] * (room > 1)
    model = dataclasses.replace(MODEL, layers=1, mlp=draw.choice(("swiglu", "gelu")))
    return mixed(
        *site,
        *inner,
        model=model,
        precision="fp64",
        accumulate=draw.choice((1, 1, 2)),
        remat=draw.choice(("none", "block", "full")),
    )


def _term(draw: random.Random) -> Expert:
    return Expert(
        experts=draw.choice((2, 4)),
        top_k=draw.choice((1, 2)),
        capacity=draw.choice((0.5, 0.75, 1.0)),
        balance=draw.choice((0.0, 0.1)),
    )
