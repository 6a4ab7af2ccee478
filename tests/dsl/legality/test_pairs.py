"""Which rule and which codec goes with which centralization: the whole tables."""

import dataclasses

import pytest

from diamond.dsl.legality import check_legality
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import (
    AllReduce,
    Call,
    Cast,
    Gossip,
    Int8,
    Local,
    NoCompression,
    OneBit,
    ParameterServer,
    Scheme,
    Sign,
    Synchronous,
)
from diamond.dsl.vocabulary.registry import find_term
from tests.dsl.legality.clauses import axes, errors, form, then, when, who

# Terms that come later are judged by the facts of their rows.
RULES = (
    "synchronous",
    "pipelined",
    "stale_synchronous",
    "asynchronous",
    "hogwild",
    "local",
    "elastic",
)
CODECS = (
    "none",
    "cast",
    "int8",
    "int4",
    "qsgd",
    "ternary",
    "sign",
    "onebit",
    "topk",
    "tile_topk",
    "randomk",
    "dgc",
    "powersgd",
    "gradiveq",
)
ADAM = Call("adam", (("lr", 0.1),))
MAJORITY = AllReduce(reduce="majority")
ADASUM = AllReduce(reduce="adasum")
VOTED = Sign(feedback=False)

RULES_OF = {
    AllReduce(): set(RULES),
    AllReduce(algorithm="ring"): set(RULES),
    ADASUM: {"synchronous", "local"},
    MAJORITY: {"synchronous"},
    ParameterServer(): set(RULES),
    Gossip(): set(RULES) - {"hogwild"},
}
VECTOR = {"none", "cast", "int8", "int4", "qsgd", "sign"}
ADDITIVE = {"none", "randomk", "powersgd", "gradiveq"}
CODECS_OF = {
    AllReduce(): set(CODECS),
    AllReduce(algorithm="two_phase"): set(CODECS),
    AllReduce(algorithm="ring"): ADDITIVE,
    AllReduce(algorithm="tree"): ADDITIVE,
    ADASUM: {"none"},
    MAJORITY: {"sign"},
    ParameterServer(): set(CODECS) - {"ternary", "onebit"},
    Gossip(): VECTOR | {"topk", "tile_topk", "randomk"},
}


def term(word: str, family: str) -> object:
    row = find_term(word, family)
    assert row is not None
    return row.term(every=10) if word == "local" else row.term()


def without_feedback(codec: object) -> object:
    if not hasattr(codec, "feedback"):
        return codec
    return dataclasses.replace(codec, feedback=False)  # type: ignore[type-var]


@pytest.mark.parametrize("word", RULES)
@pytest.mark.parametrize("center", RULES_OF, ids=str)
def test_rules_of_centralizations(center: object, word: str) -> None:
    codec = VOTED if center == MAJORITY else NoCompression()
    scheme = axes(who(center, consistency=term(word, "consistency"), compression=codec))
    assert errors(scheme) == ([] if word in RULES_OF[center] else ["D054"])


@pytest.mark.parametrize("word", CODECS)
@pytest.mark.parametrize("center", CODECS_OF, ids=str)
def test_codecs_of_centralizations(center: object, word: str) -> None:
    codec = term(word, "compression")
    codec = codec if center == Gossip() else without_feedback(codec)
    scheme = axes(who(center, compression=codec), optimizer=ADAM)
    assert errors(scheme) == ([] if word in CODECS_OF[center] else ["D055"])


@pytest.mark.parametrize("word", RULES)
def test_codecs_of_gradients(word: str) -> None:
    rule = term(word, "consistency")
    for codec, taken in [
        ("onebit", word == "synchronous"),
        ("dgc", word not in ("local", "elastic")),
        ("topk", True),
        ("powersgd", True),
    ]:
        scheme = axes(
            when(rule, compression=term(codec, "compression")), optimizer=ADAM
        )
        assert errors(scheme) == ([] if taken else ["D056"])


def test_the_pair_is_judged_where_the_two_meet_in_time() -> None:
    rule = then(Local(every=10, state="reset"), 100, Synchronous())
    codec = then(NoCompression(), 100, Sign())
    scheme = axes(when(rule, compression=codec, centralization=ADASUM))
    [finding] = [one for one in check_legality(scheme) if one.severity == "error"]
    assert finding.code == "D055"
    assert finding.path == ("replicas", "a", "compression", "1")
    served = then(Synchronous(), 100, Local(every=10))
    server = then(AllReduce(), 50, MAJORITY)
    paths = [
        one.path
        for one in check_legality(axes(when(served, centralization=server)))
        if one.code == "D054"
    ]
    assert paths == [("replicas", "a", "consistency", "1")]


