"""Reference gradients for models with batch statistics, dropout or other state.

Batch statistics couple the members (model replicas) that share them, so these members
are differentiated jointly under `vmap`. Let M be a group of members that stay
identical, x_i the parameters of member i, and L_ik its loss on microbatch k, normalized
with the statistics of microbatch k over all of M. Then

    L_i = mean_k L_ik
    g_i = d(sum_(j in M) L_j) / dx_i

With `statistics = own`, each member uses only its batch shard for the statistics. The
model's non-parameter *variables* are threaded through the microbatches and then
combined over M, by default to their mean. Dropout is seeded by an example's index in
the global batch.
"""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np

from diamond.compiler.step.task import Task
from diamond.dsl.vocabulary.queries.traits import keeps_statistics
from diamond.runtime.core.reference import jax_ops, vectors
from diamond.runtime.core.reference.batches import Batch, split_batch
from diamond.runtime.core.reference.consistency.fragments import assign_fragments
from diamond.runtime.core.reference.exchange import average_floats
from diamond.runtime.core.reference.gathered_loss import MEMBERS, MICROBATCHES, PARTS
from diamond.runtime.core.reference.timeline import ReplicaAxis
from diamond.runtime.core.reference.vectors import Array, Tree, Vector, flatten
from diamond.runtime.core.reference.weighted_loss import normalize

LossAndGradient = tuple[Array, Vector]  # A scalar, and an array of shape [num_params].


def differentiate_jointly(
    task: Task,
    axes: Sequence[ReplicaAxis],
    params: Sequence[Tree],
    variables: Sequence[Tree],
    parts: Sequence[Sequence[Batch]],
    order: Sequence[int],
) -> tuple[list[list[LossAndGradient]], tuple[Tree, ...]]:
    """Computes all members' losses and gradients, and advances their variables.

    Args:
        task: The model and loss as pure functions. `task.variables` must be set.
        axes: Replica axes, outermost first.
        params: Each member's parameters to differentiate at.
        variables: Each member's variables before the step.
        parts: Examples indexed `[member][part]`, with one equally sized part per
            device. Batch statistics always span all parts of a member.
        order: Microbatch indices, in the order in which they update the variables.

    Returns:
        Losses and gradients indexed `[member][part]`, and each member's variables for
        the next step.
    """
    assert task.variables is not None
    num_parts = len(parts[0])
    microbatches = [[split_batch(part, len(order)) for part in row] for row in parts]
    results: list[list[LossAndGradient]] = [[] for _ in params]
    new_variables = list(variables)
    for group in _group_identical_members(axes):
        # Every part gets a copy of its member's state, and so a separate gradient.
        group_params = _stack_grid([[params[i]] * num_parts for i in group])
        group_variables = _stack_grid([[variables[i]] * num_parts for i in group])
        group_batches = [
            _stack_grid([[part[k] for part in microbatches[i]] for i in group])
            for k in order
        ]
        losses, grads, final_variables = _differentiate_group(
            task, group_params, group_variables, group_batches
        )
        positions = np.ndindex(len(group), num_parts)
        finals = [_take(final_variables, i, j) for i, j in positions]
        joint = combine_variables(
            task.variables.combinations, variables[group[0]], finals
        )
        next_variables = jax_ops.as_numpy(task.variables.start_next_step(joint))
        for rank, member in enumerate(group):
            new_variables[member] = next_variables
            results[member] = [
                (losses[rank, i], flatten(_take(grads, rank, i)))
                for i in range(num_parts)
            ]
    return results, tuple(new_variables)


def combine_variables(
    rules: Sequence[str | None], old: Tree, finals: Sequence[Tree]
) -> Tree:
    """Returns the variables of a group, given those of each of its devices."""
    leaves, treedef = jax.tree.flatten(average_variables(finals))
    columns = [*zip(*map(jax.tree.leaves, finals), strict=True)]
    for index, (rule, start) in enumerate(
        zip(rules, jax.tree.leaves(old), strict=False)
    ):
        values = np.stack(columns[index])
        if rule is None:
            leaves[index] = start
        elif rule == "increments":
            leaves[index] = start + (values - start).sum(0, values.dtype)
        elif rule == "sum":
            leaves[index] = values.sum(0, values.dtype)
        elif rule in ("max", "gradient", "min"):
            leaves[index] = values.min(0) if rule == "min" else values.max(0)
    combined: Tree = jax.tree.unflatten(treedef, leaves)
    return combined


def _group_identical_members(axes: Sequence[ReplicaAxis]) -> list[list[int]]:
    """Groups the members that share their rank on every axis where replicas differ."""
    groups: dict[tuple[int, ...], list[int]] = {}
    for member in range(math.prod(axis.size for axis in axes)):
        loose_ranks = tuple(axis.get_rank(member) for axis in axes if axis.is_loose)
        groups.setdefault(loose_ranks, []).append(member)
    return list(groups.values())


