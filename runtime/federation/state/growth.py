"""Lets a served run go on with more sites than it began with, or with other settings.

A checkpoint normally resumes only under the scheme that wrote it. This module makes two
exceptions: the number of sites may grow, and the batch size, which counts the examples
of all sites, may change along with it. It also limits what `--change` may alter.
"""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

from diamond.dsl.vocabulary import Chats, Epochs, Scheme
from diamond.dsl.vocabulary.plugins import PluginData
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.dsl.vocabulary.queries.roles import has_private_files, is_masked
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.core.checkpoints import compatibility, identity
from diamond.runtime.core.data.dataset import CONTENTS_KEY, no_log
from diamond.runtime.core.data.place import Place, parse_sizes
from diamond.runtime.core.data.sites.summaries import combine
from diamond.runtime.core.training.saving.fit import check_former_optimizer
from diamond.runtime.core.training.saving.places import measure_batch
from diamond.runtime.core.training.saving.run_store import WAY_OUT
from diamond.runtime.core.training.saving.start import (
    Start,
    check_steps_left,
    find_length_problem,
    plan_start,
)
from diamond.runtime.core.training.schedule import make_schedule
from diamond.runtime.core.training.skipped_batches import SkippedBatches
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.messages.protocol import SCAN, SUMMARY
from diamond.runtime.federation.spec.run_spec import RunSpec
from diamond.runtime.federation.state.changes import ADDED, must_restart
from diamond.runtime.federation.state.cuts import find_blocks, recut_meta
from diamond.runtime.federation.state.record import FormerSettings, Record
from diamond.runtime.federation.state.row_length import copy_context
from diamond.runtime.upgrade.runs import find_served_origin

# The other settings have shaped the sites' descriptions of their data, or their privacy
# budgets, both of which last for the whole run.
_CHANGEABLE = re.compile(
    r"train\.(optimizer|groups|clip|skip_spikes|average|loss)$|\w+ over "
)
# So have these values. Masks also rest on keys that were made for one exchange.
_FIXED_VALUE = re.compile(r"masked = true|weights = balanced")
# Stages may also change these settings of `data`, which only choose the examples.
_SOURCES = (
    *("file", "files", "sources", "held_out"),
    *("split", "max_evaluated", "long", "max_lost", "markup"),
)


def plan_served_start(
    spec: RunSpec, record: Record, run_dir: Path, may_change: bool, note: NoteFn
) -> Start:
    """Calls `plan_start` for the sites' latest checkpoint, and records any change."""
    if not record.saved:
        return Start(
            step=None, saved={}, current=spec.meta, changes=[], run_dir=run_dir
        )
    step = record.saved_step
    scheme = identity.read_saved_scheme(spec.meta, run_dir)
    saved = check_served_changes(spec, record, run_dir)
    contents = {meta["fields"].get(CONTENTS_KEY) for meta in (saved, spec.meta)}
    if record.data_step and len(contents) > 1 and not may_change:
        raise SetupError(
            f"the run has got other data since step {step:,} was saved: accept the "
            "change with --change"
        )
    schedule = replace(make_schedule(scheme.train), may_change=may_change)
    problem = ""
    if record.sizes and spec.session.counts_epochs:
        place = Place(parse_sizes(record.sizes))
        written = _read_served_scheme(record, run_dir)
        if isinstance(written.train.steps, Epochs):
            place = place.since(record.data_step)
        size = spec.session.step_examples
        extra = place.row_offset * size // place.sizes[-1].rows
        problem = find_length_problem(step, step * size + extra, size, spec.num_steps)
    start = plan_start(
        step=step,
        saved=saved,
        current=spec.meta,
        run_dir=run_dir,
        schedule=schedule,
        note=note,
        length_problem=problem,
    )
    check_steps_left(start, spec.num_steps)
    if start.changes:
        start.check_split()
    check_former_optimizer(start, spec.session.task)
    # If the change was made before, any later step has been trained with it, and stays.
    if start.changes and record.meta.get("fields") != spec.meta["fields"]:
        record.history = ""  # The change counts from this step, and from no later one.
    if start.changes and all(x.last_step < step for x in record.former):
        record.former.append(FormerSettings(step, record.meta))
    return start


def check_served_changes(spec: RunSpec, record: Record, run_dir: Path) -> identity.Meta:
    """Calls `check_changes` for the sites' latest checkpoint, and returns its metadata.

    That has the sites and the cut of `spec`, which may always differ.
    """
    scheme = identity.read_saved_scheme(spec.meta, run_dir)
    saved = recut_meta(record.find_meta(record.saved_step), spec.meta)
    saved = resize_meta(saved, scheme, run_dir)
    # A checkpoint sorts its settings, so this lists the changes in the sites' order.
    saved = saved | {"fields": dict(sorted(saved.get("fields", {}).items()))}
    if not spec.session.regime.has_gradients:  # Sums would not add up across a change.
        compatibility.check_identity(saved, spec.meta | {"way_out": WAY_OUT})
    check_changes(saved, spec.meta, WAY_OUT, may_have_other_data=record.data_step > 0)
    return saved


