"""Trains a compiled program beside the reference engine, and compares them in fp64."""

import jax
import numpy as np

from diamond.compiler.step.varied_state import replace_numbers
from diamond.runtime.core.reference import ReferenceEngine
from tests.helpers.odd_meshes import assert_close


def train_in_lockstep(scheme, program, batch_at):
    """Certifies a program, and compares each step's losses and the last parameters.

    Returns:
        The reference engine, the program's state and the engine's.
    """
    program.certify()
    engine = ReferenceEngine(scheme, program.task)
    state, truth = program.init(jax.random.key(0)), engine.init(jax.random.key(0))
    if scheme.vary:
        state, truth = _spread_numbers(scheme, state, truth)
    for step in range(scheme.train.steps):
        if scheme.vary and step and not step % scheme.parallelism[0].strategy.every:
            source = step % 2
            state = program.copy_member(state, source, [1 - source])
            truth = engine.copy_member(truth, source, [1 - source])
        state, metrics = program.step(state, batch_at(step))
        truth, expected = engine.step(truth, batch_at(step))
        losses = np.asarray(metrics["loss"]).reshape(engine.num_members, -1).mean(1)
        np.testing.assert_allclose(
            losses, np.ravel(expected["loss"]), 1e-9, err_msg=f"step {step}"
        )
    for member in range(engine.num_members):
        assert_close(
            program.member_params(state, member), engine.member_params(truth, member)
        )
    return engine, state, truth


def _spread_numbers(scheme, state, truth):
    """Gives each member of a population another number, in both engines."""
    [domain], size = scheme.vary, scheme.mesh[0].size
    numbers = [0.005 * (1 + member) for member in range(size)]
    each = np.repeat(numbers, len(truth.optimizer) // size)
    optimizers = (
        replace_numbers(optimizer, {domain.path: number})
        for optimizer, number in zip(truth.optimizer, each, strict=True)
    )
    mine = replace_numbers(state.optimizer, {domain.path: numbers})
    return state._replace(optimizer=mine), truth._replace(optimizer=tuple(optimizers))
