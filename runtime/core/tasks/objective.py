"""Gives built-in losses and users' losses one form, which also works on model shards.

Tensor and sequence parallelism leave each device with only some of the classes or
tokens of a model's outputs. A built-in loss can work on such a shard. A user's loss
expects whole outputs, so it gets a stand-in for the model that runs the real model on
this device's share of the tokens, and gathers the outputs from all devices. For a
mixture of experts, the stand-in also collects the load-balancing penalty, which grows
if some experts get more tokens than others, and which is then added to the loss.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax.nnx.traversals import flatten_mapping

from diamond.compiler.kernels.cross_entropy.factored import FactoredLogits
from diamond.compiler.kernels.cross_entropy.table import score_logits
from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes
from diamond.compiler.plan.roles import Roles
from diamond.compiler.step.batch_tree import Template, unflatten_batch
from diamond.compiler.step.task import (
    ROUTING_GROUPS,
    Batch,
    BatchShapes,
    Params,
    add_penalty,
    trace_init,
)
from diamond.dsl.vocabulary.losses import CrossEntropy
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.core.models import FunctionalModule
from diamond.runtime.core.models.factored_logits import FactoringModel
from diamond.runtime.core.models.mixture import MixtureModule, apply_with_penalty
from diamond.runtime.core.models.weight_trace import Traced, trace_function
from diamond.runtime.core.tasks.loss_probe import ModelCall, ModelProbe
from diamond.runtime.core.tasks.losses import (
    LossFn,
    apply_example_weights,
    make_example_losses,
    reduce_losses,
)
from diamond.runtime.core.tasks.precision import PrecisionCasts, make_precision_casts


class Objective(NamedTuple):
    """A loss, with what it takes to compute it on one device's shard of a model.

    Attributes:
        loss: Builds the function `(model, batch) -> loss`, given the groups of devices
            over which the model is sharded.
        casts: The conversions of parameters, batch and loss for mixed precision.
        accepts_shards: Whether the loss works on a device's own tokens and classes. Any
            other loss gets whole examples, and the whole outputs for them.
        may_factor: Whether the loss accepts `FactoredLogits`, which are the last
            features and the output matrix before they are multiplied. Such a loss need
            not hold the logits of all tokens at once.
        may_skip: Whether those may be `FrozenLogits`, which skip ignored tokens.
    """

    loss: Callable[[ModelAxes], LossFn]
    casts: PrecisionCasts
    accepts_shards: bool = False
    may_factor: bool = False
    may_skip: bool = False

    def keep_exact(self, roles: Roles) -> Objective:
        """Returns the objective that does not round the exact arrays among `roles`."""
        return self._replace(casts=self.casts.keep_exact(roles))

    def select_tokens(self, call: ModelCall, axes: ModelAxes) -> Any:
        """Returns this device's part of what the loss passes to the model."""
        [x] = call.positional
        if self.accepts_shards or axes.sequence is None:
            return x
        return axes.sequence.select_tokens(x)

    def apply_head(self, module: Any, features: jax.Array) -> Any:
        """Returns a built-in transformer's logits, in the form that the loss takes.

        That is the whole logits, this device's shard of them, or `FactoredLogits`.
        """
        if not self.accepts_shards:
            return module.gather_logits(features)
        if self.may_factor and self.may_skip:
            return module.factor_frozen_logits(features)
        head = module.factor_logits if self.may_factor else module.compute_logits
        return head(features)

    def compute(self, module: Any, batch: Batch, axes: ModelAxes = UNSHARDED) -> Any:
        """Returns the training loss, plus the load-balancing penalty of any experts."""
        examples, loss = dict(batch), self.loss(axes)
        groups = examples.pop(ROUTING_GROUPS, [None])[0]
        has_penalty = isinstance(module, MixtureModule) and module.routing.balance > 0
        is_plain = axes == UNSHARDED and groups is None and not has_penalty
        if is_plain and not self.accepts_shards:
            return loss(module, examples)
        penalties = []

        def forward(call: ModelCall) -> Any:
            x = self.select_tokens(call, axes)
            if self.may_factor and isinstance(module, FactoringModel):
                return module.compute_factored_logits(x)
            outputs, penalty = apply_with_penalty(module, x, groups, self.apply_head)
            penalties.append(penalty)
            return outputs

        value = loss(ModelProbe(forward, may_repeat=True), examples)
        for penalty in jax.tree.leaves(penalties):
            value = add_penalty(value, penalty / len(penalties))
        return value


