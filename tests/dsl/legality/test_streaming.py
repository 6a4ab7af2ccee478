"""Rules about streaming, held against what the plan does step by step."""

import itertools
import pickle
from dataclasses import replace

import pytest

from diamond.compiler.passes.begin_plan import begin_plan
from diamond.compiler.passes.place_exchanges import place_exchanges
from diamond.compiler.plan import APPLY_PENDING, Exchange, TensorSpec
from diamond.dsl.legality import Finding, LegalityError, check_legality, check_tensors
from diamond.dsl.vocabulary import (
    AllReduce,
    ConvNet,
    Local,
    Mlp,
    NoCompression,
    Scheme,
    Synchronous,
    TileTopK,
    TopK,
    Transformer,
)
from tests.dsl.legality.clauses import axes, errors, then, when

TENSORS = tuple(TensorSpec(f"layer/{i}/w", (2,), "float32") for i in range(12))


def exchanges_of(scheme: Scheme) -> list[Exchange]:
    plan = replace(begin_plan(scheme, batch_size=8), tensors=TENSORS)
    placed = place_exchanges(plan).exchanges
    return [each for each in placed if each.subject == "parameters"]


def landed_at(exchange: Exchange, steps: int) -> list[int]:
    """Returns the steps of a run at which an exchange's mean is merged."""
    patterns = [(step, exchange.pattern_at(step)) for step in range(steps)]
    if exchange.delay:
        return [step for step, pattern in patterns if pattern == APPLY_PENDING]
    return [step for step, pattern in patterns if pattern is not None]


STREAMS = [
    (Local(every=every, fragments=parts, delay=delay, merge=merge), first)
    for every, parts, delay, merge, first in itertools.product(
        (4, 6), (1, 2, 3), (0, 1, 2), (0.0, 0.5), (0, 3)
    )
    if every % parts == 0
    and delay <= every // parts - (parts == 1)
    and (parts, delay, merge) != (1, 0, 0)
]


def streamed(rule: Local, first: int, steps: int) -> Scheme:
    return axes(
        when(then(Synchronous(), first, rule) if first else rule), size=2, steps=steps
    )


@pytest.mark.each_value
@pytest.mark.parametrize(("rule", "first"), STREAMS)
def test_the_end_of_a_run_is_judged_as_the_plan_does_it(
    rule: Local, first: int
) -> None:
    for steps in range(first + 1, first + 20):
        scheme = streamed(rule, first, steps)
        found = [one.code for one in check_legality(scheme)]
        landings = [landed_at(each, steps) for each in exchanges_of(scheme)]
        if not all(landings):
            assert found == ["D062"]
        elif max(map(max, landings)) < steps - 1:
            assert found == ["D063"]
        else:
            assert found == []


@pytest.mark.parametrize(
    ("rule", "reason", "limit"),
    [
        (Local(4, delay=4), "would overwrite the steps", 3),
        (Local(4, delay=4, fragments=2, progress="keep"), "by the time the next", 2),
        (Local(4, delay=65, progress="keep"), "at most 16 rounds", 64),
    ],
)
def test_a_delay_that_cannot_queue_is_refused(rule, reason, limit) -> None:
    finding = the("D058", streamed(rule, 0, 200))
    assert reason in finding.message
    assert finding.expected == f"at most {limit}"
    assert not errors(streamed(replace(rule, delay=limit), 0, 200))


def test_a_run_of_queued_rounds_should_end_as_one_arrives() -> None:
    rule = Local(4, delay=9, progress="keep")
    assert the("D063", streamed(rule, 0, 40)).expected == "`steps = 37` or `steps = 41`"
    assert landed_at(exchanges_of(streamed(rule, 0, 41))[0], 41)[-2:] == [36, 40]
    assert not list(check_legality(streamed(rule, 0, 41)))


def the(code: str, scheme: Scheme) -> Finding:
    [finding] = [one for one in check_legality(scheme) if one.code == code]
    return finding


@pytest.mark.parametrize("steps", [1000, 1001, 1004, 1006, 1024])
def test_the_steps_that_are_advised_are_good(steps: int) -> None:
    rule = Local(every=100, fragments=4, delay=5)
    finding = the("D063", streamed(rule, 0, steps))
    assert finding.expected is not None
    for advised in finding.expected.replace("`", "").split(" or "):
        assert (
            check_legality(streamed(rule, 0, int(advised.removeprefix("steps = "))))
            == ()
        )


def test_what_is_on_its_way_at_the_end_is_named() -> None:
    rule = Local(every=100, fragments=4, delay=5)
    message = the("D063", streamed(rule, 0, 1000)).message
    assert (
        "fragment 4 of 4 is sent at step 999 and would be applied 5 steps later"
        in message
    )
    assert "fragment 1 of 4 is sent at step 924" in (
        the("D063", streamed(rule, 0, 925)).message
    )
    assert "the last 2 of 932 steps" in the("D063", streamed(rule, 0, 932)).message