def _differentiate_group(
    task: Task, params: Tree, variables: Tree, microbatches: Sequence[Batch]
) -> tuple[Array, Tree, Tree]:
    """Runs one group's microbatches in sequence.

    All arrays in the arguments and results have the leading dims `[members, parts]`.

    Returns:
        The mean losses and gradients over the microbatches, and the variables after
        the last microbatch.
    """
    assert task.variables is not None
    axis_names = (PARTS,) if task.variables.has_local_statistics else (MEMBERS, PARTS)
    joint_grad = _jit_joint_grad(
        task.variables.loss, axis_names, task.variables.overwritten
    )
    inputs, outputs = [], []
    for batch in microbatches:
        inputs.append((params, variables, batch))
        # Add a microbatch dim of size 1 for the call, and remove it again.
        grad, (loss, variables) = _take(joint_grad(*_stack(inputs[-1:])), 0)
        outputs.append((loss, grad))
    if task.gathers_batch and len(microbatches) > 1:
        # A contrastive loss also couples the microbatches. Rerun them jointly, each
        # with the variables that it saw in the sequential pass.
        grads, (losses, _) = joint_grad(*_stack(inputs))
        outputs = [_take((losses, grads), k) for k in range(len(microbatches))]
    losses, grads = jax.tree.map(lambda *xs: vectors.average_parts(xs), *outputs)
    return losses, grads, variables


@functools.lru_cache(maxsize=32)
def _jit_joint_grad(
    make_loss: Callable[..., Any],
    statistics_axes: tuple[str, ...],
    overwritten: tuple[int, ...],
) -> Callable[..., Any]:
    """Returns `(params, variables, batch) -> (grads, (losses, new_variables))`.

    All arrays have the leading dims `[microbatches, members, parts]`, and `grads` is
    the gradient of `losses.sum()`.

    Args:
        make_loss: `ModelVariables.loss`.
        statistics_axes: Names of the vmapped axes that batch statistics span.
        overwritten: The positions of the variables that become their gradients.
    """
    stateful_loss = make_loss(statistics_axes)

    def scalar_loss(params: Tree, variables: Tree, batch: Batch) -> Any:
        return normalize(functools.partial(stateful_loss, params, variables), batch)

    loss = scalar_loss
    for axis_name in (PARTS, MEMBERS, MICROBATCHES):
        loss = jax.vmap(loss, axis_name=axis_name)

    def sum_losses(params: Tree, variables: Tree, batch: Batch) -> Any:
        losses, variables = loss(params, variables, batch)
        return losses.sum(), (losses, variables)

    def run(params: Tree, variables: Tree, batch: Batch) -> Any:
        grads, (losses, new) = jax_ops.differentiate(sum_losses)(
            params, variables, batch
        )
        if overwritten:
            differentiate = jax.grad(sum_losses, 1, has_aux=True, allow_int=True)
            own = jax.tree.leaves(differentiate(params, variables, batch)[0])
            leaves, treedef = jax.tree.flatten(new)
            new = jax.tree.unflatten(
                treedef,
                [own[i] if i in overwritten else x for i, x in enumerate(leaves)],
            )
        return grads, (losses, new)

    return jax.jit(run)


def exchange_variables(
    axes: Sequence[ReplicaAxis], variables: tuple[Tree, ...], step: int, params: Tree
) -> tuple[Tree, ...]:
    """Averages the members' variables over each loose axis that is due at `step`.

    An axis is loose if its replicas can differ between steps. `differentiate_jointly`
    has already averaged over the other axes. The variables go with the last fragment of
    `params`, but frozen ones with weights in few bits are never exchanged.
    """
    paths, leaves = zip(*vectors.walk_leaves(params), strict=True)
    for axis in reversed(axes):
        agreement = axis.agreement_at(step)
        if keeps_statistics(agreement.consistency):
            continue
        last = max(
            index
            for index, own in enumerate(
                assign_fragments(params, agreement.num_fragments)
            )
            if any(paths[i] not in axis.frozen for i in own)
            or all(leaves[i].dtype.itemsize >= 4 for i in own)
        )
        is_due = agreement.is_due(step, last)
        if is_due and axis.is_loose and not axis.has_separate_models:
            variables = average_floats(axis, step, variables)
    return variables


def average_variables(variables: Sequence[Tree]) -> Tree:
    """Reduces trees of variables to one: the mean of floats, the minimum of ints."""

    def reduce_leaf(*leaves: Array) -> Any:
        if jax_ops.is_floating(leaves[0]):
            return vectors.average(leaves)
        return functools.reduce(np.minimum, leaves)

    mean: Tree = jax.tree.map(reduce_leaf, *variables)
    return mean


def merge_trees(params: Tree, variables: Tree) -> Tree:
    """Merges parameters and variables into the single tree that evaluation expects.

    Example:
        >>> merge_trees({"norm": {"scale": 1}}, {"norm": {"mean": 0}, "count": 2})
        {'norm': {'scale': 1, 'mean': 0}, 'count': 2}
    """
    merged = params | variables
    for key in params.keys() & variables.keys():
        merged[key] = merge_trees(params[key], variables[key])
    return merged


def _stack(trees: Sequence[Any]) -> Any:
    """Stacks pytrees into one pytree with a new leading dim."""
    return jax.tree.map(lambda *leaves: np.stack(leaves), *trees)


def _stack_grid(trees: Sequence[Sequence[Any]]) -> Any:
    """Stacks pytrees indexed `[i][j]` into one pytree with two new leading dims."""
    return _stack([_stack(row) for row in trees])


def _take(tree: Any, *index: int) -> Any:
    """Indexes the leading dims of every leaf, converting it to NumPy."""
    return jax.tree.map(lambda leaf: np.asarray(leaf)[index], tree)
