"""`zero` over several axes, and on an axis that it shares."""

from dataclasses import replace

import pytest

from diamond.dsl import holes
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.emit import emit_scheme
from diamond.dsl.legality import check_legality
from diamond.dsl.legality.privacy import count_group_devices
from diamond.dsl.legality.timeline import iter_zero_codecs
from diamond.dsl.legality.training import list_batch_axes
from diamond.dsl.syntax.formatter import format_text
from diamond.dsl.vocabulary import Expert, Parallel, Sequence, Tensor, Zero
from diamond.dsl.vocabulary.queries.members import find_inexact_inner_axes
from tests.dsl.diagnosing import diagnose

MESH = "node = 3; gpu = 2"
SHARED = "zero over node, gpu; sequence over gpu"


def write(strategies, mesh=MESH, rest=""):
    task = "model transformer { layers = 6 }\ndata text { batch = 12 }"
    text = f"{task}\nmesh {{ {mesh} }}\nparallelism {{ {strategies} }}\n{rest}"
    return Source("a", text)


def load(strategies, mesh=MESH, rest="", overrides=()):
    scheme, found = diagnose(write(strategies, mesh, rest), overrides)
    assert not found
    return scheme


def test_every_spelling_gives_one_scheme_that_prints_one_statement():
    mesh = f"{MESH}; chip = 2"
    scheme = load("zero over node, gpu; tensor over chip", mesh)
    assert load("zero over gpu,\n node; tensor over chip", mesh) == scheme
    assert load("zero over gpu; tensor over chip; zero over node", mesh) == scheme
    gpu, node = Parallel(Zero(), "gpu"), Parallel(Zero(), "node")
    assert (
        replace(scheme, parallelism=(gpu, Parallel(Tensor(), "chip"), node)) == scheme
    )
    text = emit_scheme(scheme)
    assert "zero   over node, gpu\n" in text
    assert diagnose(Source("a", text)) == (scheme, ())


def test_the_formatter_keeps_the_axes_and_a_comment_between_them():
    source = Source("a", "parallelism {\nzero over b , # slow\n a\n}")
    assert format_text(source) == "parallelism {\n  # slow\n  zero over b, a\n}\n"


@pytest.mark.parametrize(
    ("strategies", "names"),
    [
        ("zero over node, gpu", ["node", "gpu"]),
        (SHARED, ["node"]),
        ("expert over gpu; zero over node, gpu", ["node", "gpu"]),
    ],
)
def test_a_shared_axis_splits_the_batch_as_its_other_strategy_does(strategies, names):
    assert [axis.name for axis in list_batch_axes(load(strategies))] == names


@pytest.mark.parametrize(
    ("mesh", "partner", "name", "group"),
    [
        (MESH, "", "node", 2),
        ("node = 1; gpu = 2", "", "gpu", 1),
        ("node = 2; gpu = 2", "; sequence over node", "gpu", 1),
    ],
)
def test_the_codec_acts_on_one_axis(mesh, partner, name, group):
    scheme = load(f"zero(compression = int8) over gpu, node{partner}", mesh)
    assert [axis.name for axis, _ in iter_zero_codecs(scheme)] == [name]
    assert list(find_inexact_inner_axes(scheme)) == [name]
    assert count_group_devices(scheme, has_sites=False) == group


# In each source, `^` stands before the one place that is reported.
MISTAKES = {
    "comma": ("D010", "zero over node^, tensor over gpu"),
    "comma before a call": ("D010", "tensor over gpu^,\n zero(stage = 1) over node"),
    "last comma": ("D010", "zero over node, gpu^,"),
    "argument": ("D028", "zero(stage = ^4) over node, gpu"),
    "unknown axis": ("D040", "zero over node, gpu, ^chip"),
    "axis twice": ("D026", "zero over node, gpu, ^node"),
    "shared with tensor": ("D041", "zero over node, gpu; tensor over ^gpu"),
    "three on an axis": ("D041", f"{SHARED}; expert over ^gpu"),
    "replicas": ("D041", "zero over node, ^gpu", MESH, "replicas over gpu { }"),
    "tensor": ("D090", "tensor over node, ^gpu", "node = 2; gpu = 2"),
    "auto": ("D090", "^auto over node, gpu"),
    "settings": (
        "D090",
        "zero(stage = 1) over node; sequence over gpu; zero over ^gpu",
    ),
    "codec": ("D120", "zero(compression = ^topk(density = 0.1)) over node, gpu"),
    "codec without an axis": (
        "D120",
        "zero(compression = ^int8) over node, gpu; sequence over gpu",
        "node = 1; gpu = 2",
    ),
    "idle codec": (
        "D066",
        "zero(compression = ^int8) over node, gpu",
        "node = 1; gpu = 1",
    ),
    "other strategy": ("D110", "zero over gpu; expert over ^gpu", "gpu = 3"),
    "optimizer": (
        "D080",
        "zero over node, gpu",
        MESH,
        "train { optimizer = ^lamb(lr = 0.1); offload = optimizer }",
    ),
    "enclosed replicas": (
        "D091",
        "zero over ^node, gpu",
        f"{MESH}; chip = 2",
        "replicas over chip { }",
    ),
}