def test_fragments_whose_turn_never_comes_are_counted() -> None:
    rule = Local(every=100, fragments=4, delay=5)
    assert the("D062", streamed(rule, 0, 60)).message.startswith(
        "2 of 4 fragments of the model are never averaged"
    )
    assert the("D062", streamed(rule, 0, 29)).message.startswith("the replicas over")
    longest = Local(every=100, fragments=4, delay=25)
    assert the("D062", streamed(longest, 0, 60)).message.startswith("3 of 4 fragments")


MODELS = [
    (Mlp(layers=3), 4),
    (Mlp(layers=0), 1),
    (ConvNet(stages=2), 4),
    (Transformer(layers=2), 5),
    (Transformer(layers=2, positions="learned"), 6),
]


@pytest.mark.parametrize(("model", "layers"), MODELS)
def test_a_model_has_a_layer_for_each_fragment(model: object, layers: int) -> None:
    def scheme(fragments: int) -> Scheme:
        rule = Local(every=60 * fragments, fragments=fragments)
        laid = axes(when(rule), size=2)
        return Scheme(
            laid.name, model, None, laid.train, laid.mesh, (), (), laid.replicas
        )  # type: ignore[arg-type]

    assert errors(scheme(layers)) == []
    finding = the("D087", scheme(layers + 1))
    assert finding.path == ("replicas", "a", "consistency", "fragments")
    assert finding.labels[0][0][0] == "model"
    assert f"write `fragments = {layers}`" in str(finding.help)


def test_the_number_that_is_advised_divides_the_period() -> None:
    laid = axes(when(Local(every=50, fragments=10)), size=2)
    scheme = Scheme(
        "a", Mlp(layers=6), None, laid.train, laid.mesh, (), (), laid.replicas
    )
    assert "write `fragments = 5`" in str(the("D087", scheme).help)


def test_layers_of_a_model_from_python_are_counted_by_its_tensors() -> None:
    scheme = axes(when(Local(every=60, fragments=3)), size=2)
    paths = ["embed", "blocks/0/w", "blocks/0/b", "blocks/1/w"]
    assert list(check_tensors(scheme, paths)) == []
    [finding] = check_tensors(scheme, paths[:3])
    assert finding.code == "D087"
    assert "`embed` and `blocks/0`" in str(finding.help)


def test_a_pattern_that_matches_nothing_names_what_is_near() -> None:
    codec = then(NoCompression(), 9, TopK(exclude=("*/b", "hed/*")))
    scheme = axes({"compression": codec, "centralization": AllReduce()}, size=2)
    paths = [f"hidden/{i}/w" for i in range(9)] + ["head/w", "head/b"]
    [finding] = check_tensors(scheme, paths)
    assert finding.code == "D088"
    assert finding.path == ("replicas", "a", "compression", "1", "exclude", "1")
    assert str(finding.help).startswith("names are `head/")
    assert str(finding.help).endswith("6 more")
    assert list(check_tensors(scheme, ["head/b", "hed/w"])) == []


def test_a_refusal_says_what_to_do_and_survives_pickling() -> None:
    scheme = axes(when(Local(every=60, fragments=3)), size=2)
    refusal = LegalityError(tuple(check_tensors(scheme, ["embed", "head"])))
    assert str(refusal).startswith(
        "D087 `fragments = 3` over `a`, but the model has only 2"
    )
    assert "; write `fragments = 2`; its layers are `embed` and `head`" in str(refusal)
    again = pickle.loads(pickle.dumps(refusal))
    assert again.findings == refusal.findings
    assert [one.code for one in again.diagnostics] == ["D087"]


SPARSE = TileTopK(feedback=False)


@pytest.mark.parametrize(
    ("codec", "reason"),
    [
        (TileTopK(), "a second time"),
        (replace(SPARSE, transform="dct"), "all of a tile"),
        (replace(SPARSE, density=1.0), "every parameter"),
        (replace(SPARSE, mean="all"), "one sender"),
        (TopK(feedback=False), "largest values of tiles"),
        (NoCompression(), "largest values of tiles"),
        (then(SPARSE, 4, TileTopK()), "a second time"),
    ],
)
def test_keeping_the_unsent_needs_a_codec_that_leaves_some(codec, reason):
    scheme = axes(when(Local(4, unsent="keep"), compression=codec))
    [finding] = [each for each in check_legality(scheme) if each.severity == "error"]
    assert finding.code == "D058" and reason in finding.message


@pytest.mark.parametrize("codec", [SPARSE, then(NoCompression(), 4, SPARSE)])
def test_parameters_that_hold_the_unsent_need_no_feedback(codec):
    assert not check_legality(axes(when(Local(4, unsent="keep"), compression=codec)))
