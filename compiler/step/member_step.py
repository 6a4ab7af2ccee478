"""What one member does in one step: the body of the lowered program.

1. take the gradient, at the parameters or where a stale rule views them
2. exchange gradients, from the innermost axis outwards
3. update the parameters, or one shard of them under a parameter server; rules with a
   correction change the gradients before, and the parameters after
4. exchange parameters, from the innermost axis outwards
5. take the result as the new anchor of each rule that exchanged parameters
"""

from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from diamond.compiler.exchange.contract import Leaves, Tree
from diamond.compiler.plan import APPLY_PENDING, CORRECT_DRIFT, Subject
from diamond.compiler.plan.scopes import SCOPE
from diamond.compiler.step.bound_exchanges import ActiveExchanges, BoundExchange
from diamond.compiler.step.clip_and_accumulate import Gradients
from diamond.compiler.step.model_variables import Variables, average_floats
from diamond.compiler.step.replica_gradient import ShardedModel
from diamond.compiler.step.state import StateArrays
from diamond.compiler.step.task import Batch, Metrics, Params, Task


class StepValues(NamedTuple):
    """What the exchanges of a step pass from one to the next.

    Attributes:
        leaves: Gradients; after the update, parameters.
        rules: As in the state.
        mixers: As in the state.
    """

    leaves: Leaves
    rules: dict[str, Tree]
    mixers: dict[str, Tree]


def init_state(
    params: Params,
    variables: Variables,
    task: Task,
    model: ShardedModel,
    exchanges: tuple[BoundExchange, ...],
) -> StateArrays:
    """Returns a device's state before the first step."""
    owned = model.to_owned(params)
    leaves = jax.tree.leaves(owned)
    rules: dict[str, Tree] = {}
    mixers = model.init_residuals(params)
    for bound in exchanges:
        selected, server = select_leaves(leaves, bound), bound.mixer.server
        # Agreements that follow each other may share a key, and with it their state.
        mixers.setdefault(bound.mixer_key, bound.mixer.init(selected))
        # Under a server a mean is one shard; a rule that keeps means has to know.
        mean = selected if server is None else [server.local_shard(selected)]
        rules.setdefault(bound.rule_key, bound.rule.init(selected, mean))
    updated = _select_updated(owned, find_served_exchange(exchanges))
    return StateArrays(params, task.optimizer.init(updated), rules, mixers, variables)


def start_agreements(
    local: StateArrays, model: ShardedModel, exchanges: Sequence[BoundExchange]
) -> StateArrays:
    """Returns a device's state at the first step of some exchanges' agreements."""
    leaves = jax.tree.leaves(model.to_owned(local.params))
    rules, mixers = dict(local.rules), dict(local.mixers)
    for bound in exchanges:
        params, agreement = select_leaves(leaves, bound), bound.exchange.agreement
        mixers[bound.mixer_key] = bound.mixer.begin(params, mixers[bound.mixer_key])
        # A change of codec begins an agreement too, but the rule's phase goes on.
        if agreement.start == agreement.rule_start:
            rules[bound.rule_key] = bound.rule.begin(params, rules[bound.rule_key])
    return local._replace(rules=rules, mixers=mixers)


def member_step(
    local: StateArrays,
    batch: Batch,
    task: Task,
    model: ShardedModel,
    active: ActiveExchanges,
) -> tuple[StateArrays, Metrics]:
    """Takes one device's step.

    Args:
        local: The device's state.
        batch: Its share of the batch.
        task: What is trained.
        model: How the devices that hold one copy compute with it.
        active: The exchanges that are due, with their patterns, in the plan's order.

    Returns:
        The next state, and the loss before the update, with what stands beside it.
    """
    metrics, gradients, variables = compute_gradients(local, batch, model, active)
    local = local._replace(variables=variables)
    return apply_gradients(local, gradients, task, model, active), metrics


def compute_gradients(
    local: StateArrays, batch: Batch, model: ShardedModel, active: ActiveExchanges
) -> Gradients:
    """Returns the loss and its gradient, taken where the active rules say.

    The third result are the model's other variables after it has computed the loss.
    """
    point = find_gradient_point(local, model, active)
    return model.value_and_grad(local.params, local.variables, point, batch)


def find_gradient_point(
    local: StateArrays, model: ShardedModel, active: ActiveExchanges
) -> Params | None:
    """Returns where the gradient is taken, as owned; None: at the parameters."""
    leaves, tree = jax.tree.flatten(model.to_owned(local.params))
    point = leaves
    for bound, _ in select_exchanges(active, "gradients"):
        if bound.rule.view is not None:
            selected = select_leaves(point, bound)
            viewed = bound.rule.view(selected, local.rules[bound.rule_key])
            if viewed is not selected:
                point = _replace_leaves(point, bound, viewed)
    # None spares stages 1 and 2 of `zero` a gather of what they keep whole anyway.
    return None if point is leaves else jax.tree.unflatten(tree, point)