@pytest.mark.parametrize(
    "rule",
    [
        Local(every=8, state="average"),
        Local(every=8, fragments=2),
        Local(every=8, delay=1),
        Local(every=8, merge=0.5),
    ],
)
def test_gossip_has_no_mean_for_states_or_streaming(rule: Local) -> None:
    assert errors(axes(who(Gossip(), consistency=rule))) == ["D054"]


@pytest.mark.parametrize("codec", [Int8(), Cast(feedback=True)])
def test_push_sum_has_no_feedback(codec: object) -> None:
    [finding] = check_legality(axes(who(Gossip(push_sum=True), compression=codec)))
    assert finding.code == "D084"
    assert finding.path == ("replicas", "a", "centralization", "push_sum")


def test_a_vote_has_no_feedback() -> None:
    assert errors(axes(who(MAJORITY, compression=Sign()))) == ["D084"]
    assert check_legality(axes(who(MAJORITY, compression=VOTED))) == ()


def test_codecs_of_a_server_and_of_allreduce_have_feedback() -> None:
    assert check_legality(axes(who(ParameterServer(), compression=Sign()))) == ()
    assert check_legality(axes(form(Int8()))) == ()


def test_a_biased_codec_without_feedback_is_warned_of() -> None:
    for word in CODECS:
        codec = without_feedback(term(word, "compression"))
        found = [one.code for one in check_legality(axes(form(codec), optimizer=ADAM))]
        biased = {"int8", "int4", "sign", "topk", "tile_topk", "powersgd"}
        assert ("D061" in found) == (word in biased)
    assert check_legality(axes(who(Gossip(), compression=Int8(feedback=False)))) == ()


def test_onebit_needs_adam() -> None:
    for name, found in [("adam", []), ("adamw", []), ("nadam", ["D080"])]:
        optimizer = Call(name, (("lr", 0.1),))
        assert errors(axes(form(OneBit()), optimizer=optimizer)) == found


@pytest.mark.parametrize(
    ("name", "value", "plain"),
    [("nesterov", True, False), ("mu_dtype", "bfloat16", None)],
)
@pytest.mark.parametrize("word", ["adam", "adamw"])
def test_onebit_needs_the_plain_adam(
    word: str, name: str, value: object, plain: object
) -> None:
    def scheme(setting: object) -> Scheme:
        given = () if setting is None else ((name, setting),)
        optimizer = Call(word, (("lr", 0.1), *given))  # type: ignore[arg-type]
        return axes(form(OneBit()), optimizer=optimizer)

    [finding] = check_legality(scheme(value))
    assert (finding.code, finding.path) == ("D080", ("train", "optimizer", name))
    assert check_legality(scheme(plain)) == ()


def test_a_coupled_decay_suits_neither_onebit_nor_rows() -> None:
    def decay(name: str) -> Call:
        return Call(name, (("lr", 0.1), ("weight_decay", 0.1)))

    assert errors(axes(form(OneBit()), optimizer=decay("adam"))) == ["D080"]
    assert errors(axes(form(OneBit()), optimizer=decay("adamw"))) == []
    scheme, _ = load_text("mesh { a = 2 }; parallelism { rows over a }")
    for name in ("sgd", "adam"):
        train = dataclasses.replace(scheme.train, optimizer=decay(name))
        [finding] = check_legality(dataclasses.replace(scheme, train=train))
        assert finding.message.startswith(
            "`weight_decay` cannot be combined with `rows"
        )


def test_a_server_needs_an_optimizer_that_is_elementwise() -> None:
    for name, found in [("adamw", []), ("lamb", ["D080"]), ("muon", ["D080"])]:
        optimizer = Call(name, (("lr", 0.1),))
        assert errors(axes(who(ParameterServer()), optimizer=optimizer)) == found
        assert errors(axes({}, optimizer=optimizer)) == []


def test_a_server_has_no_names_for_a_mask() -> None:
    masked = Call("adamw", (("lr", 0.1), ("mask", "*kernel")))
    [finding] = check_legality(axes(who(ParameterServer()), optimizer=masked))
    assert finding.code == "D080"


def test_an_unknown_optimizer_is_unknown_and_no_more() -> None:
    scheme = axes(who(ParameterServer()), optimizer=Call("lambb", (("lr", 0.1),)))
    assert errors(scheme) == ["D023"]


@pytest.mark.parametrize(
    ("momentum", "warns"), [(0.75, False), (0.8, True), (0.99, True)]
)
def test_a_ring_warns_of_much_outer_momentum(momentum: float, warns: bool) -> None:
    _, warnings = load_text(f"""
        mesh {{ a = 4 }}
        replicas over a {{
          centralization = gossip(topology = ring)
          consistency = local(every = 5, outer = slowmo(momentum = {momentum}))
        }}
    """)
    assert ("D220" in [warning.code for warning in warnings]) == warns
