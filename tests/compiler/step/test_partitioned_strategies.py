"""A model of the caller's own under `tensor`, `sequence` and `expert`, and mixes."""

import dataclasses
import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import diamond
from diamond.compiler.actors.island import Island
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.vocabulary import Expert, Local, Sequence, Shard, Tensor, Zero
from tests.compiler.actors.test_island import STEPS, train_islands
from tests.helpers.modules import (
    VOCAB,
    WIDTH,
    Attention,
    Stacked,
    plain_scheme,
    squares,
)
from tests.helpers.schemes import tiny_batch
from tests.helpers.training_layers import assert_close, compare_with_reference

EXAMPLES, EXPERTS, HIDDEN = 8, 4, 12
STRATEGIES = {
    "copies": {},
    "local": {"consistency": Local(every=2)},
    "zero1": Zero(1),
    "zero3": Zero(3),
    "tensor": Tensor(),
    "sequence": Sequence(),
    "expert": Expert(experts=EXPERTS),
}


@pytest.fixture(autouse=True)
def _in_fp64():
    with jax.enable_x64(True):
        yield


class Mixture(nnx.Module):
    """Positions, attention and experts, with dropout and statistics of split units."""

    def __init__(self, rngs: nnx.Rngs, dim: str | None = "expert") -> None:
        def weight(shape: tuple[int, ...], *names: str | None) -> Any:
            return nnx.Param(0.3 * rngs.params.normal(shape), out_sharding=names)

        self.table = weight((VOCAB, WIDTH), "vocab", None)
        self.attend = Attention(rngs, named=True)
        self.router = weight((WIDTH, EXPERTS), None, None)
        self.up = weight((EXPERTS, WIDTH, HIDDEN), dim, None, "mlp")
        self.down = weight((EXPERTS, HIDDEN, WIDTH), dim, "mlp", None)
        self.norm = nnx.BatchNorm(HIDDEN, momentum=0.9, rngs=rngs)
        self.drop = nnx.Dropout(0.25, rngs=rngs)

    def __call__(self, tokens: jax.Array) -> jax.Array:
        x = self.table[...][tokens] + np.sin(np.arange(tokens.shape[1]))[None, :, None]
        x += self.drop(self.attend(x))
        gates = jax.nn.softmax(x @ self.router[...])
        gates = jnp.where(gates == gates.max(-1, keepdims=True), gates, 0)
        hidden = self.drop(self.norm(jnp.einsum("btw,ewh->bteh", x, self.up[...])))
        x += jnp.einsum("bte,bteh,ehw->btw", gates, jnp.tanh(hidden), self.down[...])
        return x @ self.table[...].T


def batch_at(step: int, tokens: int = 6) -> dict[str, np.ndarray]:
    draw = np.random.default_rng(step)
    x = draw.integers(0, VOCAB, (EXAMPLES, tokens), dtype=np.int32)
    return {"x": x, "length": draw.integers(2, tokens, EXAMPLES, dtype=np.int32)}


def next_tokens(model: Any, batch: Any) -> diamond.Mean:
    """Shifts and masks the tokens itself, which takes their true order."""
    x = batch["x"]
    losses = optax.softmax_cross_entropy_with_integer_labels(model(x)[:, :-1], x[:, 1:])
    counts = jnp.arange(x.shape[1] - 1)[None] < batch["length"][:, None]
    return diamond.Mean(jnp.sum(losses * counts), jnp.sum(counts))


def contrast(model: Any, batch: Any) -> jax.Array:
    pooled = diamond.gather_batch(model(batch["x"]).mean(axis=1))
    return jax.nn.logsumexp(pooled @ pooled.T, axis=1).mean()


def balanced(model: Any, batch: Any) -> jax.Array:
    """Pools the examples, as the balance term of a router does."""
    return jnp.sum(jax.nn.softmax(model(batch["x"])).mean(axis=(0, 1)) ** 2)


def make_scheme(layout: str, **train: Any):
    axes = [(f"{name}_axis", 2, STRATEGIES[name]) for name in layout.split("+") if name]
    return plain_scheme(*axes, **train)


def build(scheme, model=Mixture, loss=next_tokens, tokens: int = 6):
    return diamond.compile(scheme, model=model, loss=loss, batch=batch_at(0, tokens))


@functools.cache
def train(layout: str, loss=next_tokens, model=Mixture, **settings: Any):
    program = build(make_scheme(layout, **settings), model, loss)
    state, losses = program.init(jax.random.key(0)), []
    for step in range(2):
        state, metrics = program.step(state, batch_at(step))
        losses.append(np.mean(metrics["loss"]))
    program.certify()
    model = program.executables.consolidate(state)
    return jax.device_get((losses, model, program.evaluate(state, batch_at(2))))


