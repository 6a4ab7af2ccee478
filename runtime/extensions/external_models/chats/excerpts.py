"""Divides a conversation that is longer than a row into shorter conversations.

An *excerpt* has the conversation's opening system messages, and then some consecutive
messages that end with an answer. It begins with a question, so a template takes it like
any conversation. Among a long series of tool calls, it may also begin with the question
that they serve, and go on with a later call.

Each answer is learned from exactly one excerpt. Later ones may repeat it as context.
"""

import bisect
import itertools
import json
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from diamond.runtime.extensions.external_models.chats.files import INSTRUCTIONS, Chat


class Excerpt(NamedTuple):
    """Some messages of a conversation, and the answers that are learned from them.

    Both are indices in the whole conversation.
    """

    turns: list[int]
    answers: list[int]

    def apply(self, chat: Chat) -> Chat:
        """Returns the excerpt as a conversation of its own."""
        return chat._replace(
            turns=[chat.turns[index] for index in self.turns],
            answers=[self.turns.index(index) for index in self.answers],
        )


def divide_chat(
    chat: Chat,
    encode: Callable[[Chat], list[Any]],
    context: int,
    num_tokens: int,
) -> Iterator[Any]:
    """Yields the sequences of tokens of a conversation's excerpts.

    Only the template and the tokenizer can tell an excerpt's length, and they are slow.
    So excerpts are planned by their characters, and planned anew if they are too long.
    A sequence exceeds `context` only if it has nothing that could be left out.

    Args:
        chat: The conversation.
        encode: Returns the sequences of a conversation.
        context: The tokens of a row.
        num_tokens: The tokens of the whole conversation.
    """
    outline, answers = _Outline(chat.turns), chat.answers
    usual_room = outline.measure(range(len(chat.turns))) * context // num_tokens
    while answers:
        room, shortest = usual_room, outline.plan(answers, 0)
        while True:
            excerpt = outline.plan(answers, room)
            sequences = encode(excerpt.apply(chat))
            needed = max(map(count_needed_tokens, sequences))
            if needed <= context or excerpt == shortest:
                break
            room = outline.measure(excerpt.turns) * context // needed
        yield from sequences
        answers = answers[len(excerpt.answers) :]


def count_needed_tokens(sequence: Any) -> int:
    """Returns the length of a sequence up to its last learned token."""
    [learned] = (sequence < 0).nonzero()
    return int(learned[-1]) + 1 if len(learned) else 0


class _Outline:
    """The sizes of a conversation's messages, and where an excerpt may begin."""

    def __init__(self, turns: Sequence[dict[str, Any]]) -> None:
        # The names of a message's fields stand in for the template's text around it.
        self._sizes = [len(json.dumps(turn, ensure_ascii=False)) for turn in turns]
        roles = [turn["role"] for turn in turns]
        num_opening = len([*itertools.takewhile(INSTRUCTIONS.__contains__, roles)])
        opening = [*range(num_opening)]
        # For each message at which an excerpt may begin, these go before it.
        self._heads = {num_opening: opening}
        asked, question = num_opening, list[int]()
        for index in range(num_opening + 1, len(turns)):
            before, role = roles[index - 1 : index + 1]
            if before in ("assistant", "tool") and role not in ("assistant", "tool"):
                asked, self._heads[index] = index, opening
            elif role == "assistant" and before == "tool":
                self._heads[index] = opening + question
            elif role == "assistant" and before != "assistant":
                question = [*range(asked, index)]
        self._starts = [*self._heads]

    def measure(self, turns: Sequence[int]) -> int:
        """Returns the size of some messages."""
        return sum(self._sizes[index] for index in turns)

    def plan(self, answers: list[int], room: int) -> Excerpt:
        """Returns an excerpt within `room` for the first answers, or else for one."""
        start = bisect.bisect_right(self._starts, answers[0]) - 1
        count = 1

        def fits(start: int, count: int, room: int) -> bool:
            return self.measure(self._list_turns(start, answers[count - 1])) <= room

        # Earlier turns help to predict an answer, but are computed a second time. So
        # they get at most half of the row, and then whatever the answers leave.
        nearest = self.measure(self._list_turns(start, answers[0]))
        while start and fits(start - 1, 1, min(nearest + room // 2, room)):
            start -= 1
        while count < len(answers) and fits(start, count + 1, room):
            count += 1
        while start and fits(start - 1, count, room):
            start -= 1
        return Excerpt(self._list_turns(start, answers[count - 1]), answers[:count])

    def _list_turns(self, start: int, last: int) -> list[int]:
        """Returns the messages from the beginning with the number `start` to `last`."""
        first = self._starts[start]
        return [*self._heads[first], *range(first, last + 1)]
