"""Writes the Modelfile and the commands by which Ollama runs a GGUF file of adapters.

Ollama cannot apply the adapters of most families, so llama.cpp merges them first. The
merge keeps the base's chat template and end token, and the Modelfile has the run's.
"""

import re
import shlex
from collections.abc import Mapping
from pathlib import Path

from diamond.dsl.vocabulary.data import Chats, get_variables
from diamond.runtime.core.data.dataset import LogFn, no_log
from diamond.runtime.extensions.external_models.chats.template import ChatTemplate
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    parse_json_without_code,
)
from diamond.runtime.extensions.external_models.pretrained.pretrained_files import (
    find_end_tokens,
)
from diamond.runtime.extensions.external_models.pretrained.start import TOKENIZER
from diamond.runtime.failures import DataError
from diamond.runtime.inference.chat_sampling import read_chat_sampling
from diamond.runtime.inference.ollama_template import translate_template
from diamond.runtime.inference.trained_run import TrainedRun

# An earlier export's Modelfile is recognized by this line.
HEADER = b"# `diamondc export` replaces this file as long as it has this line.\n"
MAX_NAME_LENGTH = 80  # Ollama refuses a longer name for a model.


def name_modelfile(adapter: Path) -> Path:
    """Returns the place of the Modelfile that goes with a file of adapters."""
    return adapter.with_name(f"{adapter.name}.Modelfile")


def format_modelfile(
    run: TrainedRun,
    files: Mapping[str, bytes],
    adapter: Path,
    *,
    end_token: int | None,
    architecture: str,
    warn: LogFn,
) -> bytes | None:
    """Returns a Modelfile for the merge, or warns why there can be none.

    Args:
        run: The run.
        files: Its tokenizer, template and settings, by name.
        adapter: The file of its adapters.
        end_token: The token with which its answers or texts have ended, if any.
        architecture: llama.cpp's name for its family.
        warn: Is told of any prompts that would differ from those of the run.
    """
    try:
        lines = [f"FROM ./{_check_printable(_name_merge(adapter).name)}"]
        stops = [*map(_check_printable, _list_stops(files, end_token))]
        if isinstance(run.scheme.data, Chats):
            lines += _list_chat_lines(run.scheme.data, files, architecture, warn)
        else:
            lines.append('TEMPLATE "{{ .Prompt }}"')
    except DataError as error:
        warn(f"there is no Modelfile for Ollama, since {error}: use `llama-server`")
        return None
    lines += [
        "# Without a parser, Ollama may prefer the base's template to the one above.",
        "PARSER passthrough",
        # These quotes end only at the end of a line, so the text may have any others.
        *(f'PARAMETER stop """{stop}"""' for stop in stops),
    ]
    return HEADER + "".join(f"{line}\n" for line in lines).encode()


def _list_chat_lines(
    data: Chats, files: Mapping[str, bytes], architecture: str, warn: LogFn
) -> list[str]:
    """Returns the lines by which Ollama prompts and samples as `sample --chat` does."""
    template = translate_template(ChatTemplate(files), get_variables(data))
    if not template.takes_system:
        warn("the chat template takes no system prompt, so Ollama will ignore one")
    # Ollama removes the reasoning for this one family, whatever the template is.
    if template.drops_reasoning != (architecture == "qwen3"):
        verb = "keeps" if template.drops_reasoning else "removes"
        warn(
            f"unlike the chat template, Ollama {verb} any reasoning of earlier "
            "answers: for long chats with reasoning, use `llama-server`"
        )
    sampling = read_chat_sampling(files, no_log)
    return [
        f'TEMPLATE """{template.source}"""',
        f"PARAMETER temperature {sampling.temperature}",
        f"PARAMETER top_p {sampling.top_p}",
        f"PARAMETER top_k {sampling.top_k}",
        # Ollama's default of 1.1 would steer an answer away from the question's words.
        "PARAMETER repeat_penalty 1",
    ]


def _list_stops(files: Mapping[str, bytes], end_token: int | None) -> list[str]:
    """Returns the texts of the tokens at which `sample` stops."""
    ends = {end_token, *find_end_tokens(files)}
    added = parse_json_without_code(files.get(TOKENIZER, b"{}")).get("added_tokens", [])
    return [token["content"] for token in added if token["id"] in ends]


def _check_printable(text: str) -> str:
    """Returns a text, or raises `DataError` if a Modelfile would read it as another."""
    if not text.isprintable():
        raise DataError(f"it has no way to write {text!a}")
    return text


def _name_merge(adapter: Path) -> Path:
    return adapter.with_suffix(".merged.gguf")


def format_commands(
    run: TrainedRun, adapter: Path, *, lora_option: str, end_token: int | None
) -> str:
    """Returns the commands that merge the adapters, and load the result into Ollama.

    `lora_option` is the path of `adapter` as llama.cpp's `--lora` takes it.
    """
    wide, merged, modelfile = (
        # A path that begins with a dash would be read as an option.
        re.sub(r"^-", "./-", str(path))
        for path in (
            adapter.with_suffix(".merged-f16.gguf"),
            _name_merge(adapter),
            name_modelfile(adapter),
        )
    )
    # Ollama has no options for these, so they go into the file. The base may have
    # quantized tensors that have no adapter, and that the merge has therefore copied.
    quantize = ["llama-quantize", "--allow-requantize"]
    if isinstance(run.scheme.data, Chats):  # The template writes any first token.
        quantize += ["--override-kv", "tokenizer.ggml.add_bos_token=bool:false"]
    if end_token is not None:
        quantize += ["--override-kv", f"tokenizer.ggml.eot_token_id=int:{end_token}"]
    words = re.findall(r"[A-Za-z0-9_]+", adapter.stem)
    name = "-".join(words)[:MAX_NAME_LENGTH] or "tuned"
    commands = (
        ["llama-export-lora", "-m", "BASE.gguf", "--lora", lora_option, "-o", wide],
        # Fewer bits could round a quantized base back to its old values.
        [*quantize, wide, merged, "Q8_0"],
        ["ollama", "create", name, "-f", modelfile],
        ["ollama", "run", name],
    )
    return "\n".join(f"  {shlex.join(command)}" for command in commands)
