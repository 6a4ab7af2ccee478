"""Checks a plan's consistency rules (how replicas synchronize) by tracing them.

That concerns a plugin's rule or topology, an outer optimizer from optax, and the
moments that `local` averages. `dsl/legality/exchanges/own_rules.py`, `outer.py` and
`moments.py` have checked the rest.
"""

import warnings
from dataclasses import replace
from fnmatch import fnmatchcase

import jax
import jax.numpy as jnp

from diamond.compiler.backend.compat import dce_jaxpr
from diamond.compiler.exchange.client_parts import find_client_parts
from diamond.compiler.exchange.contract import Leaves, PeerMethod, Tree
from diamond.compiler.exchange.own_topology import check_topology
from diamond.compiler.exchange.param_trees import ParamTrees, name_leaves
from diamond.compiler.exchange.rule_calls import RuleCalls, describe_difference
from diamond.compiler.optimizers.build import check_mask
from diamond.compiler.parallelism.stages.block_paths import unstack_name
from diamond.compiler.passes.analyze_optimizer import AbstractValue, ElementwiseAnalyzer
from diamond.compiler.passes.check_elementwise import (
    NotElementwiseError,
    fingerprint_updates,
)
from diamond.compiler.plan import Agreement, Plan, TensorSpec
from diamond.compiler.step.bound_exchanges import bind_outer
from diamond.dsl.diagnostics.diagnostic import NOT_BUILT, DiamondWarning
from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.legality.finding import format_names
from diamond.dsl.legality.timeline import iter_own_topologies, iter_phases
from diamond.dsl.vocabulary import Call, Local, OneBit, Scheme
from diamond.dsl.vocabulary.optax.traits import MOMENT_FIELDS, find_moment
from diamond.dsl.vocabulary.plugins import PluginRule
from diamond.dsl.vocabulary.queries.traits import (
    list_moment_periods,
)

# Maps each trained parameter of the undivided model to the path of the plan's tensor
# that holds it, which under a pipeline is a stack of blocks.
Holders = dict[TensorSpec, str]


def has_traced_rules(scheme: Scheme) -> bool:
    """Returns whether `check_rules` has anything to check in a scheme's plan."""
    return (
        any(iter_phases(scheme, PluginRule))
        or any(iter_own_topologies(scheme))
        or any(
            isinstance(local.outer, Call) or list_moment_periods(local)
            for _, local in iter_phases(scheme, Local)
        )
    )


def check_rules(plan: Plan, *, blocks_path: str, is_stage: bool) -> None:
    """Raises `ValueError` if a rule does not suit the model or its optimizer.

    Args:
        plan: Has the model's tensors, and need not have exchanges yet.
        blocks_path: Where the model has the blocks that a pipeline stacks.
        is_stage: Whether the plan has only the parameters of one pipeline stage.
    """
    tensors = [tensor for tensor in plan.local_tensors if tensor.is_updated]
    if not tensors:
        return
    is_divided = is_stage or any(plan.axis(x).size > 1 for x in plan.shard_axes)
    for agreement in plan.agreements:
        rule = agreement.consistency
        _check_moments(plan, agreement)
        check_topology(agreement.centralization, plan.axis(agreement.axis).size)
        if isinstance(rule, PluginRule):
            size = plan.axis(agreement.axis).size
            calls = RuleCalls(rule, tensors, size, agreement.centralization)
            if not is_stage:
                _check_exclude(plan, agreement.axis, calls)
            if calls.has_peers:
                _warn_if_unused(calls)
            if calls.has_correction:
                _check_correction(plan, calls.name, rule.delay, is_stage=is_stage)
            if (axis := plan.axis(agreement.axis)).clients > size:
                find_client_parts(calls, size, has_epochs=axis.epochs is not None)
            if is_divided:
                _check_divided_rule(plan, calls)
                holders = _find_holders(plan, blocks_path)
                whole = RuleCalls(rule, list(holders), size, agreement.centralization)
                _warn_if_unlike_whole(whole, calls, holders)
            else:
                jax.eval_shape(calls.run_rounds, calls.trees.shapes, calls.trees.shapes)
        elif isinstance(rule, Local) and isinstance(rule.outer, Call):
            _check_outer(plan, agreement, rule.outer, tensors)
            if is_divided:
                _check_divided_outer(plan, agreement, rule.outer, blocks_path)
            if not is_stage:
                check_mask(rule.outer, ParamTrees(tensors).shapes, plan.find_role)


