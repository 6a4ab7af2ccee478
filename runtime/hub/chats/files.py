"""Reads conversations from JSON or Parquet files, and converts them to one form.

Data sets write a conversation as a list of messages, as a prompt and its completion, or
as an instruction and its output, and they have several names for each role. All of
these become a `Chat`, whose messages have the `role` and `content` that chat templates
expect. JSON with one conversation on each line is streamed, and may be compressed.
"""

import contextlib
import io
import json
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from diamond.runtime.data.readers.corpus import DECOMPRESSORS, ENCODINGS, READ_ERRORS
from diamond.runtime.failures import DataError, as_data_error

# A line with this many characters is refused, and so is a file of that length if it is
# a single JSON array, since either is read into memory whole.
MAX_CHARACTERS = 2**26
ONE_A_LINE = "write each conversation as JSON on one line"
ROLES = {role: role for role in ("system", "developer", "user", "assistant", "tool")}
ROLES |= dict.fromkeys(("gpt", "model", "function_call"), "assistant")
ROLES |= dict.fromkeys(("observation", "ipython", "function"), "tool")
ROLES |= {"human": "user"}
# The list of messages has one of these names.
LISTS = "messages", "conversations", "conversation"
# An answer stays in the conversation but is left out of the loss if one of these fields
# of its message is 0 or false.
SWITCHES = "weight", "train", "training", "loss"


class Chat(NamedTuple):
    """One conversation, in the form that chat templates take.

    Attributes:
        place: The file and the line or row, for errors.
        turns: The messages, each with its `role` and `content`.
        tools: The descriptions of the functions that the assistant may call, if any.
        answers: The indices of the messages that the model should learn to write.
        unread_fields: The names of any other fields that the file has for this
            conversation. They are ignored, and a note lists them for the user.
    """

    place: str
    turns: list[dict[str, Any]]
    tools: list[Any] | None
    answers: list[int]
    unread_fields: tuple[str, ...] = ()


def read_chats(path: Path) -> Iterator[Chat]:
    """Yields a file's conversations, or raises `DataError` with a place and a cause."""
    errors = *READ_ERRORS, ValueError, RecursionError
    with as_data_error(f"{path} cannot be read", errors):
        for position, record in _read_records(path):
            place = f"{path}, {position}"
            try:
                chat = _parse_chat(place, _parse_json(record, "it"))
                # Encoding to UTF-8 fails for invalid text. It is tried here, where the
                # error can still name the file and the line.
                json.dumps(chat[1:], ensure_ascii=False).encode()
                yield chat
            except UnicodeError:
                cause = "it is not UTF-8, or has half of a surrogate pair"
                raise DataError(f"{place}: {cause}") from None
            except RecursionError:
                raise DataError(f"{place}: it is nested too deeply") from None
            except (ValueError, TypeError) as error:
                raise DataError(f"{place}: {error}") from None


def _read_records(path: Path) -> Iterator[tuple[str, Any]]:
    """Yields each record of a file with its position, as JSON text or parsed."""
    with path.open("rb") as raw:
        head = raw.read(16)
    if head.startswith(b"PAR1"):
        from pyarrow.parquet import ParquetFile

        with ParquetFile(path, buffer_size=2**20, pre_buffer=False) as table:
            rows = (row for part in table.iter_batches(256) for row in part.to_pylist())
            yield from ((f"row {n}", _drop_nulls(x)) for n, x in enumerate(rows, 1))
        return
    openers = [opener for key, opener in DECOMPRESSORS.items() if re.match(key, head)]
    with openers[0](path) if openers else path.open("rb") as raw:
        marked = (name for name, x in ENCODINGS.items() if raw.peek(4).startswith(x))
        file = io.TextIOWrapper(raw, next(marked, "utf-8"), "surrogateescape")
        for number, line in enumerate(
            iter(lambda: file.readline(MAX_CHARACTERS), ""), 1
        ):
            is_array = number == 1 and line.lstrip("\ufeff \t").startswith("[")
            line += file.read(MAX_CHARACTERS) if is_array else ""
            if len(line) >= MAX_CHARACTERS:
                raise ValueError(
                    f"the value in line {number} is too long: {ONE_A_LINE}"
                )
            # Files that were concatenated may each begin with a byte order mark.
            line = line.lstrip("\ufeff").rstrip()
            if is_array:
                items = _parse_json(line, "it")
                yield from ((f"item {n}", x) for n, x in enumerate(items, 1))
            elif line:
                yield f"line {number}", line


