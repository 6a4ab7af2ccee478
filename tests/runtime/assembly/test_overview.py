"""The first lines of a run say what is trained, where, and how."""

import re
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.assembly import overview
from diamond.runtime.assembly.overview import describe_actors, describe_run
from diamond.runtime.assembly.session import open_joined_session, open_session
from diamond.runtime.devices import keep_precision

STAGES = """scheme a
model transformer { layers = 2; width = 16; heads = 2; context = 8 }
data text { batch = 8 }
train { steps = 2000 }
mesh { dc = 2; stage = 2 }
parallelism { pipeline(microbatches = 2) over stage }
replicas over dc { consistency = local(every = 4) }
"""


def test_a_folded_mesh_and_a_default_corpus_are_named():
    session = open_session(load_text(STAGES)[0], Path(), num_devices=1)
    title, dc, stage, corpus = describe_run(session)
    assert title == (
        "a: transformer, 16,464 parameters, 2,000 steps on 1 CPU device, folded from 4"
    )
    assert dc.startswith("  dc = 2     local SGD: ")
    assert stage.startswith("  stage = 2  pipeline")
    assert "standard library" in corpus
    assert describe_run(session, has_own_data=True) == [title, dc, stage]


def test_hosted_stages_keep_their_axis():
    hosted = find_hosted_pipeline(load_text(STAGES)[0])
    title, *lines = describe_actors(open_joined_session(hosted, Path()), hosted)
    assert title.endswith("in 4 actors, each with 1 CPU device")
    assert [line.split()[0] for line in lines] == ["dc", "stage", "The"]


def test_asynchronous_actors_push_to_a_server_and_simulate_nothing():
    text = "model mlp { width = 8 }; data digits { }; mesh { site = 2 }\n"
    scheme, _ = load_text(text + "replicas over site { consistency = asynchronous }")
    _, role = describe_actors(open_session(scheme, Path(), engine=None), None)
    assert "gradients go to a parameter server" in role


def test_a_statistical_model_sends_sums():
    text = (
        "model kmeans { }; data digits { }; mesh { site = 2 }; replicas over site { }"
    )
    with keep_precision():
        title, role = describe_run(open_session(load_text(text, "a")[0], Path()))
    assert title.startswith("a: kmeans, at most ") and "sums" in role


@pytest.mark.filterwarnings("ignore")
def test_adapters_are_counted_apart():
    text = "model mlp { width = 8; layers = 1 }; data digits { }"
    scheme, _ = load_text(text, overrides=["train.adapt=lora(rank = 1)"])
    session = open_session(scheme, Path())
    assert "682 parameters (72 trained)" in describe_run(session)[0]
    assert "in NumPy" in describe_run(replace(session, engine="reference"))[0]


@pytest.mark.fast_cases("large")
@pytest.mark.parametrize("case", ["large", "tiny", "bf16", "before Ampere"])
def test_a_run_in_fp32_on_a_gpu_says_what_bf16_would_gain(monkeypatch, case):
    width, precision = (
        8 if case == "tiny" else 4096,
        "bf16" if case == "bf16" else "fp32",
    )
    text = f"""model mlp {{ width = {width}; layers = 3 }}
    data digits {{ batch = 999 }}
    train {{ precision = {precision}; optimizer = sgd(lr = 0.1) }}"""
    session = open_session(load_text(text)[0], Path())
    capability = "7.5" if case == "before Ampere" else "9.0"
    gpu = SimpleNamespace(
        platform="gpu", device_kind="NVIDIA H200", compute_capability=capability
    )
    monkeypatch.setattr(
        overview, "jax", SimpleNamespace(local_devices=lambda **_: [gpu])
    )
    gains = re.findall(r"bf16`, .* about (\S+) times", "".join(describe_run(session)))
    # The peaks of products differ 15-fold, and the rest of a step gains less.
    assert [4 < float(gain) < 15 for gain in gains] == [True] * (case == "large")
