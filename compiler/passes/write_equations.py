"""Compiler pass that writes the training step as pseudocode for `diamondc explain`.

The text is for display only. It follows the execution order of the step and uses `x`
for the parameters, `g` for the gradient and `x_avg` for the parameter EMA. Each symbol
needs a row in `program/explanation/symbols.py`.

Each *exchange* (a synchronization of replicas over one mesh axis) contributes the
equations of its *rule*, such as local SGD, combined with the equations of its *mixer*,
which computes the possibly compressed mean.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import replace

from diamond.compiler.exchange.wire import MessageRecorder
from diamond.compiler.parallelism.pipeline import count_microbatches
from diamond.compiler.parallelism.sharding import is_gathered_after_update
from diamond.compiler.parallelism.zero_compressed import make_compressed_reduce_scatter
from diamond.compiler.passes.place_tables import write_tables
from diamond.compiler.plan import Exchange, Plan, Subject, find_strategy_axis
from diamond.compiler.step.bound_exchanges import BoundExchange, bind_exchanges
from diamond.dsl import vocabulary
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary.queries.traits import list_moment_periods


def write_equations(plan: Plan) -> Plan:
    """Returns `plan` with `equations` filled in. Must run after `place_exchanges`."""
    return replace(plan, equations=tuple(_write_step(plan)))


def _write_step(plan: Plan) -> Iterator[str]:
    exchanges = bind_exchanges(plan, MessageRecorder().wire)
    yield from _write_gradient(plan)
    yield from write_tables(plan)

    # The gradient is reduced first within a replica, then between replicas.
    reduce_scatter = make_compressed_reduce_scatter(plan.axes, plan.tensors)
    if reduce_scatter is not None:
        yield from reduce_scatter.equations()
    else:
        for axis in reversed(plan.axes):
            if axis.zero:
                yield f"g <- this device's shard of mean over {axis.name} of g"
    yield from _write_exchanges(exchanges, "gradients")

    if plan.skip_spikes is not None:
        yield f"no update if |g| > mean + {plan.skip_spikes:g} sd of the recent |g|"
    if plan.clip is not None:
        yield f"g <- g min(1, {plan.clip:g}/|g|), |g| over all parameters"
    optimizer = format_term(plan.optimizer) if plan.optimizer else "your optimizer"
    yield f"x <- {optimizer} on g"
    yield from _write_exchanges(exchanges, "parameters")
    for axis in filter(is_gathered_after_update, plan.axes):
        yield f"x <- the shards of x, put together over {axis.name}"

    # The remaining lines only affect evaluation.
    if plan.average_decay is not None:
        yield (
            f"x_avg <- k x_avg + (1 - k) x, k = min({plan.average_decay:g}, "
            "(1 + n)/(10 + n)) after step n; x_avg is evaluated"
        )
    for axis in plan.axes:
        match axis.strategy:
            case vocabulary.Ensemble(consolidation="vote"):
                yield f"evaluated: the class that most members over {axis.name} predict"
            case vocabulary.Ensemble():
                yield f"evaluated: mean over {axis.name} of what each member predicts"
            case vocabulary.Population(every=every, metric=metric, perturb=perturb):
                yield "in the optimizer, each member has its own numbers from `vary`"
                if plan.copies:
                    yield (
                        f"every {every} steps: state of the worst {len(plan.copies)} "
                        f"over {axis.name} <- that of the best, with each number "
                        f"moved by {100 * perturb:g} % of its range"
                    )
                yield f"evaluated: the member with the best held-out {metric}"


def _write_gradient(plan: Plan) -> Iterator[str]:
    """Yields the forward and backward pass over one device's part of the batch."""
    num_examples = plan.repeats * plan.batch // plan.num_batch_shards
    if (clip := plan.example_clip) is not None:
        count, rows = num_examples // (plan.person_rows or 1), plan.person_rows
        units = f"persons, as a mean over {rows} of their rows" if rows else "rows"
        yield f"g_i = gradient at x of each of up to {count} secretly drawn {units}"
        yield f"g = (sum of g_i min(1, {clip:g}/|g_i|) + noise) / their expected number"
        return
    num_token_shards = math.prod(axis.size for axis in plan.axes if axis.splits_tokens)
    num_microbatches = plan.accumulate * count_microbatches(plan.axes)
    microbatch_size = num_examples // num_microbatches
    shard = f"{num_examples} of {plan.batch} examples"
    if num_token_shards > 1:
        shard += f", 1/{num_token_shards} of the tokens of each"
    if features_axis := find_strategy_axis(plan.axes, vocabulary.Features):
        shard += f", 1/{features_axis.size} of the columns of each"
    if num_microbatches > 1:
        shard += f", in {num_microbatches} microbatches of {microbatch_size}"

    moe_by_axis = {
        axis: axis.strategy
        for axis in plan.axes
        if isinstance(axis.strategy, vocabulary.Expert) and not plan.partitioned_axes
    }
    balance = plan.balance or sum(moe.balance for moe in moe_by_axis.values())
    penalty = f" + {balance:g} imbalance of experts" if balance else ""
    yield f"g = gradient of the mean loss{penalty} at x over {shard}"

    # Capacity applies to the tokens that one device processes in one microbatch.
    tokens = "T tokens" if num_token_shards == 1 else "the T tokens that a device has"
    for axis, moe in moe_by_axis.items():
        yield (
            f"{tokens} of {microbatch_size} examples are routed together, each to "
            f"{moe.top_k} of {moe.experts} experts"
        )
        if moe.capacity is not None:
            capacity = f"ceil({moe.capacity:g} * {moe.top_k} T/{moe.experts})"
            yield f"an expert takes {capacity} of them, T at most"
        if axis.size > 1:
            yield f"g <- mean over {axis.name} of g"


