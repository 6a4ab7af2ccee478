"""`diamondc sample --chat` answers each line, and remembers the turns before it."""

import io
import json

import pytest

from tests.helpers.imported import write_model
from tests.helpers.model_folders import write_chat_model

ROLES = ("user", "assistant") * 2


@pytest.fixture
def chat(call, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def chat(lines, *options):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(lines)))
        return call("sample", "run", "--chat", "--top-p", 0.5, *options)

    return chat


def train(call, root, model, base, chats):
    rows = [[{"role": role, "content": text} for role, text in x] for x in chats]
    lines = (json.dumps({"messages": row}) + "\n" for row in rows)
    (root / "a.jsonl").write_text("".join(lines))
    (root / "a.diamond").write_text(
        f'model {model}\ndata chats {{ files = "a.jsonl"; batch = {len(rows)}; '
        f"held_out = 0 }}\ntrain {{ optimizer = adam(lr = 0.02); steps = 200\n{base} }}"
    )
    code, _, error = call("run", "a.diamond", "--out", "run")
    assert code == 0, error


@pytest.mark.slow
def test_answers_depend_on_the_turns_and_the_system_prompt(call, chat, tmp_path):
    write_chat_model(tmp_path / "base")
    chats = [
        zip(ROLES, ["rose", "red", "?", "red rose"], strict=True),
        zip(ROLES, ["sky", "blue", "?", "blue sky"], strict=True),
        [("system", "blue"), ("user", "rose"), ("assistant", "sky")],
    ]
    train(call, tmp_path, "transformer { context = 16 }", 'pretrained = "base"', chats)
    assert chat(b"rose\n\n\xff\n") == (0, "red\nred rose\n", "")
    _, out, notes = chat(b"sky\n?", "--tokens", 2)
    assert out == "blue\nblue sky\n" and notes.count("cut off by --tokens") == 1
    assert chat(b"", "--system", "blue", "--prompt", "rose")[1] == "sky\n"


@pytest.mark.slow
def test_an_imported_model_forgets_what_exceeds_its_length(call, chat, tmp_path):
    base = tmp_path / "base"
    write_model(base, "language")
    (base / "config.json").write_text('{"eos_token_id": 7}')  # day
    (base / "chat_template.jinja").write_text(
        "{% for m in messages %}{{ m.content }} {% endfor %}"
    )
    chats = [[("user", "a"), ("assistant", "good film day")]]
    train(call, tmp_path, 'imported { folder = "base" }', "", chats)
    code, out, notes = chat(b"a\na\na a a a a a\n")
    assert code and out == "good film\n" * 2
    assert "forgets the oldest" in notes and "fills the model's 6 positions" in notes
    plain = call("sample", "run", "--prompt", "a", "--tokens", 5, "--temperature", 0)
    assert plain[1] == "a good film\n"


def test_a_system_prompt_needs_a_chat(call, tmp_path):
    assert "--system needs --chat" in call("sample", tmp_path, "--system", "x")[2]