def apply_gradients(
    local: StateArrays,
    gradients: Params,
    task: Task,
    model: ShardedModel,
    active: ActiveExchanges,
) -> StateArrays:
    """Returns a device's next state, given the gradients of its copy."""
    values = reduce_compressed(local, gradients, model)
    gradient_exchanges = select_exchanges(active, "gradients")
    values = exchange_gradients(values, local, model, gradient_exchanges)
    return update_and_exchange(values, local, task, model, active)


def select_exchanges(active: ActiveExchanges, subject: Subject) -> ActiveExchanges:
    """Returns the exchanges of gradients, or those of parameters."""
    return [pair for pair in active if pair[0].exchange.subject == subject]


def reduce_compressed(
    local: StateArrays, gradients: Params, model: ShardedModel
) -> StepValues:
    """Reduces gradients to this device's shards, where `zero` sends them in a code."""
    gradients, residuals = model.reduce_compressed(gradients, local.mixers)
    mixers = {**local.mixers, **residuals}
    return StepValues(jax.tree.leaves(gradients), local.rules, mixers)


def exchange_gradients(
    values: StepValues, local: StateArrays, model: ShardedModel, active: ActiveExchanges
) -> StepValues:
    """Replaces gradients by their exchange, from the innermost axis outwards."""
    x = jax.tree.leaves(model.to_owned(local.params))
    for bound, pattern in active:
        with jax.named_scope(f"{SCOPE}{bound.exchange.name}"):
            values = _exchange(values, x, bound, pattern)
    return values


def update_and_exchange(
    values: StepValues,
    local: StateArrays,
    task: Task,
    model: ShardedModel,
    active: ActiveExchanges,
) -> StateArrays:
    """Updates the parameters with exchanged gradients, then exchanges parameters."""
    gradient_exchanges = [bound for bound, _ in select_exchanges(active, "gradients")]
    parameter_exchanges = select_exchanges(active, "parameters")
    rules = [bound for bound, _ in parameter_exchanges]
    owned = model.to_owned(local.params)
    x, tree = jax.tree.flatten(owned)
    pushed = find_served_exchange(gradient_exchanges)
    values = values._replace(leaves=_correct_gradients(values.leaves, x, local, rules))

    # 3. Under a server the exchange has left the mean gradient of one shard.
    gradients = values.leaves if pushed else jax.tree.unflatten(tree, values.leaves)
    updated = _select_updated(owned, pushed)
    updates, opt_state = task.optimizer.update(gradients, local.optimizer, updated)
    leaves = jax.tree.leaves(optax.apply_updates(updated, updates))
    for bound in gradient_exchanges:
        if bound.mixer.fix_optimizer_state is not None:
            opt_state = bound.mixer.fix_optimizer_state(local.optimizer, opt_state)
    if pushed and pushed.mixer.server:
        # Under the exchange's name, since the plan lists the pull among its messages.
        with jax.named_scope(f"{SCOPE}{pushed.exchange.name}"):
            shard = jnp.asarray(leaves[0])
            pulled = pushed.mixer.server.pull(shard, select_leaves(x, pushed))
            leaves = _replace_leaves(x, pushed, pulled)
    values = values._replace(leaves=_correct_params(leaves, local, rules))
    # At a correcting pattern nothing crosses, and the anchor stays.
    parameter_exchanges = [p for p in parameter_exchanges if p[1] != CORRECT_DRIFT]

    # 4. `x` is where the step began: rules measure from there how far a copy came.
    for index, (bound, pattern) in enumerate(parameter_exchanges):
        with jax.named_scope(f"{SCOPE}{bound.exchange.name}"):
            values = _exchange(values, x, bound, pattern)
            # If an outer axis resets the optimizer's state in this step, a mean over
            # this one would be thrown away.
            outer = [other for other, _ in parameter_exchanges[index + 1 :]]
            if any(other.exchange.resets_optimizer for other in outer):
                continue
            if bound.rule.optimizer_state == "average":
                opt_state = average_floats(opt_state, bound.wire)
            if bound.rule.optimizer_state == "reset":
                params = jax.tree.unflatten(tree, values.leaves)
                opt_state = task.optimizer.init(_select_updated(params, pushed))

    # 5. Only now is it known where the copy stands. An inner axis that took its anchor
    # at 4 would find the outer one's step in its next displacement, and undo it.
    states, mixers = dict(values.rules), dict(values.mixers)
    for index, (bound, pattern) in enumerate(parameter_exchanges):
        params = select_leaves(values.leaves, bound)
        rule, mixer = bound.rule_key, bound.mixer_key
        # At a landing the copies have moved on since they met: that is no new anchor.
        if pattern != APPLY_PENDING:
            states[rule] = bound.rule.reset_anchor(params, states[rule])
        outer = [other for other, _ in parameter_exchanges[index:]]
        if any(other.wire.axis != bound.wire.axis for other in outer):
            states[rule] = bound.rule.on_outer_move(states[rule])
            mixers[mixer] = bound.mixer.on_outer_move(params, mixers[mixer])
    params = model.to_stored(jax.tree.unflatten(tree, values.leaves))
    variables = exchange_variables(local.variables, active)
    return StateArrays(params, opt_state, states, mixers, variables)


