"""One device's training step: the body of the program's `shard_map`.

An *exchange* averages replicas along one mesh axis. Its *rule* selects the values
to average and applies the mean, and its *mixer* does the communication. A step is:

1. Compute the gradient, at the current parameters or at a stale version.
2. Exchange gradients, from the innermost axis outwards.
3. Run the optimizer (on one shard under a parameter server), with drift corrections.
4. Exchange parameters, from the innermost axis outwards.
5. Store the result as each rule's *anchor*, from which it measures the next update.

The phases are public because overlapped execution compiles them separately.
"""

from collections.abc import Sequence
from functools import partial

import jax
import optax

from diamond.compiler.backend.compat import is_traced_for_one_cpu
from diamond.compiler.backend.labels import label
from diamond.compiler.exchange.contract import Leaves, Tree
from diamond.compiler.kernels.cpu.convolutions.updates import Optimize, vectorize_update
from diamond.compiler.kernels.cpu.fused_update import run_fused, should_fuse
from diamond.compiler.plan import APPLY_PENDING, CORRECT_DRIFT, Subject
from diamond.compiler.step.accumulation import GradientResult
from diamond.compiler.step.bound_exchanges import ActiveExchanges, BoundExchange
from diamond.compiler.step.clients import Pause
from diamond.compiler.step.clipping import GradientNotes
from diamond.compiler.step.model_variables import Variables, average_floats
from diamond.compiler.step.moments import average_moments, list_due_moments
from diamond.compiler.step.optimizer_reset import reset_optimizer
from diamond.compiler.step.replica_gradient import ShardedModel
from diamond.compiler.step.spikes import SPIKES_KEY
from diamond.compiler.step.state import StateArrays
from diamond.compiler.step.task import Batch, Metrics, Params, Task


def init_state(
    params: Params,
    variables: Variables,
    task: Task,
    model: ShardedModel,
    exchanges: tuple[BoundExchange, ...],
) -> StateArrays:
    """Initializes one device's optimizer, rule and mixer states from its parameters."""
    owned = model.to_owned(params)
    leaves = jax.tree.leaves(owned)
    rules: dict[str, Tree] = {}
    mixers = model.init_residuals(params)
    for bound in exchanges:
        selected = bound.get_leaves(leaves)
        server = bound.mixer.server
        # Consecutive entries of a schedule may share a key, and hence a state.
        mixers.setdefault(bound.mixer_key, bound.mixer.init(selected))
        # Rules that buffer means need their shape, which is one shard under a server.
        mean = selected if server is None else [server.local_shard(selected)]
        rules.setdefault(bound.rule_key, bound.rule.init(selected, mean))
    opt_state = task.optimizer.init(_select_optimized(owned, exchanges))
    return StateArrays(params, opt_state, rules, mixers, variables)


def start_agreements(
    state: StateArrays, model: ShardedModel, exchanges: Sequence[BoundExchange]
) -> StateArrays:
    """Runs the `begin` hooks of exchanges that the schedule activates at this step."""
    leaves = jax.tree.leaves(model.to_owned(state.params))
    rules, mixers = dict(state.rules), dict(state.mixers)
    for bound in exchanges:
        params = bound.get_leaves(leaves)
        agreement = bound.exchange.agreement
        mixers[bound.mixer_key] = bound.mixer.begin(params, mixers[bound.mixer_key])
        # A change of codec also activates an exchange, but must not restart the rule.
        if agreement.start == agreement.rule_start:
            rules[bound.rule_key] = bound.rule.begin(params, rules[bound.rule_key])
    return state._replace(rules=rules, mixers=mixers)


def run_step(
    state: StateArrays,
    batch: Batch,
    task: Task,
    model: ShardedModel,
    active: ActiveExchanges,
    pause: Pause | None = None,
) -> tuple[StateArrays, Metrics, Metrics]:
    """Runs one training step on one device. Must be called inside `shard_map`.

    Args:
        state: This device's state, without leading replica dims.
        batch: This device's shard of the batch.
        task: Provides the optimizer.
        model: Computes the gradient of this device's replica.
        active: Exchanges due in this step with their patterns, in execution order.
        pause: Undoes phases 1 to 3 for a client that has finished its epochs.

    Returns:
        The new state, the local loss and auxiliary metrics before the update, and the
        metrics of the gradient's norm (see `clipping.py`) and of a plugin's rule.
    """
    metrics, gradients, variables = compute_gradients(state, batch, model, active)
    if pause is not None:
        variables = pause.hold_floats(variables, state.variables)
    state = state._replace(variables=variables)
    state, norms = apply_gradients(state, gradients, task, model, active, pause)
    return state, metrics, norms


