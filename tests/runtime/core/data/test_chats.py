"""`data chats` learns the answers of any layout, and says what it cannot."""

import gzip
import json
import random

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from diamond import SchemeError
from diamond.dsl.emit import emit_scheme
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Policy
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.core.data.explain import describe_chats
from diamond.runtime.extensions.external_models.chats.files import Reading, read_chats
from diamond.runtime.extensions.external_models.chats.template import (
    TEMPLATE,
    ChatTemplate,
)
from diamond.runtime.failures import DataError
from tests.helpers.chats import (
    TURNS,
    draw_text,
    list_answers,
    list_runs,
    make_turns,
    read_epoch,
    write_chats,
    write_tokenizer,
)

QA = make_turns("q", "a")
SYSTEM = {"role": "system", "content": "s"}
CALL = {"function": {"name": "f", "arguments": '{"x":"é"}'}}
WITH_CALL = [QA[0], {"role": "assistant", "content": None, "tool_calls": [CALL]}]
WITH_CALL += [{"role": "tool", "content": "7"}, QA[1]]
TEMPLATES = {
    "appending": TURNS,
    # As with Qwen 3 and Mistral, a shorter conversation is no prefix of a longer one.
    "rewriting": "{{ messages | length }}" + TURNS,
    "marked": "{% for m in messages %}<go>{% if m.role == 'user' %}{{ m.content }}"
    "{% else %}{%- generation %}{{ m.content }}<end>{% endgeneration -%}{% endif %}"
    "{% endfor %}",
}


@pytest.fixture
def notes():
    return []


@pytest.fixture
def open_chats(tmp_path, notes):
    def open_(chats, settings="held_out = 0", template=TURNS, policy=None):
        write_tokenizer(tmp_path / "base", template)
        write_chats(tmp_path / "c.jsonl", chats)
        scheme = load_text(f"""model transformer {{ context = 512 }}
            data chats {{ files = "c*.jsonl"; batch = 1; {settings} }}
            train {{ pretrained = "base" }}""")[0]
        policies = [policy] if policy else []
        return open_scheme_data(scheme, tmp_path, log=notes.append, policies=policies)

    return open_


@pytest.mark.fast_cases("rewriting")
@pytest.mark.parametrize("name", TEMPLATES)
def test_an_epoch_has_each_answer_once_in_any_unicode(open_chats, notes, name):
    rng, special = random.Random(0), ["<end>", "<go>assistant\n"]
    texts = [[draw_text(rng, special) for _ in range(2 + i % 5)] for i in range(200)]
    chats = [make_turns(*each) for each in texts]
    data = open_chats(chats, template=TEMPLATES[name])
    assert list_answers(data) == sorted(f"{x}<end>" for t in texts for x in t[1::2])
    x, y = read_epoch(data, "x"), read_epoch(data, "y")
    assert x.shape[1] == 512
    assert np.mean(x >= 0) > 0.9
    assert ((y[:, :-1] == x[:, 1:]) | (y[:, :-1] < 0) | (x[:, 1:] < 0)).all()
    if name == "appending":
        turn = "<go>{role}\n{content}<end>".format_map
        assert list_runs(x, -1) == sorted("\n".join(map(turn, c)) for c in chats)
    count = sum(any(token in "".join(t) for token in special) for t in texts)
    assert f"{count} of 200 conversations spell a special token" in notes[0]


def test_tool_calls_are_learned_but_no_results_prompts_or_weights_of_0(open_chats):
    prompted = {"prompt": make_turns("q", "no", "q"), "completion": QA[1:]}
    data = open_chats([WITH_CALL, prompted, [QA[0], QA[1] | {"weight": 0}, *QA]])
    call = '[{"name": "f", "arguments": {"x": "é"}}]<end>'
    assert list_answers(data) == [call, *["a<end>"] * 3]
    assert "7<end>\n  <go>assistant\n  [[a<end>]]" in describe_chats(data)


def read_one(root, record):
    write_chats(root / "c", [record])
    [chat] = read_chats(root / "c", Reading())
    return chat


