"""From a config and machines to a scheme: `new --model`, and the offers of `plan`."""

import json
import shlex
from pathlib import Path

import pytest

from diamond.dsl.diagnostics.source import Source
from diamond.dsl.holes import fill_holes
from diamond.dsl.load import load_scheme, load_text
from diamond.dsl.syntax.source_file import read_source
from diamond.dsl.vocabulary import Transformer
from diamond.dsl.vocabulary.external_models.hugging_face import build_config
from diamond.runtime.cli.command import diamondc
from diamond.runtime.tools.autoconfig import decisions
from diamond.runtime.tools.autoconfig.offers import list_changes
from diamond.runtime.tools.autoconfig.planner import load_any

FILE = "p/p.diamond"
# Its 4 billion parameters take 8 GiB in bf16, and 2.3 GiB in NF4.
MODEL = Transformer(layers=4, width=8192, heads=64, vocabulary=512)


@pytest.fixture(autouse=True)
def config(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("config.json").write_text(json.dumps(build_config(MODEL)))
    rules = "synchronous", "local(every = 4)", "local(every = 200)"
    monkeypatch.setattr(
        decisions, "list_exchanges", lambda: [(x, "none") for x in rules]
    )


def new(call, *sites, model="config.json"):
    return call("new", "p", "--model", model, *(f"--site={x}" for x in sites))


def card(gib):
    return f"gpu(memory = {gib} GiB, tflops = 99, bandwidth = 900 GB/s),20,100"


def ask(call, *words):
    code, out, err = call(*words, "--format", "json")
    assert out, err
    return code, json.loads(out), err


def take(call, report):
    [offer] = report["offers"]
    code, taken, err = ask(call, *shlex.split(offer["command"])[1:])
    assert code == 0, err
    assert taken["ranking"][0]["seconds"] <= 1.001 * offer["seconds"]
    return taken, err


def test_each_site_gets_its_card_and_its_link(call):
    assert new(call, "RTX 4090, 40, 1 Gbit/s", "l4,2.5,50,80", card(16))[0] == 0
    scheme = load_any(read_source(FILE), ())
    [link] = scheme.hardware
    assert list(map(str, scheme.device)) == ["rtx4090", "l4", "gpu"]
    assert (link.bandwidth, link.down) == ((40e6, 2.5e6, 20e6), (1e9, 50e6, 100e6))
    assert link.latency == (0.03, 0.08, 0.03)
    assert (scheme.model.layers, scheme.train.adapt.base) == (4, None)


@pytest.mark.parametrize(
    ("sites", "model", "words"),
    [
        (["l4,20"], ".", "CARD,UP,DOWN"),
        (["l4,20,1 }"], ".", "CARD,UP,DOWN"),
        (["l4,1,1", "l4,0,100"], ".", "'l4,0,100'"),
        (["l4,1,1", "measured,1,1"], ".", "'measured,1,1'"),
        (["rtx2080,20,100"], ".", "gpu(memory"),
        (["l4,20,100"], "nowhere", "neither a folder nor a name on the Hub"),
        ([], ".", "go together"),
    ],
)
def test_a_bad_site_or_model_writes_nothing(call, sites, model, words):
    code, _, err = new(call, *sites, model=model)
    assert code == 2 and words in err and not Path("p").exists()


@pytest.mark.parametrize(
    ("layers", "sites", "blocks", "every"),
    [(32, 8, [], 4), (32, 5, [], 7), (9, 4, [], 2), (11, 3, [6, 4, 1], 2)],
)
def test_an_accepted_bottleneck_suits_the_stages(layers, sites, blocks, every):
    text = f"""model transformer {{ layers = {layers} }}  # mine
    mesh {{ site = {sites} }}
    parallelism {{ pipeline(microbatches = 8, blocks = {blocks}) over site }}"""
    [change] = list_changes(load_text(text)[0]).values()
    written = fill_holes(Source("a", text), {}, change=change)
    assert load_text(written)[0].model.boundary.every == every and "# mine" in written


def test_a_change_that_does_not_apply_is_refused(call):
    new(call, "l4,1,1")
    code, _, err = call("plan", FILE, "--accept", "bottleneck")
    assert code == 1 and "without `pretrained`" in err


def test_a_large_run_keeps_its_length_and_a_mild_exchange(call):
    Path("a.diamond").write_text("""
    model mlp { width = 4096; layers = 2 }; data digits { batch = 64 }
    train { optimizer = adam(lr = 0.001); steps = 400 }
    hardware { link site = 1000 Gbit/s, 1 us; device = a100 }
    mesh { site = 2 }; replicas over site { consistency = auto }""")
    _, report, err = ask(call, "plan", "a.diamond", "--engine", "mesh")
    fastest = min(report["candidates"], key=lambda x: x["seconds"])
    assert [*fastest["values"].values()] == ["local(every = 200)"]
    assert [*report["choice"].values()] != ["local(every = 200)"]
    assert {x["steps"] for x in report["candidates"]} == {400}
    assert "diamondc compare" not in err and not report["offers"]


def test_a_guess_at_unknown_steps_is_stated_and_makes_no_tie(call):
    Path("a.diamond").write_text("""
    model mlp { width = 4096; layers = 2 }; data digits { batch = 64 }
    train { optimizer = adam(lr = 0.001); steps = 400 }
    hardware { link site = 10 Mbit/s; device = a100 }
    mesh { site = 2 }; replicas over site { consistency = auto }
    vary { replicas.site.consistency = [synchronous, local(every = 2)] }""")
    text = " ".join(call("plan", "a.diamond", "--engine", "mesh")[1].split())
    assert "saves 50% of the time. That pays unless it needs 2.00x the steps" in text
    assert "too close" not in text


@pytest.mark.slow
def test_an_offer_traces_only_what_it_takes_to_fit(call):
    new(call, card(4), card(4))
    text = Path(FILE).read_text().replace("2048", "128")
    Path(FILE).write_text(text.replace("adapt ", "# adapt "))
    _, report, err = ask(call, "plan", FILE)
    assert [x["name"] for x in report["offers"]] == ["nf4"]
    # In 16 bits, the weights alone exceed both cards. Replicas in NF4 would not.
    _, search = err.split("for an offer")
    assert "tracing pipeline" in search and "tracing replicas" not in search


def test_four_bits_are_offered_and_written_only_once_accepted(call):
    new(call, card(9))
    text = Path(FILE).read_text().replace("auto", "8").replace("2048", "128")
    Path(FILE).write_text(text)
    code, report, err = ask(call, "plan", FILE, "--write")
    assert (code, Path(FILE).read_text()) == (1, text)
    assert "the data is not read" in err
    assert "--set" not in take(call, report)[1]
    assert load_scheme(FILE)[0].train.adapt.base == "nf4"
    # Blank rows serve only estimates.
    assert "needs a `tokenizer.json`" in call("run", FILE)[2]


@pytest.mark.slow
def test_stages_that_fit_one_card_in_four_bits_are_offered_replicas(call):
    new(call, card(9), card(10))
    short = "--set", "model.context=128"
    code, report, err = ask(call, "plan", FILE, *short, "--engine=actors", "--write")
    assert code == 0 and "pipeline" in report["choice"]["parallelism.site"]
    assert "replicas.site.consistency" in take(call, report)[0]["choice"]
    assert "fits" in call("explain", FILE, *short)[1]
    # Each printed command has only options that exist.
    lines = [x.replace(" N ", " 0 ") for x in err.splitlines() if x.startswith("  dia")]
    commands = [shlex.split(x.partition(">")[0], comments=True)[1:] for x in lines]
    assert [name for name, *_ in commands] == ["launch", "serve", "invite", "join"]
    for name, *words in commands:
        known = {x for y in diamondc.get_command(None, name).params for x in y.opts}
        assert {x for x in words if x.startswith("--")} <= known


@pytest.mark.slow
def test_replicas_that_fit_as_they_are_get_no_four_bits(call):
    new(call, card(24), card(24))
    stages = "--set", "parallelism.site=pipeline(microbatches = 2)"
    report = ask(call, "plan", FILE, "--set", "model.context=16", *stages)[1]
    assert [x["name"] for x in report["offers"]] == ["replicas"]


def test_replicas_whose_optimizer_would_not_fit_are_not_searched(call):
    # The base takes 2.3 GiB, and the adapters about as much. With their gradients and
    # moments, that is too much for one card.
    Path("a.diamond").write_text("""
    model transformer { context = 16 }
    data text { batch = 2 }
    train { adapt = lora(rank = 1024, base = nf4); optimizer = adamw(lr = 0.001)
            pretrained = "."; precision = bf16; remat = block }
    mesh { site = 2 }; parallelism { pipeline(microbatches = 2) over site }
    hardware { device = gpu(memory = 12 GiB, tflops = 99, bandwidth = 900 GB/s)
               link site = 20 Mbit/s }""")
    code, report, err = ask(call, "plan", "a.diamond", "--engine=actors")
    assert code == 0 and not report["offers"]
    assert "for an offer" not in err


@pytest.mark.slow
def test_an_offer_after_write_starts_from_the_original_steps(call):
    Path("a.diamond").write_text("""
    model transformer { layers = 2; width = 64 }; data text { }; train { steps = 250 }
    hardware { link site = 1 Mbit/s; device = a100 }; mesh { site = 2 }
    parallelism { pipeline(compression = auto) over site }
    vary { parallelism.site.compression = [rotated(bits = 4)] }""")
    _, report, _ = ask(call, "plan", "a.diamond", "--write")
    assert report["ranking"][0]["steps"] > 250
    assert "--set train.steps=250" in report["offers"][0]["command"]


@pytest.mark.slow
def test_only_a_thin_link_is_offered_a_bottleneck(call):
    Path("a.diamond").write_text("""
    model transformer { layers = 2; width = 512 }; data text { }
    hardware { link site = 10 Mbit/s; device = a100 }
    mesh { site = 2 }; parallelism { pipeline(microbatches = 4) over site }""")
    _, report, _ = ask(call, "plan", "a.diamond")
    assert report["offers"][0]["seconds"] < report["ranking"][0]["seconds"] / 2
    assert not take(call, report)[0]["ranking"][0]["penalty"]["is_known"]
    fast = "--set", "hardware.site=100 Tbit/s"
    assert "offer" not in "".join(call("plan", "a.diamond", *fast)[1:])
