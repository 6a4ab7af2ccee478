"""Gradient computation and update rule of the parameter server of `--engine actors`.

The server holds the only parameters and optimizer state. A member (a separate process)
pulls the parameters, computes the gradient of its batch shard, and pushes it back in
compressed form. This module compiles both sides: `build_gradient_island` the gradient
computation, and `make_update` the server's optimizer step. `WireFormat` encodes their
messages, and the protocol that connects them is in `runtime/actors/server/`.

Under `local` with a `buffer`, each member has an optimizer of its own, and pushes its
displacement after several steps. The server runs the outer optimizer on those.
"""

import itertools
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from diamond.compiler.actors.collectives import Array
from diamond.compiler.actors.island import Island
from diamond.compiler.actors.wire_format import WireFormat
from diamond.compiler.exchange.contract import (
    ExchangeContext,
    Leaves,
    OuterOptimizer,
    Tree,
)
from diamond.compiler.exchange.registry import make_outer
from diamond.compiler.exchange.wire import mesh_wire
from diamond.compiler.passes.trace_task import plan_scheme
from diamond.compiler.plan import Plan
from diamond.compiler.step.clipping import with_clipping
from diamond.compiler.step.state import StateArrays
from diamond.compiler.step.task import BatchShapes, Task
from diamond.dsl.vocabulary import (
    AllReduce,
    Asynchronous,
    Call,
    Local,
    Replicas,
    Scheme,
)
from diamond.dsl.vocabulary.queries import members
from diamond.dsl.vocabulary.queries.traits import get_buffer

# A no-op optimizer that stores the gradient as its state. It lets a member reuse the
# ordinary training step to compute gradients.
STORE_GRADIENT = optax.GradientTransformation(
    optax.tree.zeros_like,
    lambda gradients, state, params=None: (optax.tree.zeros_like(gradients), gradients),
)


class Push(NamedTuple):
    """A gradient received by the server.

    Attributes:
        arrays: The message payload, from `WireFormat.encode`.
        pulled: The model's leaves at the time of the member's first pull.
        staleness: Steps since that pull, possibly fractional. Under `local`, they are
            steps of the outer optimizer.
        rank: The member's index along the outermost mesh axis.
    """

    arrays: Sequence[Array]
    pulled: Sequence[Array]
    staleness: float
    rank: int


def build_gradient_island(
    scheme: Scheme, task: Task, batch_shapes: BatchShapes, devices: Sequence[jax.Device]
) -> Island:
    """Builds a single-member program that only computes gradients.

    Its step never communicates over the outermost axis, leaves the parameters
    unchanged, and returns the gradient in `state.optimizer`. Under `local`, it is an
    ordinary local step instead. The arguments are as for `Island`.
    """
    outermost, *inner_axes = scheme.mesh
    # Plan with `local`, whose only communication over the axis is the parameter
    # exchange, and then remove that exchange.
    independent = Replicas(outermost.name, consistency=Local(every=1))
    mesh = (replace(outermost, size=members.count_batch_shards(scheme)), *inner_axes)
    local_scheme = replace(
        members.replace_outer_replicas(scheme, independent), mesh=mesh
    )
    plan = plan_scheme(local_scheme, task, batch_shapes)
    inner = tuple(e for e in plan.exchanges if e.agreement.axis != outermost.name)
    plan = replace(plan, exchanges=inner, average_decay=None)
    if not isinstance(members.find_outer_replicas(scheme).consistency, Local):
        # The server clips, and has the optimizer's state in host memory.
        plan = replace(plan, clip=None, offload="none")
        task = task.with_optimizer(STORE_GRADIENT)
    return Island(scheme, task, plan, batch_shapes, devices)


