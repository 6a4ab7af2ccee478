"""The gradient of a differentially private step (DP-SGD).

    g = sum_i w_i g_i min(1, C / |g_i|) + s C z,      z standard normal

Here g_i is the gradient of example i, and C the bound on its norm. A device computes g
before it communicates anything. Beside the examples, its batch brings the weights w_i,
which are 0 for padding, the noise scale s, and the secret key of z.
`runtime/extensions/privacy/` chooses all three, so the step knows nothing of the
privacy budget or of how examples are sampled. If the run protects persons, an example
is a fixed number of consecutive rows, which all belong to one person, and g_i is the
mean of their gradients.

Nothing else that depends on the examples leaves the step, so the loss that it reports
is always 0.

Cost: the strategy `zero` (ZeRO) shards the training state over devices, and at stage 3
the parameters too. A private step sums the devices' gradients once, whichever stage is
chosen. At stage 3, it gathers all parameters at once, not layer by layer, and so needs
memory for the whole model on each device.

References: M. Abadi et al., Deep Learning with Differential Privacy, arXiv 1607.00133,
2016.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.backend.compat import dce_jaxpr
from diamond.compiler.exchange.contract import Leaves
from diamond.compiler.parallelism.layers.block_loop import LoopSettings, configure_loop
from diamond.compiler.plan import Plan
from diamond.compiler.step.accumulation import GradientResult
from diamond.compiler.step.model_variables import Variables, get_variables_init
from diamond.compiler.step.privacy.example_gradients import sum_clipped_gradients
from diamond.compiler.step.privacy.secret_noise import KEY_WORDS, sample_normal
from diamond.compiler.step.replica_gradient import ShardedModel
from diamond.compiler.step.task import (
    EXAMPLE_INDICES,
    KEYS,
    NOISE_SCALES,
    WEIGHTS,
    Batch,
    BatchShapes,
    Mean,
    Params,
    Task,
    make_zeros,
    resize_batch,
    split_aux,
    trace_init,
)


def make_secret_shapes(plan: Plan, examples: BatchShapes) -> dict[str, Any]:
    """Returns the shapes that a private step takes beside those of its `examples`."""
    if plan.example_clip is None:
        return {}
    rows = next(iter(examples.values())).shape[0]
    return {
        WEIGHTS: jax.ShapeDtypeStruct((rows,), np.float32),
        NOISE_SCALES: jax.ShapeDtypeStruct((rows,), np.float32),
        KEYS: jax.ShapeDtypeStruct((rows, KEY_WORDS), np.uint32),
        # Dropout is normally seeded by an example's position in the batch. In a private
        # step, that position depends on which other examples were drawn, so one example
        # would affect the gradients of others. The batch therefore brings a secret
        # random number for each example, which takes the position's place.
        EXAMPLE_INDICES: jax.ShapeDtypeStruct((rows,), np.uint32),
    }


def _make_example_loss(task: Task) -> Callable[[Params, Variables, Batch], Any]:
    """Returns `(params, variables, one example) -> (loss, variables)`."""

    def loss(params: Params, variables: Variables, batch: Batch) -> Any:
        if task.variables is None:
            examples = {name: x for name, x in batch.items() if name != EXAMPLE_INDICES}
            value = task.training_loss(params, examples)
        else:
            value, variables = task.variables.loss(())(params, variables, batch)
        # A loss may return a `Mean`, which is a sum and its divisor, such as a count of
        # tokens. Only the sum is used, since the divisor would be a statistic of the
        # examples that no noise covers. The number of an example's rows is fixed, so it
        # may divide the sum.
        value, _ = split_aux(value)
        num_rows = len(batch[EXAMPLE_INDICES])
        return value.sum / num_rows if isinstance(value, Mean) else value, variables

    return loss


def check_private_task(task: Task, shapes: BatchShapes) -> None:
    """Raises `ValueError` unless a task can be trained one example at a time."""
    if task.gathers_batch or task.is_joint:
        raise ValueError(
            "`privacy` bounds what each example adds alone, but this loss compares the "
            "examples of a batch: use a loss that is a mean over examples"
        )
    example = dict(resize_batch(shapes, next(iter(shapes.values())).shape[0], 1))
    example[EXAMPLE_INDICES] = jax.ShapeDtypeStruct((1,), np.uint32)
    params = task.abstract_params()
    variables = trace_init(get_variables_init(task))
    jaxpr = jax.make_jaxpr(_make_example_loss(task))(params, variables, example).jaxpr
    loss_type: Any = jaxpr.outvars[0].aval
    if loss_type.shape:
        raise ValueError(
            "under `privacy`, a loss cannot add up several `diamond.Mean`, whose "
            "divisors would tell of the batch: divide each sum by a constant"
        )
    _, is_used = dce_jaxpr(jaxpr, [False] + [True] * (len(jaxpr.outvars) - 1))
    if any(is_used[-len(example) :]):
        raise ValueError(
            "the model keeps statistics of its examples, as batch normalization does, "
            "and no noise of `privacy` covers them: use group or layer normalization, "
            "or keep the statistics fixed"
        )


@dataclass
class PrivateModel(ShardedModel):
    """A replica whose devices clip each example's gradient to `max_norm`.

    An example consists of `unit_rows` consecutive rows of the batch.
    """

    max_norm: float = 1.0
    unit_rows: int = 1
    __hash__ = ShardedModel.__hash__

    def _value_and_grad(
        self, params: Params, variables: Variables, batch: Batch
    ) -> GradientResult:
        examples, params = dict(batch), self.to_full(params)
        weights, scales, keys = map(examples.pop, (WEIGHTS, NOISE_SCALES, KEYS))
        leaves, treedef = jax.tree.flatten(params)
        trained = [i for i, tensor in enumerate(self.tensors) if tensor.needs_gradient]
        example_loss = _make_example_loss(self.task)

        def with_trained(values: Leaves, others: Leaves) -> Params:
            by_index = dict(enumerate(others)) | dict(zip(trained, values, strict=True))
            return jax.tree.unflatten(treedef, by_index.values())

        def loss(values: Leaves, example: Batch) -> Any:
            # The model's blocks are unrolled, because inside a loop over them
            # `sum_clipped_gradients` could not see which gradients are matrix products.
            with configure_loop(LoopSettings(is_enabled=False)):
                return example_loss(with_trained(values, leaves), variables, example)

        values = [leaves[i] for i in trained]
        totals = sum_clipped_gradients(
            lambda example: jax.grad(loss, has_aux=True)(values, example)[0],
            examples,
            weights[:: self.unit_rows],
            self.max_norm,
            self.num_microbatches,
        )
        sizes = np.cumsum([x.size for x in totals])
        noise = sample_normal(keys[0], int(sizes[-1]), jnp.result_type(*totals))
        parts = jnp.split(noise * scales[0] * self.max_norm, sizes[:-1])
        noisy = [
            ((total + part.reshape(x.shape)) * self.loss_scale).astype(x.dtype)
            for total, part, x in zip(totals, parts, values, strict=True)
        ]
        gradients = with_trained(noisy, make_zeros(leaves))
        if self.zero and self.compressed is None:
            gradients = self.zero.reduce_scatter(gradients)
        # The model's variables, its state besides the parameters, must still be
        # updated. `check_private_task` has ensured that they do not depend on the
        # examples, so an example of zeros serves for that.
        if self.task.variables is not None:
            blank = make_zeros({name: x[:1] for name, x in examples.items()})
            variables = self.task.variables.start_next_step(loss(values, blank)[1])
        return GradientResult(
            {"loss": jnp.zeros((), noise.dtype)}, gradients, variables
        )
