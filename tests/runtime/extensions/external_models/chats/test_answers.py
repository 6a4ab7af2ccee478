"""Conversations as they are published: with reasoning, marks, tools and odd records."""

import csv
import json
import os

import pyarrow as pa
import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Policy
from diamond.runtime.base.system.notes import WarningNote
from diamond.runtime.extensions.external_models.chats import sandbox
from diamond.runtime.failures import DataError
from tests.helpers.chats import (
    TURNS,
    list_answers,
    list_runs,
    make_turns,
    read_epoch,
    write_chats,
)

QA = make_turns("q", "a")
CALL = {"function": {"name": "f", "arguments": {"x": 1}}}
THOUGHTS = make_turns("q", "<think>r</think>a", "p", "<think>s</think>b")
STRIPPED = "m.content.rpartition('</think>')[2]"
OTHERS = "messages | rejectattr('role', 'eq', 'developer') | list"
STRIPS = TURNS.replace("m.content", STRIPPED)
KEEPS_LAST = TURNS.replace("m.content", f"m.content if loop.last else {STRIPPED}")
READS_FIELD = TURNS.replace(
    "{{ m.content", "{{ '(%s)' % m.thinking if m.thinking and loop.last }}{{ m.content"
)
# This template writes the results of an answer's calls before the answer's text.
NESTS = """{% for m in messages if m.role != 'tool' %}<go>{{ m.role }}
{% for call in m.tool_calls %}[{{ call.function.name }}]{% endfor %}
{% for x in messages if m.tool_calls and x.role == 'tool' %}({{ x.content | tojson }})
{%- endfor %}{{ m.content }}<end>{% endfor %}
{{ '<go>assistant\\n' if add_generation_prompt }}"""


def make_calls(text, *results):
    asks = {"role": "assistant", "content": text, "tool_calls": [CALL]}
    return [QA[0], asks, *({"role": "tool", "content": x} for x in results), QA[1]]


def list_warnings(notes):
    return [note for note in notes if isinstance(note, WarningNote)]


def arrange(template, turns):
    """Returns the learned texts and the findings, without a process or a tokenizer."""
    answers = [i for i, turn in enumerate(turns) if turn["role"] == "assistant"]
    renderer = sandbox.Renderer([template] * 2, {}, ["<end>"])
    sequences, findings = renderer.arrange(turns, None, answers, True)
    return [text[a:b] for text, spans in sequences for a, b in spans], findings


def test_an_earlier_answer_with_reasoning_gets_its_own_row(open_chats, notes):
    data = open_chats([THOUGHTS], KEEPS_LAST)
    assert list_answers(data) == ["<think>r</think>a<end>", "<think>s</think>b<end>"]
    # The later answer follows the earlier one as the model will see that: shortened.
    first = "<go>user\nq<end>\n<go>assistant\n"
    second = "a<end>\n<go>user\np<end>\n<go>assistant\n<think>s</think>b<end>"
    rows = list_runs(read_epoch(data, "x"), -1)
    assert rows == [f"{first}<think>r</think>a<end>", first + second]
    assert not list_warnings(notes)
    assert "by removing their reasoning" in notes[0]


def test_reasoning_that_the_template_always_removes_is_put_back():
    whole = [f"{turn['content']}<end>" for turn in THOUGHTS[1::2]]
    assert arrange(STRIPS, THOUGHTS) == (whole, [])
    opens = STRIPS.replace("assistant\\n'", "assistant\\n<think>'")
    assert arrange(opens, THOUGHTS) == (["r</think>a<end>", "s</think>b<end>"], [])
    # A template that has closed the reasoning already cannot be given any.
    closes = STRIPS.replace("role }}\n", "role }}\n{{ '</think>' if loop.last }}")
    closes = closes.replace("assistant\\n'", "assistant\\n</think>'")
    assert arrange(closes, THOUGHTS[:2]) == (["a<end>"], ["shortened"])


@pytest.mark.parametrize("key", ["reasoning_content", "reasoning", "thinking"])
def test_reasoning_moves_to_where_the_template_reads_it(key):
    turns = [QA[0], QA[1] | {key: "r"}, QA[0], QA[1] | {key: "s"}]
    assert arrange(READS_FIELD, turns) == (["(r)a<end>", "(s)a<end>"], [])
    assert arrange(STRIPS, turns[:2]) == (["<think>\nr\n</think>\n\na<end>"], [])
    assert arrange(TURNS, turns) == (["a<end>"] * 2, ["shortened"])


