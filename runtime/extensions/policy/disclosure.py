"""Lists in words what a run sends away from a site, so that its owner can consent.

A *site* is one holder of data. It sends statistics and names when the data is opened
(`describe_statistics`), updates during training (`describe_exchanges`), and losses and
held-out metrics (`describe_metrics`). `diamondc explain` and `diamondc join` show these
lines. They only describe: the limits are enforced by the other modules of this folder.
"""

import math
from collections.abc import Iterable, Sequence

from diamond.compiler.plan import Plan
from diamond.dsl.diagnostics.wording import (
    escape_text,
    format_bytes,
    format_count,
    shorten,
)
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary import Auroc
from diamond.dsl.vocabulary.cohort import Among
from diamond.dsl.vocabulary.consistency import ByLoss
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.plugins import PluginRule
from diamond.dsl.vocabulary.policy import DEFAULT_ROWS, Policy
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.dsl.vocabulary.queries.roles import (
    count_sites,
    find_inter_site_axis,
    find_site_axis,
    has_private_files,
    is_masked,
)
from diamond.dsl.vocabulary.queries.traits import list_moment_periods
from diamond.dsl.vocabulary.registry import term_name
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.sums import get_description
from diamond.runtime.core.data.dataset import Dataset
from diamond.runtime.core.data.python.user_arrays import FORMS
from diamond.runtime.core.data.python.user_datasets import count_held_out
from diamond.runtime.core.data.sites.summaries import shares_class_counts
from diamond.runtime.core.training.session import Session
from diamond.runtime.extensions.policy.cells import CRUDE_SUMS
from diamond.runtime.extensions.policy.sent_bytes import (
    count_average_bytes,
    count_averages,
)
from diamond.runtime.extensions.tables.scans import (
    ColumnLayout,
    list_extras,
    list_measured,
)

MAX_LISTED_NAMES = 12


def describe_statistics(
    scheme: Scheme, data: Dataset, *, has_digests: bool = True
) -> list[str]:
    """Returns a line for each kind of statistic or name that leaves a site.

    Args:
        scheme: The scheme that the data was opened for.
        data: The site's data. If it has several sites, their names are listed together.
        has_digests: Whether the sites compare their files, as the mesh engine does.

    Example:
        >>> from diamond.dsl.vocabulary import Digits
        >>> from diamond.runtime.core.data.readers.digits import open_digits
        >>> scheme = Scheme("a", data=Digits())
        >>> describe_statistics(scheme, open_digits(scheme.data, seed=0))[-1]
        'the number of classes'
    """
    lines = [
        "the numbers of training and held-out examples, and the shape of an example"
    ]
    if has_digests and scheme.train.privacy:
        lines.append("one digest of all its files")
    elif has_digests:
        lines.append(
            "a digest of each file, and its name (under a policy, only one that the "
            "scheme spells out)"
        )
    config, preprocessing = scheme.data, data.fingerprint.preprocessing
    classes = preprocessing.get("classes")
    subject, masked = "", " (masked)" if is_masked(scheme) else ""
    if isinstance(config, Table) and "layout" in preprocessing:
        layout, stats = preprocessing["layout"], preprocessing["survey"]
        measured, labelled = list_extras(layout, config)
        columns = [
            *dict.fromkeys([*layout.names, *labelled, *measured, config.exposure])
        ]
        columns = [name for name in columns if name]
        lines.append(f"the names of {_list_names(columns, 'column')}")
        if stats.counts:
            listing = _list_names(layout.numbers, "column")
            lines.append(f"the count, mean and variance of {listing}{masked}")
        if has_private_files(scheme) and not scheme.train.privacy:
            lines += _describe_profile(config, layout, masked)
        lines.append(
            "the kind and the column of each doubt about the table, without any value"
            + ", and nothing new of its rows" * bool(scheme.train.privacy)
        )
        for name, values in zip(layout.categories, stats.categories, strict=True):
            lines.append(f"of {_quote(name)}, {_list_names(values, 'value')}")
        if config.weight:
            lines.append(f"the sum of {_quote(config.weight)}{masked}")
        if data.fingerprint.flow:
            lines += _describe_cohort(
                config, has_events=not masked, is_private=bool(scheme.train.privacy)
            )
        subject = f"of {_quote(layout.target)}, "
        if layout.has_classes and not classes:
            lines.append(f"{subject}the classes that occur")
    elif data.num_classes is not None and not classes:
        lines.append("the number of classes")
    if classes:
        classes = [x if isinstance(x, str) else f"{x:.17g}" for x in classes]
        lines.append(f"{subject}{_list_names(classes, 'class name')}")
    if "tokenizer" in preprocessing:
        lines.append("the tokenizer, and whether a separator occurs inside a file")
    if "chats" in preprocessing:
        lines.append("a digest of the tokenizer and the chat template")
    if FORMS in preprocessing:
        lines.append("the names and types of its arrays, and of their columns")
    if shares_class_counts(scheme):
        lines.append("the number of training examples in each class")
    return lines


