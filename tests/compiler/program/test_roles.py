"""Each axis is described in the field's words."""

import pytest

from diamond.compiler.plan import MeshAxis, Plan
from diamond.compiler.plan.agreements import merge_schedules
from diamond.compiler.program.explanation.roles import describe_role, name_role
from diamond.dsl import vocabulary as v
from diamond.dsl.vocabulary.plugins import PluginCodec, PluginRule, make_term


def describe(block=None, size=4, **settings):
    axis = MeshAxis("a", size, **settings)
    agreements = merge_schedules(block) if block else ()
    plan = Plan("tiny", 100, 8, "fp32", axes=(axis,), agreements=agreements)
    line = describe_role(plan, axis)
    assert line.startswith(name_role(plan, axis) + ": ")
    return line


@pytest.mark.parametrize(
    ("clauses", "line"),
    [
        ({}, "data parallel: all-reduce of gradients, every step"),
        (
            {"consistency": v.Local(20, v.Nesterov()), "compression": v.Int4()},
            "DiLoCo: all-reduce of parameter changes in int4, every 20 steps",
        ),
        (
            {"consistency": v.Local(8, v.Nesterov(), fragments=2, delay=1)},
            "streaming DiLoCo: all-reduce of parameter changes, every 8 steps in 2 "
            "fragments, applied 1 step late",
        ),
        (
            {"centralization": v.Gossip("ring")},
            "gossip: parameters go to neighbours (ring), every step",
        ),
        (
            {"centralization": v.Gossip("ring"), "compression": v.TopK(0.1)},
            "CHOCO gossip: corrections of parameter estimates as topk (10%) go to "
            "neighbours (ring), every step",
        ),
        (
            {"centralization": v.ParameterServer(), "consistency": v.Asynchronous(3)},
            "asynchronous SGD: gradients go to a parameter server, every step, up to "
            "3 steps stale",
        ),
        (
            {"compression": v.PowerSgd(rank=2, start=10)},
            "data parallel: all-reduce of gradients as powersgd (rank 2), every step, "
            "from step 10 (one of 2 phases)",
        ),
        (
            # The run ends before the codec starts.
            {"compression": v.PowerSgd(start=100)},
            "data parallel: all-reduce of gradients, every step",
        ),
    ],
)
def test_replicas_say_what_they_send_and_when(clauses, line):
    assert describe(v.Replicas("a", **clauses)) == line


def test_clients_are_counted():
    line = describe(v.Replicas("a", consistency=v.Local(5)), clients=1000)
    assert line.startswith("FedAvg") and line.endswith("draws 4 of 1,000 clients")


def test_an_axis_of_one_member_shards_and_sends_nothing():
    alone = "it has size 1, so nothing is sharded or sent"
    assert describe(size=1, strategy=v.Tensor()) == f"tensor parallel: {alone}"
    block = v.Replicas("a", consistency=v.Local(5, v.Nesterov()))
    assert describe(block, size=1) == f"DiLoCo: {alone}"
    assert describe(block, size=1, clients=9).endswith("draws 1 of 9 clients")


def test_every_rule_has_a_name_of_its_own():
    rules = [
        v.Local(2) if kind is v.Local else kind()
        for kind in v.Consistency.__subclasses__()
        if kind.__module__ == v.Local.__module__
    ]
    names = {describe(v.Replicas("a", consistency=x)).split(":")[0] for x in rules}
    assert len(names) == len({type(rule).__name__ for rule in rules}) >= 7


def test_a_plugins_own_settings_are_not_taken_for_staleness():
    def clipped(every=5, bound=2.0, max_staleness=3): ...

    rule = make_term(clipped, PluginRule)()
    assert describe(v.Replicas("a", consistency=rule)).endswith("every 5 steps")


def test_a_plugins_own_density_is_not_taken_for_a_share():
    def thinned(density=4.0): ...

    codec = make_term(thinned, PluginCodec)()
    assert "%" not in describe(v.Replicas("a", compression=codec))


def test_strategies_say_what_they_shard():
    assert describe(strategy=v.Zero()) == (
        "ZeRO-3 (FSDP): parameters, gradients and optimizer state are sharded"
    )
    assert describe(strategy=v.Sequence(), shared_zero=v.Zero(1)) == (
        "sequence parallel with ZeRO-1: tokens are sharded, with ring attention; "
        "optimizer state is sharded"
    )
    kinds = v.Strategy.__args__
    assert len({describe(strategy=kind()) for kind in kinds}) == len(kinds)
