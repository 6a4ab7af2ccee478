"""The rules between clauses, for schemes that are built in Python."""

import dataclasses

import pytest
from hypothesis import given

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.emit import emit_scheme
from diamond.dsl.legality import check_legality
from diamond.dsl.load import load_text, verify_scheme
from diamond.dsl.vocabulary import (
    AUTO,
    Arrays,
    Average,
    Axis,
    Call,
    Cast,
    Coded,
    Digits,
    Int8,
    Link,
    Local,
    MeanSquaredError,
    Mlp,
    Nesterov,
    NoCompression,
    Parallel,
    Replicas,
    Scheduled,
    Scheme,
    Synchronous,
    Table,
    Tensor,
    Text,
    Train,
    Transformer,
    Zero,
)
from diamond.dsl.vocabulary.optax.signatures import SCHEDULES, Signature
from diamond.dsl.vocabulary.scheme import Consistency
from tests.dsl.drawn import schemes
from tests.dsl.own_terms import own_terms as own_terms
from tests.dsl.own_terms import share_terms

SYNC = Synchronous()


def nest(*rules: object, steps: int = 1000) -> Scheme:
    """Returns a scheme of axes a, b, c, of two members each, with these rules."""
    names = "abc"[: len(rules)]
    return Scheme(
        "nest",
        train=Train(steps=steps),
        mesh=tuple(Axis(name, 2) for name in names),
        replicas=tuple(
            Replicas(name, consistency=rule)  # type: ignore[arg-type]
            for name, rule in zip(names, rules, strict=True)
        ),
    )


def then(*phases: object) -> Scheduled[Consistency]:
    """Returns a schedule from rules and lengths in turn."""
    pairs = zip(phases[::2], [*phases[1::2], None], strict=True)
    return Scheduled(tuple(pairs))  # type: ignore[arg-type]


def local(every: int) -> Local:
    return Local(every=every)


def codes(scheme: Scheme) -> list[str]:
    return [finding.code for finding in check_legality(scheme)]


LEGAL = [
    nest(SYNC),
    nest(SYNC, SYNC, SYNC),
    nest(local(10), SYNC),
    nest(local(10), local(10)),
    nest(local(20), local(10), local(5)),
    nest(then(SYNC, 500, local(50)), SYNC),
    nest(then(SYNC, 500, local(50)), then(SYNC, 500, local(10))),
    nest(then(local(5), 500, local(2)), then(SYNC, 500, local(2))),
    nest(then(SYNC, 20, local(20)), then(SYNC, 40, local(10))),
    nest(local(20), then(SYNC, 40, local(5), 40, local(10))),
]


@pytest.mark.parametrize("scheme", LEGAL)
def test_legal(scheme: Scheme) -> None:
    assert codes(scheme) == []


@pytest.mark.parametrize(
    ("scheme", "code"),
    [
        (nest(SYNC, local(10)), "D045"),
        (nest(SYNC, SYNC, local(10)), "D045"),
        (nest(local(10), SYNC, local(10)), "D045"),
        (nest(then(SYNC, 500, local(50)), then(SYNC, 400, local(10))), "D045"),
        (nest(local(50), local(20)), "D046"),
        (nest(local(5), local(10)), "D046"),
        (nest(local(50), then(SYNC, 500, local(20))), "D046"),
        (nest(local(20), then(SYNC, 6, local(10), 990, local(2))), "D047"),
        (nest(then(local(30), 500, local(10))), "D048"),
        (nest(then(local(10), 500, SYNC)), "D049"),
        (nest(then(SYNC, 10, local(5), 5, local(2), 4, SYNC)), "D049"),
        (nest(local(10), then(local(10), 500, SYNC)), "D049"),
    ],
)
def test_illegal_in_time(scheme: Scheme, code: str) -> None:
    errors = [one.code for one in check_legality(scheme) if one.severity == "error"]
    assert set(errors) == {code}


def test_each_return_to_synchronous_is_a_finding_of_its_own() -> None:
    scheme = nest(then(local(5), 10, SYNC, 10, SYNC, 10, local(5), 10, SYNC))
    found = check_legality(scheme)
    assert [(one.code, one.path[-1]) for one in found] == [("D049", "1"), ("D049", "4")]
    assert [one.labels[0][0][-1] for one in found] == ["0", "3"]


def test_order_of_axes_is_that_of_the_mesh() -> None:
    scheme = nest(local(10), SYNC)
    swapped = dataclasses.replace(scheme, replicas=scheme.replicas[::-1])
    assert codes(swapped) == []


