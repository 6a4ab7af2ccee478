"""Runs on conversations: packed, split over devices, resumed and served."""

import json
import random
import shutil
import subprocess
import sys
from dataclasses import replace

import jax
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.runtime import devices
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.tasks.user_code.user_parts import UserParts
from diamond.runtime.extensions.external_models.pretrained.pretrained_files import (
    decode_files,
)
from diamond.runtime.federation.site import join
from diamond.runtime.inference.trained_run import read_run
from diamond.runtime.tools.explanation.sections import explain_session
from tests.helpers.chats import make_turns, write_chats, write_tokenizer
from tests.helpers.islands import fp64 as fp64
from tests.helpers.model_folders import WORDS, make_tokenizer, write_folder
from tests.helpers.sent import read_json
from tests.helpers.studies import Consortium, write_scheme

pytestmark = pytest.mark.slow
TEMPLATE = """{% for m in messages %}{{ 'user' if m.role == 'user' else 'bot' }}
{{ m.content }} <end> {% endfor %}{{ 'bot' if add_generation_prompt }}"""


def write_files(root, name="c.jsonl", count=12, **config):
    rng = random.Random(name)
    texts = [
        [" ".join(rng.choices(WORDS[2:], k=rng.randint(1, 3))) for _ in range(size)]
        for size in [2, 4] * (count // 2)
    ]
    write_chats(root / name, [make_turns(*each) for each in texts])
    write_tokenizer(write_folder(root / "base", **config), TEMPLATE, make_tokenizer())
    return texts


def load(root, data="", train="steps = 1", rest=""):
    (root / "a.diamond").write_text(f"""model transformer {{ }}
        data chats {{ files = "c.jsonl"; {data} }}
        train {{ pretrained = "base"; precision = fp64; {train} }}
        {rest}""")
    return diamond.load(root / "a.diamond")


@pytest.mark.usefixtures("fp64")
@pytest.mark.parametrize(
    ("model_type", "context", "rows", "strategy"),
    [
        ("llama", 96, 2, ""),
        ("llama", 2048, 1, ""),
        ("gpt2", 32, 12, ""),
        ("llama", 96, 2, "replicas"),
        ("llama", 96, 2, "tensor"),
        ("llama", 96, 2, "sequence"),
        ("llama", 96, 2, "pipeline(microbatches = 2)"),
    ],
)
def test_a_batch_has_the_loss_of_its_conversations_one_by_one(
    tmp_path, model_type, context, rows, strategy
):
    texts = write_files(tmp_path, model_type=model_type)
    data = f"held_out = 0; context = {context}; batch = {rows}"
    session = open_session(load(tmp_path, data), tmp_path)
    assert session.data.num_examples == rows
    assert "[[" in explain_session(session)
    model = session.program.model(session.program.init(jax.random.key(0)))
    apply = jax.jit(lambda x: jax.nn.log_softmax(model(x)))
    losses = []
    for chat in texts:
        ids, targets = [], []
        for turn, text in enumerate(chat):
            start = len(ids) + 1
            ids += [turn % 2, *map(WORDS.index, text.split()), 2]
            targets += range(start, len(ids)) if turn % 2 else ()
        logs = np.asarray(apply(np.array([ids + [0] * (20 - len(ids))])))[0]
        losses += [-logs[i - 1, ids[i]] for i in targets]
    rest = strategy and f"mesh {{ chip = 2 }}\nparallelism {{ {strategy} over chip }}"
    if strategy == "replicas":  # Their rows have different numbers of targets.
        rest = "mesh { chip = 2 }\nreplicas over chip { }"
    result = diamond.run(load(tmp_path, data, rest=rest), tmp_path / "run", tmp_path)
    assert result.loss == pytest.approx(np.mean(losses), abs=1e-10, rel=0)


@pytest.mark.usefixtures("fp64")
def test_a_run_resumes_exactly_without_its_cache(tmp_path):
    write_files(tmp_path)
    for name, epochs in (("whole", 2), ("parts", 1), ("parts", 2)):
        scheme = load(tmp_path, "context = 32; batch = 2", f"steps = {epochs} epochs")
        diamond.run(scheme, tmp_path / name, tmp_path)
        shutil.rmtree(tmp_path / ".diamond")
    whole, parts = (read_run(tmp_path / name).tensors for name in ("whole", "parts"))
    np.testing.assert_equal(dict(whole), dict(parts))


def test_served_sites_send_neither_chats_nor_a_tokenizer(tmp_path, monkeypatch):
    text = write_scheme(
        "consistency = local(every = 2)",
        steps=4,
        model="transformer { layers = 1; width = 16; heads = 2; context = 64 }",
        data="""chats { files = "{site}.jsonl"; partition = files; held_out = 40 %
            tokenizer = "base/tokenizer.json"; template = "own.jinja" }""",
    )
    study = Consortium(tmp_path, text, monkeypatch)
    for folder, site in ((".", 9), ("all", 0), ("all", 1), ("site0", 0), ("site1", 1)):
        write_files(tmp_path / folder, f"{site}.jsonl", 40)
        (tmp_path / folder / "own.jinja").write_text(TEMPLATE)
    sent, send = [], join.MeteredLink.send
    monkeypatch.setattr(
        join.MeteredLink, "send", lambda s, m: sent.append(read_json(m)) or send(s, m)
    )
    study.assert_equal_to_simulation(study.train())
    assert not any(word in json.dumps(sent) for word in ("rose", "<end>", ".jsonl"))
    inputs = read_run(study.run_dir).read_preprocessing(is_required=True)
    files = decode_files(inputs["pretrained"])
    assert files["chat_template.jinja"].decode() == TEMPLATE
    assert b"rose" in files["tokenizer.json"]


def test_sites_show_their_start_and_return_large_blocks(tmp_path, monkeypatch):
    text = """model transformer { context = 64 }
        data chats { files = "{site}.jsonl"; partition = files; held_out = 40 % }
        train { pretrained = "base"; adapt = lora(rank = 1); steps = 4 }
        mesh { site = 2 }
        replicas over site { consistency = local(every = 2) }"""
    study = Consortium(tmp_path, text, monkeypatch)
    for folder, site in ((".", 9), ("site0", 0), ("site1", 1)):
        write_files(tmp_path / folder, f"{site}.jsonl", 40)
    monkeypatch.chdir(tmp_path)
    settings = []
    monkeypatch.setattr(devices, "LARGE_BASE", 100)
    monkeypatch.setattr(devices, "_set_malloc", settings.append)
    losses = {}
    study.sites[0].report_loss = losses.__setitem__
    study.train()
    assert [*losses] == [1, 2]
    assert [site.count("step 0: held-out") for site in study.sites] == [1, 1]
    assert sum(devices.MAX_BLOCK_BYTES in x.values() for x in settings) == 2


@pytest.mark.usefixtures("fp64")
def test_a_model_from_python_gets_one_conversation_a_row(tmp_path):
    write_files(tmp_path)
    scheme = load(
        tmp_path, 'held_out = 0; batch = 1; tokenizer = "base/tokenizer.json"'
    )
    data = replace(scheme.data, template="plain")
    scheme = replace(scheme, data=data, train=diamond.Train())
    parts = UserParts(nnx.Embed(10, 10, rngs=nnx.Rngs(0)))
    assert open_session(scheme, tmp_path, user_parts=parts).data.num_examples == 12


def test_an_imported_model_has_the_loss_of_the_built_in_one(tmp_path, monkeypatch):
    pytest.importorskip("transformers", reason="needs torch and transformers")
    monkeypatch.chdir(tmp_path)

    def call(line):
        command = [sys.executable, "-m", "diamond.runtime.cli", *line.split()]
        subprocess.run(command, input=b"rose\n", check=True)

    write_files(tmp_path)
    call("import base --to graph --length 24")
    (tmp_path / "own.jinja").write_text(f"sky {TEMPLATE}")
    losses = []
    for name, model, data, train in (
        ("a", "transformer { context = 96 }", "batch = 2", 'pretrained = "base"'),
        ("b", 'imported { folder = "graph" }', "batch = 12", ""),
    ):
        (tmp_path / "a.diamond").write_text(f"""model {model}
            data chats {{ files = "c.*"; held_out = 0; template = "own.jinja"; {data} }}
            train {{ steps = 1; {train} }}""")
        losses.append(diamond.run(diamond.load("a.diamond"), name).loss)
        call(f"sample {name} --chat --tokens 2")
        call(f"export {name} --to out{name}/")
        assert "sky" in (tmp_path / f"out{name}/chat_template.jinja").read_text()
    assert losses[0] == pytest.approx(losses[1], abs=1e-5)
    assert (tmp_path / "graph/chat_template.jinja").read_text() == TEMPLATE