def _correct_gradients(
    leaves: Leaves, x: Leaves, local: StateArrays, rules: Sequence[BoundExchange]
) -> Leaves:
    """Returns gradients after the corrections of the rules that change them."""
    for bound in rules:
        correct = bound.rule.correct_gradients
        if correct is not None:
            selected, at = select_leaves(leaves, bound), select_leaves(x, bound)
            corrected = correct(selected, at, local.rules[bound.rule_key])
            leaves = _replace_leaves(leaves, bound, corrected)
    return leaves


def _correct_params(
    leaves: Leaves, local: StateArrays, rules: Sequence[BoundExchange]
) -> Leaves:
    """Returns updated parameters after the corrections of the rules."""
    for bound in rules:
        correct = bound.rule.correct_params
        if correct is not None:
            selected = select_leaves(leaves, bound)
            corrected = correct(selected, local.rules[bound.rule_key])
            leaves = _replace_leaves(leaves, bound, corrected)
    return leaves


def exchange_variables(variables: Variables, active: ActiveExchanges) -> Variables:
    """Averages the copies' other variables over the loose axes that exchange now."""
    for bound, pattern in active:
        if bound.carries_variables and pattern not in (APPLY_PENDING, CORRECT_DRIFT):
            with jax.named_scope(f"{SCOPE}{bound.exchange.name}"):
                variables = average_floats(variables, bound.wire)
    return variables


def find_served_exchange(exchanges: Sequence[BoundExchange]) -> BoundExchange | None:
    """Returns the exchange with a server that keeps the optimizer's state, if any."""
    return next((bound for bound in exchanges if bound.mixer.server), None)


def _select_updated(owned: Params, pushed: BoundExchange | None) -> Params:
    """Returns what this member's optimizer updates: all, or its shard for a server."""
    if pushed is None or pushed.mixer.server is None:
        return owned
    return [
        pushed.mixer.server.local_shard(select_leaves(jax.tree.leaves(owned), pushed))
    ]


def select_leaves(leaves: Leaves, bound: BoundExchange) -> Leaves:
    """Returns the leaves that an exchange is about."""
    return [leaves[index] for index in bound.exchange.leaves]


def _replace_leaves(leaves: Leaves, bound: BoundExchange, selected: Leaves) -> Leaves:
    """Returns all leaves, with other values for those that an exchange is about."""
    replaced = list(leaves)
    for index, leaf in zip(bound.exchange.leaves, selected, strict=True):
        replaced[index] = leaf
    return replaced


def _exchange(
    values: StepValues, x: Leaves, bound: BoundExchange, pattern: int
) -> StepValues:
    """Forms a mean and applies it, or applies one that was formed steps before."""
    rule, mixer = values.rules[bound.rule_key], values.mixers[bound.mixer_key]
    selected, old_params = select_leaves(values.leaves, bound), select_leaves(x, bound)
    if pattern == APPLY_PENDING:
        pending = bound.rule.pending_means
        assert pending is not None
        (oldest, *others), rule = pending.detach(rule)
        selected, rule = pending.apply_oldest(selected, oldest, rule)
        # A state must keep its shape, so the mean that was used stays in it until the
        # next one takes its place.
        rule = pending.attach((*others, oldest), rule)
    else:
        contribution = bound.rule.contribute(selected, old_params, rule)
        mean, mixer = bound.mixer.mean(contribution, mixer, pattern)
        selected, rule = bound.rule.apply_mean(selected, mean, old_params, rule)
    # With a server, `selected` is one shard of all leaves.
    has_server = bound.mixer.server is not None
    return StepValues(
        selected if has_server else _replace_leaves(values.leaves, bound, selected),
        {**values.rules, bound.rule_key: rule},
        {**values.mixers, bound.mixer_key: mixer},
    )
