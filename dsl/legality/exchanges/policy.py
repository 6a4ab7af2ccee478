"""Checks the exchanges between sites against a site's data-sharing policy.

A `policy` block limits outgoing updates: it sets the minimum number of steps and
examples between two exchanges, and the permitted compression codecs. An evaluation of
replicas that differ is an exchange too, without compression.
"""

import math
from collections.abc import Iterator
from dataclasses import replace

from diamond.dsl.diagnostics.wording import format_count, join_words
from diamond.dsl.legality.finding import CLAUSES, Finding, report_violation
from diamond.dsl.legality.timeline import Stretch, iter_stretches
from diamond.dsl.legality.training import get_batch_size, list_batch_axes
from diamond.dsl.vocabulary.compression import NoCompression
from diamond.dsl.vocabulary.consistency import ByLoss, Local
from diamond.dsl.vocabulary.phases import DataLength
from diamond.dsl.vocabulary.plugins import PluginRule
from diamond.dsl.vocabulary.policy import DEFAULT_ROWS, Policy
from diamond.dsl.vocabulary.queries.roles import replicas_agree_after
from diamond.dsl.vocabulary.queries.traits import (
    is_streaming,
    list_moment_periods,
    list_periods,
)
from diamond.dsl.vocabulary.registry import term_name
from diamond.dsl.vocabulary.scheme import Axis, Scheme
from diamond.dsl.vocabulary.training import Train


def check_exchanges(scheme: Scheme, policy: Policy, axis: Axis) -> Iterator[Finding]:
    """Checks the exchanges and evaluations in each phase of the axis between sites."""
    for stretch in iter_stretches(scheme, *CLAUSES):
        if stretch.axis == axis.name:
            yield from _check_stretch(scheme, policy, stretch, axis.size)
            yield from _check_evaluations(scheme, policy, stretch, axis.size)


def _check_stretch(
    scheme: Scheme, policy: Policy, stretch: Stretch, num_sites: int
) -> Iterator[Finding]:
    """Requires enough steps and examples between exchanges, and a listed codec."""
    period = stretch.period or 1  # Gradients are exchanged at every step.
    period_path = stretch.consistency.path
    if stretch.has_explicit_period:
        period_path += ("every",)
    num_steps = count_update_steps(stretch)
    if period < policy.every:
        yield report_violation(
            f"`{stretch.consistency.name}` over `{stretch.axis}` exchanges every "
            f"{period} steps, but the policy allows at most one exchange every "
            f"{policy.every} steps",
            period_path,
            f"`local(every = {policy.every})`, or a longer period",
            setting="every",
        )
    elif num_steps < policy.every:
        is_local = isinstance(stretch.consistency.term, Local)
        settings = "`fragments` and `delay`" if is_local else "`delay`"
        yield report_violation(
            f"with its {settings}, `{stretch.consistency.name}` over `{stretch.axis}` "
            f"sends an update of {format_count(num_steps, 'step')}, but the policy "
            f"requires {policy.every}",
            period_path,
            "a longer period, fewer `fragments` or a shorter `delay`",
            setting="every",
        )
    if setting := _find_spacing_setting(policy):
        longest = _get_longest(stretch)
        yield from _check_snapshots(setting, stretch, longest, scheme.train)
    for setting, amount, required in _iter_shortfalls(
        scheme, policy, num_steps, num_sites
    ):
        yield report_violation(
            f"a site trains on {amount} between two exchanges over "
            f"`{stretch.axis}`, but the policy requires {required:,}",
            period_path,
            "a longer period, or a larger `batch`",
            setting,
        )

    # Codecs match by type, regardless of arguments. An empty list permits all codecs.
    allowed_codecs = {type(term): term_name(term) for term in policy.compression}
    if allowed_codecs and type(stretch.compression.term) not in allowed_codecs:
        yield report_violation(
            "the policy does not allow `compression = "
            f"{stretch.compression.name}` over `{stretch.axis}`",
            stretch.compression.path,
            join_words(allowed_codecs.values()),
            setting="compression",
        )
    rule = stretch.consistency.term
    needs_codec = bool(allowed_codecs) and NoCompression not in allowed_codecs
    conflict = "compression" if needs_codec else _find_spacing_setting(policy)
    if conflict and isinstance(rule, Local) and rule.state == "average":
        yield report_violation(
            "`state = average` sends the optimizer's state without compression, and a "
            "momentum reveals the latest steps",
            (*stretch.consistency.path, "state"),
            "`keep` or `reset`",
            conflict,
        )
    for moment in list_moment_periods(rule):
        if conflict:
            yield report_violation(
                f"`{moment}_moment_every` sends a moment without compression, and it "
                "reveals the latest steps",
                (*stretch.consistency.path, f"{moment}_moment_every"),
                "no period for a moment",
                conflict,
            )
    if isinstance(rule, Local) and isinstance(rule.adaptive, ByLoss):
        window = rule.adaptive.window or list_periods(rule)[-1]
        limit = replace(policy, examples=1, rows=policy.rows or DEFAULT_ROWS)
        # The sums are gathered as they are, without adding up a site's devices first.
        shards = math.prod(axis.size for axis in list_batch_axes(scheme))
        for setting, amount, rows in _iter_shortfalls(scheme, limit, window, shards):
            yield report_violation(
                f"`by_loss` shares a device's mean loss on {amount} but the policy "
                f"requires {rows:,}",
                (*stretch.consistency.path, "adaptive"),
                "a longer `window`, or a larger `batch`",
                setting,
            )