def compute_gradients(
    state: StateArrays, batch: Batch, model: ShardedModel, active: ActiveExchanges
) -> GradientResult:
    """Runs phase 1, returning metrics, gradients and the updated model variables."""
    stale = read_stale_params(state, model, active)
    params = state.params if stale is None else model.to_stored(stale)
    params = model.rows.fetch(params, batch)
    result = model.value_and_grad(params, state.variables, batch)
    return result._replace(gradients=model.rows.reduce(result.gradients, batch))


def read_stale_params(
    state: StateArrays, model: ShardedModel, active: ActiveExchanges
) -> Params | None:
    """Returns this device's shard of the stale parameters, or None if not stale."""
    leaves, treedef = jax.tree.flatten(model.to_owned(state.params))
    stale = leaves
    for bound, _ in active:
        if bound.rule.view is None:
            continue
        selected = bound.get_leaves(stale)
        with bound.named_scope(), label("does", "view"):
            viewed = bound.rule.view(selected, state.rules[bound.rule_key])
        if viewed is not selected:
            stale = bound.set_leaves(stale, viewed)
    # With None, ZeRO-1/2 need not gather parameters that it already stores in full.
    return None if stale is leaves else jax.tree.unflatten(treedef, stale)


def apply_gradients(
    state: StateArrays,
    gradients: Params,
    task: Task,
    model: ShardedModel,
    active: ActiveExchanges,
    pause: Pause | None = None,
) -> tuple[StateArrays, Metrics]:
    """Runs phases 2 to 5, and returns the state and the metrics of norm and rules."""
    gradients, mixers = model.reduce_compressed(gradients, state.mixers)
    state = state._replace(mixers=mixers)
    state, leaves = exchange_gradients(state, jax.tree.leaves(gradients), model, active)
    return update_and_exchange(state, leaves, task, model, active, pause=pause)


def select_exchanges(active: ActiveExchanges, subject: Subject) -> ActiveExchanges:
    """Filters exchanges by whether they average "gradients" or "parameters"."""
    return [(b, pattern) for b, pattern in active if b.exchange.subject == subject]


def exchange_gradients(
    state: StateArrays, gradients: Leaves, model: ShardedModel, active: ActiveExchanges
) -> tuple[StateArrays, Leaves]:
    """Runs phase 2, returning the new state and the exchanged gradients."""
    params = jax.tree.leaves(model.to_owned(state.params))
    for bound, pattern in select_exchanges(active, "gradients"):
        with bound.named_scope():
            state, gradients, _ = _run_exchange(
                state, gradients, params, bound, pattern
            )
    return state, gradients


def update_and_exchange(
    state: StateArrays,
    gradients: Leaves,
    task: Task,
    model: ShardedModel,
    active: ActiveExchanges,
    whole_norm: jax.Array | None = None,
    pause: Pause | None = None,
) -> tuple[StateArrays, Metrics]:
    """Like `apply_gradients`, but runs phases 3 to 5 on exchanged gradients.

    `whole_norm` is as in `GradientNotes`.
    """
    owned = model.to_owned(state.params)
    gradients = model.rows.average(gradients)
    notes = GradientNotes(state.rules.get(SPIKES_KEY), task.measures_norm, whole_norm)
    old = state
    leaves, state = _run_optimizer(gradients, owned, state, task, model, active, notes)
    if pause is not None:
        leaves = pause.hold(leaves, jax.tree.leaves(owned))
        state = state._replace(
            optimizer=pause.hold_optimizer(state.optimizer, old.optimizer),
            rules=pause.hold(state.rules, old.rules),
        )
    history = {} if notes.history is None else {SPIKES_KEY: notes.history}
    state = state._replace(rules=state.rules | history)
    state, metrics = exchange_parameters(state, leaves, owned, task, model, active)
    return state, notes.metrics | metrics


