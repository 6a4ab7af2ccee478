"""Losses of models with batch statistics, dropout and the like.

Let M be the members that are equal after each step. With microbatch k = 1 .. K of each
member's shard of the batch, its parameters x_i and the model's other variables v,

    L_ik, v_i = the loss of member i, with batch statistics over microbatch k of all M
    L_i       = mean over k of L_ik
    g_i       = d(sum_(j in M) L_j) / dx_i

since the shared statistics make each loss depend on the parameters of all. After the
last microbatch, floating-point variables are averaged over M. With `statistics = own`,
batch statistics are over the shard of one member.

A loss that compares examples compares those of all microbatches of M, so that the sum
in g_i is over all of these.

Random numbers depend on an example's index in the whole batch.
"""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from diamond.compiler.step.task import EXAMPLE_INDICES, Mean, Task, split_aux
from diamond.dsl.vocabulary import Ensemble
from diamond.dsl.vocabulary.traits import is_loose
from diamond.runtime.reference import compute, vectors
from diamond.runtime.reference.gathered_loss import MEMBERS, MICROBATCHES, PARTS
from diamond.runtime.reference.timeline import ReplicaAxis
from diamond.runtime.reference.vectors import Tree, Vector, flatten

Batch = Mapping[str, Any]
LossAndGradient = tuple[Any, Vector]


def add_places(batch: Batch) -> Batch:
    """Adds the index of each example in the batch, unless it has them."""
    num = len(next(iter(batch.values())))
    return {EXAMPLE_INDICES: np.arange(num, dtype=np.uint32), **batch}


def differentiate(
    task: Task,
    axes: Sequence[ReplicaAxis],
    points: Sequence[Tree],
    variables: Sequence[Tree],
    parts: Sequence[Sequence[Batch]],
    factors: Sequence[float],
    order: Sequence[int],
) -> tuple[list[list[LossAndGradient]], tuple[Tree, ...]]:
    """Returns loss and gradient of each part of each member's shard, and variables.

    Args:
        task: Model, loss and optimizer.
        axes: The replica axes.
        points: The parameters at which each member computes its gradient.
        variables: Each member's other variables.
        parts: Each member's shard of the batch, in equal parts; batch statistics are
            over all parts of a shard.
        factors: Factors of the members' losses, for weighted sums.
        order: The microbatches of a part, in the order in which they change variables.
    """
    assert task.variables is not None
    pairs: dict[int, list[LossAndGradient]] = {}
    after: dict[int, Tree] = {}
    for group in find_equal_members(axes, len(points)):
        xs, vs, batches = _stack_group(group, points, variables, parts, order)
        losses, grads, left = _differentiate_group(task, xs, vs, batches)
        for place, member in enumerate(group):
            # Weighted losses are sums over parts and microbatches, not means.
            num_losses = len(parts[0]) * len(order)
            factor = factors[member] * num_losses if task.weighted_loss else 1.0
            pairs[member] = [
                (
                    compute.mean([loss[place, part] for loss in losses]) * factor,
                    compute.mean([grad[place][part] for grad in grads]) * factor,
                )
                for part in range(len(parts[0]))
            ]
        agreed = average(
            [v for of_member in _unstack(left) for v in _unstack(of_member)]
        )
        agreed = compute.as_numpy(task.variables.start_next_step(agreed))
        after.update(dict.fromkeys(group, agreed))
    members = range(len(points))
    return [pairs[m] for m in members], tuple(after[m] for m in members)


def _stack_group(
    group: Sequence[int],
    points: Sequence[Tree],
    variables: Sequence[Tree],
    parts: Sequence[Sequence[Batch]],
    order: Sequence[int],
) -> tuple[Tree, Tree, list[Batch]]:
    """Stacks parameters, variables and each microbatch as `[members, parts, ...]`."""
    num_parts = len(parts[0])
    xs, vs = (
        _stack([_stack([trees[member]] * num_parts) for member in group])
        for trees in (points, variables)
    )
    batches = [
        _stack(
            [
                _stack(
                    [_take_microbatch(each, k, len(order)) for each in parts[member]]
                )
                for member in group
            ]
        )
        for k in order
    ]
    return xs, vs, batches


