"""An own model's blocks get `remat`, the loop and `offload`, and train as written."""

import collections
import dataclasses
import warnings
from functools import partial
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from diamond.compiler.backend.compat import iter_equations
from diamond.compiler.parallelism.layers import block_loop
from diamond.dsl.vocabulary import Lora, Pipeline, Zero
from diamond.runtime.core.tasks.task import make_task
from tests.helpers import own_blocks as own
from tests.helpers.own_blocks import Block, Deep
from tests.helpers.shards import MODEL, cut_scheme, tokens_at

SHARDS = ("host", 2, Zero(3))


@pytest.fixture(autouse=True)
def _loop_over_few_blocks(monkeypatch):
    monkeypatch.setattr(block_loop, "MIN_LOOPED_BLOCKS", 3)
    monkeypatch.setattr(block_loop, "MAX_STACKED_VALUES", 16)
    jax.config.update("jax_enable_x64", True)


def scheme_of(parts, *axes, **settings):
    model = None if "model" in parts else dataclasses.replace(MODEL, layers=3)
    return cut_scheme(*axes, model=model, optimizer=own.SGD, **settings)


def count(program, primitive):
    jaxpr = program.executables.trace_step(frozenset()).jaxpr.jaxpr
    return sum(e.primitive.name == primitive for e in iter_equations(jaxpr))


def assert_trains_as_written(program, parts, monkeypatch, **settings):
    ours = own.train_briefly(program)
    program.certify()
    monkeypatch.setattr(block_loop, "MIN_LOOPED_BLOCKS", 99)
    written = own.compile_own(scheme_of(parts, **settings), **parts)
    own.assert_close(ours, own.train_briefly(written))
    return written


def nested(model, batch):
    def score(scale):
        return jnp.mean(jnp.sin(model(batch["x"], scale)))

    return sum(jax.value_and_grad(score)(1.0))


def nested_in_a_copy(model, batch):
    def score(scale):
        copy = nnx.clone(model)
        copy.embed.set_value(model.embed[...] * scale)
        return jnp.mean(copy(batch["x"]) ** 2)

    return sum(jax.value_and_grad(score)(1.0))


def halved(model, batch):
    model.blocks[1].norm.scale[...] *= 0.5
    return own.plain(model, batch)


class Backwards(Deep):
    def run(self, x, mask):
        for block in list(self.blocks)[::-1]:
            x = block(x=x, mask=mask)
        return x


class Gained(Deep):
    def run(self, x, mask):
        gain = self.unused.scale[...]
        for block in self.blocks:
            x = block(x, mask, gain=gain)
        return x


class Recurrent(Deep):
    def run(self, x, mask):
        return super().run(super().run(x, mask), mask)


class Scaled(Block):
    def __call__(self, x, *args, **kwargs):
        return self.factor * super().__call__(x, *args, **kwargs)


def with_constants(rngs):
    model = Deep(rngs, block=Scaled)
    for index, block in enumerate(model.blocks):
        block.factor = np.full(8, 1 + index / 4)
    return model


PEAK = {"peak": lambda outputs, batch: float(np.max(outputs))}
APART = {
    "plain": {"model": Deep},
    "tied": {"model": partial(Deep, tied=True), "loss": own.shifted, "metrics": PEAK},
    "dropout": {"model": partial(Deep, dropout=0.3), "loss": own.twice},
    "built-in": {"loss": own.shifted},
    "backwards": {"model": Backwards},
}
# These loop, and `offload` refuses them with these words.
ENTANGLED = {
    "statistics": ({"model": partial(Deep, norm=nnx.BatchNorm)}, "batch statistics"),
    "gained": ({"model": Gained}, "values of `unused`"),
    "recurrent": ({"model": Recurrent}, "enters them again"),
    "decayed": ({"model": Deep, "loss": own.decayed}, "outside its block"),
    "halved": ({"model": Deep, "loss": halved}, "outside its block"),
    "nested": ({"model": Deep, "loss": nested}, "different functions"),
    "built-in, nested": ({"loss": nested_in_a_copy}, "transformation"),
}
CASES = APART | {name: parts for name, (parts, _) in ENTANGLED.items()}


