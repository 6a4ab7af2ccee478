"""Compiler pass that writes the training step as pseudocode for `diamondc explain`.

The text is for display only. It follows the execution order of the step and uses `x`
for the parameters, `g` for the gradient and `a` for the parameter EMA.

Each *exchange* (a synchronization of replicas over one mesh axis) contributes the
equations of its *rule*, such as local SGD, combined with the equations of its *mixer*,
which computes the possibly compressed mean.
"""

import math
from collections.abc import Iterator
from dataclasses import replace

from diamond.compiler.exchange.wire import MessageRecorder
from diamond.compiler.parallelism.ensemble import find_ensemble_axis
from diamond.compiler.parallelism.features import find_features_axis
from diamond.compiler.parallelism.pipeline import count_microbatches
from diamond.compiler.parallelism.sharding import is_gathered_after_update
from diamond.compiler.parallelism.zero_compressed import make_compressed_reduce_scatter
from diamond.compiler.plan import MeshAxis, Plan
from diamond.compiler.step.bound_exchanges import BoundExchange, bind_exchanges
from diamond.dsl import vocabulary
from diamond.dsl.syntax.printer import format_term


def write_equations(plan: Plan) -> Plan:
    """Returns `plan` with `equations` filled in. Must run after `place_exchanges`."""
    exchanges = bind_exchanges(plan, MessageRecorder().wire)
    # Forward and backward pass.
    strategies = [axis.strategy for axis in plan.axes]
    balance = sum(
        term.balance for term in strategies if isinstance(term, vocabulary.Expert)
    )
    loss = "the mean loss"
    if balance:
        loss += f" + {balance:g} imbalance of experts"
    lines = [f"g = gradient of {loss} at x over {_describe_batch_shard(plan)}"]
    for axis in plan.axes:
        if isinstance(axis.strategy, vocabulary.Expert):
            lines += _describe_routing(plan, axis, axis.strategy)
    # Gradient reduction: first within a replica, then between replicas.
    zero_axes = [a for a in plan.axes if isinstance(a.strategy, vocabulary.Zero)]
    compressed = make_compressed_reduce_scatter(plan.axes, plan.tensors)
    if compressed is not None:
        lines += compressed.equations()
    else:
        lines += [
            f"g <- this device's shard of mean over {axis.name} of g"
            for axis in zero_axes
        ]
    for bound in exchanges:
        if bound.exchange.subject == "gradients":
            lines += _write_exchange(bound)
    # Optimizer update, followed by parameter synchronization.
    if plan.clip is not None:
        lines.append(f"g <- g min(1, {plan.clip:g}/|g|), |g| over all parameters")
    optimizer = format_term(plan.optimizer) if plan.optimizer else "your optimizer"
    lines.append(f"x <- {optimizer} on g")
    for bound in exchanges:
        if bound.exchange.subject == "parameters":
            lines += _write_exchange(bound)
    lines += [
        f"x <- the shards of x, put together over {axis.name}"
        for axis in zero_axes
        if is_gathered_after_update(axis)
    ]
    # The remaining lines only affect evaluation.
    if plan.average_decay is not None:
        lines.append(
            f"a <- d a + (1 - d) x, d = min({plan.average_decay:g}, (1 + n)/(10 + n)) "
            "after step n; a is evaluated"
        )
    ensemble = find_ensemble_axis(plan.axes)
    if ensemble is not None:
        assert isinstance(ensemble.strategy, vocabulary.Ensemble)
        lines.append(
            f"evaluated: the class that most members over {ensemble.name} predict"
            if ensemble.strategy.consolidation == "vote"
            else f"evaluated: mean over {ensemble.name} of what each member predicts"
        )
    return replace(plan, equations=tuple(lines))


def _describe_routing(
    plan: Plan, axis: MeshAxis, term: vocabulary.Expert
) -> Iterator[str]:
    """Yields lines on the routing group and expert capacity of an MoE layer."""
    microbatches = plan.accumulate * count_microbatches(plan.axes)
    # Capacity applies to the tokens that one device processes in one microbatch.
    examples = plan.repeats * plan.batch // (plan.num_batch_shards * microbatches)
    num_token_shards = math.prod(a.size for a in plan.axes if a.splits_tokens)
    tokens = "T tokens" if num_token_shards == 1 else "the T tokens that a device has"
    yield (
        f"{tokens} of {examples} examples are routed together, each to {term.top_k} of "
        f"{term.experts} experts"
    )
    capacity = f"ceil({term.capacity:g} x {term.top_k} T/{term.experts})"
    yield f"an expert takes {capacity} of them, T at most"
    if axis.size > 1:
        yield f"g <- mean over {axis.name} of g"


def _describe_batch_shard(plan: Plan) -> str:
    """Describes one device's part of the batch, e.g. "64 of 256 examples"."""
    examples = plan.repeats * plan.batch // plan.num_batch_shards
    text = f"{examples} of {plan.batch} examples"
    num_token_shards = math.prod(axis.size for axis in plan.axes if axis.splits_tokens)
    if num_token_shards > 1:
        text += f", 1/{num_token_shards} of the tokens of each"
    features_axis = find_features_axis(plan.axes)
    if features_axis:
        text += f", 1/{features_axis.size} of the columns of each"
    microbatches = plan.accumulate * count_microbatches(plan.axes)
    if microbatches > 1:
        text += f", in {microbatches} microbatches of {examples // microbatches}"
    return text


def _write_exchange(bound: BoundExchange) -> list[str]:
    """Returns a header with the timing of an exchange, then its indented equations."""
    exchange, agreement = bound.exchange, bound.exchange.agreement
    timing = "every step" if exchange.every == 1 else f"every {exchange.every} steps"
    if agreement.start:
        timing += f" from step {agreement.start}"
    if agreement.stop is not None:
        timing += f" until step {agreement.stop}"
    lines = [f"{exchange.name}, {timing}:"]
    for equation in bound.rule.equations:
        assignment, mean, remainder = equation.partition("mean[")
        if not mean:
            lines.append(f"  {equation}")
            continue
        # Expand `target <- mean[operand]` with the mixer's templates, in which `{x}` is
        # the input and `{y}` the result. Compound operands need parentheses.
        operand = remainder.removesuffix("]")
        target = assignment.replace("<-", "").replace("=", "").strip()
        argument = operand if len(operand) == 1 else f"({operand})"
        for line in bound.mixer.equations:
            text = line.replace("{y} =", assignment.rstrip()).replace("{x}", argument)
            lines.append("  " + text.replace("{y}", target))
    changes = {"average": "its mean over", "reset": "begun afresh on"}
    if bound.rule.optimizer_state != "keep":
        change = changes[bound.rule.optimizer_state]
        lines.append(f"  optimizer's state <- {change} {agreement.axis}")
    return lines
