"""The FLOPs of a loop are those of all its iterations."""

import jax
import jax.numpy as jnp
import pytest

from diamond.compiler.plan import MeshAxis, Plan
from diamond.compiler.program.estimation.estimates import add_flops
from diamond.compiler.program.explanation.explain import explain
from diamond.dsl.vocabulary import Sequence
from tests.helpers.shards import cut_program, cut_scheme


@pytest.mark.fast_cases("2")
@pytest.mark.parametrize("unroll", [1, 2, True])
def test_nested_loops_count_like_their_repeated_bodies(unroll: int) -> None:
    def repeat(step, x, length):
        body = lambda x, _: (step(x), None)  # noqa: E731
        return jax.lax.scan(body, x, length=length, unroll=unroll)[0]

    def loss(w, batch):
        return repeat(lambda x: repeat(lambda x: x @ batch["x"], x, 3), w, 5).sum()

    program = cut_program(cut_scheme(precision="fp32"))
    task = program.task._replace(init=lambda key: jnp.ones((64, 64)), loss=loss)
    shapes = {"x": jax.ShapeDtypeStruct((64, 64), jnp.float32)}
    # Each of the 15 products has one more in the backward pass.
    expected = 2 * 15 * 2 * 64**3
    assert add_flops(program.plan, task, shapes).flops == pytest.approx(expected, 0.01)


def test_the_total_has_every_shard_of_the_tokens() -> None:
    axes = (MeshAxis("lane", 4, strategy=Sequence()),)
    plan = Plan("a", steps=1, batch=1, precision="fp32", axes=axes, flops=2e9)
    rows = [" ".join(line.split()) for line in explain(plan).splitlines()]
    assert rows[-2:] == ["a device's step 2 GFLOP", "all devices' step 8 GFLOP"]
