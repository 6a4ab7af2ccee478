"""Writes the text that tells a site's user what will leave the site, before it does.

The text has the scheme, any guarantee of differential privacy, and a list of all that
the site will send, with sizes where they are known. The user agrees to this very text,
and the site's audit log keeps it. The list is also stored with the checkpoints.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from diamond.compiler.step.task import SKIPPED, SQUARED_NORM
from diamond.dsl.diagnostics.wording import format_bytes, format_count
from diamond.dsl.emit import emit_scheme
from diamond.dsl.vocabulary import Policy, Scheme
from diamond.dsl.vocabulary.external_models.imported import LAYOUT_FILE
from diamond.dsl.vocabulary.queries.regime import may_log_norm
from diamond.dsl.vocabulary.queries.roles import has_noisy_metrics, is_masked
from diamond.runtime.core.data import Dataset
from diamond.runtime.core.data.python.user_datasets import count_held_out
from diamond.runtime.extensions.external_models.imported.folder import (
    Listing,
    digest_model,
)
from diamond.runtime.extensions.policy import describe_statistics
from diamond.runtime.extensions.policy.disclosure import (
    describe_exchanges,
    describe_masks,
)
from diamond.runtime.extensions.privacy.budget import warn_of_delta
from diamond.runtime.extensions.privacy.method import find_sampling
from diamond.runtime.extensions.privacy.promise import (
    TITLE,
    format_promise,
    make_promise,
    withholds_metrics,
)
from diamond.runtime.federation.disclosure.stages import (
    IN_GENERAL,
    OPTIONAL,
    list_optional,
    list_stage_disclosures,
)
from diamond.runtime.federation.replicas.drift import may_compare_replicas
from diamond.runtime.federation.replicas.spec import ReplicaSpec
from diamond.runtime.federation.spec.check import find_served_pipeline
from diamond.runtime.federation.spec.inputs import encode_inputs, name_inputs
from diamond.runtime.federation.spec.own_code import list_code_disclosures
from diamond.runtime.federation.spec.run_spec import RunSpec, count_bytes
from diamond.runtime.federation.stages.spec import PipelineSpec

MIN_LISTED_BYTES = 2**14


class Preview[SpecT: RunSpec](NamedTuple):
    """A site's data, and the run as it is planned before the site agrees to it."""

    data: Dataset
    spec: SpecT


AnyPreview = Preview[ReplicaSpec] | Preview[PipelineSpec] | None


def describe_run(
    scheme: Scheme,
    site: int,
    address: str,
    preview: AnyPreview,
    policies: Collection[Policy] = (),
    num_hosts: int | None = None,
) -> str:
    """Returns the scheme, and a list of what it sends.

    Args:
        scheme: What the coordinator serves.
        site: This site's index.
        address: Where the coordinator is.
        preview: This site's data, and the scheme as planned on the assumption that all
            sites have such data. It is None if the site cannot plan alone, because the
            model depends on classes that only other sites have, or because the model's
            files have not been fetched yet.
        policies: The site's policies, which may keep its metrics from leaving.
        num_hosts: As in `find_served_pipeline`. It matters only without a preview.
    """
    lines = [f"{address} asks this site to train as site {site}:", ""]
    lines += _indent(emit_scheme(scheme).splitlines())
    if promise := format_promise(make_promise(scheme, policies)):
        promise += warn_of_delta(
            find_sampling(preview.spec.session) if preview else None
        )
        lines += ["", TITLE, *_indent(promise)]
    if masks := describe_masks(scheme):
        lines += ["", masks, "", "what leaves this site, with or without a mask"]
    else:
        lines += ["", "what leaves this site, and is seen by the coordinator"]
    match preview:
        case None:
            is_stage = find_served_pipeline(scheme, num_hosts)
            lines += _indent(IN_GENERAL + OPTIONAL if is_stage else _WITHOUT_PREVIEW)
        case _, PipelineSpec() as stages:
            lines += _indent(list_stage_disclosures(stages, site))
            lines += _indent(list_optional(stages, site))
        case data, ReplicaSpec() as spec:
            statistics = describe_statistics(scheme, data, has_digests=False)
            lines += _indent(list_disclosures(spec, statistics, policies))
    return "\n".join(lines + _indent(list(list_sent_norms(scheme, policies).values())))