@pytest.mark.parametrize("name", MISTAKES)
def test_a_mistake_is_reported_once_and_at_its_place(name):
    code, *parts = MISTAKES[name]
    text = write(*parts).text
    _, found = diagnose(Source("a", text.replace("^", "")))
    # Replicas on an axis of `zero` also lie inside its other axis.
    found = [d for d in found if (name, d.code) != ("replicas", "D091")]
    assert [(d.code, d.span.start) for d in found] == [(code, text.index("^"))]


@pytest.mark.parametrize(
    ("others", "code"),
    [
        ([Zero()], "D026"),
        ([Tensor()], "D041"),
        ([Sequence(), Expert()], "D041"),
    ],
)
def test_python_gets_the_same_findings(others, code):
    scheme = load("zero over node, gpu")
    clauses = (*scheme.parallelism, *(Parallel(each, "gpu") for each in others))
    assert [f.code for f in check_legality(replace(scheme, parallelism=clauses))] == [
        code
    ]


@pytest.mark.parametrize(
    ("before", "advice", "after"),
    [
        (
            "pipeline(microbatches = 2) over node",
            "use `zero(stage = 1)` over `gpu`",
            "pipeline(microbatches = 2) over node; zero(stage = 1) over gpu",
        ),
        ("zero over node", "as in `zero over node, gpu`", "zero over node, gpu"),
    ],
)
def test_enclosed_plain_replicas_are_advised_to_become_zero(before, advice, after):
    _, [error] = diagnose(write(before, rest="replicas over gpu { }"))
    assert advice in error.help
    load(after)
    _, [error] = diagnose(write(before, rest="replicas over gpu { include diloco }"))
    assert error.help == "put `gpu` before `node` in `mesh`"


def test_fsdp_gets_a_hint():
    _, [error] = diagnose(write("fsdp over node, gpu"))
    assert error.help == "write `zero(stage = 3)`"


@pytest.mark.parametrize(
    ("before", "override", "after"),
    [
        ("zero over node, gpu", "gpu.stage=2", "zero(stage = 2) over node, gpu"),
        ("zero over node, gpu", "gpu=tensor", "zero over node; tensor over gpu"),
        ("zero over node, gpu", "gpu=sequence", "zero over node; sequence over gpu"),
        (SHARED, "gpu.stage=2", SHARED.replace("zero", "zero(stage = 2)")),
        (SHARED, "gpu=zero(stage = 2)", SHARED.replace("zero", "zero(stage = 2)")),
        (
            SHARED,
            "gpu.method=all_to_all",
            SHARED.replace("sequence", "sequence(method = all_to_all)"),
        ),
        (SHARED, "gpu=expert", SHARED.replace("sequence", "expert")),
        (SHARED, "gpu=tensor", "zero over node; tensor over gpu"),
    ],
)
def test_overrides_reach_each_strategy(before, override, after):
    assert load(before, overrides=[f"parallelism.{override}"]) == load(after)


def test_replicas_take_one_axis_of_zero():
    expected = load("zero over gpu", rest="replicas over node { }")
    overrides = ["parallelism.node=replicas"]
    assert load("zero over node, gpu", overrides=overrides) == expected


def test_an_open_stage_is_one_hole():
    strategies = SHARED.replace("zero", "zero(stage = auto)")
    source = write(strategies)
    [hole] = holes.find_holes(source)
    assert (hole.kind, hole.axes) == ("number", ("node", "gpu"))
    holes.check_fillable(source)
    values, expected = {hole.path: "2"}, load(strategies.replace("auto", "2"))
    assert holes.load_filled(source, (), values).scheme == expected
    assert holes.fill_holes(source, values) == source.text.replace("auto", "2")
    assert diagnose(source, holes.list_overrides(source, (), values))[0] == expected
    varied = write(strategies, rest="vary { parallelism.gpu.stage = [2, 3] }")
    assert holes.load_varied(varied).scheme.parallelism == expected.parallelism