def _differentiate_group(
    task: Task, xs: Tree, vs: Tree, batches: Sequence[Batch]
) -> tuple[list[Any], list[list[list[Vector]]], Tree]:
    """Returns losses and gradients of members that are equal after each step.

    Returns:
        For each microbatch the losses `[members, parts]` and the gradients, and the
        variables after the last one.
    """
    assert task.variables is not None
    names = (PARTS,) if task.variables.has_local_statistics else (MEMBERS, PARTS)
    gradient = _gradient_of_sum(task.variables.loss, names)
    starts, results = [], []
    for batch in batches:
        starts.append(vs)
        results.append(gradient(*(_stack([each]) for each in (xs, vs, batch))))
        [vs] = _unstack(results[-1][1][1])
    if task.gathered and len(batches) > 1:
        # The loss of each microbatch compares the examples of all of them.
        stacked = (_stack([xs] * len(batches)), _stack(starts), _stack(batches))
        results = [gradient(*stacked)]
    losses = [loss for _, (losses, _) in results for loss in np.asarray(losses)]
    grads = [
        [[flatten(part) for part in _unstack(member)] for member in _unstack(grad)]
        for grads, _ in results
        for grad in _unstack(grads)
    ]
    return losses, grads, vs


def exchange(
    axes: Sequence[ReplicaAxis], variables: Sequence[Tree], step: int
) -> tuple[Tree, ...]:
    """Returns variables, averaged over the loose axes with an exchange at this step."""
    members = list(variables)
    for axis in reversed(axes):
        meets = not isinstance(axis.rules[0], Ensemble)
        if meets and _is_loose(axis) and axis.agreement_at(step).is_due(step):
            for group in axis.groups:
                weighed = axis.weigh(step, [members[member] for member in group])
                mean = average(weighed)
                for member in group:
                    members[member] = compute.take_floats(members[member], mean)
    return tuple(members)


def find_equal_members(
    axes: Sequence[ReplicaAxis], num_members: int
) -> list[list[int]]:
    """Returns groups of members that are equal after each step."""
    grid = np.arange(num_members).reshape([axis.size for axis in axes])
    loose = [axis.index for axis in axes if _is_loose(axis)]
    groups = np.moveaxis(grid, loose, range(len(loose)))
    num_groups = int(np.prod([axes[index].size for index in loose], dtype=int))
    return groups.reshape(num_groups, -1).tolist()


def _is_loose(axis: ReplicaAxis) -> bool:
    return isinstance(axis.rules[0], Ensemble) or any(
        is_loose(c.centralization, c.consistency) for c in axis.agreements
    )


@functools.lru_cache(maxsize=32)
def _gradient_of_sum(
    make_loss: Callable[..., Any], names: tuple[str, ...]
) -> Callable[..., Any]:
    """Returns the gradient of the sum of all losses, each at its own point.

    Args:
        make_loss: `ModelVariables.loss`.
        names: The dims over which batch statistics are taken.
    """
    loss = make_loss(names)
    for dim in (PARTS, MEMBERS, MICROBATCHES):
        loss = jax.vmap(loss, axis_name=dim)

    def sum_of_losses(points: Tree, variables: Tree, batch: Batch) -> Any:
        values, variables = loss(points, variables, batch)
        losses, _ = split_aux(values)
        losses = losses.sum if isinstance(losses, Mean) else losses
        return losses.sum(), (losses, variables)

    return jax.jit(jax.grad(sum_of_losses, has_aux=True))


def _take_microbatch(share: Batch, k: int, microbatches: int) -> Batch:
    size = len(next(iter(share.values()))) // microbatches
    rows = slice(k * size, (k + 1) * size)
    return {name: array[rows] for name, array in share.items()}


def average(variables: Sequence[Tree]) -> Tree:
    """Returns the mean of floats, and the least of integers."""

    def agree(*copies: Any) -> Any:
        if compute.is_floating(copies[0]):
            return vectors.average(copies)
        return functools.reduce(np.minimum, copies)

    agreed: Tree = jax.tree.map(agree, *variables)
    return agreed


def join(params: Tree, variables: Tree) -> Tree:
    """Merges parameters and other variables into one tree.

    Example:
        >>> join({"norm": {"scale": 1}}, {"norm": {"mean": 0}, "count": 2})
        {'norm': {'scale': 1, 'mean': 0}, 'count': 2}
    """
    joined = {**params, **variables}
    for key in params.keys() & variables.keys():
        joined[key] = join(params[key], variables[key])
    return joined


def _stack(trees: Sequence[Any]) -> Any:
    return jax.tree.map(lambda *leaves: np.stack(leaves), *trees)


def _unstack(tree: Any) -> list[Any]:
    num = len(jax.tree.leaves(tree)[0])
    stacked = compute.as_numpy(tree)
    return [jax.tree.map(lambda leaf, i=i: leaf[i], stacked) for i in range(num)]
