"""Calls of optimizers and schedules, judged alike in text and in Python."""

import dataclasses

import pytest

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.emit import parse_term
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary import Call
from diamond.dsl.vocabulary.optax.check_call import check_call
from diamond.dsl.vocabulary.optax.ranges import RANGES
from diamond.dsl.vocabulary.optax.signatures import OPTIMIZERS, SCHEDULES

LR = ("lr", 0.1)
UP = Call("warmup_linear", (("peak", -0.1), ("warmup", -5)))


@pytest.mark.parametrize(
    ("call", "found"),
    [
        (Call("adamm", (LR,)), {(): "D023"}),
        (Call("cosine", (("peak", 0.1),)), {(): "D023"}),
        (Call("adam", (LR, ("beta1", 0.9))), {("beta1",): "D021"}),
        (Call("adam", (("b1", 0.9),)), {(): "D025"}),
        (Call("adam", (("lrr", 0.9),)), {("lrr",): "D021"}),
        (Call("adam", (LR, ("learning_rate", 0.2))), {("learning_rate",): "D026"}),
        (Call("adam", (("lr", True),)), {("learning_rate",): "D024"}),
        (Call("sgd", (LR, ("nesterov", 1))), {("nesterov",): "D024"}),
        (Call("sgd", (LR, ("accumulator_dtype", '"'))), {("accumulator_dtype",): 0}),
        (Call("adam", (("lr", -1e-2),)), {("learning_rate",): "D028"}),
        (Call("adam", (("lr", float("nan")),)), {("learning_rate",): "D028"}),
        (Call("adam", (LR, ("b1", 1.5))), {("b1",): "D028"}),
        (Call("adam", (LR, ("b1", 1.0))), {("b1",): "D028"}),
        (Call("lion", (LR, ("b1", 1.0))), {("b1",): "D028"}),
        (Call("adam", (LR, ("b2", 1.0))), {("b2",): "D028"}),
        (Call("adam", (LR, ("b2", 999))), {("b2",): "D028"}),
        (Call("adamw", (LR, ("weight_decay", -0.1))), {("weight_decay",): "D028"}),
        (
            Call("sgd", (("lr", UP),)),
            {("learning_rate", "peak"): "D028", ("learning_rate", "warmup"): "D028"},
        ),
    ],
    ids=lambda value: getattr(value, "name", ""),
)
def test_what_is_wrong_and_where(call: Call, found: dict[object, object]) -> None:
    wrong = dict(check_call(call))
    assert {path: one.code for path, one in wrong.items()} == {
        path: code or "D029" for path, code in found.items()
    }


@pytest.mark.parametrize(
    "text",
    [
        "adamm(lr = 0.1)",
        "adam(b1 = 0.9)",
        "adam(lr = 0.1, beta1 = 0.9)",
        "adam(lr = 0.1, b1 = 1.0, b2 = 1.0)",
        "sgd(lr = warmup_stable_decay(peak = -0.1, warmup = 5, decay_steps = 0))",
        "sgd(lr = adam(lr = 0.1))",
        "adam(lr = warmup_cosine(peak = 0.1, warmup = -1), b1 = 1)",
    ],
)
def test_text_and_python_have_the_same_words(text: str) -> None:
    with pytest.raises(SchemeError) as refused:
        parse_term("optimizer", text)
    call = _call_of(text)
    assert format_term(call) == text
    found = refused.value.diagnostics
    assert [wrong for _, wrong in check_call(call, "`optimizer` of `term`")] == [
        dataclasses.replace(one, span=None) for one in found
    ]


def _call_of(text: str) -> Call:
    """Returns the call that a text is of, as Python writes it."""
    names = {one.name: None for one in (*OPTIMIZERS, *SCHEDULES)} | {"adamm": None}

    def call(name: str) -> object:
        return lambda **given: Call(name, tuple(given.items()))

    value = eval(text, {name: call(name) for name in names})
    assert isinstance(value, Call)
    return value


def test_every_number_has_a_range() -> None:
    """And no range is of an argument that there is not."""
    rows = [p for one in (*OPTIMIZERS, *SCHEDULES) for p in one.parameters]
    numbers = {one.name for one in rows if one.kind not in ("boolean", "string")}
    assert numbers == set(RANGES)


@pytest.mark.parametrize("row", (*OPTIMIZERS, *SCHEDULES), ids=lambda row: row.name)
def test_the_defaults_of_optax_are_in_range(row: object) -> None:
    given = [(p.name, p.default) for p in row.parameters if p.default is not None]  # type: ignore[attr-defined]
    call = Call(row.name, tuple(given))  # type: ignore[attr-defined]
    table = OPTIMIZERS if row in OPTIMIZERS else SCHEDULES
    assert {one.code for _, one in check_call(call, table=table)} <= {"D025"}
