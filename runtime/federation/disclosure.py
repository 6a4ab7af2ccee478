"""Tells a site what will leave it, before anything does."""

from collections.abc import Sequence

from diamond.compiler.program.explain import describe_egress
from diamond.dsl.diagnostics.wording import format_bytes, format_count
from diamond.dsl.emit import emit_scheme
from diamond.dsl.vocabulary import Scheme
from diamond.runtime.data import Dataset
from diamond.runtime.federation.study import Study, count_bytes
from diamond.runtime.policy import describe_statistics


def describe_study(
    scheme: Scheme, site: int, address: str, preview: tuple[Dataset, Study] | None
) -> str:
    """Returns the scheme, and a list of what it sends.

    Args:
        scheme: What the coordinator serves.
        site: This site's index.
        address: Where the coordinator is.
        preview: This site's data, and the study as if all sites had such data. None if
            the model depends on classes that only other sites have.
    """
    lines = [f"{address} asks this site to train as site {site}:", ""]
    lines += _indent(emit_scheme(scheme).splitlines())
    lines += ["", "what leaves this site, and is seen by the coordinator"]
    if preview is None:
        lines += _indent(_WITHOUT_PREVIEW)
        return "\n".join(lines)
    data, study = preview
    plan = study.session.plan
    statistics = describe_statistics(scheme, data, has_digests=False)
    lines += ["  once, and passed on to the other sites:", *_indent(statistics, 2)]
    lines += ["  updates, which grow if other sites have more classes or categories:"]
    lines += _indent(describe_egress(plan, plan.axes[0]), 2)
    return "\n".join([*lines, "  besides:", *_indent(_describe_reports(study), 2)])


_WITHOUT_PREVIEW = (
    "the counts, names and statistics of the columns that the scheme uses",
    "the updates of its exchanges, whose size depends on the other sites' classes",
    "the mean loss of each round, and the sums of metrics over the held-out examples",
    "the model, to a site that returns and at the end",
)


def _describe_reports(study: Study) -> list[str]:
    ends = (s for s in range(1, study.num_steps + 1) if study.is_round_end(s))
    evaluated = [step for step in ends if study.is_evaluated(step)]
    model = format_bytes(count_bytes(study.replica_layouts))
    lines = [
        "the mean loss of each round",
        "the sums of metrics over the held-out examples, "
        + format_count(len(evaluated), "time"),
    ]
    if num_replicas := sum(map(study.needs_mean, evaluated)):
        times = format_count(num_replicas, "time")
        lines.append(f"this site's own parameters, uncompressed: {model}, {times}")
    state = format_bytes(count_bytes(study.list_common_layouts(study.num_steps)))
    owner = "this site's model" if num_replicas else "the common model"
    return [
        *lines,
        f"{owner} with the exchange's state, for a site that returns: {state}",
        f"the common model at the end, if this site is asked for it: {model}",
    ]


def _indent(lines: Sequence[str], depth: int = 1) -> list[str]:
    return [f"{'  ' * depth}{line}".rstrip() for line in lines]
