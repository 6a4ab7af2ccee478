"""The priors: interpolation between made-up trials, and the shipped ones."""

import math
from dataclasses import replace

import pytest

from benchmarks.convergence.penalties import iter_trials
from diamond.dsl.emit import parse_term
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Chats
from diamond.runtime.tools.autoconfig.priors import (
    EXACT,
    estimate_penalty,
    list_exchanges,
)
from diamond.runtime.tools.autoconfig.priors_table import Table, Trial, read_trials

TASK = """
model transformer { }; data text { batch = 64 }
train { optimizer = adamw(lr = 1e-3); steps = 144 }
mesh { site = 4 }
"""
KEEP = "progress = keep"
MADE_UP = {
    ("local(every = 2)", "none"): 0.1,
    ("local(every = 8)", "none"): 0.3,
    (f"local(every = 8, delay = 4, {KEEP})", "none"): 0.5,
    ("local(every = 8)", "int4"): 0.35,
    ("synchronous", "int4"): 0.2,
    ("synchronous", "powersgd(rank = 4)"): 0.1,
    ("synchronous", "powersgd(rank = 1)"): 0.5,
}


def parse(rule, codec):
    return parse_term("consistency", rule), parse_term("compression", codec)


def estimate(clauses, *overrides, task=TASK):
    text = f"{task}replicas over site {{ {clauses} }}"
    return estimate_penalty(load_text(text, overrides=overrides)[0])


@pytest.mark.parametrize(
    ("rule", "codec", "excess", "is_doubted"),
    [
        *((*exchange, excess, False) for exchange, excess in MADE_UP.items()),
        ("local(every = 4)", "none", 0.2, False),
        ("local(every = 32)", "none", 0.64, True),
        (f"local(every = 8, delay = 2, {KEEP})", "none", 0.4, False),
        (f"local(every = 8, delay = 4, {KEEP})", "int4", 0.55, True),
        ("synchronous", "powersgd(rank = 2, start = 9)", 0.3, False),
        ("synchronous", "powersgd(rank = 16)", 0.1, True),
        ("local(every = 2)", "powersgd(rank = 1)", 0.6, True),
    ],
)
def test_parts_add_up_between_trials(rule, codec, excess, is_doubted):
    table = Table([Trial("a", 4, *parse(*key), x) for key, x in MADE_UP.items()])
    rule, codec = parse(rule, codec)
    parts = table.estimate_rule(rule), table.estimate_codec(codec, rule)
    assert sum(part.excess for part in parts) == pytest.approx(excess)
    assert any(part.doubts for part in parts) == is_doubted


def test_the_shipped_trials_are_those_of_the_benchmark():
    planned = {(task, n, *parse(*exchange)) for task, n, exchange, _ in iter_trials()}
    assert {(t.task, t.members, t.rule, t.codec) for t in read_trials()} == planned


@pytest.mark.parametrize("task", [TASK, "mesh { site = 2 }\n"])
def test_every_candidate_is_legal_and_dearer_than_the_exact_one(task):
    exact, *others = (
        estimate(
            f"consistency = {rule}; compression = {codec}", "train.steps=10M", task=task
        )
        for rule, codec in list_exchanges()
    )
    assert exact == EXACT
    assert all(p.low < p.factor < p.high and p.factor > 1.005 for p in others)


@pytest.mark.parametrize("task", [TASK, "mesh { site = 4 }\n"])
def test_a_rarer_sparse_exchange_is_never_cheaper(task):
    codec = "compression = tile_topk(density = 3.125 %, bits = 2, decay = 0.95)"
    factors = [
        estimate(f"consistency = local(every = {every}); {codec}", task=task).factor
        for every in (4, 15, 32, 48, 100)
    ]
    assert factors == sorted(factors)


def test_a_measured_exchange_gets_its_own_figure():
    exchange = parse("local(every = 32)", "none")
    [trial] = [t for t in read_trials() if t[:4] == ("text", 4, *exchange)]
    penalty = estimate("consistency = local(every = 32)")
    assert penalty.factor == pytest.approx(math.exp(trial.excess))


@pytest.mark.parametrize(
    "change",
    [
        "mesh.site=64",
        "train.steps=12",
        "replicas.site.consistency.every=128",
        "train.optimizer=muon(lr = 0.01)",
    ],
)
def test_the_spread_widens_away_from_the_trials(change):
    near, far = (
        estimate("consistency = local(every = 8)", *x) for x in ((), (change,))
    )
    assert far.factor >= near.factor and far.high / far.low > near.high / near.low


def test_local_steps_cost_less_with_sgd_and_with_fewer_members():
    usual, *others = (
        estimate("consistency = local(every = 8)", change).factor
        for change in ("mesh.site=4", "mesh.site=2", "train.optimizer=sgd(lr = 0.1)")
    )
    assert 1 < others[1] < others[0] < usual


def test_a_rank_counts_as_its_share_of_a_transformers_width():
    def at(width, rank, *changes):
        clauses = f"compression = powersgd(rank = {rank})"
        return estimate(clauses, f"model.width={width}", *changes)

    assert at(128, 4).factor == pytest.approx(at(32, 1).factor)
    assert at(128, 16).factor == pytest.approx(at(32, 4).factor)
    wide = at(4096, 4)
    assert at(4096, 16).factor < wide.factor == at(128, 4).factor < wide.high
    assert "a width of 128, though the model has 4,096" in wide.basis
    assert "width" not in at(32, 4).basis
    # An adapter's matrices have one short side at any width.
    assert at(4096, 4, "train.adapt=lora") == at(32, 4)


def test_skewed_data_raises_only_the_upper_limit():
    task = "model mlp { }; data digits { }; mesh { site = 4 }\n"
    even, skewed = (
        estimate("consistency = local(every = 8)", f"data.partition={name}", task=task)
        for name in ("even", "dirichlet")
    )
    assert skewed.high > even.high and skewed[:2] == even[:2]


@pytest.mark.parametrize(
    "clauses",
    [
        "compression = sign",
        "compression = tile_topk(density = 3.125 %, bits = 2, decay = 0.95)",
        "consistency = local(every = 8)\n"
        "compression = tile_topk(density = 1.5625 %, bits = 1, feedback = false)",
        "compression = int4(feedback = false)",
        "centralization = gossip",
        "consistency = elastic",
        "consistency = local(every = 8, outer = slowmo)",
        "consistency = synchronous for 5, then local(every = 8)",
    ],
)
def test_what_was_never_measured_is_unknown(clauses):
    partial = estimate(clauses)
    assert "never measured" in partial.basis and partial.high > 3


def test_an_unknown_part_leaves_the_others_comparable():
    short, long = (
        estimate(f"consistency = local(every = {n}, fragments = 2); compression = sign")
        for n in (2, 64)
    )
    assert 1 < short.factor < long.factor


def test_axes_multiply_and_one_member_exchanges_nothing():
    clauses = "consistency = local(every = 8)"
    task = TASK.replace("site = 4", "site = 4; chip = 2")
    both = estimate(
        clauses, task=f"{task}parallelism {{ zero(compression = int4) over chip }}\n"
    )
    product = estimate(clauses).factor * estimate("compression = int4").factor
    assert both.factor == pytest.approx(product)
    assert estimate(clauses, "mesh.site=1") == EXACT


def test_any_model_that_learns_chats_gets_the_trials_of_a_transformer():
    scheme = load_text(TASK + "replicas over site { compression = int4 }")[0]
    scheme = replace(scheme, model=None, data=Chats(files="a.jsonl"))
    assert "tiny transformer" in estimate_penalty(scheme).basis
