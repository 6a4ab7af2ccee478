"""Registry and driver of the legality rules.

A *scheme* is the user's declaration of a training setup, made of *terms* such as
`local(every = 8)`. Legality rules catch terms that are valid individually but conflict
with each other. They run whenever a scheme is loaded from text or passed in from
Python, and they do not import JAX.

A rule is a generator that takes a scheme and yields a `Finding` for each violation. To
add one, list it in `GENERAL_RULES` or `COMBINATION_RULES`. If its advice could lead to
another error, it proposes `fixes`, which are tried here before any is printed.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace

from diamond.dsl.legality import (
    arguments,
    bottleneck,
    clients,
    cohort,
    data,
    groups,
    layers,
    limits,
    mesh,
    models,
    no_effect,
    offload,
    policy,
    pretrained,
    privacy,
    sites,
    sums,
    training,
)
from diamond.dsl.legality.exchanges import (
    adaptive_period,
    centralization,
    compression,
    consistency,
    gossip,
    late_updates,
    masks,
    moments,
    onebit,
    outer,
    own_rules,
    phases,
    redundancy,
    robust,
    sparse_updates,
    streaming,
)
from diamond.dsl.legality.finding import Finding, FindingKey, Fix, SchemePath
from diamond.dsl.legality.fixes import apply_fix, breaks_weights, combine
from diamond.dsl.legality.parallelism import (
    dims,
    ensemble,
    expert,
    features,
    pipeline,
    population,
    rows,
    sequence,
    sharding,
)
from diamond.dsl.vocabulary.queries.roles import has_ensemble
from diamond.dsl.vocabulary.scheme import (
    Scheme,
    drop_plugins,
    list_data_lengths,
    student_of,
)
from diamond.dsl.vocabulary.sums import learns_by_sums

Rule = Callable[[Scheme], Iterator[Finding]]

# Rules about the mesh, training settings, data and model.
GENERAL_RULES: tuple[Rule, ...] = (
    mesh.check_duplicate_axes,
    mesh.check_unknown_axes,
    mesh.check_conflicting_roles,
    mesh.check_unused_axes,
    mesh.check_unused_links,
    mesh.check_hardware_lists,
    mesh.check_prices,
    mesh.check_open_terms,
    training.check_empty_scheme,
    training.check_optimizer_call,
    arguments.check_expansion,
    training.check_schedule_lengths,
    training.check_schedule_warmups,
    training.check_token_lengths,
    training.check_batch_size,
    training.check_unreached_intervals,
    data.check_unused_inputs,
    training.check_evaluations,
    data.check_file_names,
    sites.check_partition,
    sites.check_partition_column,
    sites.check_site_files,
    data.check_held_out,
    data.check_text,
    data.check_sources,
    models.check_model_input,
    rows.check_clicks,
    models.check_loss,
    models.check_weighted_loss,
    models.check_metrics,
    models.check_head_sizes,
    models.check_image_size,
    models.check_remat,
    models.check_products,
    models.check_train_mode_layers,
    models.check_student_layers,
    models.check_statistics,
    pretrained.check_pretrained_weights,
    pretrained.check_adapters,
    groups.check_groups,
    sequence.check_window,
    models.check_rope,
    models.check_positions,
    bottleneck.check_sizes,
)
# Rules about exchanges and parallelism. Findings that involve an `auto` are dropped,
# because it has to be replaced anyway.
COMBINATION_RULES: tuple[Rule, ...] = (
    arguments.check_arguments,
    centralization.check_supported_rules,
    centralization.check_local_under_gossip,
    centralization.check_outer_gain,
    outer.check_outer_calls,
    moments.check_moment_periods,
    own_rules.check_own_rules,
    late_updates.check_backup,
    late_updates.check_buffer,
    late_updates.check_senders,
    centralization.check_member_counts,
    centralization.check_server_counts,
    centralization.check_axes_outside_servers,
    sites.check_example_weights,
    clients.check_clients,
    sites.check_scaffold,
    sites.check_proximal,
    policy.check_policy,
    masks.check_masks,
    redundancy.check_quorum,
    redundancy.check_missed_rounds,
    redundancy.check_coded_groups,
    redundancy.check_coded_clauses,
    robust.check_faulty,
    robust.check_robust_clauses,
    sparse_updates.check_sparse_updates,
    compression.check_supported_codecs,
    gossip.check_gossip,
    compression.check_gradient_codecs,
    compression.check_feedback,
    training.check_server_optimizer,
    onebit.check_onebit_optimizer,
    training.check_gradient_clip,
    training.check_doubled_momentum,
    training.check_overshoot,
    onebit.check_frozen_moment,
    phases.check_unreached_phases,
    phases.check_axis_nesting,
    phases.check_gradients_after_local,
    phases.check_single_stale_axis,
    phases.check_changes_after_gossip,
    phases.check_changes_after_divergence,
    onebit.check_phases_before_onebit,
    phases.check_server_changes,
    streaming.check_streaming_conflicts,
    streaming.check_unsent,
    layers.check_fragment_counts,
    streaming.check_last_fragments,
    consistency.check_nested_periods,
    consistency.check_averaged_states,
    consistency.check_early_offsets,
    consistency.check_phase_ends,
    consistency.check_run_end,
    consistency.check_local_every_step,
    adaptive_period.check_adaptive_period,
    mesh.check_repeated_strategies,
    mesh.check_zero_settings,
    sharding.check_shards_outside_replicas,
    sharding.check_supported_models,
    sharding.check_tensor_divisibility,
    sharding.check_sharded_optimizer,
    sharding.check_zero_with_staleness,
    dims.check_unknown_dims,
    dims.check_unused_shard_rules,
    compression.check_zero_codecs,
    compression.check_unused_zero_codecs,
    ensemble.check_axes_outside_ensembles,
    ensemble.check_votes,
    ensemble.check_distill,
    population.check_numbers,
    population.check_rounds,
    features.check_strategy_conflicts,
    features.check_column_count,
    features.check_parties,
    features.check_joined_tables,
    sequence.check_token_data,
    sequence.check_token_count,
    pipeline.check_listed_blocks,
    pipeline.check_listed_bits,
    pipeline.check_block_count,
    pipeline.check_narrow_cuts,
    pipeline.check_interleaving,
    pipeline.check_microbatch_size,
    pipeline.check_ring_attention,
    pipeline.check_remat,
    pipeline.check_unused_codec_settings,
    offload.check_offload,
    privacy.check_privacy,
    expert.check_expert_count,
    expert.check_one_declaration,
    expert.check_capacity,
    rows.check_rows,
    no_effect.check_staleness,
    no_effect.check_compensation,
    no_effect.check_delays,
    no_effect.check_merge,
    no_effect.check_two_phase,
    no_effect.check_residual_decay,
    no_effect.check_codec_warmups,
    no_effect.check_codec_savings,
)

# All that applies to a model that learns by sums.
SUMS_RULES: tuple[Rule, ...] = (
    sums.check_sums,
    *(
        rule
        for rule in GENERAL_RULES
        if rule.__module__ in (mesh.__name__, data.__name__, sites.__name__)
    ),
    training.check_unreached_intervals,
    policy.check_policy,
    masks.check_masks,
)

# These rules are skipped if the scheme counts in epochs or tokens, because the number
# of steps is unknown until the data is opened.
RUN_LENGTH_RULES: tuple[Rule, ...] = (
    training.check_schedule_lengths,
    training.check_unreached_intervals,
    phases.check_unreached_phases,
    streaming.check_last_fragments,
    consistency.check_run_end,
    no_effect.check_codec_warmups,
)

# These also hold for the optimizer of each group.
OPTIMIZER_RULES: tuple[Rule, ...] = (
    training.check_optimizer_call,
    training.check_schedule_lengths,
    training.check_schedule_warmups,
    training.check_server_optimizer,
    training.check_doubled_momentum,
    training.check_overshoot,
    sharding.check_sharded_optimizer,
    offload.check_offload,
)

# A fix may bring these errors. Any change of the mesh changes what must divide the
# batch, and another `batch` always mends that.
_BATCH_CODES = ("D044", "D104")
# The most fixes that a finding prints.
_MAX_FIXES = 2
# Fixes are tried for only so many findings, since each try checks the whole scheme.
_MAX_ADVISED = 20


def check_legality(scheme: Scheme) -> tuple[Finding, ...]:
    """Runs all legality rules and returns their errors and warnings, in rule order.

    Example:
        >>> from diamond.dsl.vocabulary import Axis
        >>> [finding] = check_legality(Scheme("a", mesh=(Axis("host", 2),)))
        >>> finding.message
        'axis `host` of size 2 has no role'
    """
    return tuple(iter_findings(scheme))


def iter_findings(scheme: Scheme) -> Iterator[Finding]:
    """Lazy version of `check_legality`, for callers that may stop early."""
    return advise(scheme, _iter_violations(scheme))


def advise(scheme: Scheme, findings: Iterable[Finding]) -> Iterator[Finding]:
    """Yields the findings of rules, with the fixes that work as their `help`."""
    errors, num_advised = None, 0
    for finding in findings:
        if not finding.fixes:
            yield finding
            continue
        texts = []
        if (num_advised := num_advised + 1) <= _MAX_ADVISED:
            errors = errors or count_errors(scheme)
            texts = _select_fixes(scheme, finding, errors)
            if not texts:
                pairs = tuple(_iter_fix_pairs(scheme, finding, errors))
                texts = _select_fixes(scheme, replace(finding, fixes=pairs), errors)
        separator = "; or " if any(", " in text for text in texts) else ", or "
        advice = separator.join(texts) or finding.help or finding.fixes[0].text
        yield replace(finding, help=advice, fixes=())


def count_errors(scheme: Scheme) -> Counter[FindingKey]:
    """Counts a scheme's errors by code and place, without trying any fix."""
    findings = _iter_violations(scheme)
    return Counter(x.key for x in findings if x.severity == "error")