def check_changes(
    saved: identity.Meta,
    current: identity.Meta,
    way_out: str,
    *,
    may_have_other_data: bool = False,
) -> None:
    """Raises `SetupError` if a served run differs in more than `--change` may alter."""
    old = saved.get("fields", {})
    new = current["fields"]
    free = {x for x in old | new if _CHANGEABLE.match(x) and old.get(x) != new.get(x)}
    if "scheme" in saved and any(old.get(x) != new.get(x) for x in ("model", "data")):
        before, now = (identity.read_saved_scheme(x, Path()) for x in (saved, current))
        if now.train.adapt:
            way_out += ", where `start` of `lora` can take on an `export --adapter`"
        resized = (
            copy_context(before, now, way_out) if may_change_batch(now) else before
        )
        if resized != before:
            # The digest of conversations covers how they are packed into rows.
            may_have_other_data |= isinstance(now.data, Chats)
            if resized.model == now.model != before.model:
                free.add("model")
            before = resized
        if find_blocks(current) and type(before.data) is type(now.data):
            data = cast(Any, before.data)
            sources = {x: getattr(now.data, x) for x in _SOURCES if hasattr(data, x)}
            before = replace(before, data=replace(data, **sources))
        if may_change_batch(now) and _copy_batch(before, now).data == now.data:
            free.add("data")
    if may_have_other_data:
        free |= {name for name in old | new if CONTENTS_KEY in name}
    if any(_FIXED_VALUE.search(f"{old.get(x)} {new.get(x)}") for x in free):
        free = set()
    fields = {k: x for k, x in old.items() if k not in free}
    fields |= {k: x for k, x in new.items() if k in free}
    compatibility.check_identity(
        saved | {"fields": fields}, current | {"way_out": way_out}
    )


def may_change_batch(scheme: Scheme) -> bool:
    """Returns whether Diamond cuts a run's batches, and no protection rests on them."""
    is_protected = scheme.train.privacy or scheme.policy or is_masked(scheme)
    is_fixed = is_protected or isinstance(scheme.data, PluginData)
    return find_regime(scheme.model).has_gradients and not is_fixed


def record_batch(record: Record, scheme: Scheme, run_dir: Path) -> None:
    """Has a run go on from its latest checkpoint with the batch of `scheme`."""
    if not may_change_batch(scheme):
        return
    step = record.saved_step
    size = measure_batch(
        scheme, SkippedBatches(tuple(record.left_out)).batch_index(step)
    )
    old = _read_served_scheme(record, run_dir)
    place = Place(parse_sizes(record.sizes) or [measure_batch(old)])
    last = place.sizes[-1]
    # A run that has gone back to before a change keeps the batches that its sites have.
    if (last.rows, last.context) != (size.rows, size.context) or record.is_new_branch:
        record.sizes = list(place.resize(size).sizes)
    if _copy_batch(old, scheme) != old:
        for summary in filter(None, record.gathered.get(SUMMARY, ())):
            for _, shape in summary["shapes"].values():
                shape[0] = getattr(scheme.data, "batch", 0)


def _read_served_scheme(record: Record, run_dir: Path) -> Scheme:
    """Returns the scheme that was last served, with the defaults of its run."""
    written = identity.read_saved_scheme({"scheme": record.scheme}, run_dir)
    return find_served_origin(record.format).restate(written, no_log)


def _copy_batch(old: Scheme, new: Scheme) -> Scheme:
    """Returns the `old` scheme with the batch size of the `new`, if both have one."""
    if hasattr(old.data, "batch") and (batch := getattr(new.data, "batch", None)):
        return replace(old, data=replace(cast(Any, old.data), batch=batch))
    return old


def resize_meta(saved: identity.Meta, scheme: Scheme, run_dir: Path) -> identity.Meta:
    """Returns a checkpoint's metadata with the sites and the batch of `scheme`.

    The check before resuming compares this metadata with the current run. It then
    accepts the new number of sites and batch size, but still notices other changes.
    """
    axis = scheme.mesh[0]
    if saved.get("mesh", {}).get(axis.name, axis.size) == axis.size:
        return saved
    old = _copy_batch(identity.read_saved_scheme(saved, run_dir), scheme)
    old = replace(old, mesh=(axis, *old.mesh[1:]))
    fields = identity.describe_run(old, "mesh", {})["fields"]
    resized = {name: fields[name] for name in ("mesh", "data")}
    return saved | {"fields": saved["fields"] | resized}


def add_sites(record: Record, scheme: Scheme, run_dir: Path) -> None:
    """Adds the new sites of `scheme` to the coordinator's record of a run.

    The run must have checkpoints, and `record.scheme` must still be the scheme under
    which they were written, since the two schemes are compared here.

    Raises:
        SetupError: If `scheme` has fewer sites than before, or has changed in more than
            its sites and its batch size. It is also raised if the run has masked sums,
            or its sites do not each read files of their own.
    """
    old = _read_served_scheme(record, run_dir)
    before = record.meta["mesh"][old.mesh[0].name]
    after = scheme.mesh[0].size
    if is_masked(old):
        raise SetupError(
            f"{run_dir} has masked sums over {before} sites, and sums over other sites "
            f"would differ from them by a site's values; {WAY_OUT}"
        )
    if after < before or not has_private_files(scheme):
        raise SetupError(
            f"{run_dir} has a run with another number of sites, which can only grow, "
            f"and only under `partition = files`; {WAY_OUT}"
        )
    saved, current = (identity.describe_run(x, "mesh", {}) for x in (old, scheme))
    current["way_out"] = WAY_OUT
    compatibility.check_identity(resize_meta(saved, scheme, run_dir), current)
    for site in range(before, after):
        record.add_change(site, ADDED)
        record.scans.setdefault(str(site), [])
    if must_restart(scheme, record):
        record.restart()
    elif SUMMARY in record.gathered:
        # The trained model has one output for each class, and cannot gain another. The
        # number of classes is therefore recorded, so that a new site whose data has a
        # further class can be refused.
        record.meta["classes"] = combine(record.gathered[SUMMARY])[1]
    # The stored scans, the statistics of the sites' columns, are kept so that the
    # columns are scaled as before. The stored summaries, which have the counts and
    # shapes of the sites' examples, lack the new sites. They are dropped, and all sites
    # send theirs again.
    scans = record.gathered.get(SCAN)
    record.gathered = {SCAN: [*scans, *[None] * after][:after]} if scans else {}