@pytest.mark.parametrize(
    ("scheme", "code"),
    [
        (nest(local(30), steps=1000), "D063"),
        (nest(local(2000), steps=1000), "D062"),
        (nest(local(1)), "D064"),
        (nest(then(SYNC, 1000, local(10))), "D065"),
        (nest(then(local(30), 990, local(20)), steps=100), "D063"),
    ],
)
def test_warnings_about_time(scheme: Scheme, code: str) -> None:
    found = check_legality(scheme)
    assert code in [one.code for one in found]
    assert {one.severity for one in found} == {"warning"}


def test_nesterov_at_every_step_is_not_warned_of() -> None:
    assert codes(nest(Local(every=1, outer=Nesterov()))) == []


def test_messages_spell_the_numbers_out() -> None:
    [finding] = check_legality(nest(local(50), local(12), steps=600))
    assert finding.path == ("replicas", "a", "consistency", "every")
    assert finding.message == (
        "`every = 50` over `a` is not a multiple of `every = 12` over `b`, "
        "the inner axis"
    )
    assert finding.expected == "a multiple of 12, such as 48 or 60"


def test_paths_name_the_phase() -> None:
    [finding] = check_legality(nest(then(SYNC, 10, local(30), 50, local(10))))
    assert finding.path == ("replicas", "a", "consistency", "1")


def with_parts(**parts: object) -> Scheme:
    base = Scheme("s", mesh=(Axis("a", 2),), replicas=(Replicas("a"),))
    return dataclasses.replace(base, **parts)  # type: ignore[arg-type]


def warmed_up(warmup: int, schedule: str = "warmup_linear") -> Train:
    rate = Call(schedule, (("peak", 0.1), ("warmup", warmup)))
    return Train(optimizer=Call("sgd", (("lr", rate),)), steps=10)


@pytest.mark.parametrize(
    ("parts", "code"),
    [
        ({"replicas": ()}, "D042"),
        ({"replicas": (Replicas("b"),)}, "D040"),
        ({"mesh": (Axis("a", 2), Axis("a", 2))}, "D026"),
        ({"replicas": (Replicas("a"), Replicas("a"))}, "D026"),
        ({"hardware": (Link("b", 1e9),)}, "D043"),
        ({"mesh": (Axis("a", 1),), "hardware": (Link("a", 1e9),)}, "D043"),
        ({"data": Digits(batch=7)}, "D044"),
        ({"model": Transformer(), "data": Digits(batch=8)}, "D050"),
        ({"model": Mlp(), "data": Text(batch=8)}, "D050"),
        ({"data": Text(batch=8), "train": Train(loss=MeanSquaredError())}, "D051"),
        ({"model": Transformer(width=9, heads=2)}, "D052"),
        ({"model": Transformer(width=6, heads=2)}, "D052"),
        ({"train": warmed_up(10)}, "D053"),
        ({"train": warmed_up(-1)}, "D028"),
        ({"train": Train(steps=10, evaluate=20)}, "D066"),
        ({"train": Train(steps=10, checkpoint=20)}, "D066"),
        ({"data": Arrays(file="x.npy", inputs="y", targets="y.npy")}, "D066"),
        ({"data": Arrays(file="x.csv")}, "D141"),
        ({"data": Arrays(file="x.npy")}, "D141"),
        ({"data": Arrays(file="../x.npz")}, "D141"),
        ({"data": Text(files="https://example.org/a.txt")}, "D141"),
        ({"train": Train(optimizer=Call("adamm", (("lr", 0.1),)))}, "D023"),
        ({"train": Train(optimizer=Call("adam", (("lr", 0.1), ("b", 1.0))))}, "D021"),
        ({"train": Train(optimizer=Call("adam"))}, "D025"),
        ({"train": Train(optimizer=Call("adam", (("lr", "x"),)))}, "D024"),
        ({"replicas": (Replicas("a", compression=AUTO),)}, "D034"),
        ({"replicas": (Replicas("a", redundancy=Coded(2)),)}, "D175"),
        ({"replicas": (Replicas("a", compression=Int8(feedback=False)),)}, "D061"),
    ],
)
def test_each_rule(parts: dict[str, object], code: str) -> None:
    assert codes(with_parts(**parts)) == [code]


@pytest.mark.parametrize("warmup", [0, 9])
def test_a_warm_up_that_fits(warmup: int) -> None:
    assert codes(with_parts(train=warmed_up(warmup))) == []
    assert codes(with_parts(train=warmed_up(warmup, "warmup_cosine"))) == []