@pytest.mark.parametrize("key", ["train", "training", "loss"])
def test_an_answer_that_is_switched_off_is_not_learned(tmp_path, key):
    turns = [QA[0], QA[1] | {key: False}, QA[0], QA[1] | {key: True}]
    assert read_one(tmp_path, turns).answers == [3]


def test_older_spellings_of_tool_calls_are_read(tmp_path):
    used = {"name": "f", "arguments": {}}
    call = {"type": "function", "function": used}
    turns = [
        {"role": "assistant", "content": "", "function_call": used},
        {"role": "function", "content": "7"},
        {"from": "function_call", "value": json.dumps([used, used])},
    ]
    first, result, second = read_one(tmp_path, turns).turns
    assert (first["tool_calls"], second["tool_calls"]) == ([call], [call, call])
    assert result["role"] == "tool"


def test_null_fields_of_another_layout_are_passed_over(tmp_path):
    record = {"messages": None, "prompt": "q", "completion": "a"}
    assert read_one(tmp_path, record).turns == QA


def test_unread_fields_and_empty_answers_are_said(open_chats, notes):
    alpaca = {"instruction": "q", "input": "i", "output": " ", "context": "c"}
    open_chats([WITH_CALL, alpaca, {"messages": QA, "system": "s", "output": "b"}])
    assert "1 of 3 conversations have an empty answer" in notes[0]
    assert notes[1].endswith("not read: 'context', 'output'")


@pytest.mark.slow
def test_a_call_is_missed_even_if_the_answer_names_the_tool(open_chats):
    answer = {"role": "assistant", "content": "I use f.", "tool_calls": [CALL]}
    with pytest.raises(DataError, match="leaves out tool calls"):
        open_chats([[QA[0], answer]], "template = plain")


@pytest.mark.slow
@pytest.mark.parametrize("role", ["developer", "tool"])
def test_a_role_that_the_template_skips_is_said(open_chats, notes, role):
    chats = [[{"role": role, "content": '"é"\n7'}, *QA]]
    quoted = f"m.content | tojson if m.role == '{role}' else m.content"
    open_chats(chats, template=TURNS.replace("m.content", quoted))
    assert "warning" not in str(notes)
    skips = TURNS.replace("messages", "messages[1:]")
    with pytest.raises(DataError, match=r"1 of 1 .* leaves out.*`max_lost = 100 %`"):
        open_chats(chats, template=skips)
    open_chats(chats, "held_out = 0; max_lost = 100 %", template=skips)
    assert "the template leaves out" in str(notes)


@pytest.mark.slow
def test_held_out_copies_are_not_evaluated(open_chats, notes, tmp_path):
    write_chats(tmp_path / "test.jsonl", [QA, make_turns("q", "b"), QA])
    chats, settings = [QA, make_turns("q", "c")], 'held_out = "test.jsonl"'
    data = open_chats(chats, settings)
    assert "2 of 3 held-out conversations are also trained on" in notes[0]
    assert list_runs(data.held_out()["y"], -100) == ["b<end>"]
    data = open_chats(chats, f"{settings}; split = position")
    assert len(list_runs(data.held_out()["y"], -100)) == 3
    with pytest.raises(DataError, match=r"3 of 3 held-out .* also trained on"):
        open_chats([QA, make_turns("q", "b")], settings)


@pytest.mark.slow
def test_an_empty_file_among_others_is_said(open_chats, notes, tmp_path):
    (tmp_path / "c2.jsonl").write_text("\n")
    open_chats([QA])
    assert "c2.jsonl has no conversation" in notes[0]


