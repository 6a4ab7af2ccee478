"""`new --model --chats --site` writes a scheme that fits, and is ready to serve."""

import json
import re
import shlex
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

import diamond
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Transformer
from diamond.dsl.vocabulary.external_models.hugging_face import build_config
from diamond.dsl.vocabulary.phases import Epochs
from diamond.runtime.cli.fine_tuning import fit, length
from diamond.runtime.cli.fine_tuning.job import Job
from diamond.runtime.cli.fine_tuning.length import Conversations, Length, choose_context
from diamond.runtime.cli.fine_tuning.model import BaseModel
from diamond.runtime.cli.fine_tuning.names import parse_model
from diamond.runtime.cli.fine_tuning.site_machines import (
    format_machines,
    parse_machines,
)
from diamond.runtime.extensions.external_models.chats.template import PLAIN
from diamond.runtime.extensions.external_models.pretrained.shards import find_hub_shards
from diamond.runtime.failures import InvalidSchemeError
from tests.helpers.chats import make_turns, write_chats, write_tokenizer
from tests.helpers.model_folders import split_weights, write_chat_model
from tests.helpers.stand_in_hub import serve_hub

FILE = Path("crew/crew.diamond")
TWO_MACHINES = ("rtx3060,20,100", "RTX 4060 Ti,10,50")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    chats = [make_turns("red " * count, "sky") for count in range(1, 62)]
    write_chats(Path("my [1].jsonl"), chats)


@pytest.fixture
def hub(tmp_path, monkeypatch):
    with serve_hub(monkeypatch, tmp_path / "cache") as hub:
        yield hub


def new(call, model, *sites):
    options = [f"--site={site}" for site in sites]
    return call("new", "crew", "--model", model, "--chats", "my [1].jsonl", *options)


def write_wide_model():
    """Writes the small files of a model that takes 0.5 GiB in bf16."""
    write_tokenizer(Path("wide"))
    model = Transformer(layers=1, width=4096, heads=32, vocabulary=512, context=8192)
    Path("wide/config.json").write_text(json.dumps(build_config(model)))


def describe_card(gib):
    return f"gpu(memory = {gib} GiB, tflops = 99, bandwidth = 900 GB/s),20,100"


def test_a_name_gives_a_pinned_pipeline_that_takes_what_explain_says(call, hub):
    write_chat_model(Path("tiny"))
    split_weights(Path("tiny"))
    model = hub.publish("owner/tiny", Path("tiny"))
    code, out, err = new(call, "owner/tiny", *TWO_MACHINES)
    assert code == 0, err
    train = diamond.load(FILE).train
    assert (train.pretrained, train.adapt.base) == (str(model), None)
    assert train.steps == Epochs(3)
    assert "site 1 fits on rtx4060ti: 1 block" in out and "to fit" not in out
    assert "NF4" not in out
    assert f"diamondc serve {FILE} --listen 0.0.0.0:8443 --site 0" in out
    size = max(path.stat().st_size for path in Path("tiny").glob("*.safetensors"))
    assert f"downloads up to {format_bytes(size)}" in out
    duration = out.partition("training takes about ")[2].splitlines()[0]
    explained = " ".join(call("explain", FILE)[1].split())
    assert f"the whole run {duration}" in explained
    download = out.partition("downloads up to ")[2].splitlines()[0]
    assert f"a site downloads up to {download}" in explained
    assert not hub.list_weights()


def test_an_index_that_names_an_unlisted_file_gives_no_sizes(call, hub):
    write_chat_model(Path("tiny"))
    split_weights(Path("tiny"))
    hub.publish("owner/tiny", Path("tiny"))
    assert new(call, "owner/tiny", TWO_MACHINES[0])[0] == 0
    scheme = diamond.load(FILE)
    assert find_hub_shards(scheme, FILE.parent)
    [index] = FILE.parent.glob("**/model.safetensors.index.json")
    text = index.read_text().replace("1.safetensors", "2.safetensors")
    index.unlink()
    index.write_text(text)
    assert find_hub_shards(scheme, FILE.parent) is None


def test_slow_links_show_what_follows_the_steps_and_that_no_copy_arrives(call):
    # The adapters of many blocks outweigh the messages of a few short chats.
    write_tokenizer(Path("deep"))
    model = Transformer(layers=24, width=64, heads=2, vocabulary=512, context=64)
    Path("deep/config.json").write_text(json.dumps(build_config(model)))
    write_chats(Path("my [1].jsonl"), [make_turns(f"{i:20}", "sky") for i in range(61)])
    code, out, err = new(call, "deep", "l4,0.01,1", "l4,0.01,1")
    assert code == 0, err
    explained = " ".join(call("explain", FILE)[1].split())
    end = out.partition("of which collecting the final model takes ")[2].splitlines()[0]
    assert re.search(rf"{end} [#. ]*collecting the final model", explained)
    assert "no copy of the stages arrives" in explained
    assert "a site's lost disk would end the run" in out