@pytest.mark.slow
@pytest.mark.parametrize(
    "layout",
    [
        "tensor",
        "sequence",
        "expert",
        "copies+tensor",
        "copies+zero1+sequence",
        "zero3+tensor",
        "expert+sequence+tensor",
        "copies+sequence+tensor",
        "copies+expert+tensor",
    ],
)
def test_it_gives_the_result_of_one_device(layout: str) -> None:
    assert_close(train(layout), train(""))


@pytest.mark.slow
def test_microbatches_and_clipping_are_those_of_one_device() -> None:
    settings = {"accumulate": 2, "clip": 0.1}
    assert_close(train("expert+zero3", **settings), train("", **settings))


@pytest.mark.slow
def test_a_loss_compares_the_examples_of_all_replicas() -> None:
    assert_close(train("copies+expert+tensor", contrast), train("", contrast))


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["local+expert+sequence", "copies+zero3+tensor"])
def test_the_reference_engine_agrees(layout: str) -> None:
    compare_with_reference(build(make_scheme(layout, accumulate=2)), batch_at, steps=2)


@pytest.mark.slow
def test_activations_shrink_with_the_sequence_axis() -> None:
    def count_bytes(*axes: Any) -> int:
        return build(plain_scheme(*axes), tokens=512).certify().temporary_bytes

    assert count_bytes(("lane", 4, Sequence())) < 0.3 * count_bytes()


@pytest.mark.slow
def test_a_rule_names_the_experts() -> None:
    rules = (Shard("up", ("expert", "_", "_")),)
    scheme = dataclasses.replace(make_scheme("expert+sequence"), shards=rules)
    program = build(scheme, functools.partial(Mixture, dim=None))
    cuts = {tensor.path: tensor.cuts for tensor in program.plan.tensors if tensor.cuts}
    assert cuts == {"up": (("expert_axis",), (), ())}
    assert "`method` has no effect" in program.explain()
    assert "imbalance" not in program.explain()


@pytest.mark.parametrize(
    ("strategy", "dim", "words"),
    [
        (Expert(experts=4), None, 'is named `expert`; add rules to .*shard "up"'),
        (Expert(), "expert", r"write `expert\(experts = 4\)`"),
        (Expert(experts=4, top_k=1), "expert", "remove `top_k`"),
        (Sequence("all_to_all"), None, "remove `method`"),
    ],
)
def test_what_would_have_no_effect_is_refused(strategy, dim, words: str) -> None:
    with pytest.raises(SchemeError, match=words):
        build(plain_scheme(("chip", 2, strategy)), functools.partial(Mixture, dim=dim))


@pytest.mark.slow
def test_tokens_must_divide() -> None:
    with pytest.raises(ValueError, match="cannot split 7 tokens into 2"):
        build(make_scheme("sequence"), tokens=7)


@pytest.mark.slow
@pytest.mark.filterwarnings("error:.*computed separately")
def test_a_loss_pools_the_examples_of_an_expert_axis() -> None:
    assert_close(train("expert", balanced)[:2], train("", balanced)[:2])


@pytest.mark.slow
def test_blocks_are_recomputed_in_a_loop() -> None:
    model = functools.partial(Stacked, blocks=16)
    deep = functools.partial(train, model=model, remat="block", clip=0.01)
    assert_close(deep("zero3+sequence"), deep(""))


def make_dropping(rngs: nnx.Rngs) -> nnx.Module:
    return nnx.Sequential(nnx.Linear(6, 3, rngs=rngs), nnx.Dropout(0.5, rngs=rngs))


def logs_a_mean(model: Any, batch: Any) -> Any:
    return squares(model, batch), {"x": diamond.Mean(batch["x"].sum(), batch["x"].size)}


def make_plain(rngs: nnx.Rngs) -> nnx.Module:
    sizes = (tiny_batch(0)[name].shape[-1] for name in "xy")
    return nnx.Linear(*sizes, rngs=rngs)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("layout", "model", "loss"),
    [
        ("local+zero1+sequence", make_dropping, squares),
        ("copies+sequence", make_plain, logs_a_mean),
    ],
    ids=["dropout", "a logged mean"],
)
def test_islands_equal_the_mesh(layout: str, model: Any, loss: Any) -> None:
    scheme = make_scheme(layout, precision="fp32")
    with jax.enable_x64(False):  # as in the threads of the islands
        program = diamond.compile(scheme, model, loss, batch=tiny_batch(0))
        state = program.init(jax.random.key(0))
        for step in range(STEPS):
            state, _ = program.step(state, tiny_batch(step))
        found, _ = train_islands(scheme, program.task, program)
        is_close = functools.partial(np.testing.assert_allclose, atol=1e-6)
        jax.tree.map(is_close, found, program.params(state))


@pytest.mark.slow
def test_islands_cannot_share_the_weight_of_a_loss() -> None:
    program = build(make_scheme("copies+tensor"))
    parts = program.scheme, program.task, program.plan, program.executables.batch_shapes
    with pytest.raises(ValueError, match="between the processes of `copies_axis`"):
        Island(*parts, jax.devices()[:2])
