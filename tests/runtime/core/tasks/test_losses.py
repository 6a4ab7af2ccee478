"""Losses against their formulas."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import diamond
from diamond.dsl.vocabulary import CrossEntropy, Scheme, Train
from diamond.runtime.core.tasks import losses as module
from diamond.runtime.core.tasks.losses import make_example_losses

binary_cross_entropy = jax.jit(module.binary_cross_entropy)
cross_entropy = jax.jit(module.cross_entropy)
huber = jax.jit(module.huber)
mean_squared_error = jax.jit(module.mean_squared_error)


def test_cross_entropy_is_the_negative_log_softmax() -> None:
    logits = np.random.default_rng(0).normal(size=(5, 4))
    targets = np.array([0, 3, 1, 1, 2])
    exact = np.log(np.exp(logits).sum(1)) - logits[np.arange(5), targets]
    got = cross_entropy(jnp.asarray(logits), jnp.asarray(targets))
    np.testing.assert_allclose(got, exact, rtol=1e-5)


def test_tokens_are_averaged_within_an_example() -> None:
    logits = jax.random.normal(jax.random.key(0), (3, 6, 4))
    targets = jax.random.randint(jax.random.key(1), (3, 6), 0, 4)
    each = cross_entropy(logits.reshape(18, 4), targets.reshape(18))
    expected = each.reshape(3, 6).mean(1)
    np.testing.assert_allclose(cross_entropy(logits, targets), expected, rtol=1e-5)


def test_cross_entropy_bears_large_logits() -> None:
    logits, targets = jnp.array([[1e4, -1e4], [-1e4, 1e4]]), jnp.array([0, 0])
    assert cross_entropy(logits, targets).tolist() == [0.0, 2e4]
    gradient = jax.grad(lambda x: cross_entropy(x, targets).sum())(logits)
    np.testing.assert_allclose(gradient, [[0, 0], [-1, 1]], atol=1e-6)


def test_cross_entropy_of_narrow_logits_is_taken_in_fp32() -> None:
    logits = jax.random.normal(jax.random.key(0), (4, 300)).astype(jnp.bfloat16)
    targets = jnp.arange(4)
    got = cross_entropy(logits, targets)
    assert got.dtype == jnp.float32
    wide = cross_entropy(logits.astype(jnp.float32), targets)
    np.testing.assert_array_equal(got, wide)


def test_the_gradient_needs_no_scatter() -> None:
    def total(logits: jax.Array, targets: jax.Array) -> jax.Array:
        return cross_entropy(logits, targets).sum()

    shapes = jnp.zeros((2, 3, 4)), jnp.zeros((2, 3), jnp.int32)
    assert "scatter" not in jax.jit(jax.grad(total)).lower(*shapes).as_text()


def test_a_target_that_is_no_class_is_not_passed_over() -> None:
    logits = jnp.zeros((4, 3))
    values = cross_entropy(logits, jnp.array([0, 2, 3, -1]))
    assert jnp.isnan(values).tolist() == [False, False, True, True]
    tokens = cross_entropy(jnp.zeros((2, 2, 3)), jnp.array([[0, 1], [2, 7]]))
    assert jnp.isnan(tokens).tolist() == [False, True]


def test_bytes_may_be_targets_among_many_classes() -> None:
    logits = jax.random.normal(jax.random.key(0), (2, 300))
    wide, narrow = (
        cross_entropy(logits, jnp.array([3, 255], kind))
        for kind in (jnp.int32, jnp.uint8)
    )
    np.testing.assert_array_equal(wide, narrow)


@pytest.mark.parametrize("targets", [(5, 1), (4,), ()])
def test_cross_entropy_refuses_shapes_that_would_broadcast(
    targets: tuple[int, ...],
) -> None:
    with pytest.raises(ValueError, match=r"\(5, 3\)"):
        cross_entropy(jnp.zeros((5, 3)), jnp.zeros(targets, jnp.int32))


def test_mean_squared_error() -> None:
    outputs, targets = jnp.array([[1.0, 2.0], [3.0, 5.0]]), jnp.zeros((2, 2))
    assert mean_squared_error(outputs, targets).tolist() == [2.5, 17.0]


def test_mean_squared_error_refuses_to_broadcast() -> None:
    column = mean_squared_error(jnp.ones((3, 1)), jnp.zeros(3))
    assert column.tolist() == [1, 1, 1]
    with pytest.raises(ValueError, match=r"\(3, 2\) and targets \(3,\)"):
        mean_squared_error(jnp.ones((3, 2)), jnp.zeros(3))


def test_smoothing_is_a_target_of_all_classes() -> None:
    logits = jax.random.normal(jax.random.key(0), (5, 4))
    targets = jnp.array([0, 3, 1, 1, 2])
    labels = optax.smooth_labels(jax.nn.one_hot(targets, 4), 0.1)
    expected = optax.softmax_cross_entropy(logits, labels)
    losses = jax.jit(make_example_losses(CrossEntropy(smoothing=0.1)))
    np.testing.assert_allclose(losses(logits, targets), expected, rtol=1e-5)


@pytest.mark.slow
def test_targets_weigh_what_their_class_does_and_nothing_if_ignored() -> None:
    logits = jax.random.normal(jax.random.key(0), (2, 3, 4))
    targets = jnp.array([[0, 3, -100], [1, -100, -100]])
    each = optax.softmax_cross_entropy_with_integer_labels(logits, targets % 4)
    losses = jax.jit(make_example_losses(CrossEntropy((1, 2, 3, 5), ignore=-100)))
    total, weight = losses(logits, targets)
    expected = [each[0, 0] + 5 * each[0, 1], 2 * each[1, 0]]
    np.testing.assert_allclose(total, jnp.array(expected), rtol=1e-5)
    assert weight.tolist() == [6, 2]
    gradient = jax.grad(lambda x: losses(x, targets).sum.sum())(logits)
    assert jnp.isfinite(gradient).all()
    assert not gradient[1, 1:].any()
    wrong = losses(logits, targets.at[0, 0].set(7)).sum
    assert jnp.isnan(wrong).tolist() == [True, False]


def test_yes_and_no_are_judged_one_by_one() -> None:
    logits, targets = jnp.array([[2.0, -3.0]]), jnp.array([[1, 0]])
    expected = (np.log1p(np.exp(-2)) + np.log1p(np.exp(-3))) / 2
    np.testing.assert_allclose(binary_cross_entropy(logits, targets)[0], expected, 1e-5)
    assert jnp.isnan(binary_cross_entropy(logits, targets * 2)[0])
    with pytest.raises(ValueError, match=r"\(1, 2\) and targets \(1,\)"):
        binary_cross_entropy(logits, jnp.array([1]))


def test_huber_is_linear_beyond_delta() -> None:
    outputs = jnp.array([[0.5], [3.0]])
    assert huber(outputs, jnp.zeros(2), 2.0).tolist() == [0.125, 2 * (3 - 1)]


def test_z_loss_is_trained_on_but_not_evaluated() -> None:
    rng = np.random.default_rng(0)
    batch = {"x": rng.normal(size=(8, 3)).astype("f4"), "y": np.arange(8, dtype="i4")}
    train = Train(loss=CrossEntropy(z_loss=0.5))
    task = diamond.compile(
        Scheme("z", train=train), lambda rngs: nnx.Linear(3, 8, rngs=rngs), batch=batch
    ).task
    params = task.init(jax.random.key(0))
    logits = batch["x"] @ np.asarray(params["kernel"])
    log_sum = np.log(np.exp(logits).sum(1))
    plain = log_sum - np.diag(logits)
    trained = jax.jit(task.loss)(params, batch)
    np.testing.assert_allclose(trained, np.mean(plain + 0.5 * log_sum**2), rtol=1e-5)
    np.testing.assert_allclose(
        jax.jit(task.measure)(params, batch)["loss"], plain, 1e-5
    )
