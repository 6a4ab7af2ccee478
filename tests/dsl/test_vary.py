"""The `vary` block: its syntax, its domains and its errors."""

import pytest

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.emit import emit_scheme
from diamond.dsl.holes import find_holes
from diamond.dsl.load import load_source, load_stored, load_text
from diamond.dsl.syntax.formatter import format_text
from diamond.dsl.vocabulary import Choice, Range, Scheme
from diamond.runtime.tools.autoconfig.decisions import list_decisions

BASE = """let top = 0.1
let codec = topk(density = top)
model mlp { width = 32 }
data digits { batch = 64 }
train { optimizer = adamw(lr = top) }
mesh { site = 2 }
replicas over site { consistency = local(every = 4); compression = codec }
"""
LR, WIDTH, CODEC = "train.optimizer.lr", "model.width", "replicas.site.compression"


def vary(line):
    return f"{BASE}vary {{ {line} }}\n"


@pytest.mark.parametrize(
    ("line", "domain"),
    [
        (f"{LR} = 1e-4 .. 1e-1 log", Range(LR, 1e-4, 0.1, True)),
        (f"{LR}=1e-4..1e-1 log", Range(LR, 1e-4, 0.1, True)),
        (f"{LR} = 0 .. 1", Range(LR, 0.0, 1.0)),
        (f"{LR} = 0.01 .. top log", Range(LR, 0.01, 0.1, True)),
        (f"{WIDTH} = 8..64", Range(WIDTH, 8, 64)),
        (f"{WIDTH} = 1e1 .. 1k log", Range(WIDTH, 10, 1000, True)),
        (
            f"{CODEC}.density = 1 % .. 5 % log",
            Range(f"{CODEC}.density", 1.0, 5.0, True, "%"),
        ),
        (
            "train.steps = 1 epoch .. 5 epochs",
            Range("train.steps", 1, 5, unit="epochs"),
        ),
        (f"{CODEC} = [int8, codec]", Choice(CODEC, ("int8", "topk(density = 0.1)"))),
        (f"{WIDTH} = [8, 16, 8]", Choice(WIDTH, ("8", "16"))),
    ],
)
def test_a_domain_is_read_and_stored(line, domain):
    scheme, warnings = load_text(vary(line))
    assert not warnings
    # 1 == 1.0, so only the text tells a whole range from a real one.
    assert repr(scheme.vary) == repr((domain,))
    assert repr(load_stored(emit_scheme(scheme)).vary) == repr((domain,))


@pytest.mark.parametrize(
    ("line", "code", "place", "words"),
    [
        (f"{LR} = 0.1 .. 0.01 log", "D190", "0.1 .. 0.01 log", "`0.01 .. 0.1 log`"),
        (f"{LR} = 0.1 .. 0.1", "D190", "0.1 .. 0.1", "`[0.1]`"),
        (f"{LR} = 0 .. 1 log", "D190", "0", "above 0"),
        (f"{LR} = 0.1", "D190", "0.1", "a range"),
        (f"{LR} = []", "D190", "[]", "empty"),
        (f"{CODEC} = int4 .. int8", "D190", "int4", "brackets"),
        (f"{CODEC}.density = 0.01 .. 5 %", "D190", "0.01 .. 5 %", "units"),
        (f"{WIDTH} = 8 .. 16.5", "D024", "16.5", "whole number"),
        (f"{WIDTH} = 0 .. 16", "D028", "0", "width"),
        (f'{WIDTH} = [8, "wide"]', "D024", '"wide"', "whole number"),
        ("train.precision = 1 .. 2", "D024", "1", "fp32"),
        (f"{CODEC} = [int8, int7]", "D023", "int7", "int8"),
        ("train.optimizer.lrr = 0 .. 1", "D021", "lrr", "`lr`"),
        ("model.widht = 8 .. 16", "D022", "widht", "`width`"),
        ("trian.clip = 1 .. 2", "D071", "trian", "`train`"),
        ("replicas.host.compression = [int8]", "D071", "host", "site"),
        (f"{LR} = [0.1, 1] log", "D010", "log", "1e-4 .. 1e-1 log"),
        (f"{LR} = loguniform(0.1, 1)", "D010", "0.1", "1e-4 .. 1e-1 log"),
        (f"{LR}.peak = 0 .. 1", "D071", "peak", "before `.peak`"),
        ("lr = 0 .. 1", "D190", "lr", LR),
        ("top = 0.1 .. 1", "D190", "top", f"{CODEC}.density"),
        ("policy.every = 1 .. 9", "D190", "policy", "limits"),
        (
            f"{LR} = 0 .. 1; train.optimizer.learning_rate = [1]",
            "D026",
            "train.optimizer.learning_rate",
            "",
        ),
    ],
)
def test_a_bad_domain_has_its_place(line, code, place, words):
    text = vary(line)
    with pytest.raises(SchemeError) as raised:
        load_text(text)
    first = raised.value.diagnostics[0]
    assert (first.code, text[first.span.start : first.span.stop]) == (code, place)
    assert first.span.start > len(BASE)
    assert words in f"{first.message} {first.expected} {first.help}"