def test_a_tight_card_gets_four_bits_and_then_shorter_rows(call):
    write_wide_model()
    chats = [make_turns(*[str(i), "a" * 200] * 25) for i in range(9)]
    write_chats(Path("my [1].jsonl"), chats)
    code, out, err = new(call, "wide", describe_card(2))
    assert code == 0, err
    scheme = diamond.load(FILE)
    assert scheme.train.adapt.base == "nf4" and "four bits" in out
    assert scheme.model.context < 8192
    assert "from 8,192 tokens, and longer conversations continue in further" in out
    assert out.endswith(f"diamondc run {FILE}\n")


def test_rows_are_not_shortened_at_the_cost_of_the_answers(call):
    write_wide_model()
    chats = [make_turns(str(i), "a" * 5000) for i in range(9)]
    write_chats(Path("my [1].jsonl"), chats)
    code, _, err = new(call, "wide", describe_card(2))
    assert code == 1 and not Path("crew").exists()
    assert re.search(r"needs .* for sequences of 8,192 .* 100 % of the answers", err)
    assert "--max-lost 100" in err


def test_a_few_long_answers_get_longer_rows_up_to_the_model_s_limit(call):
    write_tokenizer(Path("tiny"))
    config = build_config(Transformer(layers=1, vocabulary=512, context=2048))
    Path("tiny/config.json").write_text(json.dumps(config))
    short = [make_turns(str(i), "a") for i in range(200)]
    write_chats(Path("my [1].jsonl"), [*short, make_turns("q", "a" * 3000)])
    code, _, err = new(call, "tiny", "l4,20,100")
    assert code and "rows of 2,048 tokens" in err and "--max-lost 100" in err
    options = "--chats=my [1].jsonl", "--site=l4,20,100", "--max-lost=30"
    code, out, err = call("new", "crew", "--model=tiny", *options)
    assert code == 0, err
    scheme = diamond.load(FILE)
    assert (scheme.model.context, scheme.data.max_lost) == (2048, 0.3)
    assert "lose 28.6 % of the answers' tokens" in out


@pytest.mark.parametrize(("share", "quantizes"), [(0.85, False), (0.95, True)])
def test_weights_that_leave_no_margin_get_four_bits_without_a_trace(
    call, monkeypatch, share, quantizes
):
    def stop(job, machine):
        raise InvalidSchemeError(f"the first plan quantizes: {job.quantizes}")

    write_wide_model()
    size = share * fit.count_usable_bytes("l4")
    monkeypatch.setattr(fit, "count_weight_bytes", lambda job: size)
    monkeypatch.setattr(fit, "_plan", stop)
    assert f"quantizes: {quantizes}" in new(call, "wide", "l4,20,100")[2]


@pytest.mark.parametrize("exists", [False, True])
def test_a_model_that_cannot_fit_leaves_nothing(call, exists):
    write_wide_model()
    if exists:
        Path("crew").mkdir()
        Path("crew/mine").touch()
    code, _, err = new(call, "wide", describe_card(0.1))
    assert code == 1 and "add a --site" in err
    assert Path("crew").exists() == exists and Path("wide/config.json").exists()
    assert [path.name for path in Path("crew").glob("[!.]*")] == ["mine"] * exists


def test_another_family_needs_only_its_import(call, hub):
    write_chat_model(Path("tiny"), model_type="gemma4")
    model = hub.publish("owner/tiny", Path("tiny"))
    code, out, err = new(call, "owner/tiny", "l4,20,100", "l4+rtx3060,20,100")
    assert code == 0, err
    commands = [shlex.split(x) for x in out.splitlines() if x.startswith("  diamondc")]
    [importing, serving] = commands
    assert importing[1:] == [
        "import",
        str(model),
        "--to",
        "crew/base",
        "--length",
        "128",
    ]
    assert serving[1:3] == ["serve", str(FILE)]
    assert "DEVICES=1 diamondc join INVITATION --out runs/crew-site2" in out
    assert load_text(FILE.read_text())[0].model.source == str(model)
    assert not hub.list_weights()