def _select_fixes(
    scheme: Scheme, finding: Finding, errors: Counter[FindingKey]
) -> list[str]:
    """Returns the words of the best fixes that remove an error and bring no other."""
    key = finding.key
    num_left: dict[str, int] = {}
    for fix in finding.fixes:
        if breaks_weights(scheme, fix):
            continue
        left = count_errors(apply_fix(scheme, fix))
        if left[key] < errors[key] and all(x in _BATCH_CODES for x, _ in left - errors):
            places = ((code, paths[0]) for code, paths in left)
            num_left[fix.text] = [*places].count((finding.code, finding.path))
    texts: dict[str, str] = {}
    # A size that suits the heads but not the hidden units would only be refused again.
    for text in sorted(num_left, key=num_left.__getitem__):
        # Of the fixes that differ only in a value, one is enough.
        texts.setdefault(re.sub(r"[(=][^`]*", "", text), text)
    return list(texts.values())[:_MAX_FIXES]


def _iter_fix_pairs(
    scheme: Scheme, finding: Finding, errors: Counter[FindingKey]
) -> Iterator[Fix]:
    """Yields each fix of a finding with each fix of an error that it brings."""
    for fix in finding.fixes:
        for other in _iter_violations(apply_fix(scheme, fix)):
            if other.key not in errors:
                yield from (combine(fix, second) for second in other.fixes)


