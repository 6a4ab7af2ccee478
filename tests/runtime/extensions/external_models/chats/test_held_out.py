"""No edit of a file holds out a conversation that was trained on."""

from dataclasses import replace

import pytest

from diamond.dsl.load import load_text
from diamond.runtime.core.training.saving.places import moves_split
from diamond.runtime.extensions.external_models.chats.files import Chat
from diamond.runtime.extensions.external_models.chats.held_out import compute_key
from diamond.runtime.failures import DataError
from tests.helpers.chats import list_answers, list_runs, make_turns
from tests.runtime.extensions.external_models.chats.test_answers import (
    QA,
)

CHATS = [make_turns("q", str(i)) for i in range(200)]


def list_sides(data):
    return {*list_answers(data)}, {*list_runs(data.held_out()["y"], -100)}


@pytest.mark.parametrize("most", [2000, 5])
def test_the_sides_outlast_any_edit(open_chats, most):
    settings = f"held_out = 20 %; max_evaluated = {most}"
    trained, held_out = list_sides(open_chats(CHATS, data=settings))
    assert 150 < len(trained) < 170
    assert len(held_out) == min(200 - len(trained), most)
    prompted = [{"messages": chat, "system": "s"} for chat in CHATS]
    for chats in (CHATS[1:], CHATS[:30], CHATS[::-1] * 2, prompted):
        now_trained, now_held_out = list_sides(open_chats(chats, data=settings))
        assert now_held_out and not now_held_out & trained
        assert now_trained <= trained


def test_the_key_of_a_conversation_never_changes():
    # Another value would move the conversations of stored runs to the other side.
    assert compute_key(Chat("", QA, None, [1])) == 28327557857232


def test_a_tiny_file_may_hold_out_nothing_but_not_everything(open_chats, notes):
    assert list_sides(open_chats([QA], data="held_out = 1 %")) == ({"a<end>"}, set())
    assert "none falls into the held-out share" in notes[0]
    with pytest.raises(DataError, match=r"9 of 9 .* `held_out = 0`"):
        open_chats([make_turns("q", "1")] * 9, data="held_out = 90 %")


@pytest.mark.parametrize(
    ("change", "is_moved"),
    [
        ({"files": "d", "context": 8, "held_out": 0.01}, False),
        ({"held_out": 0.1}, True),
        ({"split": "position"}, True),
    ],
)
def test_few_changes_move_conversations(change, is_moved):
    old, _ = load_text('data chats { files = "c" }')
    new = replace(old, data=replace(old.data, **change))
    assert moves_split(old, new, has_other_contents=True) == is_moved