def _check_moments(plan: Plan, agreement: Agreement) -> None:
    for moment in list_moment_periods(agreement.consistency):
        if all(find_moment(x.path) != moment for x in plan.optimizer_tensors):
            fields = [name for name, x in MOMENT_FIELDS.items() if x == moment]
            raise ValueError(
                f"`{moment}_moment_every` over `{agreement.axis}` has nothing to "
                f"average, since the optimizer's state has no {join_words(fields)}: "
                "remove it, or use an optimizer such as `adam`"
            )


def _check_exclude(plan: Plan, axis: str, calls: RuleCalls) -> None:
    """Requires each pattern of an axis's codecs to match an array that is sent."""
    sent = list(dict.fromkeys(array.path for array in calls.list_sent()))
    for agreement in (x for x in plan.agreements if x.axis == axis):
        is_own = isinstance(agreement.consistency, PluginRule)
        paths = sent if is_own else [tensor.path for tensor in plan.tensors]
        for pattern in getattr(agreement.compression, "exclude", ()):
            if not any(fnmatchcase(path, pattern) for path in [*sent, *paths]):
                raise ValueError(
                    f'"{pattern}" in `exclude` over `{axis}` matches no array that is '
                    f"sent: names are {format_names(paths, similar_to=pattern)}, and "
                    "scalars are never compressed"
                )


def _warn_if_unused(calls: RuleCalls) -> None:
    """Warns of results that `exchange` ignores, whose collectives XLA may drop."""
    sent = {i: x for i, x in enumerate(calls.messages) if x.methods != {"decoded"}}

    def run(marks: dict[int, Leaves], params: Tree, state: Tree) -> Tree:
        def answer(method: PeerMethod, index: int, values: Leaves) -> Leaves:
            results = calls.make_up_results(method, values)
            if method == "decoded":
                return results
            return list(map(jnp.multiply, results, marks[index]))

        zero, key = jnp.int32(0), jax.random.key(0)
        return calls.exchange(
            params, state, key, rank=zero, round_index=zero, answer=answer
        )

    # Each array's results are multiplied by an input, which is read only if they are.
    marks = {i: [1.0] * len(message.tensors) for i, message in sent.items()}
    traced = jax.make_jaxpr(run)(marks, calls.trees.shapes, calls.state_shapes)
    _, is_read = dce_jaxpr(traced.jaxpr, [True] * len(traced.jaxpr.outvars))
    pairs = zip(calls.list_sent(), is_read, strict=False)
    if unused := [tensor.path or "an array" for tensor, read in pairs if not read]:
        problem = (
            f"sends {format_names(unused)}, but ignores the result, so the plan may "
            "count more bytes than the program sends: pass `peers` only what you need"
        )
        error = calls.make_error("exchange", problem)
        warnings.warn(str(error), DiamondWarning, stacklevel=1)


def _check_correction(plan: Plan, name: str, delay: int, *, is_stage: bool) -> None:
    """Requires each replica's whole gradient, and a state that is never in flight."""
    obstacles = {
        "a `delay`": delay > 0,
        "`parameter_server`": plan.optimizing_server is not None,
        "`onebit`": any(isinstance(x.compression, OneBit) for x in plan.agreements),
        "`rows`": bool(plan.tables),
        # Stages add up the gradient's norm before their updates.
        "`clip` or `skip_spikes` on the hosts of stages": is_stage
        and bool(plan.clip or plan.skip_spikes),
    }
    for obstacle, is_present in obstacles.items():
        if is_present:
            raise ValueError(
                f"`correct` of the rule `{name}` cannot be combined with {obstacle}"
                f"{NOT_BUILT}: remove either"
            )


def _check_divided_rule(plan: Plan, calls: RuleCalls) -> None:
    """Checks a rule whose functions see only one device's part of the model."""
    shapes = calls.trees.shapes
    traced = jax.make_jaxpr(calls.run_rounds)(shapes, shapes)
    trained = [tensor for tensor in plan.tensors if tensor.is_updated]
    tensors: list[TensorSpec] = jax.tree.leaves(calls.trees.to_tree(trained))
    # Some tensors are whole on each device of an axis. Those copies stay equal only if
    # they do not depend on a tensor that the axis divides.
    for axis in plan.shard_axes:
        is_copied = [axis not in tensor.axes for tensor in tensors]
        _, is_read = dce_jaxpr(traced.jaxpr, is_copied)
        # The trace's inputs are each tensor's parameter, and then each one's gradient.
        for tensor, read in zip(2 * tensors, is_read, strict=True):
            if read and axis in tensor.axes and plan.axis(axis).size > 1:
                raise ValueError(
                    f"the rule `{calls.name}` combines `{tensor.path}`, of which each "
                    f"device over `{axis}` has a part, with parameters that must stay "
                    "equal on those devices: treat each array by itself, as "
                    f"`jax.tree.map` does, or use `replicas over {axis}`"
                )


