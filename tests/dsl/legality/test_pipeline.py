"""A model of the caller's own in a pipeline: what is said of one that has no stages."""

from collections.abc import Callable
from pathlib import Path

import pytest

from diamond.dsl.diagnostics.render import render_all
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.legality.finding import Finding
from diamond.dsl.legality.parallelism.pipeline_module import (
    check_own_depth,
    report_uncut,
    report_unsupported_loss,
)
from diamond.dsl.load import load_source
from diamond.dsl.vocabulary import Pipeline, Scheme
from diamond.dsl.vocabulary.queries.roles import iter_active_strategies
from tests.dsl.diagnosing import diagnose

BROKEN = Path(__file__).parents[2] / "broken"
TEXT = """\
mesh { stage = 4; chip = 2 }

parallelism {
  pipeline(microbatches = 8) over stage
  tensor over chip
}
"""
ALONE = TEXT.replace("  tensor over chip\n", "").replace("; chip = 2", "")


def scheme_of(text: str) -> Scheme:
    scheme, found = diagnose(Source("own.diamond", text))
    assert scheme is not None, found
    return scheme


def test_what_is_wrong_with_a_module_is_shown_in_its_place(
    golden: Callable[[Path, str], None],
) -> None:
    source = Source("own.diamond", TEXT)
    scheme, _, places = load_source(source)
    [(axis, pipeline)] = iter_active_strategies(scheme, Pipeline)
    found = [
        *check_own_depth(scheme, axis, pipeline, 3, "the model"),
        report_uncut(axis, "they compute different functions"),
        report_unsupported_loss(axis, "reads `head` of the model"),
    ]
    shown = tuple(places.locate(each) for each in found)
    golden(BROKEN / "made_stages.txt", render_all(shown, source) + "\n")


def check_depth(num_blocks: int, text: str = ALONE) -> list[Finding]:
    scheme = scheme_of(text)
    [(axis, pipeline)] = iter_active_strategies(scheme, Pipeline)
    return [*check_own_depth(scheme, axis, pipeline, num_blocks, "the model")]


def test_chunks_count() -> None:
    wanted = "schedule = interleaved, chunks = 2, microbatches = 8"
    text = ALONE.replace("microbatches = 8", wanted)
    assert not check_depth(4) and not check_depth(8, text)
    assert [each.code for each in check_depth(4, text)] == ["D101"]


def test_unequal_stages_must_be_listed() -> None:
    [finding] = check_depth(6)
    assert "`blocks = [2, 2, 1, 1]`" in finding.help
    assert not check_depth(6, ALONE.replace("= 8", "= 8, blocks = [2, 2, 1, 1]"))


@pytest.mark.parametrize(
    ("codec", "size", "unused"),
    [
        ("int8", 2, []),
        ("rotated(bits = 3)", 2, []),
        ("rotated", 1, ["`compression`"]),
        ('int8(exclude = ["head*"])', 2, ["`exclude`"]),
        ("cast(feedback = true)", 2, ["`feedback`"]),
    ],
)
def test_a_setting_of_a_codec_that_stages_ignore_gets_a_warning(codec, size, unused):
    text = f"mesh {{ stage = {size} }}\n"
    text += f"parallelism {{ pipeline(compression = {codec}) over stage }}"
    _, found = diagnose(Source("own.diamond", text))
    assert [x.message.split()[0] for x in found if x.code == "D066"] == unused


@pytest.mark.parametrize(
    ("settings", "errors"),
    [
        ("rotated(bits = [4, 6], gradient_bits = [0.5, 3])", []),
        ("rotated(bits = [4, 4, 4])", ["`bits` has 3 numbers, but 3 stages have 2"]),
        ("rotated(gradient_bits = [])", ["`gradient_bits` has 0 numbers"]),
        ("rotated(gradient_bits = [1, 0])", ["than 0, not 0"]),
        ("rotated(bits = [4, 9])", ["at most 8, not 9"]),
        ("rotated(bits = [4, auto])", ["the planner cannot choose this value"]),
        ("rotated(bits = [4, 6]), schedule = interleaved, chunks = 2", ["a list of"]),
        ("rotated(gradient_bits = 2), schedule = interleaved, chunks = 2", []),
    ],
)
def test_listed_bits_need_a_valid_number_for_each_cut(settings, errors):
    pipeline = f"pipeline(microbatches = 3, compression = {settings})"
    text = f"mesh {{ stage = 3 }}; parallelism {{ {pipeline} over stage }}"
    _, found = diagnose(Source("own.diamond", text))
    messages = [x.message for x in found if x.severity == "error"]
    for message, expected in zip(messages, errors, strict=True):
        assert expected in message
