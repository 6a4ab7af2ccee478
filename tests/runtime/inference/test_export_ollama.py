"""Ollama gets the run's prompts and end token, or the export says that it cannot.

No test runs Ollama, so after a change of the Modelfile, compare Jinja's text with what
`/api/chat` returns for a request with `_debug_render_only`.
"""

import json
import shlex
from pathlib import Path

import pytest

import diamond
from diamond.runtime.inference.export_ollama import format_commands, format_modelfile
from diamond.runtime.inference.trained_run import TrainedRun
from tests.helpers.chats import make_byte_tokenizer

CHATS = diamond.Chats("c.jsonl")
GO, END = 256, 257
LOOP = """{% for m in messages %}<go>{{ m.role }} {{ CONTENT }}<end>{% endfor %}\
{{ '<go>assistant ' if add_generation_prompt }}"""
PLAIN = LOOP.replace("CONTENT", "m.content")
DEFAULT_SYSTEM = "{{ 'Be kind.' if messages[0].role != 'system' }}" + PLAIN
EXPECTED = r'''# `diamondc export` replaces this file as long as it has this line.
FROM ./a.merged.gguf
TEMPLATE """{{- $first := true }}
{{- range $index, $message := .Messages }}
{{- if eq .Role "user" }}
{{- if $first }}
{{- if $.System }}
{{- "<go>system " }}{{- $.System }}{{- "<end><go>user " }}
{{- else }}
{{- "Be kind.<go>user " }}
{{- end }}
{{- else }}
{{- "<end><go>user " }}
{{- end }}
{{- .Content }}{{ $first = false }}
{{- else if and (eq .Role "assistant") (not $first) }}
{{- "<end><go>assistant " }}
{{- .Content }}
{{- end }}
{{- end }}
{{- "<end><go>assistant " }}"""
PARAMETER temperature 0.6
PARAMETER top_p 1.0
PARAMETER top_k 50
PARAMETER repeat_penalty 1
# Without a parser, Ollama may prefer the base's template to the one above.
PARSER passthrough
PARAMETER stop """<go>"""
PARAMETER stop """<end>"""
'''


def make_run(data=CHATS):
    return TrainedRun(Path(), diamond.Scheme("s", data=data), 1, {}, False)


def write(template, *, data=CHATS, name="a.gguf", architecture="llama"):
    """Returns the Modelfile or "", and the warnings."""
    settings = {"temperature": 0.6, "eos_token_id": GO}
    files = {
        "chat_template.jinja": template.encode(),
        "tokenizer.json": make_byte_tokenizer().to_str().encode(),
        "generation_config.json": json.dumps(settings).encode(),
    }
    warnings = []
    modelfile = format_modelfile(
        make_run(data),
        files,
        Path("out", name),
        end_token=END,
        architecture=architecture,
        warn=warnings.append,
    )
    return (modelfile or b"").decode(), " ".join(warnings)


def test_the_modelfile_has_the_template_the_ends_and_the_sampling():
    assert write(DEFAULT_SYSTEM) == (EXPECTED, "")


def test_the_text_of_a_template_or_a_variable_stays_text():
    data = diamond.Chats("c.jsonl", variables=(diamond.Variable("mood", "{{ .X }}"),))
    text, _ = write('"""\nSYSTEM {{ mood }} \\ \u200b é' + PLAIN, data=data)
    assert r'{{- "\"\"\"\nSYSTEM {{ .X }} \\ \U0000200b é<go>user " }}' in text


def test_only_the_messages_that_the_template_trims_are_trimmed():
    content = "m.content | trim if m.role == 'user' else m.content"
    text, _ = write(LOOP.replace("CONTENT", content))
    assert '{{- define "trim" }}' in text and "{{- $.System }}" in text
    assert '{{- template "trim" .Content }}{{ $first' in text
    assert "\n{{- .Content }}\n" in text


def test_a_system_prompt_may_stand_before_the_last_question():
    text, _ = write(
        "{% for m in messages if m.role != 'system' %}"
        "{{ messages[0].content if loop.last and messages[0].role == 'system' }}"
        "[{{ m.content }}]{% endfor %}"
    )
    last = "{{- if eq (len (slice $.Messages $index)) 1 }}\n{{- if $.System }}\n"
    assert last + '{{- "]" }}{{- $.System }}{{- "[" }}' in text


@pytest.mark.parametrize(
    ("content", "has_file", "warning"),
    [
        ("loop.index ~ m.content", False, "more than put fixed texts"),
        ("m.content | tojson", False, "more than put fixed texts"),
        ("m.content if loop.last", False, "leaves out or repeats"),
        ("m.content if m.role != 'system' else 1 / 0", True, "no system prompt"),
        ("m.content.split('</think>')[-1]", True, "Ollama keeps any reasoning"),
    ],
)
def test_other_prompts_than_the_runs_get_a_warning(content, has_file, warning):
    text, said = write(LOOP.replace("CONTENT", content))
    assert bool(text) == has_file and warning in said


def test_ollama_itself_removes_the_reasoning_of_qwen_3():
    dropping = LOOP.replace("CONTENT", "m.content.split('</think>')[-1]")
    assert not write(dropping, architecture="qwen3")[1]
    assert "Ollama removes any reasoning" in write(PLAIN, architecture="qwen3")[1]


def test_a_model_of_plain_text_gets_its_prompt_as_it_is():
    assert 'TEMPLATE "{{ .Prompt }}"\n' in write(PLAIN, data=diamond.Text())[0]


def test_a_name_stays_a_name():
    text, said = write(PLAIN, name="a\nSYSTEM b.gguf")
    assert not text and "no way to write" in said
    lines = format_commands(
        make_run(), Path("--my $crew.gguf"), lora_option="LORA", end_token=END
    )
    wide = "./--my $crew.merged-f16.gguf"
    assert [shlex.split(line) for line in lines.splitlines()] == [
        ["llama-export-lora", "-m", "BASE.gguf", "--lora", "LORA", "-o", wide],
        [
            *("llama-quantize", "--allow-requantize"),
            *("--override-kv", "tokenizer.ggml.add_bos_token=bool:false"),
            *("--override-kv", "tokenizer.ggml.eot_token_id=int:257"),
            *(wide, "./--my $crew.merged.gguf", "Q8_0"),
        ],
        ["ollama", "create", "my-crew", "-f", "./--my $crew.gguf.Modelfile"],
        ["ollama", "run", "my-crew"],
    ]
