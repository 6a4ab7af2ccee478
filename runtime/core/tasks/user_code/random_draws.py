"""Checks that the random numbers of a user's model do not depend on the mesh.

An example key goes by the leading dim of what it samples (see
`models/example_keys.py`). One shape cannot tell `[examples * tokens]` from a width that
the examples happen to divide, so the training loss is traced for two numbers of
examples, and the shapes are compared. An evaluation should draw no numbers at all.
"""

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend import core

from diamond.compiler.backend.compat import dce_jaxpr, iter_equations
from diamond.compiler.parallelism.pipeline import count_microbatches
from diamond.compiler.passes.begin_plan import make_mesh_axes
from diamond.compiler.step.task import (
    EXAMPLE_INDICES,
    BatchShapes,
    Task,
    override_gather,
    trace_init,
)
from diamond.dsl.vocabulary import Scheme
from diamond.runtime.base.console.hazards import note_hazard
from diamond.runtime.base.console.user_warnings import warn_user
from diamond.runtime.core.data.dataset import make_batch_shapes
from diamond.runtime.core.models.example_keys import (
    EXAMPLE_KEY,
    SHAPE_ADVICE,
    SHARED_KEY,
    Shape,
)


class _Draw(NamedTuple):
    """One use of a key.

    Attributes:
        primitive: `random_bits`, `random_split` or `random_gamma`.
        is_shared_key: Whether the key ignores the examples.
        key_shape: Shape of the array of keys, such as the dims of a `vmap`.
        shape: What each key is asked for.
    """

    primitive: str
    is_shared_key: bool
    key_shape: Shape
    shape: Shape

    def has_row_per_example(self, num_examples: int) -> bool:
        return not self.is_shared_key and self.shape[:1] == (num_examples,)

    def scale(self, num_examples: int) -> _Draw | None:
        """Returns the draw for twice the examples, if the key reads its shape right."""
        if self.primitive != "random_bits" or self.is_shared_key or not self.shape:
            return self
        if self.shape[0] % num_examples == 0:
            return self._replace(shape=(2 * self.shape[0], *self.shape[1:]))
        return self if self.shape[0] == 1 else None