def list_disclosures(
    spec: ReplicaSpec, statistics: Sequence[str] = (), policies: Collection[Policy] = ()
) -> list[str]:
    """Returns the lines that list what leaves a site, grouped by when it leaves.

    At a site, `statistics` has lines that name the statistics of its data that it will
    send. The coordinator calls this without them, and its list then has one general
    line in their place.
    """
    total = format_bytes(spec.estimate_sent_bytes())
    inputs = name_inputs(spec) if statistics else "its preprocessing or tokenizer"
    # The final model leaves with JSON that says how to prepare its inputs, such as the
    # columns' means. The size of that JSON is shown only if it is large. A small size
    # would be shown to the byte or nearly so. It would then change whenever a column's
    # mean gains a digit, and every change of this text asks for consent again.
    if statistics and (size := len(encode_inputs(spec))) >= MIN_LISTED_BYTES:
        inputs += f": {format_bytes(size)}"
    kinds = _WITHOUT_PREVIEW[0]
    changes = _CHANGES
    rounds = _describe_rounds(spec, withholds_metrics(spec.session.scheme, policies))
    if spec.session.scheme.train.privacy:
        kinds = "the counts and names of the columns or classes that the scheme uses"
        changes = "those counts and names again, and whether its files have changed"
        # This is the coordinator's list. It does not know the sites' policies, so it
        # adds that a site's own privacy limit may keep the metrics from leaving.
        if not (statistics or has_noisy_metrics(spec.session.scheme)):
            rounds.append("but no metrics from a site whose policy has an `epsilon`")
    if may_compare_replicas(spec.session):
        rounds.append("in an evaluation, two numbers that identify the common model")
    sections = {
        "once, and passed on to the other sites": statistics or [kinds],
        f"in up to {spec.num_steps:,} steps, about {total} with headers, or more if "
        "other sites have more classes or categories": rounds,
        "whenever it joins": [changes, *list_code_disclosures(spec.session)],
        "if this site is asked": _describe_requests(spec, inputs),
    }
    return [
        x for title, part in sections.items() for x in (f"{title}:", *_indent(part))
    ]


def list_sent_norms(scheme: Scheme, policies: Collection[Policy]) -> dict[str, str]:
    """Returns the metrics of the norm that may leave a site, each with its line."""
    lines = {}
    if may_log_norm(scheme, bool(policies)):
        lines[SQUARED_NORM] = "whenever a loss is reported: the norm of its gradients"
    if scheme.train.skip_spikes and not is_masked(scheme):
        lines[SKIPPED] = "whenever a loss is reported: how many steps it has skipped"
    return lines


def describe_model(listing: Listing, whereabouts: str) -> str:
    """Returns a paragraph to follow `describe_run`, if the model is imported."""
    size = format_bytes(sum(size for size, _ in listing.values()))
    if LAYOUT_FILE in listing:
        whereabouts += ", and also weights, which are fetched only after asking"
    lines = (
        f"\n\nthe imported model has {size} in {len(listing)} files, {whereabouts}",
        f"digest: {digest_model(listing)}",
        "a crafted model can make updates reveal examples: agree only if you trust it",
    )
    return "\n  ".join(lines) if listing else ""


_CHANGES = (
    "its statistics again, and whether its files have changed; the difference from "
    "before shows the rows that have changed"
)
_WITHOUT_PREVIEW = (
    "the counts, names and statistics of the columns or classes that the scheme uses",
    "the updates of its exchanges, whose size depends on the other sites' classes",
    "the mean loss of each round, and the sums of metrics over the held-out examples",
    "with those, its parameters without compression, if the sites' models then differ",
    "for `auroc`, counts in bins of scores; for `non_finite`, each step not finite",
    "the model, to a site that returns, and at the end with its preprocessing",
    "whenever it joins, its statistics again, and whether its files have changed",
)


def _describe_rounds(spec: ReplicaSpec, keeps_metrics: bool) -> list[str]:
    """Returns a line for each kind of value that a site sends during training."""
    session = spec.session
    lines = describe_exchanges(session)
    if session.scheme.train.privacy is None:
        lines.append("the mean loss of each round")
    evaluated = spec.list_evaluated_steps()
    is_noisy = has_noisy_metrics(session.scheme)
    if count_held_out(spec.session.data) and not keeps_metrics:
        times = format_count(len(evaluated), "time")
        sums = "noisy sums of loss and accuracy" if is_noisy else "sums of metrics"
        lines.append(f"the {sums} over its held-out examples, {times}")
    if spec.binned and not (keeps_metrics or is_noisy):
        lines.append("with those, for `auroc`, counts of each class in bins of scores")
    if spec.skips_batches:
        lines.append(
            "each step that is not finite; the coordinator then chooses which batches "
            "to skip, and repeats the rounds"
        )
    if num_replicas := sum(map(spec.needs_mean, evaluated)):
        times = format_count(num_replicas, "time")
        lines.append(f"its own parameters without compression, {times}")
    return lines


def _describe_requests(spec: ReplicaSpec, inputs: str) -> list[str]:
    """Returns a line for each thing that a site sends only if it is asked to."""
    model = format_bytes(count_bytes(spec.replica_layouts))
    state = format_bytes(count_bytes(spec.list_common_layouts(spec.num_steps)))
    owner = "its own" if spec.needs_mean(spec.num_steps) else "the common"
    shared = (
        f"{owner} model with the exchange's state, for a site that returns: {state}"
    )
    return [
        "rounds and evaluations again, after a rollback",
        *([] if is_masked(spec.session.scheme) else [shared]),
        f"the common model at the end: {model}, with {inputs}",
    ]


def _indent(lines: Sequence[str]) -> list[str]:
    return [f"  {line}".rstrip() for line in lines]