def test_all_layouts_and_containers_give_the_same_turns(tmp_path):
    shared = [{"from": "human", "value": "q\n\ni"}, {"from": "gpt", "value": "a"}]
    records = [
        {"messages": [SYSTEM, *make_turns("q\n\ni", "a")]},
        {"system": "s", "conversations": shared},
        {"system": "s", "instruction": "q", "input": "i", "output": "a"},
        {"system": "s", "prompt": "q\n\ni", "completion": [{"text": "a"}]},
    ]
    lines, parquet = "\r\n\n".join(map(json.dumps, records)), pa.BufferOutputStream()
    pq.write_table(pa.Table.from_struct_array(pa.array(records)), parquet)
    for data in (
        lines.encode("utf-8-sig"),
        gzip.compress(lines.encode("utf-16")),
        json.dumps(records, indent=2).encode(),
        parquet.getvalue(),
    ):
        (tmp_path / "c").write_bytes(data)
        assert [
            ([{key: turn[key] for key in SYSTEM} for turn in chat.turns], chat.answers)
            for chat in read_chats(tmp_path / "c", Reading())
        ] == [(records[0]["messages"], [2])] * 4


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        (b'{"messages": [', "not JSON .*column 15"),
        (b'{"prompt": "\xe9", "completion": "a"}', "not UTF-8"),
        ({"prompt": "\ud83d", "completion": "a"}, "surrogate"),
        ({"text": "a"}, "expected an object with `messages`.*'text'"),
        ({"messages": 3}, "must be lists"),
        ({"messages": QA[:1]}, "no answer"),
        ({"messages": ["q"]}, "message 1 is not an object"),
        ({"messages": [{"role": "usr"}]}, "the role 'usr'"),
        ({"messages": make_turns("q", None)}, "`content` of message 2"),
        ({"messages": make_turns([{"image": "a"}], "a")}, "`content` of message 1"),
        ({"messages": [QA[1] | {"weight": 0.5}]}, "neither 0 nor 1"),
        ({"messages": [QA[1] | {"tool_calls": [{}]}]}, "no `name`"),
        (b'{"messages": [{"role": "user", "role": "gpt", "content": ""}]}', "twice"),
        ({"instruction": "q", "input": float("nan"), "output": "a"}, "`input`"),
        ({"instruction": "q", "output": float("inf")}, "`content` of message 2"),
        ({"prompt": QA[:1], "completion": {}}, "`content` of message 2"),
        ({"messages": QA, "chat_template_kwargs": 1}, "is not an object"),
        ({"instruction": "q", "output": "a", "history": QA}, "`history`"),
        ({"messages": [QA[1] | {"train": "no"}]}, "`train` of message 1"),
    ],
)
def test_a_broken_line_is_refused_with_its_number(tmp_path, line, cause):
    line = line if isinstance(line, bytes) else json.dumps(line).encode()
    (tmp_path / "c").write_bytes(b'{"prompt": "q", "completion": "a"}\n\n' + line)
    with pytest.raises(DataError, match=f"c, line 3: .*{cause}"):
        list(read_chats(tmp_path / "c", Reading()))


@pytest.mark.slow
def test_what_is_too_long_is_said_also_from_a_cache(open_chats, notes, tmp_path):
    chats = [QA, make_turns("q", "b" * 9), make_turns("q" * 9, "c")]
    for is_corrupt in (False, False, True):
        for path in tmp_path.glob(".diamond/tokens/*.tokens") if is_corrupt else ():
            path.write_bytes(path.read_bytes()[::-1])
        notes.clear()
        data = open_chats(chats, "held_out = 0; context = 24; long = cut")
        assert list_answers(data) == ["a<end>", "bbbb"]
        assert "1 of 3 conversations are longer" in notes[0]
        assert "left out" in notes[1]
        assert "line 3" in notes[1]
    changed = open_chats(chats[:1] * 2, "held_out = 0; context = 24")
    assert changed.fingerprint.digests != data.fingerprint.digests


@pytest.mark.slow
def test_held_out_conversations_are_not_trained_on(open_chats, tmp_path):
    chats = [make_turns("q", f"{i:02}") for i in range(40)]
    data = open_chats(chats, "held_out = 25 %; split = position")
    held_out = list_runs(data.held_out()["y"], -100)
    assert len(held_out) == 10
    assert sorted(held_out + list_answers(data)) == [f"{i:02}<end>" for i in range(40)]
    write_chats(tmp_path / "test.jsonl", [QA])
    data = open_chats(chats, 'held_out = "test.jsonl"')
    assert list_runs(data.held_out()["y"], -100) == ["a<end>"]
    with pytest.raises(DataError, match="also held out"):
        open_chats(chats, 'held_out = "*.jsonl"')


