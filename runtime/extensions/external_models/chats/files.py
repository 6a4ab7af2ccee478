"""Reads conversations from a file of records, and converts them to one form.

Data sets write a conversation as a list of messages, as a prompt and its completion, or
as an instruction and its output, and they have several names for each role. All of
these become a `Chat`, whose messages have the `role` and `content` that chat templates
expect.
"""

import contextlib
import json
import math
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from diamond.runtime.core.data.readers.records import iter_records
from diamond.runtime.extensions.external_models.chats.fields import (
    guess_pair,
    guess_preferred,
    is_plain_text,
)
from diamond.runtime.extensions.external_models.chats.sandbox import REASONING
from diamond.runtime.failures import DataError

ROLES = {role: role for role in ("system", "developer", "user", "assistant", "tool")}
ROLES |= dict.fromkeys(("gpt", "model", "function_call"), "assistant")
ROLES |= dict.fromkeys(("observation", "ipython", "function"), "tool")
ROLES |= {"human": "user"}
INSTRUCTIONS = "system", "developer"
# The list of messages has one of these names.
LISTS = "messages", "conversations", "conversation"
# A question and its answer have one of these pairs of names.
PAIRS = ("prompt", "completion"), ("instruction", "output")
# Each of these fields *marks* an answer as not to be learned if it has the value given
# here. A marked answer stays in the conversation, but is left out of the loss.
MARKS = dict.fromkeys(
    ("weight", "train", "training", "loss", "loss_mask", "step_loss_mask"), False
) | {"masked": True}
# These fields of a message are read here, or only tie a tool's result to its call.
KNOWN = {"role", "from", "content", "value", "tool_calls", "tool_call_id", *REASONING}
# A mark may also be one of these texts, as it must be in CSV.
BOOLEANS = {"false": False, "true": True, "0": 0, "1": 1, "0.0": 0, "1.0": 1}


class Reading(NamedTuple):
    """The settings that decide, with a model's files, which tokens a file gives.

    Attributes:
        fields: The name of the list of messages, or the names of a question's parts and
            of its answer. Without them, the usual names are tried.
        variables: Pairs of a name and a value, which the template gets.
        learns_last: Whether only the last answer of a conversation is learned.
        drops_invalid: Whether a conversation that cannot be used is left out. Otherwise
            it is an error.
        may_split: Whether a conversation may become several sequences of tokens.
        divides: Whether one that is longer than a row continues in further sequences.
    """

    fields: tuple[str, ...] = ()
    variables: tuple[tuple[str, Any], ...] = ()
    learns_last: bool = False
    drops_invalid: bool = False
    may_split: bool = True
    divides: bool = True

    def reject(self, place: str, cause: object) -> Invalid:
        """Returns a conversation as one to leave out, or raises `DataError`."""
        if self.drops_invalid:
            return Invalid(place, str(cause))
        advice = "`invalid = drop` in `data chats` leaves out such conversations"
        raise DataError(f"{place}: {cause} ({advice})") from None


class Chat(NamedTuple):
    """One conversation, in the form that chat templates take.

    Attributes:
        place: The file and the line or row, for errors.
        turns: The messages, each with its `role` and `content`.
        tools: The descriptions of the functions that the assistant may call, if any.
        answers: The indices of the messages that the model should learn to write. There
            are none if the file marks them all as not to be learned.
        variables: The conversation's own variables for the template, if it has any.
        unread_fields: The names of any other fields that the file has for this
            conversation. They are ignored, and a warning lists them for the user.
        turn_fields: The names of the messages' other fields, which only the template
            may read.
    """

    place: str
    turns: list[dict[str, Any]]
    tools: list[Any] | None
    answers: list[int]
    variables: dict[str, Any] | None = None
    unread_fields: tuple[str, ...] = ()
    turn_fields: tuple[str, ...] = ()


class Invalid(NamedTuple):
    """A conversation that cannot be used, with its place in a file and the reason."""

    place: str
    cause: str


def read_chats(path: Path, reading: Reading) -> Iterator[Chat | Invalid]:
    """Yields a file's conversations, or raises `DataError` with a place and a cause."""
    for position, record in iter_records(path, make_object=_make_object):
        place = f"{path}, {position}"
        # A spreadsheet saves an empty row as a record whose fields are all empty.
        if isinstance(record, dict) and all(x == "" for x in record.values()):
            continue
        chat: Chat | Invalid
        try:
            if isinstance(record, ValueError):
                raise record
            chat = _parse_chat(place, record, reading)
            # Encoding to UTF-8 fails for invalid text. It is tried here, where the
            # error can still name the file and the line.
            json.dumps(chat[1:], ensure_ascii=False).encode()
        except UnicodeError:
            cause = "it is not UTF-8, or has half of a surrogate pair"
            chat = reading.reject(place, cause)
        except RecursionError:
            chat = reading.reject(place, "it is nested too deeply")
        except (ValueError, TypeError) as error:
            chat = reading.reject(place, error)
        yield chat