def end_of(schedule: str, **given: int) -> list[tuple[str, str, str]]:
    """Returns what is said of a schedule in a run of 10 steps."""
    needed = {p.name: 0.1 for p in row_of(schedule).parameters if p.is_required}
    rate = Call(schedule, tuple((needed | given).items()))
    scheme = with_parts(train=Train(optimizer=Call("sgd", (("lr", rate),)), steps=10))
    return [(one.code, one.severity, one.path[-1]) for one in check_legality(scheme)]


def row_of(name: str) -> Signature:
    return next(one for one in SCHEDULES if one.name == name)


@pytest.mark.parametrize(
    ("schedule", "fits", "last"),
    [
        ("warmup_cosine", {"warmup": 9}, "warmup"),
        ("warmup_linear", {"warmup": 9}, "warmup"),
        ("warmup_constant_schedule", {"warmup_steps": 9}, "warmup_steps"),
        (
            "warmup_cosine_decay_schedule",
            {"warmup_steps": 4, "decay_steps": 10},
            "decay_steps",
        ),
        ("cosine_decay_schedule", {"decay_steps": 10}, "decay_steps"),
        ("cosine_onecycle_schedule", {"transition_steps": 10}, "transition_steps"),
        ("linear_onecycle_schedule", {"transition_steps": 10}, "transition_steps"),
        (
            "linear_schedule",
            {"transition_begin": 4, "transition_steps": 6},
            "transition_steps",
        ),
        (
            "polynomial_schedule",
            {"transition_begin": 4, "transition_steps": 6},
            "transition_steps",
        ),
        (
            "exponential_decay",
            {"transition_steps": 99, "transition_begin": 9},
            "transition_begin",
        ),
        (
            "warmup_exponential_decay_schedule",
            {"transition_steps": 99, "warmup_steps": 9},
            "warmup_steps",
        ),
    ],
)
def test_a_schedule_ends_before_the_run(
    schedule: str, fits: dict[str, int], last: str
) -> None:
    assert end_of(schedule, **fits) == []
    longer = fits | {last: fits[last] + 1}
    assert end_of(schedule, **longer) == [("D053", "warning", last)]


def test_a_decay_that_is_all_warm_up() -> None:
    given = {"warmup_steps": 5, "decay_steps": 5}
    found = end_of("warmup_cosine_decay_schedule", **given)
    assert found == [("D058", "error", "decay_steps")]


def test_nothing_is_declared() -> None:
    assert codes(Scheme("s")) == ["D067"]
    assert codes(Scheme("s", data=Digits())) == []


def test_an_axis_has_one_role() -> None:
    laid = with_parts(parallelism=(Parallel(Tensor(), "a"),))
    assert codes(laid) == ["D041"]
    twice = (Parallel(Tensor(), "a"), Parallel(Zero(), "a"))
    assert "D041" in codes(with_parts(parallelism=twice, replicas=()))
    assert "D026" in codes(with_parts(parallelism=twice[:1] * 2, replicas=()))


@pytest.mark.parametrize(
    "codec", [NoCompression(), Cast(feedback=False), Cast(to="fp16"), Int8()]
)
def test_codecs_without_a_warning(codec: object) -> None:
    replicas = Replicas("a", compression=codec)  # type: ignore[arg-type]
    assert codes(with_parts(replicas=(replicas,))) == []


def test_average_is_the_plain_outer_step() -> None:
    assert Local(every=3) == Local(every=3, outer=Average())


@pytest.mark.slow
@pytest.mark.usefixtures("own_terms")
@share_terms
@given(schemes())
def test_text_and_python_are_judged_alike(scheme: Scheme) -> None:
    _, warnings = load_text(emit_scheme(scheme))
    said = sorted(one.message for one in warnings)
    assert said == sorted(one.message for one in verify_scheme(scheme))


def test_a_python_scheme_is_refused_without_places() -> None:
    with pytest.raises(SchemeError) as refusal:
        verify_scheme(with_parts(replicas=(), data=Digits(batch=7)))
    found = refusal.value.diagnostics
    assert [(one.code, one.span) for one in found] == [("D042", None), ("D044", None)]
    assert refusal.value.source is None


@pytest.mark.parametrize(
    ("held_out", "unused"),
    [(0.1, ["time"]), (0.0, ["group", "time"]), ("test.csv", ["group", "time"])],
)
def test_each_unused_split_column_gets_one_warning(
    held_out: float | str, unused: list[str]
) -> None:
    table = Table(files="a.csv", target="y", group="g", time="t", held_out=held_out)
    findings = check_legality(Scheme("a", data=table))
    assert [finding.path for finding in findings] == [("data", n) for n in unused]
