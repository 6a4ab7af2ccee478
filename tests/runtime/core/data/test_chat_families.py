"""Tokens and masks beside `transformers`, for the templates that TRL ships."""

import importlib.util
import random
import re
from pathlib import Path

import numpy as np
import pytest

from diamond.runtime.extensions.external_models.chats.files import Chat, Reading
from diamond.runtime.extensions.external_models.chats.tokens import ChatEncoder
from tests.helpers.chats import draw_text, make_byte_tokenizer, make_turns

pytestmark = pytest.mark.slow
FAMILIES = ["smollm2", "llama3", "llama3_1", "qwen3", "gemma", "gemma3", "mistral"]
TOOLS = [{"type": "function", "function": {"name": "look", "parameters": {}}}]


def draw_chat(rng, family, special):
    turns = make_turns(*(draw_text(rng, special) for _ in range(rng.choice((2, 4, 6)))))
    tools = TOOLS if family in ("qwen3", "llama3_1") and rng.random() < 0.5 else None
    if tools:
        call = {"function": {"name": "look", "arguments": {"at": draw_text(rng, [])}}}
        turns.insert(1, {"role": "assistant", "content": "", "tool_calls": [call]})
        turns.insert(2, {"role": "tool", "content": draw_text(rng, special)})
    if family != "gemma" and rng.random() < 0.5:
        turns.insert(0, {"role": "system", "content": draw_text(rng, special)})
    answers = [i for i, turn in enumerate(turns) if turn["role"] == "assistant"]
    return Chat("here", turns, tools, answers)


@pytest.mark.parametrize("family", FAMILIES)
def test_tokens_are_those_of_transformers_and_masks_those_of_trl(family, tmp_path):
    if not (trl := importlib.util.find_spec("trl")):
        pytest.skip("needs transformers, and the templates in the package trl")
    hf = pytest.importorskip("transformers", reason="needs transformers")
    folder = Path(trl.origin).parent / "chat_templates"
    own, marked = (
        (folder / f"{family}{x}.jinja").read_text() for x in ("", "_training")
    )
    special = sorted({*re.findall(r"<\|\w+\|>|<\w+_turn>", own), "<s>", "</s>"})
    backend = make_byte_tokenizer(special)
    backend.post_processor = None
    theirs = hf.PreTrainedTokenizerFast(
        tokenizer_object=backend, bos_token="<s>", eos_token="</s>"
    )
    rng = random.Random(0)
    chats = [draw_chat(rng, family, special) for _ in range(200)]
    # TRL's copy of Qwen's template writes another text, so here the original is marked.
    reference = marked
    if family == "qwen3":
        start = own.index("{%- if loop.index0 > ns.last_query_index")
        stop = own.index('{%- elif message.role == "tool"')
        header = "'<|im_start|>' + message.role + '\\n"
        body = own[start:stop].replace(header, "'")
        body = "{{- " + header + "' }}{% generation %}" + body + "{%- endgeneration %}"
        reference = own[:start] + body + own[stop:]
    for source, with_marks in ((own, reference), (marked, marked)):
        theirs.chat_template = source
        theirs.save_pretrained(tmp_path)
        encoder = ChatEncoder(
            {x.name: x.read_bytes() for x in tmp_path.iterdir()}, 9999, Reading()
        )
        for chat, ([tokens], _) in zip(chats, encoder.encode(chats), strict=True):
            ids = theirs.apply_chat_template(chat.turns, chat.tools)["input_ids"]
            assert np.maximum(tokens, ~tokens).tolist() == ids
            mask = theirs.apply_chat_template(
                chat.turns,
                chat.tools,
                chat_template=with_marks,
                return_assistant_tokens_mask=True,
            )["assistant_masks"]
            for last in (
                np.flatnonzero(np.diff([*mask, 0]) < 0) if source is own else ()
            ):
                # TRL also learns the line break after an end token.
                mask[last] = theirs.decode(ids[last]) != "\n"
            assert (tokens < 0).tolist() == mask
