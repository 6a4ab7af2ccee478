"""A copy that is cut up trains as the whole one does, exchanges and all."""

import dataclasses
import itertools

import jax
import pytest

from diamond.dsl.vocabulary import (
    Int8,
    Local,
    Nesterov,
    Scheme,
    Sequence,
    Tensor,
    TileTopK,
    TopK,
    Zero,
)
from diamond.runtime.core.reference import ReferenceEngine
from tests.helpers.comparison import follow_copies
from tests.helpers.conversion import Pair
from tests.helpers.covers import cover
from tests.helpers.shards import (
    MODEL,
    alone_and_in_pairs,
    cut_program,
    cut_scheme,
    draw_sharded,
    task_of,
    tokens_at,
)

STEPS = 10
TOLERANCES = {"fp64": 1e-10, "fp32": 1e-5}


def _hold(scheme: Scheme) -> None:
    """Trains ten steps beside the reference engine."""
    tolerance = TOLERANCES[scheme.train.precision]
    with jax.enable_x64(scheme.train.precision == "fp64"):
        pair = Pair(cut_program(scheme), ReferenceEngine(scheme, task_of(scheme)))
        pair.program.certify()
        follow_copies(pair, tokens_at, steps=STEPS, tolerance=tolerance)


def _list_pairs_and_settings(number: int) -> set[object]:
    strategies = [each.strategy for each in SCHEMES[number].parallelism]
    return {*strategies, *itertools.combinations(map(type, strategies), 2)}


SCHEMES = list(alone_and_in_pairs("fp64"))
COVER = cover(range(len(SCHEMES)), _list_pairs_and_settings)


@pytest.mark.fast_cases(*map(str, COVER))
@pytest.mark.parametrize("number", range(len(SCHEMES)))
def test_every_strategy_alone_and_every_pair(number: int) -> None:
    _hold(SCHEMES[number])


@pytest.mark.slow
def test_some_of_them_in_fp32() -> None:
    for scheme in list(alone_and_in_pairs("fp32"))[::6]:
        _hold(scheme)


@pytest.mark.slow
@pytest.mark.long
def test_all_of_them_in_fp32() -> None:
    for scheme in alone_and_in_pairs("fp32"):
        _hold(scheme)


@pytest.mark.slow
@pytest.mark.parametrize(
    "compression",
    [
        Int8(block=8, feedback=True),
        TopK(density=0.1),
        TileTopK(density=0.1, tile=16, transform="dct"),
    ],
)
def test_codecs_see_one_cut(compression) -> None:
    exchange = {
        "consistency": Local(every=2, outer=Nesterov()),
        "compression": compression,
    }
    _hold(
        cut_scheme(("site", 2, exchange), ("host", 2, Zero(2)), ("chip", 2, Tensor()))
    )


@pytest.mark.slow
@pytest.mark.parametrize("method", ["ring", "all_to_all"])
def test_tokens_keep_their_places_in_microbatches(method: str) -> None:
    model = dataclasses.replace(MODEL, positions="learned", layers=2)
    axes = (("host", 2, Zero(3)), ("lane", 2, Sequence(method)))
    _hold(cut_scheme(*axes, model=model, accumulate=2, remat="block"))


@pytest.mark.sweep(count=300)
def test_a_drawn_scheme(seed: int) -> None:
    _hold(draw_sharded(seed))
