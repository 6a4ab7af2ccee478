"""Adaptive periods: what is refused, where, and what a policy asks of each period."""

from pathlib import Path

import pytest

from diamond.dsl.cite import collect_citations
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.emit import emit_scheme
from diamond.dsl.legality import check_legality
from diamond.dsl.load import load_text
from diamond.dsl.support import list_objections
from diamond.dsl.vocabulary.optax.varied import can_vary_in_state
from diamond.dsl.vocabulary.queries.roles import replicas_agree_after

RATE = "adaptive = by_rate(longer = [4, 8])"
LOSS = "adaptive = by_loss(longer = [4, 8])"


def write(rule, rest="", *, mesh="site = 2", train="", lr="cosine(peak = 0.1)"):
    return f"""
        model mlp {{ }}
        data digits {{ batch = 8 }}
        train {{ optimizer = sgd(lr = {lr}); {train or "steps = 32"} }}
        mesh {{ {mesh} }}
        replicas over site {{ consistency = {rule} }}
        {rest}
    """


def inside(outer):
    return {"rest": outer, "mesh": "far = 2; site = 2"}


@pytest.mark.parametrize(
    ("text", "code", "words"),
    [
        (write("local(every = 2, adaptive = by_rate(longer = []))"), "D058", "no per"),
        (write(f"local(every = 3, {RATE})"), "D058", "4 follows 3"),
        (write(f"local(every = 4, {RATE})"), "D058", "4 follows 4"),
        (write(f"local(every = 2, {LOSS[:-1]}, window = 12))"), "D058", "`window"),
        (write(f"local(every = 2, {RATE})", lr="0.1"), "D058", "constant learning"),
        (write(f"local(every = 2, delay = 1, {LOSS})"), "D058", "`delay`"),
        (write(f"local(every = 2, correction = scaffold, {LOSS})"), "D058", "scaffold"),
        (write(f"local(every = 2, {LOSS}); centralization = gossip"), "D058", "cycle"),
        (write(f"local(every = 2, {LOSS}); compression = gradiveq"), "D058", "cycle"),
        (
            write(
                f"local(every = 2, {LOSS}) for 8 steps, then local(every = 2, {RATE})"
            ),
            "D058",
            "only one",
        ),
        (
            write(
                f"local(every = 2, {LOSS})",
                **inside("parallelism { ensemble over far }"),
            ),
            "D058",
            "independent models",
        ),
        (
            write(f"local(every = 2, {LOSS}) for 12 steps, then local(every = 2)"),
            "D048",
            "longest period",
        ),
        (
            write(
                f"local(every = 2, {LOSS})",
                **inside("replicas over far { consistency = local(every = 4) }"),
            ),
            "D046",
            "period of 8",
        ),
        (write(f"local(every = 2, {LOSS})", "policy { every = 4 }"), "D147", "every 2"),
        (
            write(
                f"local(every = 2, {RATE})",
                "policy { every = 2 }",
                train="steps = 32; evaluate = 4",
            ),
            "D147",
            "`evaluate` would expose",
        ),
        (
            write("local(every = 1, adaptive = by_loss(longer = [2]))", "policy { }"),
            "D147",
            "mean loss on 8 examples",
        ),
        (
            write(
                "local(every = 4, adaptive = by_loss(longer = [8]))",
                "replicas over chip { }\npolicy { rows = 8 }",
                mesh="site = 2; chip = 4",
            ),
            "D147",
            "mean loss on 8 examples",
        ),
    ],
)
def test_a_conflict_is_an_error_with_a_place(text, code, words):
    with pytest.raises(SchemeError) as caught:
        load_text(text)
    [found] = [each for each in caught.value.diagnostics if words in each.message]
    assert (found.code, found.severity) == (code, "error")
    assert found.span is not None


def test_the_example_of_the_manual_is_accepted():
    page = (
        Path(__file__).parents[3] / "docs/guides/hyperparameter_search.md"
    ).read_text("utf-8")
    _, section = page.split("## A period that adapts")
    scheme, warnings = load_text(section.split("```")[1].removeprefix("diamond"))
    assert scheme.replicas[0].consistency.adaptive.longer == (8, 16, 32)
    assert not warnings


@pytest.mark.parametrize(
    ("rule", "end", "expected"),
    [
        (RATE, 0, [True, False]),
        (RATE, 0.01, [False, False]),
        (LOSS, 0.01, [True, True]),
    ],
)
def test_what_moves_the_planned_periods_cannot_be_state(rule, end, expected):
    rate = f"cosine(peak = 0.1, end = {end})"
    scheme, _ = load_text(write(f"local(every = 2, {rule})", lr=rate))
    paths = ("train.optimizer.lr.peak", "train.optimizer.lr.end")
    assert [can_vary_in_state(scheme, path) for path in paths] == expected


@pytest.mark.parametrize(
    ("domain", "expected"),
    [("0 .. 0.1", False), ("[0.0, 0.1]", False), ("[0.01, 0.1]", True)],
)
def test_a_peak_of_zero_is_no_scale(domain, expected):
    path = "train.optimizer.lr.peak"
    text = write(f"local(every = 2, {RATE})", f"vary {{ {path} = {domain} }}")
    assert can_vary_in_state(load_text(text)[0], path) == expected


def test_only_the_longest_period_makes_the_replicas_agree_for_certain():
    scheme = load_text(write(f"local(every = 2, {LOSS})", train="steps = 36"))[0]
    assert [n for n in range(1, 20) if replicas_agree_after(scheme, n)] == [8, 16]
    [warning] = check_legality(scheme)
    assert (warning.code, warning.expected[:12]) == ("D063", "`steps = 40`")


@pytest.mark.parametrize(
    ("rule", "paper"), [(RATE, "gu2024quadratic"), (LOSS, "wang2019adaptive")]
)
def test_a_rule_is_printed_cited_and_weighed_for_actors(rule, paper):
    scheme = load_text(write(f"local(every = 2, {rule})"))[0]
    assert not check_legality(scheme)
    assert load_text(emit_scheme(scheme))[0] == scheme
    assert paper in collect_citations(scheme)
    refusals = list_objections(scheme, "actors")
    assert ["planned ahead" in text for text in refusals] == [True] * (rule == LOSS)