def test_the_slowest_machine_goes_last_and_the_middle_sends_fewer_bits(call):
    write_chat_model(Path("tiny"), model_type="gemma4")
    code, out, err = new(call, "tiny", "l4,22,80", "rtx3060,10,100", "rtx4090,40,100")
    assert code == 0, err
    scheme, _ = load_text(FILE.read_text())
    sites, coordinator = scheme.hardware
    assert scheme.device == ("l4", "rtx4090", "rtx3060")
    assert sites.bandwidth == (22e6, 40e6, 10e6)
    assert "site 2 is the rtx3060 with 10 Mbit/s up, from --site number 1," in out
    assert scheme.parallelism[0].strategy.compression.gradient_bits == (0.5, 3)
    # Of 9.5 bits that are relayed for a value, 9 leave the first machine and 6.5 come.
    assert coordinator.bandwidth == pytest.approx(22e6 * 9.5 / 9, rel=0.005)
    assert coordinator.down == pytest.approx(80e6 * 9.5 / 6.5, rel=0.005)


def test_a_missing_template_and_a_broken_line_are_settled_and_told(call):
    write_chat_model(Path("tiny"), model_type="gemma4")
    Path("tiny/chat_template.jinja").unlink()
    with Path("my [1].jsonl").open("a") as file:
        file.write('{"messages": 3}\n')
    code, out, err = new(call, "tiny", *TWO_MACHINES)
    assert code == 0 and "1 of 62 conversations are invalid" in err
    data = load_text(FILE.read_text())[0].data
    assert (data.template, data.invalid) == ("plain", "drop")
    assert "`template = plain`" in out and "`invalid = drop`" in out


def test_a_file_of_which_much_is_invalid_is_refused(call):
    write_chat_model(Path("tiny"))
    with Path("my [1].jsonl").open("a") as file:
        file.write('{"messages": 3}\n' * 9)
    code, _, err = new(call, "tiny", *TWO_MACHINES)
    assert code and "9 of 70 conversations" in err and "line 62" in err
    assert not Path("crew").exists()


@pytest.mark.parametrize("name", ["crew.diamond", "my [1].jsonl"])
def test_no_file_is_overwritten(call, name):
    write_wide_model()
    Path("crew").mkdir()
    Path("crew", name).write_text("mine")
    code, _, err = new(call, "wide", *TWO_MACHINES)
    assert code == 2 and "would overwrite" in err
    assert [path.read_text() for path in Path("crew").iterdir()] == ["mine"]


@pytest.mark.parametrize(
    ("lengths", "is_on_cpu", "expected"),
    [
        ([40] * 30, False, 128),
        ([300] * 999 + [5000], False, 512),
        ([300] * 50_000, False, 2048),
        ([300] * 50_000, True, 512),
        ([5000] * 30, False, 6000),
    ],
    ids=["few", "outlier", "many", "cpu", "long"],
)
def test_rows_follow_the_conversations(lengths, is_on_cpu, expected):
    chats = Conversations(Path(), "", np.array(lengths), None, False)
    model = BaseModel(
        path=Path(),
        folder="",
        hub=None,
        num_parameters=1,
        format=None,
        max_context=6000,
    )
    assert choose_context(chats, model, 3, is_on_cpu=is_on_cpu) == expected


def test_more_data_gets_fewer_epochs():
    lengths = [Length(2048, num_rows, batch=24) for num_rows in (25, 7001, 50_000)]
    assert [(x.epochs, x.steps) for x in lengths] == [(3, 4), (2, 584), (1, 2084)]


