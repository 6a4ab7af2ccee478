"""`tensor` divides the tokens between its layers, however many there are."""

from dataclasses import replace

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diamond.compiler.parallelism.layers.token_shares import TensorGroup
from diamond.compiler.passes.trace_task import plan_scheme
from diamond.compiler.plan import TEMPORARIES
from diamond.compiler.program.build import build_program
from diamond.compiler.program.estimation.estimates import add_activation_memory
from diamond.dsl.vocabulary import Lora, Tensor
from diamond.runtime.core.reference import ReferenceEngine
from tests.helpers.comparison import follow_copies
from tests.helpers.conversion import Pair
from tests.helpers.shards import MODEL, TOKENS, Tokens, cut_scheme, task_of, tokens_at

CHIPS = ("chip", 3, Tensor())
GROUPED = replace(MODEL, width=12, heads=6, kv_heads=3)
BIASED = replace(GROUPED, bias="all", norm="layernorm", dropout=0.2, qk_norm=True)
CASES = {
    "biases and dropout": {"model": BIASED},
    "mixture": {"model": replace(GROUPED, experts=3, layers=2), "remat": "block"},
    "lora": {"model": BIASED, "adapt": Lora(rank=2), "remat": "products"},
    "loop": {"model": replace(GROUPED, layers=16, dropout=0.1), "remat": "full"},
}


@pytest.mark.fast_cases("biases and dropout")
@pytest.mark.parametrize("case", CASES)
def test_tokens_that_do_not_divide_train_as_the_reference(case):
    """Three devices share 5 examples of 8 tokens."""
    scheme = cut_scheme(CHIPS, **CASES[case])
    with jax.enable_x64(True):
        program = build_program(scheme, task_of(scheme), Tokens(5).example_shapes())
        assert "reduce-scatter" in {row.kind for row in program.certify().rows}
        pair = Pair(program, ReferenceEngine(scheme, task_of(scheme)))
        follow_copies(pair, lambda step: tokens_at(step, 5), steps=3, tolerance=1e-10)


def test_a_sum_of_bf16_is_rounded_only_once():
    terms = jnp.asarray(np.tile([[[256]], [[1]], [[1]]], (1, 2, 5)), jnp.bfloat16)
    group = TensorGroup("chip", 3, "diamond:chip.tensor")
    total = jax.jit(jax.vmap(group.sum_over_group, axis_name="chip"))(terms)
    # Added one by one in bf16, each 1 would be lost.
    np.testing.assert_array_equal(total, np.full((3, 2, 5), 258))


def test_under_bf16_each_sum_sends_two_bytes_a_value():
    scheme = cut_scheme(CHIPS, model=GROUPED, precision="bf16")
    [flow] = plan_scheme(scheme, task_of(scheme), Tokens(3).example_shapes()).traffic
    sums = [m for m in flow.messages if m.elements == 3 * TOKENS * GROUPED.width]
    # The block has four, and the embedding and the head have one each.
    assert [(m.kind, m.dtype) for m in sums] == [("all-to-all", "u16")] * 6


@pytest.mark.fast_cases("full")
@pytest.mark.parametrize(("remat", "num_saved"), [("full", 1), ("block", 2)])
def test_a_block_saves_a_share_of_its_activations(remat, num_saved):
    shapes = Tokens(3000).example_shapes()

    def estimate(layers):
        model = replace(GROUPED, layers=layers)
        scheme = cut_scheme(CHIPS, model=model, precision="bf16", remat=remat)
        plan = plan_scheme(scheme, task_of(scheme), shapes)
        memory = add_activation_memory(plan, task_of(scheme), shapes).memory
        return sum(x.bytes for x in memory if x.name.startswith(TEMPORARIES))

    share = 3000 * TOKENS * GROUPED.width * 2 / 3
    assert estimate(17) - estimate(16) == pytest.approx(num_saved * share, rel=0.05)
