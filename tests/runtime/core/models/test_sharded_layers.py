"""Layers as Flax ships them train alike on any mesh."""

from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.dsl.vocabulary import Axis, Replicas, Scheme, Train
from diamond.runtime.core.models.example_keys import make_example_keys
from diamond.runtime.core.models.sharded_layers import adapt_layers
from tests.helpers.training_layers import SGD, assert_close, compare_with_reference

EXAMPLES, TOKENS, WIDTH = 4, 6, 4
LENGTHS = np.array([6, 1, 0, 3])  # One device has nothing but padding.


@pytest.fixture(autouse=True)
def _in_fp64() -> Iterator[None]:
    with jax.enable_x64(True):
        yield


def batch_at(step: int) -> dict[str, np.ndarray]:
    x = np.random.default_rng(step).normal(size=(EXAMPLES, TOKENS, WIDTH))
    return {"x": x, "length": LENGTHS}


class Around(nnx.Module):
    """A linear layer, and then `call(layer, x, lengths)`."""

    def __init__(self, make: Any, call: Any, rngs: nnx.Rngs) -> None:
        self.first = nnx.Linear(WIDTH, WIDTH, use_bias=False, rngs=rngs)
        self.layer = make(rngs)
        self.call = call

    def __call__(self, batch: Any) -> jax.Array:
        """Maps a batch to `[examples, TOKENS, WIDTH]`."""
        return self.call(self.layer, self.first(batch["x"]), batch["length"])


def squares(model: Any, batch: Any) -> jax.Array:
    return jnp.mean((model(batch) - jnp.sin(batch["x"])) ** 2)


def plainly(layer: Any, x: Any, _: Any) -> Any:
    return layer(x)


def compile_layer(
    make: Any, call: Any, devices: int, accumulate: int = 1, precision: str = "fp64"
) -> Any:
    scheme = Scheme(
        "layers",
        train=Train(steps=2, precision=precision, optimizer=SGD, accumulate=accumulate),
        mesh=(Axis("data", devices),),
        replicas=(Replicas("data"),),
    )
    parts = {"model": lambda rngs: Around(make, call, rngs), "loss": squares}
    return diamond.compile(scheme, **parts, batch=batch_at(0))


def train(program: Any) -> Any:
    state = program.init(jax.random.key(0))
    for step in range(2):
        state, _ = program.step(state, batch_at(step))
    return state


def attention(rngs: nnx.Rngs, **options: Any) -> nnx.Module:
    settings = {"dropout_rate": 0.3, "decode": False}
    return nnx.MultiHeadAttention(2, WIDTH, **settings, **options, rngs=rngs)


def dropout(*dims: int) -> Any:
    return lambda rngs: nnx.Dropout(0.3, broadcast_dims=dims, rngs=rngs)


def recurrent(cell: Any) -> Any:
    return lambda rngs: nnx.RNN(cell(WIDTH, WIDTH, rngs=rngs))


