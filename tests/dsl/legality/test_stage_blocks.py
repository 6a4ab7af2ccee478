"""How many blocks each stage of a pipeline gets, and which cuts are refused."""

import itertools
import re

import pytest

from diamond.dsl.diagnostics.source import Source
from diamond.dsl.emit import emit_scheme
from diamond.dsl.vocabulary import (
    Axis,
    Bottleneck,
    Parallel,
    Pipeline,
    Scheme,
    Transformer,
)
from diamond.dsl.vocabulary.queries.stages import count_chunk_blocks, count_stage_blocks
from tests.dsl.diagnosing import diagnose


def make_scheme(layers, stages, every=None, **settings):
    boundary = Bottleneck(8, every) if every else None
    if settings.get("chunks", 1) > 1:
        settings |= {"schedule": "interleaved", "microbatches": stages}
    return Scheme(
        "a",
        model=Transformer(layers=layers, boundary=boundary),
        mesh=(Axis("stage", stages),),
        parallelism=(Parallel(Pipeline(**settings), "stage"),),
    )


@pytest.mark.parametrize(
    ("scheme", "expected"),
    [
        (make_scheme(8, 4), (2, 2, 2, 2)),
        (make_scheme(30, 4), (8, 8, 7, 7)),
        (make_scheme(30, 4, every=3), (9, 9, 6, 6)),
        (make_scheme(7, 2, every=2), (4, 3)),
        (make_scheme(6, 2, blocks=[1, 5]), (1, 5)),
        (make_scheme(1, 3, blocks=[0, 1, 0]), (0, 1, 0)),
        (make_scheme(6, 1, blocks=[1, 5]), (6,)),
    ],
)
def test_the_cut_is_the_listed_one_or_the_most_even(scheme, expected):
    assert count_stage_blocks(scheme, scheme.model.layers) == expected
    assert not diagnose(Source("a.diamond", emit_scheme(scheme)))[1]


@pytest.mark.parametrize(
    ("scheme", "code", "words"),
    [
        (make_scheme(3, 4), "D101", "cannot be spread over 4 stages"),
        (make_scheme(4, 2, blocks=[2, 1]), "D101", "add up to 3"),
        (make_scheme(4, 2, blocks=[4]), "D101", "has 1 number,"),
        (make_scheme(4, 2, chunks=3), "D101", "no stage has more than 2"),
        (make_scheme(4, 2, chunks=4, blocks=[3, 1]), "D101", "more than 3"),
        (make_scheme(6, 2, every=2, chunks=2), "D159", "only 2 bottlenecks"),
        (make_scheme(8, 2, every=2, chunks=2, blocks=[3, 5]), "D159", "after 7 blocks"),
        (make_scheme(8, 2, every=2, chunks=2, blocks=[6, 2]), "D159", "after 8 blocks"),
        (make_scheme(6, 2, every=2, blocks=[3, 3]), "D159", "after 3 blocks"),
        (make_scheme(4, 3, blocks=[2, 0, 2]), "D101", "nothing to compute"),
        (make_scheme(4, 2, every=2, blocks=[0, 4]), "D159", "after 0 blocks"),
        (make_scheme(4, 2, every=2, blocks=[4, 0]), "D159", "after 4 blocks"),
        (make_scheme(6, 3, every=3), "D159", "only 1 bottleneck"),
    ],
)
def test_a_cut_that_does_not_fit_is_refused(scheme, code, words):
    _, [error] = diagnose(Source("a.diamond", emit_scheme(scheme)))
    assert error.code == code
    assert words in error.message


def cut_chunks(scheme):
    return count_chunk_blocks(scheme, count_stage_blocks(scheme, scheme.model.layers))


def list_errors(scheme):
    return diagnose(Source("a.diamond", emit_scheme(scheme)))[1]


@pytest.mark.parametrize(
    ("scheme", "expected"),
    [
        (make_scheme(126, 8, chunks=2), (8,) * 14 + (7, 7)),
        (make_scheme(36, 4, chunks=4), (3,) * 4 + (2,) * 12),
        (make_scheme(3, 2, chunks=2), (1, 1, 1, 0)),
        (make_scheme(8, 2, chunks=2, blocks=[5, 3]), (3, 2, 2, 1)),
        (make_scheme(9, 2, every=2, chunks=2), (4, 2, 2, 1)),
    ],
)
def test_a_stage_divides_its_blocks_among_its_chunks(scheme, expected):
    assert cut_chunks(scheme) == expected
    assert not list_errors(scheme)


def test_the_default_cut_is_even_over_both_chunks_and_stages():
    for layers, stages, chunks in itertools.product(range(4, 30), (2, 3, 4), (2, 3, 5)):
        counts = cut_chunks(make_scheme(layers, stages, chunks=chunks))
        assert sum(counts) == layers
        for each in counts, [sum(counts[i::stages]) for i in range(stages)]:
            assert max(each) - min(each) <= 1


@pytest.mark.parametrize(
    ("layers", "every", "chunks"),
    [(2, None, 2), (5, None, 4), (6, 2, 2), (9, 2, 3), (5, 1, 3)],
)
def test_the_advice_about_chunks_is_accepted(layers, every, chunks):
    settings = {"every": every, "chunks": chunks}
    [error] = list_errors(make_scheme(layers, 2, **settings))
    for advice in error.help.split(", or "):
        written = re.fullmatch(r"write `(\w+) = (\d+)` (?:in|over) `\w+`", advice)
        assert written or advice == "remove `schedule` and `chunks` over `stage`"
        change = {written[1]: int(written[2])} if written else {"chunks": 1}
        depth = change.pop("layers", layers)
        assert not list_errors(make_scheme(depth, 2, **settings | change))


def test_blocks_are_written_only_if_they_are_set():
    assert "blocks" not in emit_scheme(make_scheme(4, 2))
    listed = make_scheme(4, 2, blocks=[2, 2])
    assert diagnose(Source("a.diamond", emit_scheme(listed)))[0] == listed
    with pytest.raises(ValueError, match="at least 0"):
        Pipeline(blocks=(5, -1))
