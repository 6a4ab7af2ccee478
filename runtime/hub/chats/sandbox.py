"""Runs a chat template in a process of its own, and locates the answers in its text.

A chat template is a Jinja program that comes with a model, and turns a conversation
into text. Jinja's sandbox keeps a template away from Python's objects, but not from
`"x" * 10**12` or from endless loops. Only the operating system can limit those, so
`template.py` starts this file as a process. It imports nothing of Diamond, so that it
starts at once.

The first line of input has the arguments of `Renderer`, and each further line has a
list of calls. Each call is answered by a line `[result, error]`. All lines are JSON.
"""

import contextlib
import datetime
import functools
import itertools
import json
import os
import re
import resource
import signal
import sys
from typing import Any, NoReturn

from jinja2.sandbox import ImmutableSandboxedEnvironment

# These limit the processor time for one conversation, the memory of the process, and
# the length of one conversation's text. A template that exceeds one fails with an
# error.
MAX_SECONDS = 10
MAX_BYTES = 2**30
MAX_CHARACTERS = 2**22
# Some templates write today's date. The data would then be different tomorrow, and the
# run could not resume on it. So templates get this date instead, which is the default
# in Llama 3's template.
DATE = datetime.datetime(2024, 7, 26)
MARK = f"M{os.urandom(12).hex()}"  # This text occurs in no conversation.
# Some templates mark the answers themselves, with blocks `{% generation %}`.
GENERATION_TAG = re.compile(r"(\{%[-+]?)\s*(end)?generation\s*(?=[-+]?%\})")


def _refuse(message: str) -> NoReturn:
    raise ValueError(message)


def _to_json(value: Any, ensure_ascii: bool = False, **options: Any) -> str:
    return json.dumps(value, ensure_ascii=ensure_ascii, **options)


@functools.cache
def _compile(source: str, mark: str) -> Any:
    """Compiles a template as `transformers` does, with `mark` around marked answers.

    The marked answers are the template's `{% generation %}` blocks. The text `mark` is
    written before and after each, so that the caller can find them in the output.
    """
    jinja = ImmutableSandboxedEnvironment(
        trim_blocks=True, lstrip_blocks=True, extensions=["jinja2.ext.loopcontrols"]
    )
    jinja.filters.update(tojson=_to_json, mark=lambda text: mark + text + mark)
    jinja.globals.update(raise_exception=_refuse, strftime_now=DATE.strftime)
    tags = {None: " filter mark ", "end": " endfilter "}
    template = jinja.from_string(
        GENERATION_TAG.sub(lambda m: m[1] + tags[m[2]], source)
    )
    # Each rendering copies the globals, which is slow for Jinja's own `ChainMap`.
    template.globals = dict(template.globals)
    return template