def _write_exchanges(
    exchanges: Iterable[BoundExchange], subject: Subject
) -> Iterator[str]:
    """Yields a header and indented equations for each exchange of `subject`."""
    for bound in exchanges:
        if bound.exchange.subject != subject:
            continue
        yield f"{bound.exchange.name}, {_describe_timing(bound.exchange)}:"
        for equation in bound.rule.equations:
            lines = _expand_mean(equation, bound.mixer.equations)
            yield from (f"  {line}" for line in lines)
        axis = bound.exchange.agreement.axis
        if bound.rule.optimizer_state == "average":
            yield f"  optimizer's state <- its mean over {axis}"
        elif bound.rule.optimizer_state == "reset":
            yield f"  optimizer's state <- begun afresh on {axis}"
        rule = bound.exchange.agreement.consistency
        for moment, period in list_moment_periods(rule).items():
            yield f"  every {period} steps: {moment} moment <- its mean over {axis}"


def _describe_timing(exchange: Exchange) -> str:
    agreement = exchange.agreement
    timing = "every step" if exchange.every == 1 else f"every {exchange.every} steps"
    if agreement.adaptive:
        timing = "at the end of each period"
    if agreement.start:
        timing += f" from step {agreement.start}"
    if agreement.stop is not None:
        timing += f" until step {agreement.stop}"
    return timing


def _expand_mean(equation: str, templates: Iterable[str]) -> list[str]:
    """Expands `target <- mean[operand]`, and leaves other equations unchanged.

    In the mixer's `templates`, `{x}` is the input and `{y}` the result.
    """
    if "mean[" not in equation:
        return [equation]
    assignment, _, operand = equation.removesuffix("]").partition("mean[")
    target = assignment.replace("<-", "").replace("=", "").strip()
    if len(operand) > 1:  # Compound operands need parentheses.
        operand = f"({operand})"
    return [
        template.replace("{y} =", assignment.rstrip())
        .replace("{x}", operand)
        .replace("{y}", target)
        for template in templates
    ]