def describe_exchanges(session: Session) -> list[str]:
    """Returns lines for what a site sends in training."""
    scheme, plan, own = session.scheme, session.plan, session.method.describe_sent()
    axis, lines = (find_site_axis(scheme) or scheme.mesh[0]).name, []
    for exchange in plan.exchanges:
        num_due = exchange.num_due(plan.steps)
        if exchange.agreement.axis == axis and own:
            lines += own + _describe_further_sums(scheme)
        elif exchange.agreement.axis == axis and num_due:
            tensors = format_count(len(exchange.leaves), "tensor")
            codec = format_term(exchange.agreement.compression)
            rule = exchange.agreement.consistency
            content = f"{exchange.subject} of {tensors}"
            if isinstance(rule, PluginRule):
                content = f"what the plugin's `{term_name(rule)}` makes of {content}"
            times = format_count(num_due, "time")
            lines.append(f"{content}, with compression `{codec}`, {times}")
            lines += [
                f"its optimizer's {moment} moment, uncompressed, every {period:,} steps"
                for moment, period in list_moment_periods(rule).items()
            ]
    if any(axis in traffic.axes for traffic in plan.traffic):
        lines.append(
            "statistics of its batch, or the weight of its loss, at every step"
        )
    return lines


def _describe_further_sums(scheme: Scheme) -> list[str]:
    """Returns lines for what the optional sums of a statistical model reveal."""
    term, lines = get_description(scheme.model), []
    if term.unfitted:
        listing = _list_names(term.unfitted, "column")
        lines.append(
            f"among these sums, the numbers of missing values of {listing}; if one is "
            "below a policy's `rows`, the site withholds further values and says so"
        )
    if term.quartiles:
        lines.append(
            "among these sums, counts that reveal the values near each quartile, as "
            "rounded means of at least a policy's `rows` neighbouring values"
        )
    if getattr(scheme.model, "crude", False):
        lines.append(
            "among these sums, those of a crude regression on each column alone, which "
            "can show how many rows have each value of a number; a policy's `rows` "
            f"applies to these counts if it has at most {CRUDE_SUMS + 1} values"
        )
    if getattr(scheme.model, "proportionality", None):
        lines.append(
            "among these sums, those of the test of proportional hazards, in which "
            "each event is weighted by its time"
        )
    return lines


def _describe_profile(config: Table, layout: ColumnLayout, masked: str) -> list[str]:
    """Returns lines for the statistics by which sites compare their columns."""
    parts, (measured, labelled) = [], list_extras(layout, config)
    if names := [*list_measured(layout, config.exposure), *measured]:
        listing = _list_names(names, "column")
        parts.append(f"the rounded mean and spread of {listing}{masked}")
    if masked and (config.event or layout.has_classes):
        parts.append(f"the share of any events, or of each of two classes{masked}")
    if labelled:
        listing = _list_names(labelled, "column")
        parts.append(f"the values of {listing}, but none that few rows have")
    if config.missing != "refuse" and not masked:
        parts.append("the percentage of missing values in each column")
    return [f"to compare the sites, {part}" for part in parts]


