"""The rule that a scheme keeps to the policy of a site."""

from collections.abc import Iterator

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.legality.finding import Finding, PartLabel, SchemePath
from diamond.dsl.legality.timeline import Segment, iter_segments
from diamond.dsl.vocabulary.policy import Policy
from diamond.dsl.vocabulary.scheme import Axis, Scheme
from diamond.dsl.vocabulary.tables import term_name
from diamond.dsl.vocabulary.traits import exchange_period


def find_inter_site_axis(scheme: Scheme) -> Axis | None:
    """Returns the axis between sites: the outermost one with several members.

    Example:
        >>> find_inter_site_axis(Scheme("a", mesh=(Axis("a", 1), Axis("b", 2)))).name
        'b'
    """
    return next((axis for axis in scheme.mesh if axis.size > 1), None)


def check_policy(scheme: Scheme) -> Iterator[Finding]:
    """Checks what crosses the axis between sites, in each phase of the run.

    The bytes of a run are only known when the model is planned.
    """
    axis = find_inter_site_axis(scheme)
    if scheme.policy is None or axis is None:
        return
    for parallel in scheme.parallelism:
        if parallel.axis == axis.name:
            yield _report_violation(
                f"`{term_name(parallel.strategy)}` over `{axis.name}` sends at every "
                "step what devices compute with, and the policy is for exchanges",
                ("parallelism", axis.name),
                f"`replicas over {axis.name}`",
                "every",
            )
    for segment in iter_segments(
        scheme, "centralization", "consistency", "compression"
    ):
        if segment.axis == axis.name:
            yield from _check_segment(scheme, segment, scheme.policy, axis.size)


def _check_segment(
    scheme: Scheme, segment: Segment, policy: Policy, num_sites: int
) -> Iterator[Finding]:
    center, rule, codec = segment.phases
    period = exchange_period(center.term, rule.term) or 1
    path = (*rule.path, "every") if hasattr(rule.term, "every") else rule.path
    if period < policy.every:
        yield _report_violation(
            f"`{term_name(rule.term)}` over `{segment.axis}` exchanges every {period} "
            f"steps, and the policy allows an exchange every {policy.every} steps",
            path,
            f"`local(every = {policy.every})`, or a longer period",
            "every",
        )
    for name in ("evaluate", "checkpoint"):
        # Both take the parameters of every site as they are, exchanged or not.
        steps = getattr(scheme.train, name)
        is_aligned = steps is None or (type(steps) is int and steps % period == 0)
        if not is_aligned and max(policy.every, policy.examples) > 1:
            yield _report_violation(
                f"`{name}` would show the parameters of a site between two exchanges "
                f"over `{segment.axis}`",
                ("train", name),
                f"a multiple of {period} steps",
                "every" if policy.every > 1 else "examples",
            )
    batch = getattr(scheme.data, "batch", None)
    examples = None if batch is None else batch // num_sites * period
    if policy.examples > 1 and (examples is None or examples < policy.examples):
        amount = "an unknown number of" if examples is None else f"{examples:,}"
        yield _report_violation(
            f"a site trains on {amount} examples between two exchanges over "
            f"`{segment.axis}`, and the policy asks for {policy.examples:,}",
            path,
            "a longer period, or a larger `batch`",
            "examples",
        )
    allowed = {type(term): term_name(term) for term in policy.compression}
    if allowed and type(codec.term) not in allowed:
        yield _report_violation(
            f"values leave a member of `{segment.axis}` as `{term_name(codec.term)}`, "
            "which the policy does not allow",
            codec.path,
            join_words(allowed.values()),
            "compression",
        )


def _report_violation(
    message: str, path: SchemePath, expected: str, setting: str
) -> Finding:
    label: PartLabel = (("policy", setting), "the policy")
    return Finding("D147", message, path, expected, labels=(label,))