def _iter_violations(scheme: Scheme) -> Iterator[Finding]:
    """Yields the findings of all rules, with their fixes untried."""
    yield from sums.check_other_models(scheme)
    yield from pretrained.check_imported_folder(scheme)
    yield from data.check_chats(scheme)
    yield from data.check_separator(scheme)
    yield from data.check_text_column(scheme)
    yield from cohort.check_cohort(scheme)
    # Plugins are opaque here, so treat them like parts supplied from Python.
    scheme = drop_plugins(scheme)
    # The other rules compare axes and phases pairwise and would be too slow.
    if size_errors := list(limits.check_size_limits(scheme)):
        yield from size_errors
        return
    if learns_by_sums(scheme.model):
        yield from _run_rules(SUMS_RULES, scheme)
        return
    yield from _run_rules(GENERAL_RULES, scheme)
    open_paths = {finding.path for finding in mesh.check_open_terms(scheme)}
    # A rule may find the same problem in several step ranges.
    seen: set[Finding] = set()
    for finding in _run_rules(COMBINATION_RULES, scheme):
        if finding not in seen and not _points_into(finding, open_paths):
            seen.add(finding)
            yield finding
    if scheme.distill is not None and has_ensemble(scheme):
        yield from ensemble.select_student_findings(
            scheme.distill,
            student_findings=iter_findings(student_of(scheme)),
            ensemble_findings=_iter_violations(replace(scheme, distill=None)),
        )


def _run_rules(rules: tuple[Rule, ...], scheme: Scheme) -> Iterator[Finding]:
    skipped_rules = RUN_LENGTH_RULES if list_data_lengths(scheme) else ()
    for rule in rules:
        if rule not in skipped_rules:
            yield from rule(scheme)
            if rule in OPTIMIZER_RULES:
                yield from groups.check_group_optimizers(rule, scheme)


def _points_into(finding: Finding, prefixes: set[SchemePath]) -> bool:
    """Whether the path or a label of `finding` starts with one of `prefixes`."""
    paths = (finding.path, *(path for path, _ in finding.labels))
    return any(path[: len(prefix)] == prefix for path in paths for prefix in prefixes)
