"""Runs a chat template in a process of its own, and locates the answers in its text.

A chat template is a Jinja program that comes with a model, and turns a conversation
into text. Jinja's sandbox keeps a template away from Python's objects, but not from
`"x" * 10**12` or from endless loops. Only the operating system can limit those, so
`template.py` starts this file as a process. It imports nothing of Diamond, so that it
starts at once.

The first line of input has the arguments of `Renderer`, and each further line has a
list of calls `[method, variables, *arguments]`. Each call is answered by a line
`[result, error]`. All lines are JSON.

Templates are written for generating, and so may drop what training needs. Start reading
at `Renderer.arrange`, which works around that.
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
# These two texts occur in no conversation.
MARK, FENCE = (f"M{os.urandom(12).hex()}" for _ in range(2))
# An answer has its reasoning in one of these fields, or between these tags in its text.
REASONING = "reasoning_content", "reasoning", "thinking"
THINK, END_THINK = "<think>", "</think>"
# Some templates mark the answers themselves, with blocks `{% generation %}`.
GENERATION_TAG = re.compile(r"(\{%[-+]?)\s*(end)?generation\s*(?=[-+]?%\})")
USE_MARKS = "set `template` to a copy with answers in `{% generation %}` blocks"

# A span is where some characters of a text start and stop. A sequence is a text with
# the spans of it that are learned.
Span = tuple[int, int]
Sequence = tuple[str, list[Span]]


def _refuse(message: str) -> NoReturn:
    raise ValueError(message)


def _to_json(value: Any, ensure_ascii: bool = False, **options: Any) -> str:
    return json.dumps(value, ensure_ascii=ensure_ascii, **options)


def _count_common(first: str, second: str) -> int:
    """Returns the number of characters with which both texts begin."""
    return len(os.path.commonprefix([first, second]))  # noqa: RUF071


def _is_written(part: str, text: str) -> bool:
    """Returns whether a part of a message occurs in a text, apart from white space.

    It may also be quoted, as Llama 3.1's template writes a tool's result as JSON.
    """
    forms = part.strip(), json.dumps(part.strip(), ensure_ascii=False)[1:-1]
    if any(form in text for form in forms):
        return True
    return "".join(part.split()) in "".join(text.split())


def _is_complete(turn: Any, text: str, spans: list[Span]) -> bool:
    """Returns whether a text's spans have all of an answer's reasoning and words."""
    parts = re.split(f"{THINK}|{END_THINK}", turn["content"] or "")
    parts += [str(turn[key]) for key in REASONING if turn.get(key)]
    learned = "".join(text[start:stop] for start, stop in spans)
    return all(_is_written(part, learned) for part in parts)


def _quote_calls(turn: Any, blank: str | None) -> Any:
    """Returns a message with its tool calls as in OpenAI's API, with text as arguments.

    DeepSeek's templates need that form. That of R1 also writes the calls only if the
    content is None, so `blank` replaces an empty content.
    """
    calls = []
    for call in turn.get("tool_calls", ()):
        used = call.get("function", call)
        used = used | {"arguments": _to_json(used["arguments"])}
        calls.append({"type": "function", **call, "function": used})
    changes = {"tool_calls": calls, "content": turn["content"] or blank}
    return turn | changes if calls else turn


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
        tokens: Special tokens by name, such as `bos_token`.
        end_tokens: The tokens that could end an answer.

    Attributes:
        variables: The template's further variables, such as `enable_thinking`. `serve`
            sets them for each call.
    """

    def __init__(
        self, sources: list[str], tokens: dict[str, str], end_tokens: list[str]
    ) -> None:
        self.sources, self.tokens = sources, tokens | {"documents": None}
        self.variables: dict[str, Any] = {}
        self.has_marks = any(map(GENERATION_TAG.search, sources))
        ends = "|".join(map(re.escape, end_tokens)) or "$"
        # `ending` matches the token that ends an answer, which counts as a part of the
        # answer. Cohere's templates write `eos_token` after that token, so the pattern
        # takes in an `eos_token` that follows.
        eos = re.escape(tokens.get("eos_token", ""))
        self.ending = re.compile(rf"\s*({ends})({eos})?|")

    def render(self, turns: Any, tools: Any, asks: bool = False, mark: str = "") -> str:
        """Returns a conversation's text.

        If `asks` is true, the text ends with the opening of the assistant's next turn.
        """
        given = {"messages": turns, "tools": tools, "add_generation_prompt": asks}
        template = _compile(self.sources[bool(tools)], mark)
        text: str = template.render(self.tokens | self.variables | given)
        if len(text) > MAX_CHARACTERS:
            _refuse(f"it writes more than {MAX_CHARACTERS:,} characters")
        text.encode()  # This raises an error if the text is not valid Unicode.
        return text

    def arrange(
        self, turns: Any, tools: Any, answers: list[int], may_split: bool
    ) -> tuple[list[Sequence], list[str]]:
        """Returns the sequences that teach `answers`, and what the user should know.

        Usually the whole conversation is the only sequence. But many templates write an
        answer's reasoning only if no later question follows. Such an answer gets a
        sequence of its own that ends with it, which is what the model sees when it
        generates. The second result has keys of `WARNINGS` in `tokens.py`, and
        `may_split` is as in `Reading` of `files.py`.
        """
        turns, (text, spans) = self._fit(turns, tools, answers)
        # The spans of `{% generation %}` blocks need not be one for each answer.
        each = [[x] for x in spans] if len(spans) == len(answers) else None
        pairs = zip(answers, each or itertools.repeat(spans), strict=False)
        lacking = [i for i, own in pairs if not _is_complete(turns[i], text, own)]
        alone = {}
        for index in lacking:
            # The template may refuse the shorter conversation in any way.
            with contextlib.suppress(Exception):
                alone[index] = self._write_last(turns[: index + 1], tools)
        if len(answers) > 1 and not may_split:
            alone = {}
        sequences = [*alone.values()]
        if rest := [index for index in answers if index not in alone]:
            whole = self.locate(turns, tools, rest) if alone else (text, spans)
            sequences.append(self._unmark(turns, tools, *whole))
        asked = (x["content"] for x in turns if x["role"] != "assistant")
        facts = {
            "lost": not all(_is_written(content, text) for content in asked)
            or (tools and self.render(turns, None) == text),
            "shortened": len(alone) < len(lacking),
        }
        return sequences, [key for key in facts if facts[key]]

    def _fit(self, turns: Any, tools: Any, answers: list[int]) -> tuple[Any, Sequence]:
        """Returns the messages in a form that the template takes, and their text."""
        if any(turn["role"] == "developer" for turn in turns):
            turns = self._rename_developer(turns, tools)
        moved = [self._move_reasoning(x, self.sources[bool(tools)]) for x in turns]
        try:
            return moved, self.locate(moved, tools, answers)
        except Exception:
            quoted = ([_quote_calls(x, blank) for x in moved] for blank in ("", None))
            for form in (x for x in (*quoted, turns) if x != moved):
                with contextlib.suppress(Exception):
                    return form, self.locate(form, tools, answers)
            raise

    def _rename_developer(self, turns: Any, tools: Any) -> Any:
        """Makes the role `developer` into `system`, unless the template writes it."""

        def change(**fields: str) -> Any:
            return [x | fields if x["role"] == "developer" else x for x in turns]

        with contextlib.suppress(Exception):
            if MARK in self.render(change(content=MARK), tools):
                return turns
        return change(role="system")

    def _move_reasoning(self, turn: Any, source: str) -> Any:
        """Returns a message with its reasoning where the template looks for it.

        The message is unchanged if the template knows neither a field nor the tags.
        """
        own = [key for key in REASONING if turn.get(key) and isinstance(turn[key], str)]
        if not own or turn["role"] != "assistant":
            return turn
        known = [key for key in REASONING if re.search(rf"[.'\"]{key}\b", source)]
        if known:
            return turn if known[0] in own else turn | {known[0]: turn[own[0]]}
        if "think>" not in source or END_THINK in turn["content"]:
            return turn
        thought = f"{THINK}\n{turn[own[0]].strip()}\n{END_THINK}\n\n"
        return turn | {"content": thought + turn["content"]}

    def _write_last(self, turns: Any, tools: Any) -> Sequence:
        """Returns a sequence with the whole last message, or raises an error."""
        last = turns[-1]
        text, [(start, stop)] = self.locate(turns, tools, [len(turns) - 1])
        if END_THINK in last["content"] and END_THINK not in text[start:stop]:
            # DeepSeek R1's template removes even the last answer's reasoning, so that
            # is put back. If the template opens the reasoning for the model when it
            # asks for an answer, the sequence has the same opening.
            thought = "".join(last["content"].rpartition(END_THINK)[:2])
            before, prompt = text[:start], self.render(turns[:-1], tools, True)
            if prompt.rstrip().endswith(THINK):
                before, thought = prompt, thought.lstrip().removeprefix(THINK).lstrip()
            if not before.rstrip().endswith(END_THINK):
                text, length = before + thought + text[start:], stop - start
                start, stop = len(before), len(before + thought) + length
        if not _is_complete(last, text, [(start, stop)]):
            _refuse("it leaves out a part of the answer")
        return text, [(start, stop)]

    def _find_others(
        self, turns: Any, tools: Any, text: str, spans: list[Span]
    ) -> list[tuple[int, Span]] | None:
        """Returns the index and span of each other message that lies within an answer.

        The result is None if there are such messages, but their spans are unclear.
        """
        probe, others = [*turns], []
        for index, turn in enumerate(turns):
            if turn["role"] != "assistant" and (words := turn["content"].strip()):
                # The fences go inside any white space, which a template may trim.
                fenced = f"{FENCE}{index}{FENCE}{words}{FENCE}"
                probe[index] = turn | {
                    "content": turn["content"].replace(words, fenced)
                }
        plain, parts = "", list[str]()
        with contextlib.suppress(Exception):  # A template may refuse the fences.
            plain, *parts = self.render(probe, tools).split(FENCE)
        for number, words, after in zip(*(parts[i::3] for i in range(3)), strict=False):
            others.append((number, (len(plain), len(plain + words))))
            plain += words + after
        if plain == text:
            return [
                (int(number), (a, b))
                for number, (a, b) in others
                if any(start <= a < stop for start, stop in spans)
            ]
        # The template treats a message by what it says, so the fences changed the text.
        # Short results, such as a number, are often repeated by the answer itself.
        learned = "".join(text[start:stop] for start, stop in spans)
        said = str([x for x in turns if x["role"] == "assistant"])
        results = (x["content"] for x in turns if x["role"] == "tool")
        is_inside = (
            _is_written(x, learned) and not _is_written(x, said) for x in results
        )
        return None if any(is_inside) else []

    def _unmark(self, turns: Any, tools: Any, text: str, spans: list[Span]) -> Sequence:
        """Takes other messages out of the answers' spans, with the text around them.

        Gemma 4's template writes a tool's result between an answer's call and text.
        """
        if (others := self._find_others(turns, tools, text, spans)) is None:
            _refuse(f"it is unclear where it writes a tool's result: {USE_MARKS}")
        for index, (start, stop) in others:
            earlier = [i for i in range(index) if turns[i]["role"] == "assistant"]
            around = [(a, b) for a, b in spans if a <= start < b]
            if earlier and around:
                # The message's frame begins where the text departs from that of a
                # conversation which ends before it, with or without the answer's words.
                # The frame ends where those words resume, or else with the answer.
                *before, answer = turns[: earlier[-1] + 1]
                heads = [[*before, answer], [*before, answer | {"content": ""}]]
                begins = [_count_common(self.render(x, tools), text) for x in heads]
                start = min(start, max(*begins, around[0][0]))
                probe = [*turns]
                probe[len(before)] = answer | {"content": MARK}
                resumes = _count_common(self.render(probe, tools), text)
                stop = resumes if resumes >= stop else around[0][1]
            remains = [
                x for a, b in spans for x in ((a, min(b, start)), (max(a, stop), b))
            ]
            spans = [(a, b) for a, b in remains if a < b]
        return text, spans

    def locate(self, turns: Any, tools: Any, answers: list[int]) -> Sequence:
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
                    f"it is unclear where it writes message {index + 1}: {USE_MARKS}"
                )
        spans = list(zip(bounds[1::2], bounds[2::2], strict=True))
        for call in (x for i in answers for x in turns[i].get("tool_calls", ())):
            # The template must write each tool call. Finding the tool's name would not
            # prove that, since an answer may also mention it. So the call is rendered
            # once more with `MARK` as its name, and `MARK` must appear.
            used = call.get("function", call)
            name, used["name"] = used["name"], MARK
            try:
                is_written = MARK in self.render(turns, tools)
            finally:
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
        has_calls = "tool_calls" in turns[index]
        with contextlib.suppress(*[ValueError] * has_calls):
            before, mark, after = self.render(probe, tools).partition(MARK)
            after = self.ending.sub("", after, count=1)
            if mark and text.endswith(after):
                start = _count_common(before, text) if start < 0 else start
                return start, len(text) - len(after)
        # The first way is tried again, without the need that the text opens the answer
        # as the prompt does, as Gemma 4's may not. The template of gpt-oss may also
        # write only the calls of a message, so it is tried with those alone too.
        if has_calls:
            calls = {"content": "", "tool_calls": turns[index]["tool_calls"]}
            for turn in (turns[index], {"role": "assistant", **calls}):
                head = self.render([*turns[:index], turn], tools).rstrip()
                if text.startswith(head):
                    return _count_common(prompt, text), len(head)
        return start, -1


def serve() -> None:
    """Answers calls until the input ends."""
    # macOS refuses this limit, and so does a system that already has a lower one. The
    # process then runs without setting it.
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_AS, (MAX_BYTES, MAX_BYTES))
    renderer = Renderer(*json.loads(input()))
    for line in sys.stdin:
        for method, variables, *arguments in json.loads(line):
            renderer.variables = variables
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