def check_random_draws(task: Task, scheme: Scheme, shapes: BatchShapes) -> None:
    """Rejects random arrays that neither belong to the examples nor are shared by all.

    A batch that stays whole may have any.

    Only warns if such an array has as many rows as a microbatch has examples. The
    model then gets sound random numbers on this mesh, though other ones on another.

    Raises:
        ValueError: If the values would depend on how the batch is sharded.
    """
    axes = make_mesh_axes(scheme)
    num_shards = math.prod(a.size // a.repeats for a in axes if a.splits_batch)
    num_slices = num_shards * scheme.train.accumulate * count_microbatches(axes)
    num_examples, remainder = divmod(next(iter(shapes.values())).shape[0], num_slices)
    # Planning reports an uneven batch.
    if task.variables is None or remainder or num_slices == 1:
        return
    draws = _trace_draws(task, shapes, num_examples)
    if not draws:
        return
    doubled = _trace_draws(task, shapes, 2 * num_examples)
    doubts = []
    for index, draw in enumerate(draws):
        expected = draw.scale(num_examples)
        if doubled is None:  # The model is written for one size: trust plain cases.
            is_right = expected == draw or draw.has_row_per_example(num_examples)
        else:
            is_right = len(doubled) == len(draws) and doubled[index] == expected
        if is_right:
            continue
        problem = (
            f"the model samples a random array of shape {draw.key_shape + draw.shape} "
            f"for a microbatch of {num_examples}, and its values depend on how the "
            "batch is sharded"
        )
        if draw.primitive == "random_split" or draw.has_row_per_example(num_examples):
            doubts.append(problem)
        else:
            raise ValueError(f"{problem}: {SHAPE_ADVICE}")
    if doubts:
        hint = ". To share `[1, ...]`, a microbatch needs two examples or more"
        hint = hint if num_examples == 1 else ""
        warn_user(f"{doubts[0]}: {SHAPE_ADVICE}{hint}")


def check_evaluation_draws(
    traced: Any, shapes: BatchShapes, *, may_sample: bool = False
) -> None:
    """Notes a hazard if random numbers reach the results of a traced evaluation.

    With `may_sample`, only random masks count. A loss that knows the mode may mean to
    draw other numbers, such as the noise of a diffusion model. `shapes` is as for
    `has_dropout`.
    """
    draws = _list_used_draws(traced)
    if any(map(_is_mask, draws)) if may_sample else draws:
        note_hazard(
            "held_out_dropout",
            "evaluations draw random numbers, as dropout does in training, so held-out "
            "metrics may be wrong: give the model's `__call__` an argument "
            "`train=True`, or write `loss(model, batch, train=True)`, and turn dropout "
            "off where `train` is false. A loss with that argument may draw other "
            "noise",
            is_sure=has_dropout(traced, shapes),
        )


def has_dropout(traced: Any, shapes: BatchShapes) -> bool:
    """Returns whether a random mask that looks like dropout reaches a trace's results.

    A user's loss may mean to mask its examples, tokens or inputs, as that of a masked
    language model does. So a mask does not count if it has the leading dims of one of
    `shapes`, which are those of the batch of such a loss.
    """
    sizes = {
        math.prod(x.shape[:rank])
        for x in shapes.values()
        for rank in range(len(x.shape) + 1)
    }
    masks: list[Any] = [x.outvars[0] for x in _list_used_draws(traced) if _is_mask(x)]
    return any(math.prod(mask.aval.shape) not in sizes for mask in masks)


def _is_mask(equation: core.JaxprEqn) -> bool:
    return equation.params.get("name") == "_bernoulli"


def _list_used_draws(jaxpr: Any) -> list[core.JaxprEqn]:
    """Returns the equations that sample, and on which a trace's results depend."""

    def list_draws(jaxpr: core.Jaxpr) -> list[core.JaxprEqn]:
        return [
            each
            for each in iter_equations(jaxpr)
            if _is_mask(each) or each.primitive.name in ("random_bits", "random_gamma")
        ]

    if not list_draws(jaxpr):
        return []
    return list_draws(dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))[0])


def _trace_draws(
    task: Task, shapes: BatchShapes, num_examples: int
) -> list[_Draw] | None:
    """Lists the draws of one microbatch in order, or None if it cannot be traced."""
    assert task.variables is not None
    batch_size = next(iter(shapes.values())).shape[0]
    batch = dict(make_batch_shapes(shapes, num_examples))
    batch[EXAMPLE_INDICES] = jax.ShapeDtypeStruct((num_examples,), jnp.uint32)

    def gather(x: jax.Array) -> jax.Array:
        return jnp.resize(x, (len(x) * batch_size // num_examples, *x.shape[1:]))

    params = task.abstract_params()
    variables = trace_init(task.variables.init)
    try:
        with override_gather(gather, max(batch_size // num_examples, 1)):
            traced = jax.make_jaxpr(task.variables.loss(()))(params, variables, batch)
    except Exception:  # The user's code. If it fails on the mesh too, that is reported.
        return None
    return list(_find_draws(traced.jaxpr))


def _find_draws(jaxpr: core.Jaxpr) -> Iterator[_Draw]:
    for equation in iter_equations(jaxpr):
        name = equation.primitive.name
        if name in ("random_bits", "random_split", "random_gamma"):
            key: Any = equation.invars[0].aval
            result: Any = equation.outvars[0].aval
            if str(key.dtype).startswith((EXAMPLE_KEY, SHARED_KEY)):
                is_shared = str(key.dtype).startswith(SHARED_KEY)
                yield _Draw(name, is_shared, key.shape, result.shape[key.ndim :])
