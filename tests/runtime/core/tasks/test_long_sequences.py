"""Long sequences train and evaluate as short ones do, in memory linear in length."""

import math
from dataclasses import replace
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from diamond.compiler.kernels.choice import find_choice
from diamond.compiler.kernels.cross_entropy import one_pass, table
from diamond.compiler.kernels.cross_entropy.factored import FactoredLogits
from diamond.compiler.kernels.token_blocks import MAX_BLOCK_TOKENS
from diamond.compiler.program.build import build_program
from diamond.compiler.program.estimation.estimates import (
    add_activation_memory,
    add_flops,
)
from diamond.dsl.vocabulary import (
    CrossEntropy,
    Lora,
    Perplexity,
    Pipeline,
    Sequence,
    Tensor,
    Transformer,
    Zero,
)
from diamond.runtime.core.tasks.losses import cross_entropy, make_example_losses
from diamond.runtime.core.tasks.task import make_task
from tests.helpers.experts import EXPERT
from tests.helpers.lengths import blocks_of, iter_equations
from tests.helpers.shards import cut_scheme
from tests.helpers.texts import make_text

VOCAB = 12
MODEL = Transformer(layers=1, width=8, heads=4, kv_heads=2, context=20, expansion=2.0)
TIED = replace(MODEL, tied=True, window=5)
LOSS = CrossEntropy(
    np.linspace(0.5, 2, VOCAB).tolist(), ignore=3, smoothing=0.1, z_loss=0.01
)
ZERO, TENSOR = ("host", 2, Zero(3)), ("chip", 2, Tensor())
PIPELINE = ("stage", 2, Pipeline("zero_bubble", microbatches=2))
SCHEMES = {
    "documents": cut_scheme(model=TIED, loss=LOSS, metrics=(Perplexity(),)),
    "tensor": cut_scheme(TENSOR, model=MODEL, loss=LOSS),
    "zero": cut_scheme(ZERO, model=MODEL),
    "zero_tensor_remat": cut_scheme(ZERO, TENSOR, model=TIED, remat="block"),
    "lora": cut_scheme(ZERO, model=MODEL, adapt=Lora(2), remat="full"),
    "dropout": cut_scheme(TENSOR, model=replace(MODEL, dropout=0.1), remat="block"),
    "ring": cut_scheme(("lane", 2, Sequence("ring")), model=MODEL, loss=LOSS),
    "all_to_all": cut_scheme(("lane", 2, Sequence("all_to_all")), model=TIED),
    "pipeline": cut_scheme(PIPELINE, TENSOR, model=replace(TIED, layers=2), loss=LOSS),
    "experts": cut_scheme(("room", 2, EXPERT), model=MODEL),
}


def _build(scheme, vocab_size=VOCAB, batch_size=4):
    """Returns a new program, which shares no trace with others, and its data."""
    context = scheme.model.context
    text = np.random.default_rng(0).integers(0, vocab_size, 3 * context, np.int32)
    separator = 0 if scheme.train.metrics else None
    data = make_text(text, context, batch_size, vocab_size, separator)
    # Only tasks with the scheme's own optimizer are cached.
    task = make_task(scheme, data, optimizer=optax.sgd(1.0))
    return build_program(scheme, task, data.example_shapes()), data


def _train(scheme):
    program, data = _build(scheme)
    state = program.init(jax.random.key(0))
    for step in range(2):  # LoRA's first step has no gradient for one factor.
        state, metrics = program.step(state, data.batch_at(step))
    program.certify()
    held_out = program.evaluate(state, data.batch_at(2))
    return metrics["loss"], held_out, program.local_params(state)


def _assert_close(actual, expected) -> None:
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, rtol=0, atol=1e-10),
        actual,
        expected,
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", SCHEMES)
def test_blocks_train_and_evaluate_alike(name: str) -> None:
    with jax.enable_x64(True):
        expected = _train(SCHEMES[name])
        # Three divides neither the 20 tokens, nor a device's 10, nor a ring's 5.
        with blocks_of(3):
            _assert_close(_train(SCHEMES[name]), expected)


ONE_PASS_SCHEMES = SCHEMES | {
    "stages": cut_scheme(PIPELINE, model=replace(TIED, layers=2), loss=LOSS),
    "accumulated": cut_scheme(model=MODEL, loss=LOSS, accumulate=2),
    "offloaded": cut_scheme(model=TIED, loss=LOSS, offload="parameters"),
}


@pytest.mark.fast_cases("documents")
@pytest.mark.parametrize("name", ONE_PASS_SCHEMES)
def test_the_loss_in_one_pass_trains_alike(name, monkeypatch) -> None:
    with jax.enable_x64(True):
        expected = _train(ONE_PASS_SCHEMES[name])
        monkeypatch.setenv("DIAMOND_LOSS", "one_pass")
        spy = mock.patch.object(one_pass, "mark_trained", wraps=one_pass.mark_trained)
        with blocks_of(3), spy as forward_rule:
            _assert_close(_train(ONE_PASS_SCHEMES[name]), expected)
    axes = {axis.name for axis in ONE_PASS_SCHEMES[name].mesh}
    assert forward_rule.called == ("chip" not in axes)