def test_text_that_the_template_drops_is_counted(open_chats, notes):
    template = TURNS.replace("m.content", "m.content if not m.tool_calls")
    thinks = [QA[0], QA[1] | {"reasoning_content": "r"}]
    chats = [QA, thinks, make_calls("I look.", "7")]
    with pytest.raises(DataError, match=r"2 of 3 .* reasoning.*`max_lost = 100 %`"):
        open_chats(chats, template)
    open_chats(chats, template, "max_lost = 70 %")
    [warning] = list_warnings(notes)
    assert "2 of 3 conversations have an answer whose reasoning or other" in warning


@pytest.mark.slow
def test_the_rows_of_one_conversation_count_as_one(open_chats, notes):
    thought = "<think>r</think>{}".format
    chats = [make_turns("q", thought(i), "p", thought(i)) for i in range(8)]
    data = open_chats(chats, KEEPS_LAST, "held_out = 50 %")
    held_out = list_runs(data.held_out()["y"], -100)
    assert len(held_out) == 10
    assert not {*held_out} & {*list_answers(data)}
    with pytest.raises(DataError, match="fewer than 9 distinct"):
        open_chats(chats, KEEPS_LAST, policies=[Policy(rows=9)])
    private = {"privacy": diamond.Private(epsilon=1.0, delta=1e-5, clip=1.0)}
    data = open_chats(chats, KEEPS_LAST, "max_lost = 100 %", train=private)
    assert data.num_examples == 8
    assert "8 of 8 conversations have an answer whose reasoning" in notes[0]


def test_marked_answers_are_not_learned_and_other_fields_are_named(open_chats, notes):
    bad = make_turns("q", "bad")
    marks = {"masked": True}, {"loss_mask": "0"}
    chats = [[bad[0], bad[1] | mark, *QA] for mark in marks]
    chats += [{"messages": bad} | x for x in ({"label": False}, {"weight": 0}, *marks)]
    chats += [{"messages": QA, "label": True}, {"messages": QA, "label": 0}]
    chats += [[QA[0] | {"masked": True}, QA[1] | {"masked": False, "is_good": False}]]
    assert list_answers(open_chats(chats)) == ["a<end>"] * 5
    marked, unread = list_warnings(notes)
    assert "4 of 9 conversations are marked" in marked
    assert unread.endswith("not read: 'is_good', 'label'")


@pytest.mark.parametrize("text", ["I look.", '"7"', ""])
def test_a_result_within_an_answer_is_not_learned(text):
    learned, findings = arrange(NESTS, make_calls(text, "7", 'a "b"\n'))
    assert (learned, findings) == (["[f]", f"{text}<end>", "a<end>"], [])


def test_a_result_that_cannot_be_found_is_refused():
    template = NESTS.replace("x.content | tojson", "x.content[:9]")
    with pytest.raises(ValueError, match="unclear where it writes a tool's result"):
        arrange(template, make_calls("I look.", "17:45"))


def test_invalid_conversations_are_refused_or_counted(open_chats, notes, tmp_path):
    template = "{{ raise_exception('no system') if messages[0].role == 'system' }}"
    system = [{"role": "system", "content": "s"}, *QA]
    nulls = make_turns(None, "a"), make_turns("q", None)
    write_chats(tmp_path / "c.jsonl", [QA, system, QA[:1], *nulls, system, QA])
    with (tmp_path / "c.jsonl").open("a") as file:
        file.write('{"messages": [\n')
    with pytest.raises(DataError, match=r"line 3: it has no answer.*`invalid = drop`"):
        open_chats(None, template + TURNS)
    data = open_chats(None, template + TURNS, "invalid = drop")
    assert list_answers(data) == ["a<end>"] * 2
    facts = [(2, "no system", 2), (1, "no answer", 3), (2, "`content`", 4)]
    facts += [(1, "not JSON", 8)]
    for note, (count, cause, line) in zip(list_warnings(notes), facts, strict=True):
        assert f"{count} of 8 conversations are invalid" in note
        assert cause in note
        assert note.endswith(f"line {line})")


@pytest.mark.slow
def test_a_template_that_fails_on_all_or_dies_is_an_error(open_chats, monkeypatch):
    with pytest.raises(DataError, match=r"no conversation to learn.*its line 1"):
        open_chats([QA], "{% if %}", "invalid = drop")
    monkeypatch.setattr(sandbox, "__file__", os.devnull)  # The process ends at once.
    with pytest.raises(DataError, match=r"line 1: .* ended with status 0$"):
        open_chats([QA], TURNS, "invalid = drop")