@pytest.mark.slow
def test_a_missing_or_forgetful_template_is_said(open_chats, notes):
    with pytest.raises(DataError, match="template = plain"):
        open_chats([QA], template=None)
    assert list_answers(open_chats([QA], "template = plain", None)) == ["a<end>"]
    with pytest.raises(DataError, match=r"line 2: .* leaves out tool calls"):
        open_chats([QA, WITH_CALL], "template = plain")
    forgetful = "{{ messages[1:] | join('', 'content') }}"
    open_chats([[SYSTEM, *QA]], "held_out = 0; max_lost = 100 %", forgetful)
    assert "the template leaves out" in notes[-3]
    assert "without an end token" in notes[-2]


@pytest.mark.slow
def test_a_policy_counts_conversations_and_not_packed_rows(open_chats):
    chats = [make_turns("q", f"{i:02}") for i in range(12)]
    assert open_chats(chats, policy=Policy(rows=12)).num_examples == 1
    with pytest.raises(DataError, match="fewer than 13 distinct"):
        open_chats(chats * 50, policy=Policy(rows=13))
    with pytest.raises(DataError, match=r"reads .*c\.jsonl"):
        open_chats(chats, policy=Policy(files=("base",)))


def test_a_policy_covers_a_file_with_the_name_of_a_built_in_template(
    open_chats, tmp_path
):
    policy = Policy(files=("base", "c.jsonl"))
    with pytest.raises(DataError, match="`chatml` ends an answer"):
        open_chats([QA], "held_out = 0; template = chatml", policy=policy)
    (tmp_path / "chatml").write_text(TURNS)
    with pytest.raises(DataError, match=r"reads .*chatml"):
        open_chats([QA], "held_out = 0; template = chatml", policy=policy)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "cause"),
    [
        ("{{ messages.__class__.__name__ }}", "unsafe"),
        ("{% include 'other.jinja' %}", "no loader"),
        ("{{ 'x' * 2**30 }}", "memory|characters"),
        ("{{ 'x' * 5000000 }}", "characters"),
        ("{% for i in range(99999) %}" * 3 + "{% endfor %}" * 3, "computes for more"),
        ("\n{% if %}", "its line 2"),
        ("{{ raise_exception('no system') }}", "no system"),
    ],
)
def test_a_template_has_limits(source, cause):
    with pytest.raises(DataError, match=cause):
        ChatTemplate({TEMPLATE: source.encode()}).render(QA)


def test_a_missing_base_is_named(tmp_path):
    scheme = load_text('data chats { files = "c" }\ntrain { pretrained = "smol" }')[0]
    with pytest.raises(DataError, match="download the model's tokenizer to `smol`"):
        open_scheme_data(scheme, tmp_path)


def test_conversations_as_text_are_pointed_to_chats(tmp_path, notes):
    write_chats(tmp_path / "c.jsonl", [QA] * 9)
    (tmp_path / "c.txt").write_text('A book about {"messages": []}')
    scheme, _ = load_text('data text { files = "c.*" }')
    with pytest.raises(DataError, match=r"c\.jsonl has conversations"):
        open_scheme_data(scheme, tmp_path)
    (tmp_path / "c.md").write_text("A longer book. " * 999)
    open_scheme_data(scheme, tmp_path, log=notes.append)
    [note] = notes
    assert "c.jsonl has conversations" in note


@pytest.mark.parametrize(
    ("model", "data", "context"),
    [("", "", 512), ("", "context = 2048", 2048), ("context = 128", "", 128)],
)
def test_the_model_and_the_loss_follow_the_chats(model, data, context):
    text = f'model transformer {{ {model} }}\ndata chats {{ files = "c"; {data} }}'
    scheme = load_text(text)[0]
    assert (scheme.model.context, scheme.train.loss.ignore) == (context, -100)
    assert load_text(emit_scheme(scheme))[0] == scheme


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("model transformer { context = 8 }", "exceed the model's"),
        ("train { loss = cross_entropy(ignore = 0) }", "the target -100"),
        ("model mlp { }", "consists of tokens"),
    ],
)
def test_settings_that_do_not_fit_are_refused(text, cause):
    with pytest.raises(SchemeError, match=cause):
        load_text(text + '\ndata chats { files = "c"; context = 9 }')
