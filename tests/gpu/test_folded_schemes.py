"""Drawn schemes, folded onto JAX's first device, against the reference engine on a CPU.

One GPU thus tests the arithmetic of every rule, codec and strategy, but no collective.
"""

from functools import partial

import jax
import numpy as np
import pytest

from diamond.compiler.program.build import build_program
from diamond.dsl.emit import emit_scheme
from diamond.runtime.core.reference import ReferenceEngine
from tests.compiler.test_drawn_features import build
from tests.helpers import products
from tests.helpers.comparison import is_unrounded
from tests.helpers.islands import fp64 as fp64
from tests.helpers.schemes import (
    FEATURES,
    catalogue,
    draw_with,
    examples_of,
    task_of,
    tiny_batch,
    wide_task_of,
)

MAX_STEPS = 20
# In fp32, a codec may round a difference in the last bit up to one of its steps.
UNROUNDED = {each.name: each for each in catalogue() if is_unrounded(each)}


def follow_reference(hold, scheme, task, batch_at):
    print(emit_scheme(scheme))
    shapes = {k: jax.ShapeDtypeStruct(x.shape, x.dtype) for k, x in batch_at(0).items()}
    program = build_program(scheme, task, shapes, jax.devices()[:1])
    steps = range(min(scheme.train.steps, MAX_STEPS))
    # On the CPU, the reference cannot share a fault with the GPU's kernels.
    with jax.default_device(jax.devices("cpu")[-1]):
        engine = ReferenceEngine(scheme, task)
        truth, expected_losses = engine.init(jax.random.key(0)), []
        for step in steps:
            truth, metrics = engine.step(truth, batch_at(step))
            expected_losses.append(np.ravel(metrics["loss"]))
        members = range(engine.num_members)
        expected = [engine.member_params(truth, member) for member in members]
    state, losses = program.init(jax.random.key(0)), []
    for step in steps:
        state, metrics = program.step(state, batch_at(step))
        losses.append(np.asarray(metrics["loss"]).reshape(len(members), -1).mean(1))
    found = [program.member_params(state, member) for member in members]
    row = f"scheme in {scheme.train.precision}"
    hold(row, np.array(losses), np.array(expected_losses))
    hold(row, jax.tree.leaves(found), jax.tree.leaves(expected))


def follow_exchanges(hold, scheme):
    task = (wide_task_of if products.has_onebit(scheme) else task_of)(scheme)
    batch_at = partial(tiny_batch, examples=examples_of(scheme))
    follow_reference(hold, scheme, task, batch_at)


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
@pytest.mark.sweep(count=100, fixed=range(16))
def test_drawn_exchanges(hold, seed):
    follow_exchanges(hold, *products.drawn(1, "fp64", seed))


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
@pytest.mark.sweep(count=2)
@pytest.mark.parametrize("feature", FEATURES)
def test_drawn_features(hold, feature, seed, tmp_path):
    program, batch_at = build(draw_with(feature, seed), tmp_path)
    follow_reference(hold, program.scheme, program.task, batch_at)


@pytest.mark.fast_cases("sync")
@pytest.mark.parametrize("name", UNROUNDED)
def test_products_in_fp32_keep_all_their_bits(hold, name):
    follow_exchanges(hold, UNROUNDED[name])