def make_objective(
    train: Train,
    loss: LossFn | None,
    inputs: Template = "x",
    num_outputs: int | None = None,
    *,
    rounds_inputs: bool = True,
) -> Objective:
    """Returns the objective of the user's `loss`, or else of the built-in `train.loss`.

    Args:
        train: Training settings. Under bf16, inputs are rounded but targets are not.
        loss: The user's loss, or None.
        inputs: The arrays of a batch that `train.loss` passes to the model.
        num_outputs: Output width of the unsharded model, if tensor parallelism may
            split the outputs among devices.
        rounds_inputs: False for a model from PyTorch, which does that itself.
    """
    casts = make_precision_casts(train.precision, rounds_inputs=rounds_inputs)
    if loss is not None:
        # Diamond cannot tell which arrays of a batch a user's loss takes as inputs and
        # which as targets, so all arrays are converted like inputs, even the targets.
        return Objective(lambda axes: loss, casts._replace(batch=casts.inputs))

    def make_loss(axes: ModelAxes) -> LossFn:
        example_losses = make_example_losses(train.loss, num_outputs, axes.tensor)

        def score(outputs: Any, batch: Batch) -> Any:
            losses = example_losses(outputs, batch["y"])
            return reduce_losses(apply_example_weights(losses, batch))

        def compute(model: Any, batch: Batch) -> Any:
            outputs = model(casts.inputs(unflatten_batch(inputs, batch)))
            # `FrozenLogits`, a subclass, stands for those of a short sequence.
            if type(outputs) is not FactoredLogits:
                return score(outputs, batch)
            is_sharded = axes.tensor is not None and outputs.shape[-1] != num_outputs
            return score_logits(outputs, score, batch, is_sharded=is_sharded)

        return compute

    # Skipping changes the last bits of a gradient, and runs without `base` keep theirs.
    # Groups may train the head. Privacy maps over examples, which runs every branch.
    has_base = bool(train.adapt and train.adapt.base) and train.precision != "bf16"
    may_skip = has_base and not (train.groups or train.privacy)
    may_factor = isinstance(train.loss, CrossEntropy)
    return Objective(make_loss, casts, True, may_factor, may_skip)


def trace_objective(
    model: FunctionalModule,
    objective: Objective,
    shapes: BatchShapes,
    variables: Params,
) -> Traced:
    """Traces the loss of `(params, variables, indices, batch)`, as in one microbatch.

    If there are `variables`, their new values follow the loss among the results.
    """
    casts = objective.casts

    def loss(
        model: FunctionalModule,
        params: Params,
        variables: Params,
        indices: Any,
        batch: Any,
    ) -> Any:
        if not (model.variables and variables):
            return objective.compute(model.merge(params), casts.batch(batch))
        module = model.variables.merge(params, variables, indices, ())
        value = objective.compute(module, casts.batch(batch))
        return value, model.variables.read(module, variables)

    params = jax.eval_shape(casts.params, trace_init(model.init))
    indices = jax.ShapeDtypeStruct(next(iter(shapes.values())).shape[:1], jnp.uint32)
    function = functools.partial(model.rewrite(loss) if model.rewrite else loss, model)
    names = flatten_mapping(params)
    return trace_function(function, names, params, variables, indices, dict(shapes))