def init_outer_state(scheme: Scheme, task: Task, plan: Plan, params: Tree) -> Tree:
    """Returns `State.rules` of the server, which has any outer optimizer's state."""
    rule = members.find_outer_replicas(scheme).consistency
    if not isinstance(rule, Local):
        return {}
    trained = _select_trained(plan, jax.tree.leaves(params))
    return {_name_rule(plan): _make_outer(scheme, task, plan, rule).init(trained)}


def _make_outer(scheme: Scheme, task: Task, plan: Plan, rule: Local) -> OuterOptimizer:
    optimizer = None
    if isinstance(rule.outer, Call):
        num_steps = members.count_buffered_steps(scheme, rule)
        optimizer = task.build_outer(rule.outer, num_steps)
    wire = mesh_wire(plan.axes[0].name, plan.axes[0].size)
    tensors = tuple(_select_trained(plan, list(plan.tensors)))
    return make_outer(rule, ExchangeContext(wire, tensors, outer=optimizer))


def _name_rule(plan: Plan) -> str:
    return f"{plan.axes[0].name}.0"


def _select_trained(plan: Plan, leaves: Leaves) -> Leaves:
    return list(itertools.compress(leaves, (x.is_updated for x in plan.tensors)))


def make_update(
    scheme: Scheme, task: Task, plan: Plan, wire_format: WireFormat
) -> Callable[[StateArrays, Sequence[Push], int], StateArrays]:
    """Builds the server's optimizer step.

    Under `synchronous`, the mean of a step's pushes makes one ordinary update. Under
    `asynchronous`, `stale_synchronous` and `hogwild`, every push is an update scaled by
    1 / N, for N members. With plain SGD, N pushes computed at the same parameters then
    equal one synchronous step. Momentum, however, decays N times per step. Under
    `local`, a buffer of pushes makes one step of the outer optimizer. See
    `compiler/exchange/consistency/` for the rules and their references.

    Returns:
        A jittable function `(state, pushes, step) -> state`. `pushes` are averaged into
        one update, and `step` is the position in the optimizer's schedules.
    """
    replicas = members.find_outer_replicas(scheme)
    num_members = scheme.mesh[0].size
    consistency = replicas.consistency
    is_stale = isinstance(consistency, members.STALE_RULES)
    # Under gossip, an update moves only one of the N replicas, and their mean by 1 / N.
    is_scaled = is_stale and not members.has_served_gossip(scheme)
    update_scale = 1 / num_members if is_scaled else 1.0
    buffer = get_buffer(consistency)
    has_gradient = [tensor.needs_gradient for tensor in plan.tensors]
    optimizer = with_clipping(task.optimizer, scheme.train.clip, (), has_gradient)
    rank_weights = np.ones(num_members)
    centralization = replicas.centralization
    if isinstance(centralization, AllReduce) and centralization.weights == "examples":
        examples = np.array(task.site_examples)
        rank_weights = num_members * examples / examples.sum()

    def weigh(gradients: Leaves, rank: int) -> Leaves:
        return [g * jnp.asarray(rank_weights, g.dtype)[rank] for g in gradients]

    def merge_variable(
        rule: str | None, value: jax.Array, pulled: jax.Array, *pushed: jax.Array
    ) -> jax.Array:
        """Merges the members' values of a non-parameter variable into the server's."""
        if not (is_stale or buffer):  # All members have begun with `value`.
            stack = jnp.stack(pushed)
            match rule:
                case "increments":
                    return value + (stack - value).sum(0, value.dtype)
                case "sum":
                    return stack.sum(0, value.dtype)
                case "max" | "gradient" | "min":
                    return stack.min(0) if rule == "min" else stack.max(0)
        # Counters advance by the member's increment. Batch statistics move towards the
        # members' mean, scaled like the parameter update.
        if not jnp.issubdtype(value.dtype, jnp.floating):
            return value + (pushed[0] - pulled)
        return value + update_scale * (sum(pushed) / len(pushed) - value)

    def step_inner(state: StateArrays, mean: Leaves, step: int) -> StateArrays:
        """Runs the optimizer on the mean of the pushed gradients."""
        gradients = jax.tree.unflatten(jax.tree.structure(state.params), mean)
        opt_state = set_schedule_step(state.optimizer, step)
        updates, opt_state = optimizer.update(gradients, opt_state, state.params)
        # Scale the update rather than the gradient, whose scale Adam would undo.
        updates = optax.tree.scale(update_scale, updates)
        params = optax.apply_updates(state.params, updates)
        return state._replace(params=params, optimizer=opt_state)

    def step_outer(state: StateArrays, mean: Leaves, rule: Local) -> StateArrays:
        """Runs the outer optimizer on the mean of the pushed displacements."""
        leaves, treedef = jax.tree.flatten(state.params)
        key = _name_rule(plan)
        trained, outer_state = _make_outer(scheme, task, plan, rule).step(
            _select_trained(plan, leaves), _select_trained(plan, mean), state.rules[key]
        )
        indices = _select_trained(plan, list(range(len(leaves))))
        for index, leaf in zip(indices, trained, strict=True):
            leaves[index] = leaf
        params = jax.tree.unflatten(treedef, leaves)
        return state._replace(params=params, rules={key: outer_state})

    def update(state: StateArrays, pushes: Sequence[Push], step: int) -> StateArrays:
        param_leaves = jax.tree.leaves(state.params)
        gradients, pushed_variables = [], []
        for push in pushes:
            gradient, variables = wire_format.decode(push.arrays)
            if isinstance(consistency, Asynchronous):
                gradient = _compensate_staleness(
                    gradient, param_leaves, push, consistency
                )
            elif buffer:
                # The last buffer of a run may not be full, and then counts for less.
                weight = len(pushes) / buffer / jnp.sqrt(1 + push.staleness)
                gradient = [g * weight.astype(g.dtype) for g in gradient]
            gradients.append(weigh(gradient, push.rank))
            pushed_variables.append(variables)
        mean = jax.tree.map(lambda *leaves: sum(leaves) / len(pushes), *gradients)
        if isinstance(consistency, Local):
            state = step_outer(state, mean, consistency)
        else:
            state = step_inner(state, mean, step)

        values, variables_treedef = jax.tree.flatten(state.variables)
        pulled_variables = list(pushes[0].pulled[len(param_leaves) :])
        known = task.variables.combinations if task.variables else ()
        rules: Sequence[str | None] = known or ["mean"] * len(values)
        values = [
            *map(merge_variable, rules, values, pulled_variables, *pushed_variables)
        ]
        merged = jax.tree.unflatten(variables_treedef, values)
        return state._replace(variables=merged)

    return update


def _compensate_staleness(
    gradients: Leaves, params: Leaves, push: Push, consistency: Asynchronous
) -> Leaves:
    """Corrects a gradient for the updates made since its parameters were pulled."""
    if consistency.compensation == "damped":
        return [g / jnp.maximum(push.staleness, 1).astype(g.dtype) for g in gradients]
    if consistency.compensation == "dc":
        # DC-ASGD: a Taylor step, with g * g in place of the Hessian.
        return [
            g + consistency.strength * g * g * (params[i] - push.pulled[i])
            for i, g in enumerate(gradients)
        ]
    return gradients


def set_schedule_step(opt_state: Tree, step: int) -> Tree:
    """Sets the count of every `ScaleByScheduleState` in `opt_state` to `step`.

    Schedules follow the number of examples consumed. Optax's own count would run ahead
    whenever an update covers less than a global batch.
    """

    def is_schedule(node: object) -> bool:
        return isinstance(node, optax.ScaleByScheduleState)

    def set_count(node: Tree) -> Tree:
        # Adding to `count * 0` preserves the count's shape and sharding.
        return node._replace(count=node.count * 0 + step) if is_schedule(node) else node

    return jax.tree.map(set_count, opt_state, is_leaf=is_schedule)
