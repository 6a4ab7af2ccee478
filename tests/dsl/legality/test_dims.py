"""Names of dims: what a tensor axis cuts of a model of the caller's own."""

from collections.abc import Callable
from pathlib import Path

import pytest

from diamond.dsl.diagnostics.render import render_all
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.emit import emit_scheme
from diamond.dsl.legality.finding import Finding
from diamond.dsl.legality.parallelism.dims import NamedParameter, check_parameters
from diamond.dsl.load import load_source
from diamond.dsl.syntax.formatter import format_text
from diamond.dsl.vocabulary import Scheme, Shard
from tests.dsl.diagnosing import diagnose

BROKEN = Path(__file__).parents[2] / "broken"
TEXT = """\
mesh { site = 2; chip = 4 }

parallelism {
  tensor over chip
  shard "up/kernel"   (embed, mlp)
  shard "*/kernel"    (mlp, embed)
  shard "down/kernel" (mlp, embed)
  shard "*/wieght"    (embed, mlp)
  shard "*/bias"      (embed, mlp)
}

replicas over site { }
"""
MODEL = (
    NamedParameter("down/bias", (8,)),
    NamedParameter("down/kernel", (6, 8)),
    NamedParameter("embed/table", (16, 8), ("vocab", "width")),
    NamedParameter("head/kernel3", (2, 4, 8), ("heads", "none", "vocab")),
    NamedParameter("up/kernel", (8, 6)),
)


def scheme_of(text: str) -> Scheme:
    scheme, found = diagnose(Source("own.diamond", text))
    assert scheme is not None, found
    return scheme


def found_in(text: str, *tensors: NamedParameter) -> list[Finding]:
    return list(check_parameters(scheme_of(text), tensors))


def laid(*rules: str) -> str:
    body = "; ".join(["tensor over chip", *rules])
    return f"mesh {{ chip = 4 }}; parallelism {{ {body} }}"


def test_what_does_not_fit_a_model_is_shown_in_its_place(
    golden: Callable[[Path, str], None],
) -> None:
    source = Source("own.diamond", TEXT)
    _, _, places = load_source(source)
    found = [places.locate(each) for each in found_in(TEXT, *MODEL)]
    golden(BROKEN / "made_names.txt", render_all(tuple(found), source) + "\n")


def test_the_first_rule_goes_before_others_and_before_the_module() -> None:
    own = NamedParameter("up/kernel", (8, 6), ("embed", "mlp"))
    cut = NamedParameter("head/kernel", (6, 8), ("embed", "vocab"))
    assert found_in(laid('shard "up/*" (_, _)'), own, cut) == []
    narrow, wide = 'shard "up/*" (mlp, _)', 'shard "*" (_, mlp)'
    other = NamedParameter("down/kernel", (6, 8))
    assert found_in(laid(narrow, wide), own, other) == []
    codes = [each.code for each in found_in(laid(wide, narrow), own, other)]
    assert codes == ["D107", "D109"]


def test_key_heads_and_a_vocabulary_may_have_any_size() -> None:
    keys = NamedParameter("key/kernel", (8, 3, 2), ("embed", "kv_heads", "none"))
    head = NamedParameter("head/kernel", (8, 7), ("embed", "vocab"))
    assert found_in(laid(), keys, head) == []
    [finding] = found_in(laid(), keys)
    assert "shards nothing: 4 devices do not divide `kv_heads`" in finding.message


def test_a_model_without_names_is_cut_nowhere() -> None:
    [finding] = found_in(laid(), NamedParameter("up/kernel", (8, 8)))
    assert (finding.code, finding.path) == ("D107", ("parallelism", "chip"))
    assert found_in(laid(), NamedParameter("up/kernel", (8, 8), ("embed", "mlp"))) == []


@pytest.mark.parametrize(
    ("shapes", "rule"),
    [
        (
            {"table": (99, 7), "0/up/w": (16, 8), "1/up/w": (16, 8), "head": (24, 8)},
            'shard "*/up/w" (mlp, _)',
        ),
        ({"0/w": (6, 8, 3, 3), "1/w": (6,)}, 'shard "0/w" (_, mlp, _, _)'),
    ],
)
def test_the_refusal_shows_a_rule_that_can_be_copied(shapes, rule) -> None:
    params = [NamedParameter(*item) for item in shapes.items()]
    [finding] = found_in(laid(), *params)
    assert f"`{rule}`" in finding.help
    assert found_in(laid(rule), *params) == []


def test_rules_that_cut_nothing_are_refused() -> None:
    tensors = (
        NamedParameter("up/kernel", (8, 8), ("in", "out")),
        NamedParameter("up/bias", (8,)),
    )
    [finding] = found_in(laid('shard "up/kernel" (embed, _)'), *tensors)
    assert (finding.code, finding.path) == ("D107", ("parallelism", "chip"))
    assert finding.labels[-1][0] == ("shards", "0")
    assert found_in(laid('shard "up/kernel" (embed, mlp)'), *tensors) == []


def test_nothing_is_asked_of_names_where_no_axis_cuts_layers() -> None:
    assert found_in("mesh { a = 2 }; replicas over a { }", *MODEL) == []
    alone = 'mesh { chip = 1 }; parallelism { tensor over chip; shard "x" (mlp) }'
    assert found_in(alone, *MODEL) == []


@pytest.mark.parametrize(
    ("text", "what"),
    [
        ('mesh { a = 1 }; parallelism { zero over a; shard "x" (mlp) }', "no `tensor`"),
        ("model mlp { }; " + laid('shard "x" (mlp)'), "on `mlp`"),
    ],
)
def test_a_rule_without_effect_is_a_warning(text: str, what: str) -> None:
    _, found = diagnose(Source("own.diamond", text))
    [warning] = [one for one in found if one.code == "D066"]
    assert what in warning.message


def test_rules_are_written_as_they_are_read() -> None:
    source = Source("own.diamond", "scheme own\n\n" + TEXT)
    scheme = scheme_of(source.text)
    assert scheme.shards[0] == Shard("up/kernel", ("embed", "mlp"))
    assert format_text(source) == source.text
    assert scheme_of(emit_scheme(scheme)) == scheme


def test_shard_is_a_name_elsewhere() -> None:
    text = "let shard = 2; mesh { shard = shard }; replicas over shard { }"
    assert scheme_of(text).mesh[0].name == "shard"


def test_a_rule_names_a_dim_at_least() -> None:
    with pytest.raises(ValueError, match="`dims` of `Shard` must not be empty"):
        Shard("x", ())