def count_update_steps(stretch: Stretch) -> int:
    """Returns the fewest steps of training that an exchange of the stretch reveals."""
    rule = stretch.consistency.term
    if isinstance(rule, PluginRule) and 0 < rule.delay < rule.every:
        # The rule sees the parameters twice in a period, and may send either change.
        return min(rule.delay, rule.every - rule.delay)
    if not isinstance(rule, Local):
        return stretch.period or 1
    # A merge can overwrite what was learnt during the delay. The first fragment leaves
    # after a part of the period.
    overwritten = 0 if rule.progress == "keep" else rule.delay
    return max(1, min(rule.every // rule.fragments, rule.every - overwritten))


def _find_spacing_setting(policy: Policy) -> str | None:
    """Returns the first setting that keeps exchanges apart, if there is one."""
    limits = {"every": policy.every, "examples": policy.examples, "rows": policy.rows}
    return next((name for name, limit in limits.items() if (limit or 1) > 1), None)


def _iter_shortfalls(
    scheme: Scheme, policy: Policy, num_steps: int, num_sites: int
) -> Iterator[tuple[str, str, int]]:
    """Yields `(setting, amount, limit)` if `num_steps` have too few examples."""
    # User-supplied data has no declared batch size, which counts as a violation.
    batch_size = get_batch_size(scheme)
    num_examples = (batch_size or 0) // num_sites * num_steps
    if policy.examples > 1 and num_examples < policy.examples:
        amount = "an unknown number of" if batch_size is None else f"{num_examples:,}"
        yield "examples", f"{amount} examples", policy.examples
    # The end of one epoch may have the same rows as the start of the next.
    num_rows = math.ceil(num_examples / 2)
    if batch_size is not None and policy.rows and num_rows < policy.rows:
        amount = f"{num_examples:,} examples, which may be {num_rows:,} distinct rows,"
        yield "rows", amount, policy.rows


def _check_evaluations(
    scheme: Scheme, policy: Policy, stretch: Stretch, num_sites: int
) -> Iterator[Finding]:
    """Holds the evaluations at which replicas differ to the rules for exchanges."""
    train = scheme.train
    codecs = {type(term) for term in policy.compression}
    for name, step in _list_evaluations(train, stretch):
        if replicas_agree_after(scheme, step):
            continue
        subject = f"the evaluation after step {step:,} averages the sites' models"
        path, way_out = ("train", name), "a step that ends with an exchange"
        if train.average is not None:
            path, way_out = ("train", "average"), "no `average`"
        algorithm = stretch.algorithm.term
        if not isinstance(algorithm, Local) or is_streaming(algorithm):
            way_out = f"plain `local` over `{stretch.axis}`"
        if codecs and NoCompression not in codecs:
            yield report_violation(
                f"{subject} without compression, which the policy does not allow",
                path,
                f"{way_out}, or `none` among the policy's codecs",
                setting="compression",
            )
            codecs = set()  # Once is enough.
        num_steps = _count_evaluated_steps(train, stretch, step)
        if num_steps >= count_update_steps(stretch):
            continue  # Checked with the exchanges.
        shortfalls = list(_iter_shortfalls(scheme, policy, num_steps, num_sites))
        if num_steps < policy.every:
            shortfalls = [("every", format_count(num_steps, "step"), policy.every)]
        for setting, amount, required in shortfalls:
            yield report_violation(
                f"{subject}, which reveals an update of {amount.rstrip(',')}, but the "
                f"policy requires {required:,}",
                path,
                way_out,
                setting,
            )
            return


def _list_evaluations(train: Train, stretch: Stretch) -> list[tuple[str, int]]:
    """Returns the settings and steps of the evaluations that stand for all others.

    Durations in epochs are skipped. They are checked again once they are in steps.
    """
    end = math.inf if isinstance(train.steps, DataLength) else train.steps
    evaluations = []
    if train.evaluate is not None and not isinstance(train.evaluate, DataLength):
        # If the replicas agree at two in a row, they agree at all of the stretch.
        first = (stretch.start // train.evaluate + 1) * train.evaluate
        steps = (first, first + train.evaluate)
        evaluations += [("evaluate", step) for step in steps if step < end]
    if not isinstance(train.steps, DataLength):
        evaluations.append(("steps", train.steps))
    stop = stretch.stop or math.inf
    return [(name, step) for name, step in evaluations if stretch.start < step <= stop]


def _count_evaluated_steps(train: Train, stretch: Stretch, step: int) -> int:
    """Returns the fewest steps between an evaluated model and one that others know."""
    rule, period = stretch.consistency.term, stretch.period or 1
    elapsed = step - stretch.consistency.start
    gaps = [elapsed % period or period]
    if isinstance(rule, Local) and is_streaming(rule):
        gaps, interval = [elapsed], max(1, period // rule.fragments)
        for first in range(interval, min(period, elapsed) + 1, interval):
            since_sent = (elapsed - first) % period
            is_merged = rule.progress == "merge" and since_sent >= rule.delay
            if is_merged:
                gaps.append(since_sent - rule.delay)
            # Else nothing is left of what was sent.
            if rule.merge or rule.unsent == "keep" or not is_merged:
                gaps.append(since_sent)
        if train.evaluate and not isinstance(train.evaluate, DataLength):
            gaps.append(step % train.evaluate)
    if train.average is not None:
        # The average mostly consists of so many of the latest steps. See `Ema`.
        decay = min(train.average.decay, (1 + step) / (10 + step))
        gaps.append(round(1 / (1 - decay)))
    return min(gap for gap in gaps if gap)


def may_take_snapshot(scheme: Scheme, axis: Axis, step: int) -> bool:
    """Returns whether every policy lets the sites along `axis` save after `step`.

    That is so at the end of a round, where a declared checkpoint has to lie too.
    """
    for stretch in iter_stretches(scheme, *CLAUSES):
        is_current = stretch.start < step <= (stretch.stop or step)
        if stretch.axis == axis.name and is_current:
            return (step - stretch.consistency.start) % _get_longest(stretch) == 0
    return True


def find_snapshot_period(scheme: Scheme, axis: Axis) -> int | None:
    """Returns the least `checkpoint` that every policy allows, if there is one."""
    period = 1
    for stretch in iter_stretches(scheme, *CLAUSES):
        if stretch.axis == axis.name:
            if stretch.consistency.start % _get_longest(stretch):
                return None
            period = math.lcm(period, _get_longest(stretch))
    return period


def _get_longest(stretch: Stretch) -> int:
    """Returns the longest period of a stretch's rule, which the others divide."""
    return list_periods(stretch.consistency.term)[-1]


def _check_snapshots(
    setting: str, stretch: Stretch, period: int, train: Train
) -> Iterator[Finding]:
    """Requires evaluations and checkpoints to coincide with exchanges.

    Both expose the current parameters of each site.
    """
    expected = f"a multiple of {period} steps"
    # A rule counts its period from the start of its phase, not from step 0.
    start = stretch.consistency.start
    is_shifted = start % period != 0
    if is_shifted:
        expected += f", also for the start of the phase at step {start}"
    for name in ("evaluate", "checkpoint", "archive"):
        if (every := getattr(train, name)) is None:
            continue
        # An interval in epochs cannot be shown to align.
        if is_shifted or isinstance(every, DataLength) or every % period != 0:
            yield report_violation(
                f"`{name}` would expose a site's parameters between two exchanges over "
                f"`{stretch.axis}`",
                ("train", name),
                expected,
                setting,
            )
