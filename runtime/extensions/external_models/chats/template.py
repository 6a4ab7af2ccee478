"""Applies a model's chat template, which turns a conversation into the model's input.

A template is a Jinja program from a downloaded folder, and so is not trusted. This
module finds it among the model's files, and runs it in the process of `sandbox.py`.
"""

import contextlib
import json
import re
import signal
import subprocess
import sys
import weakref
from collections.abc import Mapping, Sequence
from typing import Any

from diamond.runtime.extensions.external_models.chats import sandbox
from diamond.runtime.failures import DataError, as_data_error

TEMPLATE = "chat_template.jinja"
FOR_TOOLS = "additional_chat_templates/tool_use.jinja"
SETTINGS = "chat_template.json", "special_tokens_map.json", "tokenizer_config.json"
# These files may have a template, and the first of them that has one counts.
TEMPLATE_FILES = TEMPLATE, *reversed(SETTINGS)
FILES = TEMPLATE, FOR_TOOLS, *SETTINGS, "tokenizer.json"
# The setting `template = plain` of a scheme's `data chats` block selects this template.
# It suits a model that was never trained on conversations, and so has no special tokens
# for roles.
PLAIN = b"""{{ bos_token }}{% for m in messages %}{{ m.role | capitalize }}:
{{ m.content }}{{ eos_token if m.role == 'assistant' }}
{% endfor %}{{ 'Assistant:\n' if add_generation_prompt }}"""
CHATML = b"""{{ bos_token if bos_token != '<|im_start|>' }}\
{% for m in messages %}<|im_start|>{{ m.role }}
{{ m.content }}<|im_end|>
{% endfor %}{{ '<|im_start|>assistant\n' if add_generation_prompt }}"""
JSON_ERRORS = ValueError, TypeError, KeyError, RecursionError


class Crash(str):
    """The error of a call that has ended the template's process, or came after that.

    It may depend on the machine, so it is no reason to leave out a conversation.
    """


class ChatTemplate:
    """Renders conversations as `apply_chat_template` of `transformers` does.

    Args:
        files: The contents of a model's files, by name.
        end_tokens: The tokens that could end an answer. They are needed only to find
            the answers in the text for training, and not for `render`.

    Raises:
        DataError: If the files are corrupt, or have no template.

    Example:
        >>> template = ChatTemplate({TEMPLATE: b"Q: {{ messages[0].content }}"})
        >>> template.render([{"role": "user", "content": "Why?"}])
        'Q: Why?'
    """

    def __init__(
        self, files: Mapping[str, bytes], end_tokens: Sequence[str] = ()
    ) -> None:
        message = "the settings of the model's tokenizer are corrupt"
        with as_data_error(message, JSON_ERRORS):
            sources, self.tokens = read_settings(files)
        if not all(isinstance(source, str) and source for source in sources):
            raise DataError(
                "the model has no chat template: use its variant for chat, often named "
                '`-Instruct`, or set `template = plain` or `template = "FILE.jinja"` '
                "in `data chats`"
            )
        self.definition = json.dumps([sources, self.tokens, end_tokens], sort_keys=True)
        self._words = {word for x in sources for word in re.findall(r"\w+", x)}
        self._idle: list[Any] = []  # Each thread that calls takes a process of its own.

    def mentions(self, name: str) -> bool:
        """Returns whether the template's source has a name, and so may read it."""
        return name in self._words

    def render(
        self,
        messages: Sequence[Mapping[str, Any]],
        tools: Sequence[Any] | None = None,
        add_generation_prompt: bool = False,
        variables: Mapping[str, Any] | None = None,
    ) -> str:
        """Returns the text, with all its special tokens, or raises `DataError`."""
        [(text, error)] = self.call(
            [("render", variables or {}, messages, tools, add_generation_prompt)]
        )
        if error is not None:
            raise DataError(f"the chat template fails: {error}")
        return str(text)

    def call(self, calls: Sequence[Sequence[Any]]) -> list[Any]:
        """Calls methods of `sandbox.Renderer` in the template's process.

        Each call is `(method, variables, *arguments)`, and yields `[result, error]`.
        """
        request = json.dumps(calls) + "\n"
        # The process is kept for reuse only after all its replies have been read.
        # Otherwise the next call could read the replies to an interrupted one.
        try:
            process = self._idle.pop()
        except IndexError:
            process = subprocess.Popen(
                [sys.executable, "-P", sandbox.__file__],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                # Ctrl-C goes to all processes of the terminal's session, and must not
                # kill this one in the middle of a call.
                start_new_session=True,
            )
            weakref.finalize(self, _stop, process)
            request = f"{self.definition}\n{request}"
        with contextlib.suppress(BrokenPipeError):
            process.stdin.write(request.encode())
            process.stdin.flush()
        replies: list[Any] = []
        for _ in calls:
            if not (line := process.stdout.readline()).endswith(b"\n"):
                error = f"its process ended with status {process.wait()}"
                if process.returncode == -signal.SIGPROF:
                    error = f"it computes for more than {sandbox.MAX_SECONDS} s"
                return replies + [[None, Crash(error)]] * (len(calls) - len(replies))
            replies.append(json.loads(line))
        self._idle.append(process)
        return replies


def _stop(process: subprocess.Popen[bytes]) -> None:
    with contextlib.suppress(BrokenPipeError), process:
        process.kill()


def read_settings(files: Mapping[str, bytes]) -> tuple[list[Any], dict[str, str]]:
    """Returns the templates without and with tools, and the special tokens by name."""
    settings: dict[str, Any] = {}
    for name in SETTINGS:
        found = {**json.loads(files.get(name, b"{}"))}
        settings |= {key: value for key, value in found.items() if value is not None}
    default = for_tools = settings.get("chat_template")
    if TEMPLATE in files:
        default = files[TEMPLATE].decode("utf-8-sig")
        for_tools = files.get(FOR_TOOLS, b"").decode()
    elif isinstance(default, list):
        named = {entry["name"]: entry["template"] for entry in default}
        default, for_tools = named.get("default"), named.get("tool_use")
    tokens = {
        key: value["content"] if isinstance(value, dict) else value
        for key, value in settings.items()
        if key.endswith("_token") and isinstance(value, str | dict)
    }
    return [default, for_tools or default], tokens