@pytest.mark.fast_cases("trained", "frozen")
@pytest.mark.parametrize(
    ("scheme", "counts"),
    [
        pytest.param(SCHEMES["documents"], [4, 3], id="trained"),
        pytest.param(cut_scheme(model=MODEL, adapt=Lora(2)), [3, 2], id="frozen"),
        pytest.param(SCHEMES["zero"], [4, 3], id="zero"),
        pytest.param(SCHEMES["tensor"], [4, 4], id="tensor"),
    ],
)
def test_one_pass_spares_a_product_of_the_head(scheme, counts, monkeypatch) -> None:
    def count_products(setting):
        monkeypatch.setenv("DIAMOND_LOSS", setting)
        with jax.enable_x64(True), blocks_of(3):
            step = _build(scheme)[0].executables.trace_step(frozenset()).jaxpr
        return sum(count_in_loss(equation) for equation in iter_equations(step.jaxpr))

    def count_in_loss(equation):
        choice = find_choice(str(equation.source_info.name_stack))
        if (
            equation.primitive.name != "scan"
            or not choice
            or choice.operation is not table.LOSS
        ):
            return 0
        body = iter_equations(equation.params["jaxpr"].jaxpr)
        return sum(x.primitive.name == "dot_general" for x in body)

    assert [count_products("blockwise"), count_products("one_pass")] == counts


@pytest.mark.fast_cases("zero")
@pytest.mark.parametrize("name", SCHEMES)
def test_no_array_has_a_row_of_scores_or_logits_per_token(name: str) -> None:
    num_tokens, vocab_size = 40_000, 50_000
    scheme = SCHEMES[name]
    scheme = replace(
        scheme,
        model=replace(scheme.model, context=num_tokens),
        train=replace(scheme.train, loss=replace(scheme.train.loss, weights=None)),
    )
    with jax.enable_x64(True):
        program, data = _build(scheme, vocab_size, batch_size=2)
        task = program.task
        step = program.executables.trace_step(frozenset()).jaxpr
        params = task.abstract_params()
        measure = jax.make_jaxpr(task.measure)(params, data.example_shapes())
    for traced in (step, measure):
        equations = iter_equations(traced.jaxpr)
        largest = max(math.prod(x.aval.shape) for e in equations for x in e.outvars)
        assert largest <= 2 * MAX_BLOCK_TOKENS * vocab_size


@pytest.mark.fast_cases("0")
@pytest.mark.parametrize("vocab_dim", [0, 1])
def test_the_loss_of_factors_is_that_of_their_product(vocab_dim: int) -> None:
    rng = np.random.default_rng(0)
    x, kernel = rng.normal(size=(2, 7, 5)), rng.normal(size=(5, VOCAB))
    targets = rng.integers(0, VOCAB, (2, 7), np.uint8)
    targets[0, 1], targets[1, 6] = LOSS.ignore, LOSS.ignore

    def factor(x, kernel):
        return FactoredLogits(x, kernel if vocab_dim else kernel.T, vocab_dim)

    def differentiate(multiply):
        def loss(*factors):
            mean = make_example_losses(LOSS)(multiply(*factors), targets)
            return jnp.sum(mean.sum / mean.weight)

        return jax.jit(jax.value_and_grad(loss, (0, 1)))(x, kernel)

    with jax.enable_x64(True), blocks_of(3):
        _assert_close(differentiate(factor), differentiate(jnp.matmul))


@pytest.mark.slow
def test_a_target_out_of_range_gives_nan() -> None:
    logits = FactoredLogits(jnp.ones((3, 4, 2)), jnp.ones((2, 5)), vocab_dim=1)
    targets = jnp.array([[0, 1, 2, 4], [0, 1, 2, 5], [-1, 1, 2, 4]])
    with blocks_of(3):
        losses = cross_entropy(logits, targets)
    np.testing.assert_allclose(losses, [math.log(5), math.nan, math.nan], rtol=1e-6)


@pytest.mark.slow
def test_the_gradient_of_a_bf16_head_is_summed_in_fp32() -> None:
    x, targets = jnp.ones((1, 2048, 1), jnp.bfloat16), jnp.zeros((1, 2048), int)

    def loss(kernel):
        return cross_entropy(FactoredLogits(x, kernel, vocab_dim=1), targets)[0]

    # In bf16, the sum would stop growing after 256 of these 1,024 equal terms.
    with blocks_of(2):
        gradient = jax.grad(loss)(jnp.zeros((1, 2), jnp.bfloat16))
    assert gradient.tolist() == [[-0.5, 0.5]]


@pytest.mark.slow
def test_explain_counts_every_block() -> None:
    tokens, width, vocab = 4096, 256, 4000
    model = Transformer(layers=2, width=width, heads=2, context=tokens, expansion=2.0)
    program, data = _build(cut_scheme(model=model, precision="fp32"), vocab, 1)
    plan, task, shapes = program.plan, program.task, data.example_shapes()

    # A product costs 2 FLOPs a term. Its gradients cost two more products, and the
    # backward pass repeats those that give the scores and the logits.
    dense = 3 * 2 * tokens * (4 + 3 * 2) * width**2
    attention = 7 * 2 * (8 * 9 // 2) * MAX_BLOCK_TOKENS**2 * width
    head = 4 * 2 * tokens * width * vocab
    expected = 2 * (dense + attention) + head
    assert add_flops(plan, task, shapes).flops == pytest.approx(expected, rel=0.03)


@pytest.mark.slow
@pytest.mark.parametrize(("remat", "layers"), [("none", 2), ("block", 6)])
def test_explain_estimates_the_memory_of_blocks(remat: str, layers: int) -> None:
    model = Transformer(layers=layers, width=256, heads=2, context=4096, expansion=2.0)
    scheme = cut_scheme(model=model, precision="fp32", remat=remat)
    program, data = _build(scheme, 4000, 1)
    plan, task, shapes = program.plan, program.task, data.example_shapes()
    estimated = sum(x.bytes for x in add_activation_memory(plan, task, shapes).memory)
    sizes = program.executables.compile_step(frozenset()).memory_analysis()
    reserved = sizes.argument_size_in_bytes + sizes.temp_size_in_bytes
    assert estimated == pytest.approx(reserved, rel=0.2)