def both_ways(rngs: nnx.Rngs) -> nnx.Module:
    return nnx.Bidirectional(
        *(nnx.RNN(nnx.GRUCell(WIDTH, WIDTH // 2, rngs=rngs)) for _ in range(2))
    )


def block(rngs: nnx.Rngs) -> nnx.Module:
    return nnx.Sequential(
        nnx.LayerNorm(WIDTH, rngs=rngs),
        attention(rngs),
        nnx.GroupNorm(WIDTH, 2, rngs=rngs),
        nnx.Dropout(0.2, rngs=rngs),
    )


def stack(rngs: nnx.Rngs) -> nnx.Module:
    return nnx.vmap(block)(rngs.split(2))


def scan_layers(layers: Any, x: Any, _: Any) -> Any:
    scan = nnx.scan(in_axes=(nnx.Carry, 0), out_axes=nnx.Carry)
    return scan(lambda x, layer: layer(x))(x, layers)


def map_layers(layers: Any, x: Any, _: Any) -> Any:
    return nnx.vmap(lambda layer: layer(x))(layers).mean(0)


LAYERS = {
    "attention": (attention, plainly),
    "attention_with_given_rngs": (
        lambda rngs: nnx.List([attention(rngs, keep_rngs=False), rngs.fork()]),
        lambda parts, x, _: parts[0](x, rngs=parts[1]),
    ),
    "broadcast_dropout": (dropout(-3), plainly),
    "flat_dropout": (dropout(), lambda f, x, _: f(x.reshape(-1, 4)).reshape(x.shape)),
    "scalar": (lambda rngs: rngs.fork(), lambda rngs, x, _: x * rngs.beta(2.0, 2.0)),
    "lstm": (recurrent(nnx.LSTMCell), plainly),
    "optimized_lstm": (recurrent(nnx.OptimizedLSTMCell), plainly),
    "bidirectional_gru": (both_ways, lambda f, x, n: f(x, seq_lengths=n)),
    "embed": (
        lambda rngs: nnx.Embed(7, WIDTH, rngs=rngs),
        lambda f, x, n: x + f(n)[:, None],
    ),
    "scan": (stack, scan_layers),
    "vmap": (stack, map_layers),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", LAYERS)
def test_one_example_at_a_time_trains_like_the_whole_batch(name: str) -> None:
    whole, split = compile_layer(*LAYERS[name], 1), compile_layer(*LAYERS[name], 2, 2)
    state = train(split)
    assert_close(split.params(state), whole.params(train(whole)))
    loss = float(squares(split.model(state), batch_at(9)))
    assert split.evaluate(state, batch_at(9))["loss"] == pytest.approx(loss, rel=1e-10)


@pytest.mark.slow
@pytest.mark.parametrize("precision", ["fp32", "bf16"])
def test_a_recurrent_layer_trains_in_lower_precision(precision: str) -> None:
    with jax.enable_x64(False):
        program = compile_layer(*LAYERS["lstm"], 2, precision=precision)
        start, batch = program.init(jax.random.key(0)), batch_at(0)
        losses = [program.evaluate(s, batch)["loss"] for s in (start, train(program))]
    assert losses[1] < losses[0]


@pytest.mark.parametrize("make", [attention, dropout(0)], ids=["attention", "dropout"])
def test_a_shared_mask_is_the_same_for_a_single_example(make: Any) -> None:
    x = batch_at(0)["x"]

    def apply(first: int, size: int, seed: int = 0) -> jax.Array:
        layer = make(nnx.Rngs(0))
        data = jax.random.key_data(jax.random.key(seed))
        layer.rngs.key.set_value(make_example_keys(data, first, size))
        adapt_layers(layer, ())
        return layer(x[first : first + size])

    run = jax.jit(lambda: (apply(0, 4)[3:], apply(3, 1), apply(3, 1, seed=1)))
    of_batch, alone, reseeded = run()
    assert_close(alone, of_batch)
    assert not np.allclose(alone, reseeded)


class OwnNorm(nnx.BatchNorm):
    """A user's subclass, with other arguments."""

    def __call__(self, x: Any, mask: Any) -> Any:
        """Doubles the normalized values."""
        return 2 * super().__call__(x, mask=mask)


def masked(layer: Any, x: Any, lengths: Any) -> Any:
    return layer(x, mask=(jnp.arange(TOKENS) < lengths[:, None])[..., None])


@pytest.mark.fast_cases("OwnNorm-4-options1")
@pytest.mark.parametrize(
    ("cls", "size", "options"),
    [
        (nnx.BatchNorm, WIDTH, {}),
        (OwnNorm, WIDTH, {"use_fast_variance": False, "use_scale": False}),
        (nnx.BatchNorm, TOKENS, {"axis": 1, "dtype": jnp.bfloat16}),
    ],
)
def test_masked_statistics_are_those_of_flax(cls: Any, size: int, options: Any) -> None:
    def apply(x: Any, lengths: Any, axes: tuple[str, ...] = ()) -> Any:
        start = {"scale_init": nnx.initializers.normal(1), "momentum": 0.5}
        start["bias_init"] = start["scale_init"]
        layer = cls(size, **start, **options, rngs=nnx.Rngs(0))
        for average in (layer.mean, layer.var):
            average.set_value(average[...].astype(jnp.float64))
        if axes:
            adapt_layers(layer, axes)
        return masked(layer, x, lengths), layer.mean[...], layer.var[...]

    x = batch_at(0)["x"]
    pooled = jax.vmap(lambda *a: apply(*a, ("data",)), axis_name="data")
    run = jax.jit(lambda: (pooled(x[:, None], LENGTHS[:, None]), apply(x, LENGTHS)))
    (y, means, variances), expected = run()
    tolerance = 1e-2 if "dtype" in options else 1e-10
    for a, b in zip((y[:, 0], means[2], variances[2]), expected, strict=True):
        assert a.dtype == b.dtype
        np.testing.assert_allclose(np.float64(a), np.float64(b), rtol=tolerance)


@pytest.mark.slow
def test_masked_statistics_are_those_of_one_device() -> None:
    layer = (lambda rngs: nnx.BatchNorm(WIDTH, momentum=0.5, rngs=rngs)), masked
    one, four = compile_layer(*layer, 1), compile_layer(*layer, 4)
    assert_close(four.params(train(four)), one.params(train(one)))
    certificate = compare_with_reference(four, batch_at, steps=2)
    sent = {row.exchange: row.elements for row in certificate.rows}
    # Sums, squares and counts of each channel, forward and backward.
    assert sent["data.statistics"] == 2 * 3 * WIDTH


def noise(draw: Any) -> Any:
    return (lambda rngs: rngs.fork()), lambda rngs, x, _: x * draw(rngs, x)


def time_major(layer: Any, x: Any, _: Any) -> Any:
    return layer(x.swapaxes(0, 1)).swapaxes(0, 1)


def by_split_keys(rngs: Any, x: Any) -> Any:
    keys = jax.random.split(rngs(), len(x))
    return jax.vmap(jax.random.normal)(keys)[:, None, None]


MISREAD = {
    "a_width_that_the_examples_divide": noise(lambda rngs, x: rngs.normal((WIDTH,))),
    "time_major": (dropout(), time_major),
    "time_major_and_broadcast": (dropout(0), time_major),
    "split_keys": noise(by_split_keys),
    "gathered": noise(lambda r, x: r.normal(diamond.gather_batch(x).shape).mean()),
}


@pytest.mark.fast_cases("a_width_that_the_examples_divide")
@pytest.mark.parametrize("name", MISREAD)
def test_what_would_depend_on_the_mesh_is_refused_before_a_step(name: str) -> None:
    with pytest.raises(ValueError, match=r"microbatch of 2, .* the examples first"):
        compile_layer(*MISREAD[name], 2)


@pytest.mark.filterwarnings("error:the model samples", "ignore:evaluations draw")
@pytest.mark.parametrize("name", ["time_major", "split_keys"])
def test_a_whole_batch_may_draw_in_any_layout(name: str) -> None:
    program = compile_layer(*MISREAD[name], 1)
    assert np.isfinite(program.step(train(program), batch_at(2))[1]["loss"]).all()


@pytest.mark.slow
def test_a_leading_dim_that_equals_the_examples_by_chance_trains_and_warns() -> None:
    with pytest.warns(UserWarning, match=r"shape \(4,\) for a microbatch of 4"):
        program = compile_layer(*MISREAD["a_width_that_the_examples_divide"], 1)
    assert train(program).step == 2