def _make_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Builds a JSON object, and refuses one that has a key twice.

    If the `}, {` between two messages is missing, they become one object with repeated
    keys. Python's parser would keep the last values, and silently lose the first
    message.
    """
    if len(fields := dict(pairs)) < len(pairs):
        [(key, _)] = Counter(key for key, _ in pairs).most_common(1)
        raise ValueError(f"an object has the field {key!a:.40} twice")
    return fields


def _parse_json(value: Any, name: str) -> Any:
    """Parses `value` if it is text, and returns any other value as it is."""
    if not isinstance(value, str):
        return value
    try:
        return json.loads(value or "null", object_pairs_hook=_make_object)
    except json.JSONDecodeError as error:
        raise ValueError(f"{name} is not JSON ({error})") from None


def _parse_chat(place: str, record: Any, reading: Reading) -> Chat:
    """Converts a record of any known layout to a `Chat`, or raises `ValueError`."""
    # An array may hold each conversation as JSON text.
    if not isinstance(record := _parse_json(record, "it"), dict):
        raise ValueError(f"expected an object, but got a {type(record).__name__}")
    # Each field is removed from `rest` when it is read.
    rest = {key: value for key, value in record.items() if value is not None}
    prompt, turns = _pop_turns(rest, reading)
    tools = _parse_json(rest.pop("tools", None), "`tools`") or None
    if not isinstance(turns, list) or not isinstance(tools, list | None):
        raise ValueError("the messages, and any `tools`, must be lists")
    parsed, learned = list[dict[str, Any]](), []
    for number, turn in enumerate(prompt + turns, 1):
        messages = _parse_turn(turn, f"message {number}")
        parsed += messages
        learned += [x["role"] == "assistant" and number > len(prompt) for x in messages]
    if rest.get("system") and all(turn["role"] != "system" for turn in parsed):
        system = {"role": "system", "content": rest.pop("system")}
        parsed[:0], learned[:0] = _parse_turn(system, "`system`"), [False]
    if not any(learned):
        raise ValueError("it has no answer to learn: add a message of the `assistant`")
    answers = [
        index
        for index, turn in enumerate(parsed)
        if learned[index]
        and all(_parse_mark(turn.get(key)) != off for key, off in MARKS.items())
    ]
    answers = [] if _pop_marks(rest) else answers
    name = "chat_template_kwargs"
    variables = _parse_json(rest.pop(name, None), f"`{name}`")
    if not isinstance(variables, dict | None):
        raise ValueError(f"`{name}` is not an object")
    answers = answers[-1:] if reading.learns_last else answers
    unread = tuple(str(key) for key in rest if rest[key] not in ("", [], {}))
    others = {key for x in parsed for key in x if (key, x["role"]) != ("name", "tool")}
    others -= {*KNOWN, *MARKS}
    return Chat(place, parsed, tools, answers, variables, unread, tuple(others))


def find_layout(record: dict[str, Any], names: tuple[str, ...] = ()) -> tuple[str, ...]:
    """Returns the `names`, or else a usual layout, if a record has them, or ()."""
    for layout in [names] if names else [*((key,) for key in LISTS), *PAIRS]:
        # Of a question in several parts, only the first part is required.
        if layout[0] in record and layout[-1] in record:
            return layout
    return ()


def _advise_fields(record: dict[str, Any]) -> str:
    if is_plain_text(record):
        return "train on plain texts with `data corpus`"
    names = guess_preferred(record) or guess_pair(record) or ("question", "answer")
    words = (name if name.isidentifier() else json.dumps(name) for name in names)
    return f"name others, as in `fields = [{', '.join(words)}]`"


def _pop_turns(rest: dict[str, Any], reading: Reading) -> tuple[list[Any], Any]:
    """Removes a record's messages, and returns those of the prompt and the others."""
    names = reading.fields
    if not (layout := find_layout(rest, names)):
        expected = " and ".join(f"`{x}`" for x in dict.fromkeys(names[:1] + names[-1:]))
        expected = expected or (
            "`messages`, `conversations`, `prompt` and `completion`, or `instruction` "
            "and `output`"
        )
        advice = "" if names else f": {_advise_fields(rest)}"
        found = f"{[*rest]!a:.80}"
        raise ValueError(f"expected an object with {expected}, but got {found}{advice}")
    if len(layout) == 1:
        return [], _parse_json(rest.pop(layout[0]), "the list of messages")
    ask, say = rest.pop(layout[0]), rest.pop(layout[-1])
    for name in dict.fromkeys((*layout[1:-1], "input")):
        if not _is_turns(ask) and (given := rest.pop(name, "")) != "":
            ask = "\n\n".join(_to_text(x, f"`{name}`") for x in (ask, given))
    if not _is_turns(say):
        keys = [key for key in REASONING if rest.get(key)]
        say = [{"role": "assistant", "content": say, **{k: rest.pop(k) for k in keys}}]
    if _is_turns(ask):
        return ask, say
    history = _parse_json(rest.pop("history", None), "`history`") or []
    if not all(isinstance(pair, list) and len(pair) == 2 for pair in history):
        raise ValueError("`history` must be a list of `[question, answer]`")
    earlier = [
        {"role": role, "content": content}
        for pair in history
        for role, content in zip(("user", "assistant"), pair, strict=True)
    ]
    return [], [*earlier, {"role": "user", "content": ask}, *say]