def test_a_range_outside_vary_is_sent_there():
    with pytest.raises(SchemeError) as raised:
        load_text("train { optimizer = adam(lr = 1e-4 .. 0.1 log) }")
    (error,) = raised.value.diagnostics
    assert f"vary {{ {LR} = 1e-4 .. 0.1 log }}" in error.help


def test_an_error_of_the_file_is_reported_once():
    with pytest.raises(SchemeError) as raised:
        load_text(vary(f"{LR} = 0 .. 1").replace("32", "-1"))
    assert [d.code for d in raised.value.diagnostics] == ["D028"]


def test_rates_that_replace_a_schedule_get_a_warning():
    text = "train { optimizer = adam(lr = cosine(peak = 0.1)) }\nvary { %s = 0 .. 1 }"
    (warning,) = load_text(text % LR)[1]
    assert (warning.code, warning.help) == ("D191", f"to keep it, vary `{LR}.peak`")
    assert not load_text(text % f"{LR}.peak")[1]


def test_set_adds_and_replaces_a_domain():
    overrides = [f"vary.{LR}=0.1 .. 1 log", f"vary.{WIDTH}=[4]"]
    expected = {Range(LR, 0.1, 1.0, True), Choice(WIDTH, ("4",))}
    for text in (BASE, vary(f"{WIDTH} = 8 .. 9")):
        assert set(load_text(text, overrides=overrides)[0].vary) == expected


def test_the_new_words_are_still_names():
    text = "let log = 2\nmesh { vary = log; log = 1 }\nreplicas over vary { }"
    assert [axis.name for axis in load_text(text)[0].mesh] == ["vary", "log"]


def test_the_formatter_aligns_paths():
    text = f"vary {{\n{LR}=1e-4..1 log # wide\n{WIDTH}=[8,16]\n}}\n"
    assert format_text(Source("a", text)).splitlines()[1:3] == [
        "  train.optimizer.lr = 1e-4 .. 1 log  # wide",
        "  model.width        = [8, 16]",
    ]


def test_a_domain_gives_an_auto_its_values():
    text = """mesh { site = 2 }
    replicas over site { consistency = local(every = auto); compression = auto }
    vary {
      replicas.site.compression = [none, int4]
      replicas.site.consistency.every = 3 .. 4
    }"""
    (decision,) = list_decisions(find_holes(Source("a", text)))
    options = [tuple(option.values()) for option in decision.options]
    assert options == [("3", "none"), ("3", "int4"), ("4", "none"), ("4", "int4")]


def test_a_narrow_range_keeps_its_values_apart():
    betas = Range("train.optimizer.b2", 0.999, 0.9999)
    assert len({betas.locate(n / 50) for n in range(51)}) == 51
    assert Range(LR, 1e-4, 0.1, True).round(0.00123456) == 0.00123


def test_domains_from_python_are_checked():
    with pytest.raises(ValueError, match="empty"):
        Range(LR, 1.0, 0.1)
    with pytest.raises(TypeError, match="Range or Choice"):
        Scheme("a", vary=[LR])


def test_domains_that_are_known_are_not_tried_again(monkeypatch) -> None:
    source = Source("a", "model mlp { }\nvary { model.width = [8, 16] }")
    start = load_source(source).scheme
    expected = load_source(source, ["model.width=16"]).scheme
    monkeypatch.delattr("diamond.dsl.domains.read_unchecked")
    assert load_source(source, ["model.width=16"], start.vary).scheme == expected