class Renderer:
    """Turns conversations into text, and finds the assistant's answers in that text.

    Args:
        sources: Two templates: one for conversations without tools, and one for
            conversations with tools.
        variables: Special tokens by name, such as `bos_token`.
        end_tokens: The tokens that could end an answer.
    """

    def __init__(
        self, sources: list[str], variables: dict[str, str], end_tokens: list[str]
    ) -> None:
        self.sources, self.variables = sources, variables | {"documents": None}
        self.has_marks = any(map(GENERATION_TAG.search, sources))
        tokens = "|".join(map(re.escape, end_tokens)) or "$"
        # `ending` matches the token that ends an answer, which counts as a part of the
        # answer. Cohere's templates write `eos_token` after that token, so the pattern
        # takes in an `eos_token` that follows.
        eos = re.escape(variables.get("eos_token", ""))
        self.ending = re.compile(rf"\s*({tokens})({eos})?|")

    def render(self, turns: Any, tools: Any, asks: bool = False, mark: str = "") -> str:
        """Returns a conversation's text.

        If `asks` is true, the text ends with the opening of the assistant's next turn.
        """
        text: str = _compile(self.sources[bool(tools)], mark).render(
            self.variables, messages=turns, tools=tools, add_generation_prompt=asks
        )
        if len(text) > MAX_CHARACTERS:
            _refuse(f"it writes more than {MAX_CHARACTERS:,} characters")
        text.encode()  # This raises an error if the text is not valid Unicode.
        return text

    def locate(self, turns: Any, tools: Any, answers: list[int]) -> tuple[str, Any]:
        """Returns the text, and where in it each message of `answers` starts and stops.

        A template's `{% generation %}` blocks mark all answers alike, so they are used
        only if `answers` includes every message of the assistant. Otherwise each answer
        is located by comparing renderings.
        """
        text, bounds = self.render(turns, tools), [0]
        num_answers = sum(turn["role"] == "assistant" for turn in turns)
        if self.has_marks and len(answers) == num_answers:
            parts = self.render(turns, tools, mark=MARK).split(MARK)
            if "".join(parts) == text:
                bounds += itertools.accumulate(map(len, parts[:-1]))
        for index in answers if len(bounds) == 1 else ():
            bounds += self._locate_answer(turns, tools, index, text)
            if not bounds[-3] <= bounds[-2] <= bounds[-1]:
                _refuse(
                    f"it is unclear where it writes message {index + 1}: set "
                    "`template` to a copy with answers in `{% generation %}` blocks"
                )
        spans = list(zip(bounds[1::2], bounds[2::2], strict=True))
        for call in (x for i in answers for x in turns[i].get("tool_calls", ())):
            # The template must write each tool call. Finding the tool's name would not
            # prove that, since an answer may also mention it. So the call is rendered
            # once more with `MARK` as its name, and `MARK` must appear.
            used = call.get("function", call)
            name, used["name"] = used["name"], MARK
            is_written = MARK in self.render(turns, tools)
            used["name"] = name
            if not (is_written and any(name in text[a:b] for a, b in spans)):
                _refuse("it leaves out tool calls: set `template` to one that has them")
        return text, spans

    def _locate_answer(
        self, turns: Any, tools: Any, index: int, text: str
    ) -> tuple[int, int]:
        """Returns where message `index` starts and stops in `text`.

        The stop is -1 if the message cannot be located. The text is compared with
        renderings of changed conversations. A search for the answer's words could be
        misled by another message that quotes them.
        """
        prompt = self.render(turns[:index], tools, True) if index else MARK
        start = len(prompt) if text.startswith(prompt) else -1
        # The usual method, further below, replaces the message with `MARK`. That would
        # remove its tool calls, which a template may need in order to write the tool's
        # result. So a message with tool calls is first tried another way: the
        # conversation is rendered up to and including it. If the whole text begins with
        # that rendering, the message stops where the rendering does.
        if start >= 0 and "tool_calls" in turns[index]:
            head = self.render(turns[: index + 1], tools).rstrip()
            if text.startswith(head):
                return start, len(head)
        # A rendering that ends with this message does not always match the whole text,
        # since the templates of Qwen 3 and Mistral write a message differently once
        # others follow it. So the whole conversation is rendered, with `MARK` in place
        # of this answer. The text before and after the mark shows where the answer
        # lies.
        probe = [*turns]
        probe[index] = {"role": "assistant", "content": MARK}
        before, mark, after = self.render(probe, tools).partition(MARK)
        if start < 0:
            start = len(os.path.commonprefix([before, text]))  # noqa: RUF071
        after = self.ending.sub("", after, count=1)
        return start, len(text) - len(after) if mark and text.endswith(after) else -1


def serve() -> None:
    """Answers calls until the input ends."""
    # macOS refuses this limit, and so does a system that already has a lower one. The
    # process then runs without setting it.
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_AS, (MAX_BYTES, MAX_BYTES))
    renderer = Renderer(*json.loads(input()))
    for line in sys.stdin:
        for method, *arguments in json.loads(line):
            # The timer's signal ends the process, even in the middle of one long
            # operation.
            signal.setitimer(signal.ITIMER_PROF, MAX_SECONDS)
            try:
                reply = [getattr(renderer, method)(*arguments), None]
            except MemoryError:
                reply = [None, f"it needs more than {MAX_BYTES >> 30} GiB of memory"]
            except Exception as error:  # A template may fail in any way.
                place = f"its line {n}: " if (n := getattr(error, "lineno", 0)) else ""
                reply = [None, place + repr(str(error)[:300])[1:-1]]
            print(json.dumps(reply), flush=True)


if __name__ == "__main__":
    serve()
