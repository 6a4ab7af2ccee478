"""Checks a scheme against a site's data-sharing policy.

In federated training, a *site* is an organization with private data. Its `policy` block
limits outgoing updates: the minimum number of steps and examples between two syncs, and
the permitted compression codecs. Byte budgets depend on the model's size and are
enforced by the runtime.
"""

from collections.abc import Iterator

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.legality.finding import CLAUSES, Finding, PathLabel, SchemePath
from diamond.dsl.legality.timeline import Segment, iter_segments
from diamond.dsl.vocabulary.policy import Policy
from diamond.dsl.vocabulary.scheme import Axis, Scheme
from diamond.dsl.vocabulary.tables import term_name
from diamond.dsl.vocabulary.traits import get_exchange_period


def find_inter_site_axis(scheme: Scheme) -> Axis | None:
    """Returns the outermost mesh axis larger than 1, or None on a single device.

    Example:
        >>> find_inter_site_axis(Scheme("a", mesh=(Axis("a", 1), Axis("b", 2)))).name
        'b'
    """
    return next((axis for axis in scheme.mesh if axis.size > 1), None)


def check_policy(scheme: Scheme) -> Iterator[Finding]:
    """Checks inter-site communication against `scheme.policy`, if there is one."""
    axis = find_inter_site_axis(scheme)
    if scheme.policy is None or axis is None:
        return
    # A policy only covers syncs between replicas, so no parallelism strategy may span
    # the sites.
    for parallel in scheme.parallelism:
        if parallel.axis == axis.name:
            yield _make_violation(
                f"`{term_name(parallel.strategy)}` over `{axis.name}` sends "
                "intermediate values at every step, but the policy only allows "
                "exchanges between replicas",
                ("parallelism", axis.name),
                f"`replicas over {axis.name}`",
                "every",
            )
    for segment in iter_segments(scheme, *CLAUSES):
        if segment.axis == axis.name:
            yield from _check_segment(scheme, segment, scheme.policy, axis.size)


def _check_segment(
    scheme: Scheme, segment: Segment, policy: Policy, num_sites: int
) -> Iterator[Finding]:
    """Checks one range of steps with a constant topology, sync rule and codec."""
    topology, rule, codec = segment.phases
    # A period of None means that gradients are exchanged, which happens at every step.
    period = get_exchange_period(topology.term, rule.term) or 1
    path = (*rule.path, "every") if hasattr(rule.term, "every") else rule.path
    if period < policy.every:
        yield _make_violation(
            f"`{term_name(rule.term)}` over `{segment.axis}` exchanges every {period} "
            f"steps, but the policy allows at most one exchange every {policy.every} "
            "steps",
            path,
            f"`local(every = {policy.every})`, or a longer period",
            "every",
        )
    for name in ("evaluate", "checkpoint"):
        # Both expose each site's current parameters, so they must coincide with a sync.
        # An interval in epochs is not a plain int and cannot be shown to align.
        steps = getattr(scheme.train, name)
        if steps is None or (policy.every <= 1 and policy.examples <= 1):
            continue
        expected = f"a multiple of {period} steps"
        # A rule counts its period from the start of its phase, not from step 0.
        is_shifted = rule.start % period != 0
        if is_shifted:
            expected += f", also for the start of the phase at step {rule.start}"
        if is_shifted or type(steps) is not int or steps % period != 0:
            yield _make_violation(
                f"`{name}` would expose a site's parameters between two exchanges over "
                f"`{segment.axis}`",
                ("train", name),
                expected,
                "every" if policy.every > 1 else "examples",
            )
    # User-supplied data has no declared batch size, which counts as a violation.
    batch_size = getattr(scheme.data, "batch", None)
    num_examples = None if batch_size is None else batch_size // num_sites * period
    if policy.examples > 1 and (num_examples is None or num_examples < policy.examples):
        amount = "an unknown number of" if num_examples is None else f"{num_examples:,}"
        yield _make_violation(
            f"a site trains on {amount} examples between two exchanges over "
            f"`{segment.axis}`, but the policy requires {policy.examples:,}",
            path,
            "a longer period, or a larger `batch`",
            "examples",
        )
    # Codecs match by type, regardless of arguments. An empty list permits all codecs.
    allowed = {type(term): term_name(term) for term in policy.compression}
    if allowed and type(codec.term) not in allowed:
        yield _make_violation(
            "the policy does not allow `compression = "
            f"{term_name(codec.term)}` over `{segment.axis}`",
            codec.path,
            join_words(allowed.values()),
            "compression",
        )


def _make_violation(
    message: str, path: SchemePath, expected: str, setting: str
) -> Finding:
    """Builds an error at `path` that also points at the policy's `setting`."""
    label: PathLabel = (("policy", setting), "the policy")
    return Finding("D147", message, path, expected, labels=(label,))
