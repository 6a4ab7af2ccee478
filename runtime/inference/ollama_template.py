"""Translates a chat template from Jinja into Go's templates, which Ollama takes.

The Jinja is not parsed. It renders a few conversations whose messages are marks, and
the translation writes what stood between those marks. Other conversations then show
whether that is all that the template does.

Every text becomes a quoted string within an action, so none is ever read as code.
"""

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from diamond.runtime.extensions.external_models.chats.sandbox import (
    END_THINK,
    MARK,
    THINK,
)
from diamond.runtime.extensions.external_models.chats.template import ChatTemplate
from diamond.runtime.failures import DataError

_SYSTEM, _TURN = f"{MARK}system", f"{MARK}turn"
# Go's templates cannot trim or subtract. This one drops a byte of ASCII's white space
# at a time, and `len (slice . 1)` is the index of the last byte.
_DEFINE_TRIM = """\
{{- define "trim" }}{{ if not . }}
{{- else if le (index . 0) 32 }}{{ template "trim" (slice . 1) }}
{{- else if le (index . (len (slice . 1))) 32 }}
{{- template "trim" (slice . 0 (len (slice . 1))) }}
{{- else }}{{ . }}{{ end }}{{ end }}
"""


class _Frame(NamedTuple):
    """The texts that a template writes around the turns of a conversation.

    The first four come before a question, by its place among the questions. Any text
    may have `_SYSTEM` in place of the system prompt.
    """

    only: str
    first: str
    middle: str
    last: str
    before_answer: str
    ending: str

    def fill(self, system: str, turns: Sequence[str]) -> str:
        """Returns the prompt that the translation writes."""
        texts = [self.before_answer, self.middle] * (len(turns) // 2)
        texts = [self.first, *texts[:-1], self.last] if texts else [self.only]
        pairs = zip([*texts, self.ending], [*turns, ""], strict=True)
        return "".join(text.replace(_SYSTEM, system) + turn for text, turn in pairs)


class Translation(NamedTuple):
    """A template for Ollama, and what the original does beyond it.

    Attributes:
        source: The template. It is printable but for line breaks, and has no three
            quotes in a row, so a Modelfile can hold it.
        takes_system: Whether the original writes a system prompt.
        drops_reasoning: Whether the original removes the reasoning of earlier answers.
    """

    source: str
    takes_system: bool
    drops_reasoning: bool


def translate_template(
    template: ChatTemplate, variables: Mapping[str, Any]
) -> Translation:
    """Returns the template for a system prompt and turns of questions and answers.

    Raises:
        DataError: If the template fails, or no translation writes the same prompts.
    """

    def render(system: str, turns: Sequence[str]) -> str:
        roles = "user", "assistant"
        messages = [{"role": roles[i % 2], "content": x} for i, x in enumerate(turns)]
        opening = [{"role": "system", "content": system}] if system else []
        return template.render(opening + messages, None, True, variables)

    def find_frame(system: str) -> _Frame:
        match [render(system, [_TURN] * count).split(_TURN) for count in (1, 5)]:
            case [only, ending], [first, before_answer, middle, _, last, _]:
                return _Frame(only, first, middle, last, before_answer, ending)
        raise DataError("the chat template leaves out or repeats messages")

    plain = with_system = find_frame("")
    try:
        takes_system = _SYSTEM in render(_SYSTEM, [_TURN])
    except DataError:  # Some templates refuse that role.
        takes_system = False
    if takes_system:
        with_system = find_frame(_SYSTEM)

    # Each of these texts has white space at its ends, and must be kept or trimmed.
    system = " Be brief.\n" if takes_system else ""
    question, answer = ' Is "Zoë" <1> & {2}?\n', " Yes,\n\nshe is.\n"
    probe = render(system, [question, answer, question])
    texts = {"system": system, "user": question, "assistant": answer}
    trimmed = {role for role, text in texts.items() if text not in probe}
    written = {role: x.strip() if role in trimmed else x for role, x in texts.items()}
    for frame, given in ((plain, ""), (with_system, system)):
        for num_answers in range(4):
            roles = ["user", "assistant"] * num_answers + ["user"]
            # The numbers reveal a template that reorders the turns.
            turns, expected = (
                [source[role].replace("s", f"s{i}") for i, role in enumerate(roles)]
                for source in (texts, written)
            )
            if render(given, turns) != frame.fill(written["system"], expected):
                raise DataError(
                    "the chat template does more than put fixed texts around messages"
                )
    reasoned = render("", [question, f"{THINK}{MARK}{END_THINK}{answer}", question])
    return Translation(
        source=_write_source(plain, with_system, trimmed),
        takes_system=takes_system,
        drops_reasoning=MARK not in reasoned,
    )


def _write_source(plain: _Frame, with_system: _Frame, trimmed: set[str]) -> str:
    """Returns a template of the two frames, which trims the messages of some roles."""

    def insert(role: str, value: str) -> str:
        action = f'template "trim" {value}' if role in trimmed else value
        return "{{- " + action + " }}"

    def write(text: str) -> str:
        return insert("system", "$.System").join(map(_quote, text.split(_SYSTEM)))

    only, first, middle, last, before_answer, ending = (
        _choose("$.System", write(given), write(lacking))
        for given, lacking in zip(with_system, plain, strict=True)
    )
    is_last = "eq (len (slice $.Messages $index)) 1"
    before_question = _choose(
        "$first", _choose(is_last, only, first), _choose(is_last, last, middle)
    )
    # If Ollama drops the oldest messages, an answer may come first. It is left out.
    lines = [
        "{{- $first := true }}",
        "{{- range $index, $message := .Messages }}",
        '{{- if eq .Role "user" }}',
        before_question,
        insert("user", ".Content") + "{{ $first = false }}",
        '{{- else if and (eq .Role "assistant") (not $first) }}',
        before_answer,
        insert("assistant", ".Content"),
        "{{- end }}",
        "{{- end }}",
        ending,
    ]
    return (_DEFINE_TRIM if trimmed else "") + "\n".join(filter(None, lines))


def _choose(condition: str, if_true: str, if_false: str) -> str:
    """Returns the actions that write one of two parts of a template."""
    if if_true == if_false:
        return if_true
    lines = (
        "{{- if " + condition + " }}",
        if_true,
        "{{- else }}",
        if_false,
        "{{- end }}",
    )
    return "\n".join(filter(None, lines))


def _quote(text: str) -> str:
    """Returns the action that writes a text."""

    def escape(match: re.Match[str]) -> str:
        # Ollama drops what is not printable from a Modelfile.
        return match[0] if match[0].isprintable() else f"\\U{ord(match[0]):08x}"

    # Go's strings have all the escapes that JSON uses for ASCII.
    literal = re.sub(r"[^ -~]", escape, json.dumps(text, ensure_ascii=False))
    return "{{- " + literal + " }}" if text else ""