def exchange_parameters(
    state: StateArrays,
    leaves: Leaves,
    old_params: Params,
    task: Task,
    model: ShardedModel,
    active: ActiveExchanges,
) -> tuple[StateArrays, Metrics]:
    """Runs phases 4 and 5 on the `leaves` that the optimizer made of `old_params`.

    Returns the new state, and the metrics of the rules that had a round.
    """
    metrics: Metrics = {}
    old_leaves, treedef = jax.tree.flatten(old_params)
    opt_state = state.optimizer
    exchanges = [bound for bound, _ in active]
    # Phase 4. A step that only corrects drift sends nothing and keeps its anchor.
    due = [
        (bound, pattern)
        for bound, pattern in select_exchanges(active, "parameters")
        if pattern != CORRECT_DRIFT
    ]
    for index, (bound, pattern) in enumerate(due):
        with bound.named_scope():
            state, leaves, logged = _run_exchange(
                state, leaves, old_leaves, bound, pattern
            )
            metrics |= logged
            leaves = model.clear_padding(leaves)
            # Do not average optimizer state that an outer axis is about to reset.
            if any(outer.exchange.resets_optimizer for outer, _ in due[index + 1 :]):
                continue
            with label("holds", "opt_state"):
                if bound.rule.optimizer_state == "average":
                    opt_state = average_floats(opt_state, bound.wire)
                if moments := list_due_moments(bound.exchange, pattern):
                    opt_state = average_moments(opt_state, moments, bound.wire)
            if bound.rule.optimizer_state == "reset":
                params = jax.tree.unflatten(treedef, leaves)
                fresh = task.optimizer.init(_select_optimized(params, exchanges))
                opt_state = reset_optimizer(opt_state, fresh)

    # Phase 5 must follow all of phase 4. With an earlier anchor, an inner axis would
    # count the outer axis's update in its next displacement, and undo it.
    state = _reset_anchors(state, leaves, due)
    params = model.to_stored(jax.tree.unflatten(treedef, leaves))

    # Variables such as batch statistics are averaged only in steps that communicate.
    variables = state.variables
    for bound, pattern in active:
        if bound.carries_variables and pattern not in (APPLY_PENDING, CORRECT_DRIFT):
            with bound.named_scope(), label("holds", "variables"):
                variables = average_floats(variables, bound.wire)
    state = state._replace(params=params, optimizer=opt_state, variables=variables)
    return state, metrics


def _reset_anchors(
    state: StateArrays, leaves: Leaves, due: ActiveExchanges
) -> StateArrays:
    """Runs phase 5, and notifies each exchange if an outer axis has run after it."""
    rules, mixers = dict(state.rules), dict(state.mixers)
    for index, (bound, pattern) in enumerate(due):
        params = bound.get_leaves(leaves)
        rule_key, mixer_key = bound.rule_key, bound.mixer_key
        # Replicas diverge while a delayed mean is in flight, so they yield no anchor.
        if pattern != APPLY_PENDING:
            rules[rule_key] = bound.rule.reset_anchor(params, rules[rule_key])
        # Later exchanges over the same axis are model fragments, not outer moves.
        if any(later.wire.axis != bound.wire.axis for later, _ in due[index + 1 :]):
            rules[rule_key] = bound.rule.on_outer_move(rules[rule_key])
            mixers[mixer_key] = bound.mixer.on_outer_move(params, mixers[mixer_key])
    return state._replace(rules=rules, mixers=mixers)


def _make_optimize(task: Task, model: ShardedModel, notes: GradientNotes) -> Optimize:
    """Returns `(gradients, state, params) -> (params, state)`, which fills `notes`."""
    update = partial(optax.with_extra_args_support(task.optimizer).update, notes=notes)
    optimize = partial(model.rows.optimize, task.optimizer._replace(update=update))
    if not (task.optimizer_traits.is_elementwise and is_traced_for_one_cpu()):
        return optimize

    def optimize_on_cpu(gradients: Tree, state: Tree, params: Params) -> Tree:
        if not should_fuse(params):
            return optimize(gradients, state, params)

        # This gets a trace of its own, which the notes can leave only as results.
        def run(params: Params, state: Tree) -> Tree:
            return *optimize(gradients, state, params), notes.history, notes.metrics

        params, state, notes.history, notes.metrics = run_fused(run, params, state)
        return params, state

    return vectorize_update(optimize_on_cpu)


