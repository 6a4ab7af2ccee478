"""Checks a scheme against a site's data-sharing policy.

In federated training, a *site* is an organization with private data. Its `policy` block
limits outgoing updates: the minimum number of steps and examples between two exchanges,
and the permitted compression codecs. Byte budgets depend on the model's size and are
enforced by the runtime.
"""

from collections.abc import Iterator

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.legality.finding import CLAUSES, Finding, PathLabel, SchemePath
from diamond.dsl.legality.timeline import ClausePhase, Segment, iter_segments
from diamond.dsl.legality.training import get_batch_size
from diamond.dsl.vocabulary.phases import Epochs
from diamond.dsl.vocabulary.policy import Policy
from diamond.dsl.vocabulary.scheme import Axis, Scheme
from diamond.dsl.vocabulary.tables import term_name
from diamond.dsl.vocabulary.training import Train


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
    # A policy only covers exchanges between replicas, so no parallelism strategy may
    # span the sites.
    for parallel in scheme.parallelism:
        if parallel.axis == axis.name:
            yield _report_violation(
                f"`{term_name(parallel.strategy)}` over `{axis.name}` sends "
                "intermediate values at every step, but the policy only allows "
                "exchanges between replicas",
                ("parallelism", axis.name),
                f"`replicas over {axis.name}`",
                setting="every",
            )
    batch_size = get_batch_size(scheme)
    site_batch_size = None if batch_size is None else batch_size // axis.size
    for segment in iter_segments(scheme, *CLAUSES):
        if segment.axis == axis.name:
            yield from _check_period(scheme.policy, segment)
            yield from _check_snapshots(scheme.policy, segment, scheme.train)
            yield from _check_examples(scheme.policy, segment, site_batch_size)
            yield from _check_codec(scheme.policy, segment.codec)


def _get_period(segment: Segment) -> int:
    """Returns the steps between exchanges. Gradients are exchanged at every step."""
    return segment.period or 1


def _locate_period(segment: Segment) -> SchemePath:
    return (*segment.rule.path, "every") if segment.every else segment.rule.path


def _check_period(policy: Policy, segment: Segment) -> Iterator[Finding]:
    """Requires enough steps between two exchanges."""
    period = _get_period(segment)
    if period < policy.every:
        yield _report_violation(
            f"`{term_name(segment.rule.term)}` over `{segment.axis}` exchanges every "
            f"{period} steps, but the policy allows at most one exchange every "
            f"{policy.every} steps",
            _locate_period(segment),
            f"`local(every = {policy.every})`, or a longer period",
            setting="every",
        )


def _check_snapshots(
    policy: Policy, segment: Segment, train: Train
) -> Iterator[Finding]:
    """Requires evaluations and checkpoints to coincide with exchanges.

    Both expose the current parameters of each site.
    """
    if policy.every <= 1 and policy.examples <= 1:
        return
    period = _get_period(segment)
    expected = f"a multiple of {period} steps"
    # A rule counts its period from the start of its phase, not from step 0.
    is_shifted = segment.rule.start % period != 0
    if is_shifted:
        expected += f", also for the start of the phase at step {segment.rule.start}"
    for name, every in (("evaluate", train.evaluate), ("checkpoint", train.checkpoint)):
        if every is None:
            continue
        # An interval in epochs cannot be shown to align.
        if is_shifted or isinstance(every, Epochs) or every % period != 0:
            yield _report_violation(
                f"`{name}` would expose a site's parameters between two exchanges over "
                f"`{segment.axis}`",
                ("train", name),
                expected,
                setting="every" if policy.every > 1 else "examples",
            )


def _check_examples(
    policy: Policy, segment: Segment, site_batch_size: int | None
) -> Iterator[Finding]:
    """Requires a site to train on enough examples between two exchanges."""
    if policy.examples <= 1:
        return
    # User-supplied data has no declared batch size, which counts as a violation.
    amount = "an unknown number of"
    if site_batch_size is not None:
        num_examples = site_batch_size * _get_period(segment)
        if num_examples >= policy.examples:
            return
        amount = f"{num_examples:,}"
    yield _report_violation(
        f"a site trains on {amount} examples between two exchanges over "
        f"`{segment.axis}`, but the policy requires {policy.examples:,}",
        _locate_period(segment),
        "a longer period, or a larger `batch`",
        setting="examples",
    )


def _check_codec(policy: Policy, codec: ClausePhase) -> Iterator[Finding]:
    """Requires one of the codecs that the policy lists."""
    # Codecs match by type, regardless of arguments. An empty list permits all codecs.
    allowed_codecs = {type(term): term_name(term) for term in policy.compression}
    if allowed_codecs and type(codec.term) not in allowed_codecs:
        yield _report_violation(
            "the policy does not allow `compression = "
            f"{term_name(codec.term)}` over `{codec.axis}`",
            codec.path,
            join_words(allowed_codecs.values()),
            setting="compression",
        )


def _report_violation(
    message: str, path: SchemePath, expected: str, setting: str
) -> Finding:
    """Builds an error at `path` that also points at the policy's `setting`."""
    label: PathLabel = (("policy", setting), "the policy")
    return Finding("D147", message, path, expected, labels=(label,))
