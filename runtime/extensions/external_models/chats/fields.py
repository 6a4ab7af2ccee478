"""Guesses which fields hold a conversation, in a record of no known layout.

A run never relies on a guess. `diamondc new` writes one into its scheme, and errors
offer one as advice.
"""

from collections.abc import Mapping
from typing import Any

_QUESTIONS = "prompt", "instruction", "question", "query", "problem", "user", "input"
_ANSWERS = "completion", "output", "answer", "response", "solution", "assistant"


def guess_pair(record: Mapping[str, Any]) -> tuple[str, ...]:
    """Returns the names of a question and its answer if these are beyond doubt, or ().

    Example:
        >>> guess_pair({"id": 1, "Question": "Where?", "Answer": "Below."})
        ('Question', 'Answer')
        >>> guess_pair({"problem": "1 + 1", "solution": "It is 2.", "answer": "2"})
        ()
    """
    questions = _select(record, _QUESTIONS)
    if len(questions) > 1:  # The reader appends this field to any question.
        questions = [name for name in questions if name != "input"]
    answers = _select(record, _ANSWERS)
    return (*questions, *answers) if len(questions) == len(answers) == 1 else ()


def guess_preferred(record: Mapping[str, Any]) -> tuple[str, ...]:
    """Returns the fields with the better conversation of preference data, or ().

    Example:
        >>> guess_preferred({"prompt": "Where?", "chosen": "Below.", "rejected": "No."})
        ('prompt', 'chosen')
    """
    chosen = record.get("chosen")
    # Some data sets repeat the question among the chosen messages.
    if isinstance(chosen, list) and len(chosen) > 1:
        return ("chosen",)
    questions = _select(record, _QUESTIONS)
    return (questions[0], "chosen") if chosen and questions else ()


def is_plain_text(record: Mapping[str, Any]) -> bool:
    """Returns whether a record's only text is in a field `text`."""
    return [key for key, x in record.items() if isinstance(x, str | list)] == ["text"]


def _select(record: Mapping[str, Any], names: tuple[str, ...]) -> list[str]:
    return [key for key in record if str(key).strip().lower() in names]