def _drop_nulls(value: Any) -> Any:
    """Removes the null fields of all objects, which a template would otherwise print.

    All objects in a Parquet column have the same keys, so a key that only some messages
    use is null in the others.
    """
    if isinstance(value, dict):
        return {key: _drop_nulls(x) for key, x in value.items() if x is not None}
    return [*map(_drop_nulls, value)] if isinstance(value, list) else value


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
        cause = error if error.lineno > 1 else f"{error.msg}: column {error.colno}"
        raise ValueError(f"{name} is not JSON ({cause}): {ONE_A_LINE}") from None


def _parse_chat(place: str, record: Any) -> Chat:
    """Converts a record of any known layout to a `Chat`, or raises `ValueError`."""
    prompt: list[Any] = []
    if isinstance(record, dict):
        record = {key: value for key, value in record.items() if value is not None}
    rest: Any  # Each field is removed from this dict when it is read.
    match record:
        case {**rest} if keys := [key for key in LISTS if key in rest]:
            turns = _parse_json(rest.pop(keys[0]), "the list of messages")
        case {"prompt": list(prompt), "completion": list(turns), **rest}:
            pass
        case {"prompt": ask, "completion": say, **rest} | {
            "instruction": ask,
            "output": say,
            **rest,
        }:
            history: Any = rest.pop("history", [])
            if (given := rest.pop("input", "")) != "":
                if not (isinstance(ask, str) and isinstance(given, str)):
                    raise ValueError("`input`, or the question before it, is not text")
                ask += f"\n\n{given}"
            if not all(isinstance(pair, list) and len(pair) == 2 for pair in history):
                raise ValueError("`history` must be a list of `[question, answer]`")
            turns = [
                {"role": role, "content": content}
                for pair in (*history, (ask, say))
                for role, content in zip(("user", "assistant"), pair, strict=True)
            ]
        case _:
            found = [*record] if isinstance(record, dict) else type(record).__name__
            raise ValueError(
                "expected an object with `messages`, `conversations`, `prompt` and "
                f"`completion`, or `instruction` and `output`, but got {found!a:.80}"
            )
    tools = _parse_json(rest.pop("tools", None), "`tools`") or None
    if not isinstance(turns, list) or not isinstance(tools, list | None):
        raise ValueError("the messages, and any `tools`, must be lists")
    parsed = [_parse_turn(x, f"message {n}") for n, x in enumerate(prompt + turns, 1)]
    if record.get("system") and all(turn["role"] != "system" for turn in parsed):
        system = {"role": "system", "content": rest.pop("system")}
        parsed.insert(0, _parse_turn(system, "`system`"))
    answers = [
        index
        for index in range(len(parsed) - len(turns), len(parsed))
        if parsed[index]["role"] == "assistant"
        and all(parsed[index].get(key, 1) for key in SWITCHES)
    ]
    if not answers:
        raise ValueError("it has no answer to learn: add a message of the `assistant`")
    return Chat(place, parsed, tools, answers, tuple(str(x) for x in rest if rest[x]))


def _parse_turn(turn: Any, name: str) -> dict[str, Any]:
    """Converts a message of any known layout to one with `role` and `content`."""
    if not isinstance(turn, dict):
        raise ValueError(f"{name} is not an object with `role` and `content`")
    turn = {key: value for key, value in turn.items() if value not in (None, [])}
    role = str(turn.get("role", turn.get("from"))).strip().lower()
    has_calls = "tool_calls" in turn or "function_call" in turn
    content = turn.get("content", turn.get("value", "" if has_calls else None))
    if role not in ROLES:
        expected = "expected `system`, `user`, `assistant` or `tool`"
        raise ValueError(f"{name} has the role {role!a:.40}, {expected}")
    if role == "function_call":
        turn["function_call"], content = content, ""
    if calls := _parse_json(turn.pop("function_call", None), name):
        calls = calls if isinstance(calls, list) else [calls]
        turn["tool_calls"] = [{"type": "function", "function": x} for x in calls]
    if isinstance(content, list):
        # A part without text, such as an image, leaves `content` a list, which is
        # refused below.
        with contextlib.suppress(TypeError, KeyError):
            content = "".join(part["text"] for part in content)
    if not isinstance(content, str):
        raise ValueError(f"the `content` of {name} is missing, or is not text")
    for key in SWITCHES:
        if turn.get(key, 1) not in (0, 1):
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
    return {**turn, "role": ROLES[role], "content": content}