def _run_optimizer(
    gradients: Leaves,
    owned: Params,
    state: StateArrays,
    task: Task,
    model: ShardedModel,
    active: ActiveExchanges,
    notes: GradientNotes,
) -> tuple[Leaves, StateArrays]:
    """Runs phase 3, returning the new parameter leaves and the rest of the state."""
    gradient_exchanges = [bound for bound, _ in select_exchanges(active, "gradients")]
    parameter_exchanges = [bound for bound, _ in select_exchanges(active, "parameters")]
    old_leaves, treedef = jax.tree.flatten(owned)
    # Under a server, `gradients` is one flat shard. The scheme checker rejects gradient
    # corrections in that case.
    if not any(bound.mixer.server for bound in gradient_exchanges):
        for bound in parameter_exchanges:
            rule, rule_state = bound.rule, state.rules[bound.rule_key]
            selected, params = bound.get_leaves(gradients), bound.get_leaves(old_leaves)
            with bound.named_scope(), label("does", "correct_grads"):
                corrected = rule.correct_gradients(selected, params, rule_state)
                rule_state = rule.on_gradients(selected, params, rule_state)
            state = state._replace(rules=state.rules | {bound.rule_key: rule_state})
            gradients = model.clear_padding(bound.set_leaves(gradients, corrected))
        gradients = jax.tree.unflatten(treedef, gradients)

    params = _select_optimized(owned, gradient_exchanges)
    # An optimizer that XLA partitions never sees the padding.
    has_padding = params is owned and not task.optimizer_traits.needs_whole
    optimize = _make_optimize(task, model, notes)
    with label("does", "optimizer"):
        params, opt_state = optimize(gradients, state.optimizer, params)
    if has_padding:
        opt_state = model.clear_optimizer_padding(opt_state, owned)
    leaves = jax.tree.leaves(params)
    for bound in gradient_exchanges:
        if bound.mixer.fix_optimizer_state is not None:
            opt_state = bound.mixer.fix_optimizer_state(state.optimizer, opt_state)
        if server := bound.mixer.server:
            # The plan counts the pull among this exchange's messages.
            with bound.named_scope(), label("holds", "params"):
                pulled = server.pull(leaves[0], bound.get_leaves(old_leaves))
            leaves = bound.set_leaves(old_leaves, pulled)

    for bound in parameter_exchanges:
        selected, rule_state = bound.get_leaves(leaves), state.rules[bound.rule_key]
        with bound.named_scope(), label("does", "correct_params"):
            corrected = bound.rule.correct_params(selected, rule_state)
        leaves = bound.set_leaves(leaves, corrected)
    return model.clear_padding(leaves), state._replace(optimizer=opt_state)


def _select_optimized(owned: Params, exchanges: Sequence[BoundExchange]) -> Params:
    """Returns the parameters to optimize: `owned`, or one flat shard under a server."""
    for bound in exchanges:
        if server := bound.mixer.server:
            return [server.local_shard(bound.get_leaves(jax.tree.leaves(owned)))]
    return owned


def _run_exchange(
    state: StateArrays,
    leaves: Leaves,
    old_leaves: Leaves,
    bound: BoundExchange,
    pattern: int,
) -> tuple[StateArrays, Leaves, Metrics]:
    """Applies a mean that is pending from earlier, or computes one, or does both."""
    metrics: Metrics = {}
    rule, rule_state = bound.rule, state.rules[bound.rule_key]
    mixer, mixer_state = bound.mixer, state.mixers[bound.mixer_key]
    selected = bound.get_leaves(leaves)
    old_params = bound.get_leaves(old_leaves)
    if pattern == APPLY_PENDING or rule.applies_when_sending:
        pending = rule.pending_means
        assert pending is not None
        means, rule_state = pending.detach(rule_state)
        selected, rule_state = pending.apply_oldest(selected, means[0], rule_state)
        # The state's structure is fixed, so the used mean stays as a placeholder.
        rule_state = pending.attach(means, rule_state)
    if rule.exchange is not None:
        with label("does", "exchange"):
            selected, rule_state, mixer_state, metrics = rule.exchange(
                selected, rule_state, mixer, mixer_state, pattern
            )
    elif pattern != APPLY_PENDING:
        with label("does", "contribute"):
            contribution = rule.contribute(selected, old_params, rule_state)
        with label("does", "mean"):
            mean, mixer_state = mixer.mean(contribution, mixer_state, pattern)
        with label("does", "apply_mean"):
            selected, rule_state = rule.apply_mean(
                selected, mean, old_params, rule_state
            )
    state = state._replace(
        rules=state.rules | {bound.rule_key: rule_state},
        mixers=state.mixers | {bound.mixer_key: mixer_state},
    )
    # With a server, `selected` is one shard of all leaves.
    leaves = selected if mixer.server else bound.set_leaves(leaves, selected)
    return state, leaves, metrics