def _warn_if_unlike_whole(whole: RuleCalls, part: RuleCalls, holders: Holders) -> None:
    """Warns if a rule treats a device's part of the model otherwise than the whole."""
    analyzer = ElementwiseAnalyzer()

    def analyze(calls: RuleCalls) -> dict[str, AbstractValue]:
        shapes = calls.trees.shapes
        paths = [path for path, _ in name_leaves(shapes)]
        inputs = [
            AbstractValue(analyzer.intern(argument), index)
            for argument in ("parameter", "gradient")
            for index in range(len(paths))
        ]
        traced = jax.make_jaxpr(calls.run_rounds)(shapes, shapes)
        return dict(zip(paths, analyzer.interpret(traced, inputs), strict=True))

    of_whole = analyze(whole)
    of_part = analyze(part)
    if any(
        of_part[holder].violation
        or of_part[holder].expr_id != of_whole[tensor.path].expr_id
        for tensor, holder in holders.items()
    ):
        warnings.warn(
            f"the rule `{part.name}` is not elementwise, and each device calls it on "
            "its own part of the model: a norm, a shape or a choice of values covers "
            "only that part, so the result depends on `parallelism`",
            DiamondWarning,
            stacklevel=1,
        )


def _find_holders(plan: Plan, blocks_path: str) -> Holders:
    holders = {}
    for tensor in plan.tensors:
        if tensor.is_updated and tensor.is_stacked:
            for block in range(sum(plan.stage_blocks) or tensor.shape[0]):
                path = unstack_name(blocks_path, tensor.path, block)
                separate = replace(tensor, path=path, shape=tensor.shape[1:])
                holders[separate] = tensor.path
        elif tensor.is_updated:
            holders[tensor] = tensor.path
    return holders


def _check_outer(
    plan: Plan, agreement: Agreement, call: Call, tensors: list[TensorSpec]
) -> None:
    """Requires an outer optimizer to keep the shapes of parameters and state."""
    optimizer = bind_outer(plan, agreement)
    assert optimizer is not None
    params = ParamTrees(tensors).shapes
    subject = f"the outer optimizer `{call.name}`"
    try:
        state = jax.eval_shape(optimizer.init, params)
        updates, new_state = jax.eval_shape(optimizer.update, params, state, params)
    except (TypeError, ValueError) as error:
        raise ValueError(
            f"{subject} gets only the trained parameters and their mean displacement, "
            f"as nested dicts, and fails on those: {error}"
        ) from error
    if difference := describe_difference(updates, params):
        raise ValueError(f"{subject} returns updates with {difference}")
    if difference := describe_difference(new_state, state):
        raise ValueError(f"{subject} returns a state with {difference}")


def _check_divided_outer(
    plan: Plan, agreement: Agreement, call: Call, blocks_path: str
) -> None:
    """Requires a device's part of the model to get the updates that the whole would."""
    optimizer = bind_outer(plan, agreement)
    assert optimizer is not None
    parts = [tensor for tensor in plan.local_tensors if tensor.is_updated]
    holders = _find_holders(plan, blocks_path)
    analyzer = ElementwiseAnalyzer()
    cause = f"the outer optimizer `{call.name}` gets each device's part of the model"
    try:
        whole = fingerprint_updates(optimizer, ParamTrees([*holders]).shapes, analyzer)
        divided = fingerprint_updates(optimizer, ParamTrees(parts).shapes, analyzer)
    except NotElementwiseError as reason:
        raise ValueError(
            f"{cause}, but is not elementwise: {reason}; use one that is, such as "
            "`adam`, or replicas instead of shards"
        ) from None
    for tensor, holder in holders.items():
        if whole[tensor.path] != divided[holder]:
            raise ValueError(
                f"{cause}, and would then treat `{tensor.path}` differently: let its "
                "mask select by name, and treat all blocks alike"
            )
