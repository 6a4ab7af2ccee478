"""Trains Diamond's stages on one device, with the codec of a pipeline between them.

The stages, the optimizer and the codec are those that hosts run. Here a whole batch
passes at once, so no stage idles as in a pipeline on virtual devices. Each microbatch
is still a message of its own.
"""

import functools
import itertools
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import optax

from benchmarks.thin_links.frontier.contenders import AVERAGE_DECAY
from benchmarks.thin_links.frontier.contest import Contest
from benchmarks.thin_links.stage_contest.trials import (
    BITS,
    COUNTED_MICROBATCHES,
    NUM_STAGES,
)
from diamond.compiler.actors.stages.cut import StageFunction, StagePart
from diamond.compiler.kernels.compiling import compile_traced
from diamond.compiler.parallelism.bottleneck import pad_channels
from diamond.compiler.parallelism.stages.messages import decode_message, encode_message
from diamond.compiler.step.task import Batch, Params
from diamond.dsl.vocabulary import Rotated

CODEC = Rotated(bits=BITS)
Gradient = Callable[[Params, Batch], Params]


def _send(z: jax.Array, *, is_gradient: bool) -> jax.Array:
    """Returns what arrives of a batch's narrow values, or of their gradients."""

    def send_one(part: jax.Array) -> jax.Array:
        message = encode_message(CODEC, part, is_gradient=is_gradient)
        return decode_message(CODEC, message, part, is_gradient=is_gradient)

    parts = z.reshape(COUNTED_MICROBATCHES, -1, *z.shape[1:])
    return jax.lax.map(send_one, parts).reshape(z.shape)


@jax.custom_vjp
def _cross(z: jax.Array) -> jax.Array:
    return _send(z, is_gradient=False)


_cross.defvjp(lambda z: (_cross(z), None), lambda _, g: (_send(g, is_gradient=True),))


def make_gradient(contest: Contest) -> Gradient:
    """Returns the pipeline's gradient, which serves every seed and every optimizer."""
    task, boundary = contest.task, contest.model.boundary
    run_stage = StageFunction(
        task.loss, task.abstract_params(), contest.scheme, task.block_use.path
    )

    def compute_loss(params: Params, batch: Batch) -> jax.Array:
        x = None
        for stage in range(NUM_STAGES):
            if x is not None:
                [padded] = x
                arrived = _cross(padded[..., : boundary.width])
                x = [pad_channels(arrived, padded.shape[-1])]
            blocks = range(stage * boundary.every, (stage + 1) * boundary.every)
            part = StagePart(blocks, stage == 0, stage == NUM_STAGES - 1)
            x = run_stage(part, params, x, batch)
        return x

    # Diamond's own rules of lowering make a faster program than `jax.jit` alone.
    mesh = jax.sharding.Mesh(jax.devices()[:1], "device")
    traced = jax.jit(jax.grad(compute_loss)).trace(
        task.abstract_params(), contest.data.batch_at(0)
    )
    return compile_traced(traced, mesh, has_all_replicas=True)


def train_in_one_process(contest: Contest, gradient: Gradient) -> Iterator[Params]:
    """Yields the moving average after each step. It is valid until the next one."""
    optimizer = contest.task.optimizer

    @functools.partial(jax.jit, donate_argnums=(0, 1, 2))
    def update(
        params: Params, moments: Any, average: Params, gradients: Params, decay: float
    ) -> tuple[Params, Any, Params]:
        updates, moments = optimizer.update(gradients, moments, params)
        params = optax.apply_updates(params, updates)
        return params, moments, optax.incremental_update(params, average, 1 - decay)

    initial = contest.initial()
    params, average = jax.tree.map(jnp.array, (initial, initial))
    moments = jax.jit(optimizer.init)(params)
    for step in itertools.count():
        gradients = gradient(params, contest.data.batch_at(step))
        decay = min(AVERAGE_DECAY, (2 + step) / (11 + step))  # As in Diamond's `ema`.
        params, moments, average = update(params, moments, average, gradients, decay)
        yield jax.block_until_ready(average)
