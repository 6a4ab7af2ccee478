"""Islands take the same steps whether or not JAX inlines the calls inside a step."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from jax.sharding import Mesh, PartitionSpec

import diamond
from diamond.compiler.actors.axis_analysis import inline_calls
from diamond.compiler.actors.split_jaxpr import SplitJaxpr
from diamond.compiler.kernels import compiling
from diamond.compiler.step import replica_gradient
from diamond.dsl.vocabulary import Local, NoCompression
from tests.compiler.actors.test_island import STEPS, train_islands
from tests.compiler.programs import scheme_over
from tests.helpers.schemes import tiny_batch

AXES = [("site", 2)]


def split(function, x):
    traced = inline_calls(jax.make_jaxpr(function, axis_env=AXES)(x), AXES)
    return SplitJaxpr(
        traced.jaxpr,
        traced.consts,
        in_specs=[PartitionSpec()],
        out_specs=PartitionSpec(),
        mesh=Mesh(jax.devices()[:1], ("site",)),
        num_donated=0,
    )


@pytest.mark.slow
def test_dropout_in_a_gradient_that_stays_a_call_trains_as_on_the_mesh(monkeypatch):
    # What jax 0.12.1 makes of `inline=True`. Dropout reads the rank inside that call.
    keep_call = functools.cache(lambda model: jax.jit(model._value_and_grad))
    monkeypatch.setattr(replica_gradient, "_jit_gradient", keep_call)
    scheme = scheme_over((2, Local(every=2), NoCompression()))

    def make_model(rngs):
        return nnx.Sequential(nnx.Linear(6, 3, rngs=rngs), nnx.Dropout(0.5, rngs=rngs))

    def loss(model, batch):
        return jnp.mean(jnp.square(model(batch["x"]) - batch["y"]))

    program = diamond.compile(scheme, make_model, loss, batch=tiny_batch(0))
    state = program.init(jax.random.key(0))
    for step in range(STEPS):
        state, _ = program.step(state, tiny_batch(step))
    expected = jax.tree.map(np.asarray, program.params(state))
    params, _ = train_islands(scheme, program.task, program)
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, atol=2e-7), params, expected
    )


def test_collectives_in_calls_inside_calls_reach_the_host():
    offset = np.array([10.0, 20.0], np.float32)

    @jax.jit
    def add_up(x):
        return jax.lax.psum(x + offset, "site")

    @jax.jit
    def twice(x):
        return add_up(add_up(x) * jax.lax.axis_index("site"))

    sent = []

    def add_ones(is_last, contributions):
        sent.append((is_last, [each.operand.tolist() for each in contributions]))
        return [each.operand + 1 for each in contributions]

    x = jnp.array([1.0, 2.0])
    assert split(twice, x)(x, 3, add_ones).tolist() == [47.0, 90.0]
    assert sent == [(False, [[11.0, 22.0]]), (True, [[46.0, 89.0]])]


def test_a_collective_in_a_loop_is_refused_by_the_name_of_the_loop():
    @jax.jit
    def loop(x):
        return jax.lax.scan(lambda x, _: (jax.lax.psum(x, "site"), None), x, length=2)[
            0
        ]

    with pytest.raises(ValueError, match="unsupported inside `scan`"):
        split(loop, jnp.ones(2))


def test_an_island_s_convolutions_are_lowered_as_those_of_a_mesh(monkeypatch):
    seen, convolve = [], compiling.convolve

    def note_and_convolve(*arguments, **options):
        seen.append(arguments)
        return convolve(*arguments, **options)

    monkeypatch.setattr(compiling, "convolve", note_and_convolve)
    x = np.array([0, 1, 0], np.float32)
    run = split(lambda x: jnp.convolve(x, x, "same"), x)
    for scale in (1, 3):
        np.testing.assert_array_equal(run([scale * x], 0, None), scale**2 * x)
    # The second call compiled nothing.
    assert len(seen) == 1