def test_the_template_gets_the_variables_of_scheme_and_record(open_chats, notes):
    template = TURNS.replace("<end>", "{{ [on, level] if loop.last }}<end>")
    values = {"on": "false", "level": "2", "typo": "high"}
    given = ", ".join(f"variable(name = {k}, value = {x})" for k, x in values.items())
    chats = [QA, {"messages": QA, "chat_template_kwargs": {"on": "yes"}}]
    data = open_chats(chats, template, f"variables = [{given}]")
    text = "".join(list_runs(read_epoch(data, "x"), -1))
    assert "[False, 2]" in text
    assert "['yes', 2]" in text
    assert "does not read the variable 'typo'" in notes[0]


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ("fields = [a, a]", "`a` twice"),
        ("variables = [variable(name = tools, value = 1)]", "from each conversation"),
    ],
)
def test_a_name_that_cannot_work_is_refused(settings, cause):
    with pytest.raises(diamond.SchemeError, match=cause):
        load_text(f'data chats {{ files = "c"; {settings} }}')


def test_named_fields_are_read_from_csv_and_arrow(open_chats, tmp_path):
    rows = [{"ask": "q", "about": "", "say": 7, "label": True}]
    rows += [{"ask": "p", "about": "x,\ny", "say": 8, "label": True}]
    rows += [{"ask": "p", "about": "", "say": 9, "label": False}]
    with (tmp_path / "c.csv").open("w") as file:
        csv.writer(file).writerows([rows[0], *map(dict.values, rows), [""] * 4])
    table = pa.Table.from_pylist(rows)
    with pa.ipc.new_stream(str(tmp_path / "c.arrow"), table.schema) as writer:
        writer.write(table)
    with pytest.raises(DataError, match=r"row 1: .*'ask'.*`fields = "):
        open_chats(None)
    data = open_chats(None, data="fields = [ask, about, say]")
    assert list_answers(data) == ["7<end>", "7<end>", "8<end>", "8<end>"]
    assert "user\np\n\nx,\ny<end>" in list_runs(read_epoch(data, "x"), -1)[0]


def test_other_forms_of_content_are_read(open_chats, notes):
    parts = [{"type": "thinking", "thinking": "r"}, {"type": "text", "text": "b"}]
    native = make_calls("")
    native[1]["tool_responses"] = [{"name": "f", "response": ["é"]}]
    chats = [make_turns("q", parts), make_calls("", {"y": 2}), native]
    chats += [{"prompt": QA[:1], "completion": "c"}]
    chats += [{"instruction": "q", "thinking": "s", "output": 1.5}]
    data = open_chats(chats, READS_FIELD)
    calls = [json.dumps([CALL["function"]]), "a"] * 2
    expected = sorted(f"{x}<end>" for x in ("(r)b", "c", "(s)1.5", *calls))
    assert list_answers(data) == expected
    text = "".join(list_runs(read_epoch(data, "x"), -1))
    assert 'tool\n{"y": 2}<end>' in text
    assert 'tool\n["é"]<end>' in text
    assert not list_warnings(notes)


def test_arguments_become_text_for_a_template_that_needs_it():
    call = "{{ x.type + x.function.name + x.function.arguments }}"
    calls = "{% for x in m.tool_calls %}" + call + "{% endfor %}"
    template = TURNS[: TURNS.index("{{ m.tool")] + calls + TURNS[TURNS.index("<end>") :]
    assert arrange(template, make_calls("", "7"))[0][0] == 'functionf{"x": 1}<end>'


@pytest.mark.parametrize(
    ("start", "role"),
    [
        ("", "developer"),
        (f"{{% set messages = {OTHERS} %}}", "system"),
        ("{{ raise_exception('no') if messages[0].role == 'developer' }}", "system"),
    ],
    ids=["written", "dropped", "refused"],
)
def test_a_developer_becomes_the_system_where_it_is_not_written(start, role):
    turns = [{"role": "developer", "content": "d"}, *QA]
    renderer = sandbox.Renderer([start + TURNS] * 2, {}, ["<end>"])
    [(text, _)], findings = renderer.arrange(turns, None, [2], True)
    assert text.startswith(f"<go>{role}\nd<end>")
    assert not findings


def test_only_the_last_answer_is_learned_in_rows_of_the_model_s_length(open_chats):
    chats = [make_turns("q", "a", "p", "b" * 600)]
    data = open_chats(chats, data="answers = last", context=1024)
    assert list_answers(data) == ["b" * 600 + "<end>"]
