"""A chat draws its tokens as the model asks, unless the user says how."""

import json

import pytest

import diamond
from diamond.runtime.inference import sample
from diamond.runtime.inference.chat_sampling import read_chat_sampling
from diamond.runtime.inference.decoders import Decoder, Sampling
from diamond.runtime.inference.trained_run import TrainedRun
from tests.helpers.chats import TURNS, make_byte_tokenizer

QWEN = {"do_sample": True, "temperature": 0.6, "top_k": 20, "top_p": 0.95}
USUAL = Sampling(temperature=0.8, top_p=0.9, top_k=40)


def make_files(settings):
    return {"generation_config.json": json.dumps(settings).encode()}


@pytest.mark.parametrize(
    ("settings", "expected", "warning"),
    [
        ({"eos_token_id": 2, "top_k": None}, USUAL, ""),
        (QWEN, Sampling(temperature=0.6, top_p=0.95, top_k=20), ""),
        ({"temperature": 0.6}, Sampling(temperature=0.6, top_k=50), ""),
        ({"do_sample": True, "top_k": -1}, Sampling(), ""),
        (QWEN | {"do_sample": False}, Sampling(temperature=0), ""),
        ({"temperature": "hot"}, USUAL, "unusable"),
        ({"top_p": 0}, USUAL, "unusable"),
        ({"top_k": 1.5}, USUAL, "unusable"),
        ({"repetition_penalty": 1.1, "min_p": 0}, USUAL, "`repetition_penalty`"),
    ],
)
def test_the_settings_are_those_of_the_model(settings, expected, warning):
    notes = []
    assert read_chat_sampling(make_files(settings), notes.append) == expected
    assert len(notes) == bool(warning) and warning in "".join(notes)


class Talker(Decoder):
    """Writes its tokens in turn for ever, and records how it was to draw them."""

    num_positions = None

    def __init__(self, tokens, files):
        self.tokens = tokens
        self.files = files
        self.samplings = []

    def draw(self, ids, sampling, vocab_size):
        self.samplings.append(sampling)
        return self.tokens[(len(self.samplings) - 1) % len(self.tokens)]


@pytest.fixture
def talker(monkeypatch, tmp_path):
    """Stands in for the model of any run, which asks for Qwen 3's settings."""
    backend = make_byte_tokenizer()
    files = make_files(QWEN) | {"chat_template.jinja": TURNS.encode()}
    decoder = Talker(backend.encode("a\x1b]0;b\x07\r\x9b\tc\n").ids, files)
    definition = backend.to_str()
    run = TrainedRun(tmp_path, diamond.Scheme("s"), 0, {}, has_user_loss=False)
    tokenizer = sample._SubwordTokenizer(definition, None)
    opened = run, decoder, sample._TextFormat(tokenizer, [], files)
    monkeypatch.setattr(sample, "_open_model", lambda *_: opened)
    return decoder


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"chat": True, "seed": 3}, Sampling(0.6, seed=3, top_p=0.95, top_k=20)),
        ({"chat": True, "temperature": 1}, Sampling(top_p=0.95, top_k=20)),
        ({"chat": True, "top_k": 0, "top_p": 1}, Sampling(0.6)),
        ({}, Sampling()),
    ],
)
def test_an_option_replaces_one_of_them_and_a_plain_text_has_none(
    given, expected, talker, call, tmp_path
):
    diamond.sample(tmp_path, "Hi", 1, **given)
    flags = [
        "--chat" if key == "chat" else f"--{key.replace('_', '-')}={value}"
        for key, value in given.items()
    ]
    assert call("sample", tmp_path, "--prompt=Hi", "--tokens=1", *flags)[0] == 0
    assert talker.samplings == [expected, expected]


def test_a_greedy_model_draws_only_if_an_option_asks(talker, tmp_path):
    talker.files |= make_files({"do_sample": False})
    diamond.sample(tmp_path, "Hi", 1, chat=True)
    diamond.sample(tmp_path, "Hi", 1, chat=True, top_p=0.5)
    assert talker.samplings == [Sampling(temperature=0), Sampling(top_p=0.5)]


def test_an_answer_may_be_longer_than_a_plain_text(talker, tmp_path, monkeypatch):
    monkeypatch.setattr(sample, "ANSWER_TOKENS", 300)
    diamond.sample(tmp_path, "Hi")
    assert len(talker.samplings) == 200
    diamond.sample(tmp_path, "Hi", chat=True)
    assert len(talker.samplings) == 200 + 300


@pytest.mark.parametrize("flags", [["--chat"], []])
def test_only_a_pipe_gets_control_characters(
    flags, talker, call, tmp_path, monkeypatch
):
    words = "sample", tmp_path, "--prompt=Hi", f"--tokens={len(talker.tokens)}", *flags
    assert "a\x1b]0;b\x07\r\x9b\tc\n" in call(*words)[1]
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert "a\\x1b]0;b\\x07\\r\\x9b\tc\n" in call(*words)[1]
