"""Pairs of terms in which one changes what the other does, against their methods."""

from dataclasses import replace
from functools import partial

import jax
import numpy as np
import optax
import pytest

from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import AllReduce
from diamond.runtime.core.reference import ReferenceEngine
from tests.compiler.programs import program_of
from tests.helpers.comparison import follow_copies
from tests.helpers.conversion import Pair
from tests.helpers.schemes import examples_of, task_of, tiny_batch

STEPS = 12
ADAM = "optimizer = adam(lr = 0.003)"
SSP = "consistency = stale_synchronous(bound = 2); centralization = parameter_server"
OUTER = "consistency = local(every = 2, outer = {}); centralization = {}"
RANDOM = "compression = randomk(density = 25 %, feedback = false)"
SPARTA = f"consistency = local(every = 1, unsent = keep); {RANDOM}"
PAIRS = {
    "ssp": f"{SSP}(shards = 2); compression = int8(block = 8)",
    "ssp_exact": SSP,
    "outer": OUTER.format("nesterov", "gossip"),
    "outer_chain": OUTER.format("bmuf", "gossip(topology = chain, push_sum = true)"),
    "outer_int8": OUTER.format("slowmo", "gossip(topology = ring)")
    + "; compression = int8(block = 8, feedback = false)",
    "outer_later": OUTER.format("nesterov", "allreduce for 4 steps, then gossip"),
    "sparta": SPARTA,
    "sparta_queued": SPARTA.replace("unsent", "delay = 2, progress = keep, unsent"),
    "sparta_streaming": "consistency = local(every = 4, outer = nesterov, "
    f"fragments = 2, delay = 1, unsent = keep); {RANDOM}",
}


@pytest.fixture(autouse=True)
def _fp64():
    with jax.enable_x64():
        yield


def _load(clauses, size, train=ADAM, inner_axis="", inner_role=""):
    return load_text(f"""
        train {{ {train}; steps = {STEPS}; precision = fp64 }}
        mesh {{ site = {size}; {inner_axis} }}
        replicas over site {{ {clauses} }}
        {inner_role}
    """)[0]


def _assert_like_reference(scheme):
    task = task_of(scheme)
    pair = Pair(program_of(scheme, task), ReferenceEngine(scheme, task))
    pair.program.certify()
    batch_at = partial(tiny_batch, examples=examples_of(scheme))
    follow_copies(pair, batch_at, steps=STEPS, tolerance=1e-10)


def _train(scheme, steps=STEPS):
    """Returns the trained parameters, each with the replicas as its first dim."""
    call = scheme.train.optimizer
    optimizer = getattr(optax, call.name)(**dict(call.arguments))
    task = task_of(_load("", 2)).with_optimizer(optimizer)
    program = program_of(scheme, task)
    state = program.init(jax.random.key(0))
    for step in range(steps):
        state, _ = program.step(state, tiny_batch(step, examples=examples_of(scheme)))
    return [np.asarray(leaf) for leaf in jax.tree.leaves(state.params)]


@pytest.mark.fast_cases("ssp-3", "outer-3", "sparta-3")
@pytest.mark.parametrize("size", [2, 3, 5])
@pytest.mark.parametrize("name", PAIRS)
def test_a_pair_is_certified_and_equals_the_reference(name, size):
    _assert_like_reference(_load(PAIRS[name], size))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ssp", "outer", "sparta"])
def test_a_pair_clips_and_stands_beside_another_axis(name):
    train = f"{ADAM}; clip = 0.1"
    for role in ("replicas over chip { }", "parallelism { zero(stage = 3) over chip }"):
        _assert_like_reference(_load(PAIRS[name], 3, train, "chip = 2", role))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("clauses", "train"),
    [
        # Each replica has its own optimizer, which thus sees whole matrices.
        (SSP, "optimizer = lamb(lr = 0.003)"),
        (OUTER.format("nesterov", "gossip(topology = complete)"), ADAM),
    ],
)
def test_a_complete_mean_trains_like_an_allreduce(clauses, train):
    scheme = _load(clauses, 3, train)
    plain = replace(scheme.replicas[0], centralization=AllReduce())
    expected = _train(replace(scheme, replicas=(plain,)))
    for found, truth in zip(_train(scheme), expected, strict=True):
        np.testing.assert_allclose(found, truth, rtol=0, atol=1e-10)


def test_sparta_averages_its_share_and_leaves_the_rest():
    # Two steps by signs often cancel exactly, and must be averaged all the same.
    train = "optimizer = sign_sgd(lr = 0.0078125)"
    alone = _train(_load("consistency = local(every = 2)", 2, train), steps=1)
    nearly_all = SPARTA.replace("25 %", "90 %")
    for own, found in zip(alone, _train(_load(nearly_all, 2, train), 1), strict=True):
        if own.ndim == 3:
            is_mean = np.abs(found - own.mean(axis=0)) < 1e-12
            assert (is_mean | (found == own)).all()
            assert is_mean[0].sum() >= round(0.9 * own[0].size)