def _describe_cohort(config: Table, *, has_events: bool, is_private: bool) -> list[str]:
    """Returns lines for what a site tells of the rows that its filter selects."""
    events = "and of any events, " if has_events else ""
    lines = [
        f"the numbers of rows read, filtered out and incomplete, {events}"
        "but none that is below a policy's `rows`",
        *["the columns in which incomplete rows lack a value"]
        * (config.missing != "refuse" and not is_private),
        "the position of each named value or class, if a file declares an order",
    ]
    sought = [each.column for each in config.where if isinstance(each, Among)]
    if config.event and config.event_class is not None:
        sought.append(config.event)
    if sought:
        lines.append(
            f"which of the scheme's values occur in {_list_names(sought, 'column')}"
        )
    return lines


def describe_metrics(scheme: Scheme, data: Dataset, plan: Plan) -> list[str]:
    """Returns a line for the losses and the evaluations that leave a site."""
    lines = [
        "the mean training loss since the last report, every few steps, and the first "
        "step whose loss is not finite"
    ] * (scheme.train.privacy is None)
    if any(isinstance(each.adaptive, ByLoss) for each in plan.agreements):
        lines.append("for `by_loss`, each device's mean training loss in every window")
    axis = find_site_axis(scheme)
    if axis is None or not count_held_out(data):
        return lines
    end, every = scheme.train.steps, scheme.train.evaluate or scheme.train.steps
    evaluations = format_count(len(range(every, end, every)) + 1, "evaluation")
    sums = "the sums of the metrics over its held-out examples"
    sums += ", and counts in bins of scores" * (Auroc() in scheme.train.metrics)
    is_kept = scheme.policy and scheme.policy.epsilon
    lines.append(f"at {evaluations}, {'none of the metrics' if is_kept else sums}")
    if count := count_averages(scheme):
        size = format_bytes(count_average_bytes(plan, axis.name))
        lines.append(
            f"at {count:,} of them, where the sites' models differ, its model without "
            f"compression: {size} each"
        )
    else:
        lines.append("nothing of the model for those, since the sites' models agree")
    return lines


def describe_masks(scheme: Scheme) -> str:
    """Says what secure aggregation hides of a site, or nothing if it is not used."""
    if not is_masked(scheme):
        return ""
    others = count_sites(scheme) - 1
    who = "the other site" if others == 1 else f"the other {others} sites together"
    lines = (
        f"under `serve`, the coordinator learns only totals over {others + 1} sites",
        "masked: each site's exchanges, losses, metrics and moments of columns",
        "not masked: its numbers of rows, its names of columns, values and classes, "
        "and whether its files have changed or a value of it is not finite",
        f"the totals and the model can still reveal examples, and {who} can subtract "
        "their own values",
        "if a site is missing, all wait; no cryptographer has reviewed the protocol",
    )
    return "\n  ".join(lines)


def count_loss_steps(scheme: Scheme, plan: Plan, policies: Iterable[Policy]) -> int:
    """Returns the fewest steps whose mean loss may leave a site's process.

    The mean must cover at least as many distinct examples as the policies' `rows`.
    """
    axis = find_inter_site_axis(scheme)
    min_rows = max((policy.rows or DEFAULT_ROWS for policy in policies), default=1)
    # If a step reads all rows of all sites, its loss singles out none of them.
    if axis is None or find_regime(scheme.model).step_reads_all_rows:
        return 1
    # The end of one epoch may have the same rows as the start of the next, so only `2 *
    # min_rows - 1` examples are sure to include `min_rows` different ones.
    return math.ceil((2 * min_rows - 1) * axis.size / plan.batch)


def _quote(name: object) -> str:
    """Quotes a name, whose control characters must not rewrite the terminal."""
    return f"`{shorten(escape_text(str(name)))}`"


def _list_names(names: Sequence[object], noun: str) -> str:
    listing = ", ".join(map(_quote, names[:MAX_LISTED_NAMES]))
    num_more = len(names) - MAX_LISTED_NAMES
    suffix = f" and {num_more:,} more" if num_more > 0 else ""
    return f"{format_count(len(names), noun)}: {listing}{suffix}"