@pytest.mark.fast_cases("plain")
@pytest.mark.parametrize("name", CASES)
def test_the_blocks_loop(name, monkeypatch):
    program = own.compile_own(scheme_of(CASES[name]), **CASES[name])
    # The derivative of a model within its loss is no chain of blocks.
    assert bool(count(program, "scan")) == (name != "nested")
    assert not count(
        assert_trains_as_written(program, CASES[name], monkeypatch), "scan"
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_shards_loop_only_if_nothing_else_reads_them(name, monkeypatch):
    parts = CASES[name]
    program = own.compile_own(scheme_of(parts, SHARDS, remat="block"), **parts)
    assert bool(count(program, "scan")) == (name in list(CASES)[:8])
    assert_trains_as_written(program, parts, monkeypatch)


@pytest.mark.slow
def test_own_blocks_keep_their_products(monkeypatch):
    parts = next(iter(CASES.values()))
    block, products = (
        own.compile_own(scheme_of(parts, SHARDS, remat=remat), **parts)
        for remat in ("block", "products")
    )
    assert count(products, "dot_general") < count(block, "dot_general")
    assert_trains_as_written(products, parts, monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize("axes", [(), (SHARDS,)], ids=["alone", "zero"])
@pytest.mark.parametrize("name", APART)
def test_offloaded_blocks(name, axes, monkeypatch):
    parts = APART[name]
    scheme = scheme_of(parts, *axes, offload="parameters", accumulate=1 + len(axes))
    assert_trains_as_written(own.compile_own(scheme, **parts), parts, monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize("offload", ["none", "parameters"])
def test_adapted_blocks(offload, monkeypatch):
    parts = {"model": Deep}
    scheme = scheme_of(parts, SHARDS, adapt=Lora(2), offload=offload)
    program = own.compile_own(scheme, **parts)
    assert_trains_as_written(program, parts, monkeypatch, adapt=Lora(2))


@pytest.mark.fast_cases("decayed")
@pytest.mark.parametrize("name", ENTANGLED)
def test_offload_refuses_what_it_would_get_wrong(name):
    parts, words = ENTANGLED[name]
    with pytest.raises(ValueError, match=f"{words}.*`offload = optimizer`"):
        own.compile_own(scheme_of(parts, offload="parameters"), **parts)


class Summing(Deep):
    def run(self, x, mask):
        return sum([x := block(x, mask) for block in self.blocks])


class Fading(Deep):
    def run(self, x, mask):
        for index, block in enumerate(self.blocks):
            x = block(x, mask, gain=0.5**index)
        return x


class Noisy(Block):
    def __init__(self, rngs):
        super().__init__(rngs)
        self.rngs = rngs

    def __call__(self, x, *args, **kwargs):
        noise = jax.random.normal(self.rngs.noise(), x.shape)
        return super().__call__(x + 0.1 * noise, *args, **kwargs)


class Noting(Block):
    def __init__(self, rngs):
        super().__init__(rngs)
        self.size = nnx.Variable(jnp.zeros(()))

    def __call__(self, x, *args):
        self.size[...] = jnp.mean(x**2).astype(self.size.dtype)
        return super().__call__(x, *args)


class Reading(Deep):
    def run(self, x, mask):
        total = 0
        for block in self.blocks:
            x = block(x, mask)
            total += block.size[...]
        return x + total


def with_indices(rngs):
    model = Deep(
        rngs,
    )
    for index, block in enumerate(model.blocks):
        block.index = index
    return model


class Asking(Block):
    def __call__(self, x, ask):
        return super().__call__(x, gain=ask(x))


class Counting(Deep):
    def run(self, x, mask):
        context = SimpleNamespace(ask=lambda x: 0.5**context.index)
        for context.index, block in enumerate(self.blocks):
            x = block(x, context.ask)
        return x


class Drawing(Deep):
    def run(self, x, mask):
        gains = iter(jnp.linspace(0.2, 1, 9))
        context = SimpleNamespace(ask=lambda x: next(gains))
        for block in self.blocks:
            x = block(x, context.ask)
        return x


class Clamping(Block):
    def __call__(self, x, *args, **kwargs):
        self.norm.scale[...] *= 0.5
        return super().__call__(x, *args, **kwargs)


class JittedClamping(Clamping):
    __call__ = nnx.jit(Clamping.__call__)


IRREGULAR = {
    "counting": partial(Counting, block=Asking),
    "drawing": partial(Drawing, block=Asking),
    "constants": with_constants,
    "summing": Summing,
    "fading": Fading,
    "noisy": partial(Deep, block=Noisy),
    "noting": partial(Reading, block=Noting),
    "indices": with_indices,
    "clamping": partial(Deep, block=Clamping),
    "jitted clamping": partial(Deep, block=JittedClamping),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", IRREGULAR)
def test_irregular_blocks_are_rematerialized(name, monkeypatch):
    parts = {"model": IRREGULAR[name]}
    program = own.compile_own(scheme_of(parts, remat="block"), **parts)
    assert_trains_as_written(program, parts, monkeypatch)
    assert count(program, "tanh") == (2 if count(program, "scan") else 6)


class Renamed(nnx.Module):
    def __init__(self, rngs, name):
        self.embed, self.name = nnx.Embed(16, 8, rngs=rngs), name
        setattr(self, name, nnx.List([Block(rngs, dropout=0.2) for _ in range(4)]))

    def __call__(self, x):
        x = self.embed(x)
        for block in getattr(self, self.name):
            x = block(x)
        return jnp.tile(x, 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("axes", "settings"),
    [
        ((), {}),
        ((SHARDS,), {"remat": "block"}),
        ((), {"offload": "parameters"}),
        ((("stage", 2, Pipeline(microbatches=2)),), {}),
    ],
    ids=["loop", "zero", "offload", "pipeline"],
)
def test_the_name_of_the_list_changes_nothing(axes, settings):
    def describe(name):
        parts = {"model": partial(Renamed, name=name)}
        program = own.compile_own(scheme_of(parts, *axes, **settings), **parts)
        state, losses = program.init(jax.random.key(0)), []
        for step in range(2):
            state, metrics = program.step(state, tokens_at(step))
            losses.append(float(np.mean(metrics["loss"])))
        return losses, program.task.block_use._replace(path="")

    (losses, use), (other_losses, other_use) = describe("blocks"), describe("layers")
    assert use == other_use and losses == pytest.approx(other_losses, rel=1e-12)


class Heavy(nnx.Module):
    """Has numbered layers at both ends that outweigh its blocks."""

    def __init__(self, rngs, widths=(8, 8, 8)):
        linear = partial(nnx.Linear, rngs=rngs)
        self.tables = nnx.List([nnx.Embed(999, 8, rngs=rngs) for _ in range(2)])
        self.stack = nnx.List(
            [nnx.Sequential(linear(8, n), jnp.tanh, linear(n, 8)) for n in widths]
        )
        top = linear(8, 99), linear(99, 99), linear(99, 99), linear(99, 16)
        self.top = nnx.Sequential(*top)

    def __call__(self, x):
        x = self.tables[0](x) + self.tables[1](x)
        for block in self.stack:
            x = x + block(x)
        return self.top(x)


@pytest.mark.slow
@pytest.mark.parametrize("widths", [(8, 8, 8), (4, 8, 12)])
def test_large_ends_are_not_taken_for_the_blocks(widths):
    model, shapes = partial(Heavy, widths=widths), jax.eval_shape(dict, tokens_at(0))
    task = make_task(scheme_of({"model"}), model=model, shapes=shapes, cuts_blocks=True)
    assert (task.block_use.path, task.block_use.number) == ("stack", 3)
    assert bool(task.block_use.obstacle) == (len({*widths}) > 1)


class Appending(Block):
    def __call__(self, x, terms):
        terms.append(jnp.mean(x**2))
        return super().__call__(x)


class Collecting(Deep):
    kind = list

    def run(self, x, mask):
        terms = self.kind()
        for block in self.blocks:
            x = block(x, terms)
        return x + sum(terms)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [list, collections.deque])  # JAX looks into a list.
def test_what_blocks_append_is_never_lost(kind, monkeypatch):
    monkeypatch.setattr(Collecting, "kind", kind)
    parts = {"model": partial(Collecting, block=Appending)}
    with pytest.raises(ValueError, match="offload"):
        own.compile_own(scheme_of(parts, offload="parameters"), **parts)
    program = own.compile_own(scheme_of(parts, remat="block"), **parts)
    assert_trains_as_written(program, parts, monkeypatch)


class Jitted(Block):
    __call__ = nnx.jit(Block.__call__)


@pytest.mark.slow
@pytest.mark.parametrize("least", [3, 99])
def test_a_block_may_have_its_own_transformation(least, monkeypatch):
    monkeypatch.setattr(block_loop, "MIN_LOOPED_BLOCKS", least)
    parts = {"model": partial(Deep, block=Jitted, dropout=0.2)}
    with warnings.catch_warnings(action="ignore"):
        program = own.compile_own(scheme_of(parts, remat="block"), **parts)
    assert_trains_as_written(program, parts, monkeypatch)


def test_a_jitted_loss_keeps_nothing_of_the_probe():
    losses = nnx.jit(own.plain), own.plain
    tasks = [own.make_own_task(scheme_of({}), loss=loss) for loss in losses]
    params = tasks[0].init(jax.random.key(0))
    own.assert_close(*(jax.jit(task.loss)(params, tokens_at(0)) for task in tasks))


class Staged(nnx.Module):
    def __init__(self, rngs):
        self.embed, self.head = (
            nnx.Embed(16, 8, rngs=rngs),
            nnx.Linear(8, 16, rngs=rngs),
        )
        self.blocks = nnx.List([Block(rngs, dropout=0.2) for _ in range(2)])

    def __call__(self, x):
        return self.head(self.blocks[1](self.blocks[0](self.embed(x))))


@pytest.mark.slow
def test_a_stage_rematerializes_its_blocks(monkeypatch):
    parts, stages = {"model": Staged}, ("stage", 2, Pipeline(microbatches=2))
    saving, program = (
        own.compile_own(scheme_of(parts, stages, remat=remat), **parts)
        for remat in ("none", "block")
    )
    assert count(program, "tanh") > count(saving, "tanh")
    assert_trains_as_written(program, parts, monkeypatch)


class Bypassing(Deep):
    def run(self, x, mask):
        return self.blocks[0].norm(x)


@pytest.mark.parametrize("model", [Bypassing, lambda r: nnx.Embed(16, 16, rngs=r)])
def test_remat_without_effect_is_refused(model):
    with pytest.raises(ValueError, match=r"`remat` finds no.*nnx\.List"):
        own.make_own_task(scheme_of({"model"}, remat="block"), model=model)


def test_users_get_their_own_classes_back():
    task = own.make_own_task(scheme_of({"model"}, remat="block"), model=Deep)
    params = jax.tree.map(lambda x: np.zeros(x.shape), task.abstract_params())
    assert type(task.module(params).blocks[0]) is Block


def test_an_embedding_is_not_rounded_under_fp64():
    task = own.make_own_task(scheme_of({"model"}), model=Staged)
    rows = jax.eval_shape(
        lambda params: task.module(params).embed(tokens_at(0)["x"]),
        task.abstract_params(),
    )
    assert rows.dtype == np.float64


@pytest.mark.slow
def test_offload_takes_a_forward(monkeypatch):
    def forward(model, batch):
        x = model.embed(batch["x"])
        for index, block in enumerate(model.blocks):
            x = block(x, gain=0.5**index)
        return x

    metrics = {"size": lambda outputs, batch: outputs.std()}
    parts = {"model": Deep, "loss": own.plain, "metrics": metrics, "forward": forward}
    scheme = scheme_of(parts, offload="parameters")
    assert_trains_as_written(own.compile_own(scheme, **parts), parts, monkeypatch)
