"""A long conversation continues in further rows, and much loss is refused."""

import random
import re

import pytest

import diamond
from diamond.dsl.vocabulary import Policy
from diamond.runtime.core.data.dataset import CONTENTS_KEY
from diamond.runtime.failures import DataError
from tests.helpers.chats import TURNS, list_answers, list_runs, make_turns, read_epoch
from tests.runtime.extensions.external_models.chats.test_answers import (
    CALL,
    KEEPS_LAST,
    QA,
    list_warnings,
)

SYSTEM = {"role": "system", "content": "s"}
MARKED = TURNS.replace(
    "{{ m.content }}",
    "{% if m.role == 'assistant' %}{% generation %}{{ m.content }}<end>"
    "{% endgeneration %}{% else %}{{ m.content }}<end>{% endif %}",
).replace(" }}<end>\n", " }}\n")


def make_long(count, name="a", thought=""):
    rng = random.Random(name)
    pairs = [
        (f"q{i}", f"{thought}{name}{i}" + rng.choice("xé") * rng.randrange(40))
        for i in range(count)
    ]
    return [SYSTEM, *make_turns(*(text for pair in pairs for text in pair))]


def list_rows(data):
    return list_runs(read_epoch(data, "x"), -1)


@pytest.mark.parametrize(
    ("template", "thought"),
    [(TURNS, ""), (MARKED, ""), (KEEPS_LAST, "<think>r</think>")],
    ids=["plain", "marked", "reasoning"],
)
def test_each_answer_is_learned_once(open_chats, notes, template, thought):
    chats = [make_long(20, name, thought) for name in "abc"]
    data = open_chats(chats, template)
    answers = sorted(f"{x['content']}<end>" for chat in chats for x in chat[2::2])
    assert list_answers(data) == answers
    assert not list_warnings(notes)
    for row in list_rows(data):
        assert row.startswith("<go>system\ns<end>\n<go>user\n")
        asked = [*map(int, re.findall(r"q(\d+)", row))]
        assert asked == [*range(asked[0], asked[-1] + 1)]
        assert len(asked) > 1 or asked == [0]


def test_a_last_answer_gets_all_the_context_that_fits(open_chats):
    chat = make_long(20)
    [row] = list_rows(open_chats([chat], data="answers = last"))
    assert row.endswith(f"{chat[-1]['content']}<end>")
    assert row.count("<go>user") >= 3


def test_a_long_series_of_calls_keeps_its_question(open_chats):
    call = {"role": "assistant", "content": "", "tool_calls": [CALL]}
    steps = [call, {"role": "tool", "content": "7" * 30}] * 9
    data = open_chats([[SYSTEM, QA[0], *steps, QA[1]]])
    assert len(list_answers(data)) == 10
    opening = "<go>system\ns<end>\n<go>user\nq<end>\n<go>assistant\n"
    assert all(row.startswith(opening) for row in list_rows(data))


def test_an_answer_that_fits_no_row_loses_only_its_own_end(open_chats, notes):
    chat = make_long(20)
    chat[10]["content"] = "z" * 240
    answers = list_answers(open_chats([chat]))
    assert [x[0] for x in answers if not x.endswith("<end>")] == ["z"]
    assert len(answers) == 20
    assert "lose the end of an answer" in list_warnings(notes)[0]


@pytest.mark.parametrize(
    ("long", "count", "needed"),
    [
        (make_turns("q" * 300, "a"), 2, 512),
        (make_turns("q", "a" * 240), 2, 512),
        (make_turns("q", "a" * 900), 1, "1,024"),
    ],
    ids=["answers", "ends", "tokens"],
)
def test_the_loss_of_over_a_tenth_must_be_written_down(open_chats, long, count, needed):
    chats = [QA] * 10 + [long] * count
    for _ in ("encoded", "stored"):
        with pytest.raises(DataError, match=f"`context` to {needed}, .*`max_lost = "):
            open_chats(chats)
    for setting in ("max_lost = 100 %", "long = cut"):
        assert list_answers(open_chats(chats, data=setting)).count("a<end>") == 10


def test_a_conversation_stays_one_example_where_it_is_protected(open_chats):
    chats = [make_long(20, name) for name in "abc"]
    with pytest.raises(DataError, match="fewer than 4 distinct"):
        open_chats(chats, policies=[Policy(rows=4)])
    private = {"privacy": diamond.Private(epsilon=1.0, delta=1e-5, clip=1.0)}
    with pytest.raises(DataError, match="raise `context`"):
        open_chats(chats, train=private)
    assert open_chats(chats, data="max_lost = 100 %", train=private).num_examples == 3


def test_cutting_and_a_split_by_position_give_the_rows_of_earlier_releases(open_chats):
    chats = [make_long(count, str(count)) for count in range(1, 20)]
    data = open_chats(chats, data="held_out = 25 %; long = cut; split = position")
    # A release that had neither setting has computed this digest.
    assert data.fingerprint.digests == {CONTENTS_KEY: "d136d87832d77dc7"}