@pytest.mark.parametrize(
    ("count", "num_sites", "expected"),
    [(2000, 2, (2000, 1)), (100_000, 2, (100, 10)), (100_000, 1, (2000, 10))],
)
def test_a_pipeline_evaluates_what_it_can_afford(count, num_sites, expected):
    model = BaseModel(
        path=Path(), folder="b", hub=None, num_parameters=1, format=None, max_context=8
    )
    chats = Conversations(Path(), "c", np.ones(count), None, False)
    most = length.choose_max_evaluated(chats, num_sites)
    rows = Length(8, count - count // 20, 10, min(count // 20, most or 2000), most)
    machines = parse_machines(["l4,20,100"] * num_sites)
    text = Job(FILE, model, chats, machines, rows).render().text
    # A share that followed from the count would differ in the next project.
    assert "held_out" not in text
    stated = re.search(r"max_evaluated *= (\d+)", text)
    period = int(re.search(r"evaluate *= (\d+)", text)[1])
    assert (int(stated[1]) if stated else 2000, -(-rows.steps // period)) == expected


def load_machines(*sites):
    machines = parse_machines(sites)
    return load_text(format_machines(machines, "zero", first_machine_serves=True))[0]


def test_two_cards_share_a_link_and_the_first_machine_relays():
    scheme = load_machines("l4,30,90", "rtx4090 + rtx3060,20,100")
    sites, coordinator = scheme.hardware
    assert scheme.device == ("l4", "rtx4090", "rtx3060")
    assert sites.bandwidth == (30e6, 10e6, 10e6)
    # Three of a microbatch's four messages leave the first machine.
    assert coordinator.bandwidth == 40e6


def test_cpus_are_measured_and_do_not_mix_with_cards(call):
    assert load_machines("cpu,20,100", "CPU,5,50").device == "measured"
    code, _, err = new(call, "wide", "l4,20,100", "cpu,20,100")
    assert code == 2 and "only a CPU" in err


@pytest.mark.parametrize(
    ("text", "name"),
    [
        (" owner/tiny ", "owner/tiny"),
        ("owner/tiny/", "owner/tiny"),
        ("hf.co/owner/tiny/tree/refs/pr/1", "owner/tiny@refs/pr/1"),
    ],
)
def test_a_pasted_name_is_tidied(text, name):
    assert parse_model(text) == name


def test_adapters_may_have_their_template_among_the_tokenizer_s_settings(tmp_path):
    (tmp_path / "start").mkdir()
    (tmp_path / "start/tokenizer_config.json").write_text('{"chat_template": "own"}')
    chosen = length._choose_template({"chat_template.jinja": b"a"}, tmp_path, "start")
    assert chosen == "start/tokenizer_config.json"
    assert not length._choose_template(
        {"chat_template.jinja": b"own"}, tmp_path, "start"
    )


def test_a_sheet_a_page_and_adapters_give_a_scheme(call, hub):
    write_chat_model(Path("tiny"))
    hub.publish("owner/tiny", Path("tiny"))
    config = json.loads(Path("tiny/config.json").read_text())
    width = config["hidden_size"]
    head = width // config["num_attention_heads"]
    outputs = {"q": width, "v": head * config["num_key_value_heads"]}
    tensors = {}
    for index, (name, size) in enumerate(outputs.items()):
        layer = f"base_model.model.model.layers.0.self_attn.{name}_proj"
        tensors[f"{layer}.lora_A.weight"] = np.full((4, width), index + 1, np.float32)
        tensors[f"{layer}.lora_B.weight"] = np.ones((size, 4), np.float32)
    Path("old").mkdir()
    save_file(tensors, "old/adapter_model.safetensors")
    settings = {"peft_type": "LORA", "r": 4, "lora_alpha": 8}
    Path("old/adapter_config.json").write_text(json.dumps(settings))
    Path("old/chat_template.jinja").write_bytes(PLAIN)
    Path("a.csv").write_text("Question; Answer\n" + "sky;red\n" * 40)
    options = "--chats=a.csv", "--start=old", "--site=GeForce RTX 3080,20,0.001"
    code, out, err = call("new", "crew", "--model=https://hf.co/owner/tiny", *options)
    assert code == 0, err
    scheme = diamond.load(FILE)
    assert scheme.data.fields == ("Question", "Answer")
    assert scheme.data.template == "start/chat_template.jinja"
    lora = scheme.train.adapt
    assert (lora.start, lora.rank, lora.alpha) == ("start", 8, 16)
    assert "fits on rtx3080" in out and "NF4" in out


@pytest.mark.parametrize(
    ("record", "options", "advice"),
    [
        ({"text": "red"}, (), "`data corpus`"),
        ({"prompt": "a", "chosen": "b"}, (), "add --fields prompt,chosen"),
        ({"frage": "a", "antwort": "b"}, (), "--fields QUESTION,ANSWER"),
        ({"frage": "a"}, ("--fields=frage,antwort",), "has the fields ['frage']"),
        ({}, ("--chats=titled.csv",), "remove any title"),
        ({}, ("--site=gtx1080,20,100",), "the card `gtx1080` is unknown"),
        ({}, ("--site=gpu(memory = 1 GiB),20,100",), "argument `tflops`"),
        ({}, ("--model=qwen3:32b",), "Ollama"),
        ({}, ("--model=hf.co/tiny/tree/main",), "OWNER/MODEL"),
        ({}, ("--model=https://example.org/owner/tiny",), "OWNER/MODEL"),
        ({}, ("--chats=owner/data",), "hf download owner/data --repo-type dataset"),
        ({}, ("--start=tiny",), "adapter_model.safetensors does not exist"),
        ({}, ("--start=owner/lora",), "hf download owner/lora"),
    ],
)
def test_a_refusal_has_advice_that_the_command_takes(call, record, options, advice):
    write_tokenizer(Path("tiny"))
    config = build_config(Transformer(layers=1, vocabulary=512))
    Path("tiny/config.json").write_text(json.dumps(config))
    Path("a.jsonl").write_text(json.dumps(record))
    Path("titled.csv").write_text("Our answers,\nquestion,answer\nred,sky\n")
    usual = "--model=tiny", "--chats=a.jsonl", "--site=l4,20,100"
    code, _, err = call("new", "crew", *usual, *options)
    assert code and advice in err
    assert not Path("crew").exists()