def _is_turns(value: Any) -> bool:
    """Returns whether a value is a list of messages, and not the parts of one text."""
    return isinstance(value, list) and all(
        isinstance(x, dict) and ("role" in x or "from" in x) for x in value
    )


def _parse_mark(value: Any) -> Any:
    """Converts a mark that is written as text, and returns any other value as it is."""
    return BOOLEANS.get(value.strip().lower()) if isinstance(value, str) else value


def _pop_marks(rest: dict[str, Any]) -> bool:
    """Removes a record's marks, and returns whether one says not to learn from it."""
    is_marked = False
    for key, off in (MARKS | {"label": False}).items():
        value = _parse_mark(rest.get(key))
        # A number as `label` may be a class, of which 0 is no worse than any other.
        if isinstance(value, bool) or (value in (0, 1) and key != "label"):
            is_marked |= value == off
            del rest[key]
    return is_marked


def _to_text(value: Any, name: str) -> str:
    """Returns a text as it is, and a number or a boolean as JSON writes it."""
    if isinstance(value, int) or (isinstance(value, float) and math.isfinite(value)):
        return json.dumps(value)
    if not isinstance(value, str):
        raise ValueError(f"{name} is missing, or is not text")
    return value


def _join_parts(parts: Any) -> dict[str, str]:
    """Returns the fields for a message whose content is a list of typed parts.

    Raises:
        KeyError, TypeError: If a part has no text, as an image has none.
    """
    fields = {"content": ""}
    for part in parts:
        key, text = "content", "text"
        if (kind := {**part}.get("type")) in REASONING:
            key, text = REASONING[0], kind if kind in part else text
        # In Mistral's files, the reasoning is a list of parts in its turn.
        is_nested = isinstance(value := part[text], list)
        value = _join_parts(value)["content"] if is_nested else value
        fields[key] = fields.get(key, "") + value
    return fields


def _parse_turn(turn: Any, name: str) -> list[dict[str, Any]]:
    """Converts a message of any known layout to one with `role` and `content`.

    Any results of tools that the message contains follow it as messages of their own.
    """
    if not isinstance(turn, dict):
        raise ValueError(f"{name} is not an object with `role` and `content`")
    content = turn.get("value") if turn.get("content") is None else turn["content"]
    turn = {key: value for key, value in turn.items() if value not in (None, [])}
    role = str(turn.get("role", turn.get("from"))).strip().lower()
    if role not in ROLES:
        expected = "expected `system`, `user`, `assistant` or `tool`"
        raise ValueError(f"{name} has the role {role!a:.40}, {expected}")
    if role == "function_call":
        turn["function_call"], content = content, ""
    if calls := _parse_json(turn.pop("function_call", None), name):
        calls = calls if isinstance(calls, list) else [calls]
        turn["tool_calls"] = [{"type": "function", "function": x} for x in calls]
    if content in (None, []) and turn.keys() & {"tool_calls", "tool_responses"}:
        content = ""
    if content and isinstance(content, list):
        # A part without text leaves `content` a list, which only a tool may return.
        with contextlib.suppress(TypeError, KeyError):
            turn |= _join_parts(content)
            content = turn["content"]
    if ROLES[role] == "tool" and isinstance(content, dict | list):
        content = json.dumps(content, ensure_ascii=False)
    turn |= {
        "role": ROLES[role],
        "content": _to_text(content, f"the `content` of {name}"),
    }
    for key in MARKS:
        if _parse_mark(turn.get(key, 1)) not in (0, 1):
            raise ValueError(f"the `{key}` of {name} is neither 0 nor 1")
    for call in turn.get("tool_calls", ()):
        match call:
            case {"function": {"name": str()} as used} | ({"name": str()} as used):
                # OpenAI's files have the arguments as JSON text, which a template would
                # quote a second time. So the text is parsed here.
                subject = f"`arguments` of {name}"
                used["arguments"] = _parse_json(used.get("arguments"), subject) or {}
            case _:
                raise ValueError(f"a tool call of {name} has no `name`")
    # Gemma's files keep the results in the answer, where they would be learned.
    messages = [turn]
    for result in turn.pop("tool_responses", ()):
        message = {**result, "role": "tool"}
        message["content"] = message.pop("response", None)
        messages += _parse_turn(message, f"a result in {name}")
    return messages
