"""Collects the report of one training run from its run directory.

The report has the model's results, the training curves, the bytes sent, any privacy
guarantee, and the *scheme*, which is the user's declaration of the run, as pictures and
as text. A run may span several *sites*, or holders of data, which a *coordinator*
connects. Each of them has its own run directory, and a report shows what that one
directory knows.

A report is meant to be passed on, while a run directory may hold secrets, such as
cryptographic keys. This module therefore picks each value by name, and never copies a
whole file.
"""

import contextlib
import math
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from diamond.compiler.program.explanation.memory_parts import MemoryPart
from diamond.compiler.program.explanation.roles import route_through_server
from diamond.compiler.program.pictures.draw import TIMELINE, draw_pictures, outline_plan
from diamond.compiler.program.pictures.memory import WITHOUT_ACTIVATIONS, Memory
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.stand_ins import list_stand_ins
from diamond.dsl.support import choose_replica_runner
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.base_model import name_base
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.runtime.base.storage.event_log import iter_events
from diamond.runtime.base.storage.masks import name_roster, read_masks
from diamond.runtime.base.storage.run_layout import (
    BRANCHED_AT,
    DISCLOSURES,
    PLANNED_MEMORY,
    VIRTUAL_DEVICES,
    RunDirectory,
    format_step_name,
    has_table,
)
from diamond.runtime.base.storage.sites import label_sites, read_site_names
from diamond.runtime.core.checkpoints.identity import read_strings
from diamond.runtime.core.checkpoints.layout import BLOCKS_KEY, SEPARATE
from diamond.runtime.core.checkpoints.manifest import read_manifest
from diamond.runtime.core.data.dataset import CONTENTS_KEY
from diamond.runtime.core.data.sites.doubts import read_doubts, read_gaps
from diamond.runtime.core.data.sites.flow import read_flow
from diamond.runtime.core.training.metrics import NOISE, Record, is_number, iter_records
from diamond.runtime.extensions.privacy.promise import TITLE, format_promise
from diamond.runtime.failures import Failure, SetupError, format_reason
from diamond.runtime.federation.messages.protocol import ROSTER
from diamond.runtime.federation.state.record import CHANGE, read_record, read_site_file
from diamond.runtime.inference.sums import read_findings
from diamond.runtime.inference.trained_run import read_run
from diamond.runtime.tools.monitoring.curves import read_curve
from diamond.runtime.tools.monitoring.plot import plot_by_steps, plot_curves
from diamond.runtime.tools.monitoring.status import RunStatus, read_status
from diamond.runtime.tools.reports.scheme import describe_stand_ins
from diamond.runtime.tools.reports.sections import (
    Report,
    Section,
    format_cell,
    format_records,
)
from diamond.runtime.tools.reports.study import describe_findings, describe_flow
from diamond.runtime.upgrade.former_words import load_former

_NOISY = (
    "Each site has added noise to these metrics. The noise SD is the standard "
    "deviation of that noise, and not the error from the choice of held-out examples. "
    "Each example's loss is cut at the scheme's `max_loss`."
)
_NO_METRICS = (
    "No site has sent held-out metrics. A site whose policy has an `epsilon` sends "
    "them only with `metrics = noisy`."
)
_VIRTUAL = (
    "The last checkpoint is from virtual devices, which share the processors of a host."
)
# These values are plotted over the steps alone, since they measure no progress.
_BY_STEPS_TITLES = {"grad_norm": "Gradient norm", "learning_rate": "Learning rate"}


def report_run(run_dir: Path) -> Report:
    """Reports as much as a run has stored so far, and warns of what is missing."""
    status, run = read_status(run_dir), RunDirectory(run_dir)
    served, steps = read_record(run_dir), run.list_saved_steps()
    warnings: list[str] = []
    sections: list[Section] = []
    if not status.state.startswith("finished"):
        warnings.append(
            f"This run has not finished: {status.state} at step {status.step:,}."
        )
    # A coordinator may have no checkpoint until the run ends. The scheme and the
    # libraries' versions then come from `served`, the record that `diamondc serve`
    # keeps of the run.
    meta = {"scheme": served.scheme, **served.meta}
    label = partial(label_sites, run_dir)
    try:
        warnings += read_doubts(run_dir, served.doubts)
        if steps:
            meta = read_manifest(run.checkpoints / format_step_name(steps[-1])).meta
        if has_table(run_dir):
            findings = read_findings(read_run(run_dir))
            warnings += [x for x in findings.warnings if x not in warnings]
            sections += describe_findings(findings, label)
        elif flow := read_flow(run_dir):
            sections.append(describe_flow(flow, read_gaps(run_dir), label))
    except Failure as error:
        warnings.append(f"The model's results are missing: {error}")
    start = served.origin.step if served.origin else meta.get(BRANCHED_AT)
    if type(start) is int:
        warnings.append(f"This run branched from another one after step {start:,}.")
    for record in iter_records(run.metrics, ["changed"]):
        texts = record["changed"] if isinstance(record["changed"], list) else []
        names = ", ".join(dict.fromkeys(_name_change(str(x)) for x in texts))
        warnings.append(f"Settings changed after step {record['step']:,}: {names}.")
    for change in served.changes:
        # If a site changed its data before the first step, all training used the new
        # data, so no warning is needed.
        if change["step"]:
            text = CHANGE.format_map(change).capitalize()
            warnings.append(f"{text}. Counts of rows may be those from before.")
    scheme = _read_scheme(meta)
    engine = read_strings(meta, "fields").get("engine", "mesh")
    if served.scheme or read_site_file(run_dir).run:
        engine = "serve"
    elif status.members:  # Actors that meet in rounds store their state as a mesh does.
        engine = "actors"
    sections += _describe_held_out(run_dir, status)
    if scheme is not None:
        stand_ins = list_stand_ins(scheme, engine, is_run=True)
        stand_ins += [_VIRTUAL] * (meta.get(VIRTUAL_DEVICES) is True)
        sections += describe_stand_ins(stand_ins)
        if name := name_base(scheme):
            note = f"Training started from {name}."
            sections.append(Section("Base model", notes=[note]))
    sections += _describe_training(run_dir, status)
    if scheme is not None:
        sections += _describe_scheme(run_dir, scheme, engine, meta)
    sections += _describe_bytes(run_dir, status, bool(served.scheme))
    sections += _describe_promise(status, bool(served.scheme))
    sections += _describe_sites(run_dir, served.gathered.get(ROSTER))
    if lines := meta.get(DISCLOSURES):
        note = "As planned before the first step. Names are those of all sites."
        sections.append(Section("What left each site", (), [note], "\n".join(lines)))
    return Report(status.scheme, warnings, [*sections, *describe_origin(meta)])


def _name_change(line: str) -> str:
    """Returns the setting that a line of `describe_differences` is about.

    The values stay out of a report, since they may be digests of private data. So do
    the names of single files, which a scheme with a pattern does not reveal.
    """
    return CONTENTS_KEY if CONTENTS_KEY in line else line.partition(": saved ")[0]


def describe_origin(meta: dict[str, Any]) -> Iterator[Section]:
    """Yields the sections with the scheme's text and the versions of the libraries."""
    text = meta.get("scheme", "")
    notes = [] if text else ["None is stored yet."]
    yield Section("Scheme", notes=notes, text=text, is_code=True)
    if versions := meta.get("versions"):
        listing = ", ".join(map(" ".join, versions.items()))
        yield Section("Versions that ran", notes=[listing])


def _read_scheme(meta: dict[str, Any]) -> Scheme | None:
    """Returns the stored scheme, or None if there is none or it needs a plugin."""
    if not (text := meta.get("scheme")):
        return None
    try:
        return load_former(text, "scheme")
    except SchemeError:
        return None


def _describe_scheme(
    run_dir: Path, scheme: Scheme, engine: str, meta: dict[str, Any]
) -> Iterator[Section]:
    """Yields the pictures that `explain --to` has too, as far as a run has stored them.

    The partners follow from the scheme. The bytes and the memory depend on the model,
    and only the mesh engine stores those of its plan.
    """
    last = _read_last(run_dir, "sent_bytes") if engine == "mesh" else {}
    # A plugin's rule may fail in any way on the matrices of an outline, and a run may
    # be damaged. Neither may cost the reader the results.
    try:
        totals = last.get("sent_bytes", {})
        sizes = Counter[str](meta.get(PLANNED_MEMORY, {})).most_common()
        plan, has_coordinator = (
            outline_plan(scheme),
            engine not in ("mesh", "reference"),
        )
        if has_coordinator and choose_replica_runner(scheme) == "server":
            plan = route_through_server(plan)
        pictures = draw_pictures(
            plan,
            Memory([MemoryPart(*size) for size in sizes], note=WITHOUT_ACTIVATIONS),
            has_coordinator=has_coordinator,
            sent_bytes={axis: total / last["step"] for axis, total in totals.items()},
            sends_sums=find_regime(scheme.model).is_on_host,
        )
    except Exception as error:
        note = f"The scheme cannot be drawn: {format_reason(error)}"
        yield Section("Mesh", notes=[note])
        return
    # Only stages on hosts of their own store their blocks so, and share no ticks.
    if meta.get(BLOCKS_KEY) == SEPARATE:
        pictures.pop(TIMELINE, None)
    yield from (Section(title, svg=svg) for title, svg in pictures.items())


def _describe_promise(status: RunStatus, is_coordinator: bool) -> Iterator[Section]:
    """Yields the sections with a private run's guarantee, and with its exceptions."""
    if not status.privacy:
        return
    lines, count = format_promise(status.privacy), len(status.privacy["outside"])
    *guarantee, _ = lines[: len(lines) - count]
    notes = [f"The promise is {guarantee[0]}. It {'; '.join(guarantee[1:])}."]
    if is_coordinator and not status.evaluation:
        notes.append(_NO_METRICS)
    yield Section(TITLE.capitalize(), notes=notes)
    yield Section("What is outside the promise", notes=lines[len(lines) - count :])


def _describe_sites(run_dir: Path, offers: list[Any] | None) -> Iterator[Section]:
    """Yields the sections with the sites' names, and with the code of their masks.

    A site has stored that code. A coordinator has the sites' `offers` of keys instead.
    """
    if names := read_site_names(run_dir):
        rows = [{"site": site, "name": names[site]} for site in sorted(names, key=int)]
        yield Section("Sites", format_records(rows))
    if code := name_roster(offers) if offers else read_masks(run_dir).roster:
        note = (
            "The coordinator saw only totals over all sites. If each site's own report "
            "has this code of the sites' keys, none was replaced and no site invented."
        )
        yield Section("Masked sums", notes=[note], text=code)


def _read_last(run_dir: Path, key: str) -> Record:
    """Returns the last record of the metrics log that has `key`, or an empty one."""
    return next(iter_records(RunDirectory(run_dir).metrics, [key], backwards=True), {})


def _describe_training(run_dir: Path, status: RunStatus) -> Iterator[Section]:
    """Yields the sections with the curves of the loss, the norm and the rate."""
    summary = {"state": status.state, "steps": status.step, "loss": status.loss}
    summary["members_lost"] = sum(x.times_lost for x in status.members) or None
    skips = iter_records(RunDirectory(run_dir).metrics, ["skipped_steps"])
    counts = filter(is_number, (record["skipped_steps"] for record in skips))
    summary["skipped_steps"] = sum(counts) or None

    draw = partial(_plot, run_dir, "loss")
    yield Section("Training", format_records([summary]), draw=draw)
    last = _read_last(run_dir, "loss")
    for name, title in _BY_STEPS_TITLES.items():
        if name in last:
            note = f"At step {last['step']:,}, it was {format_cell(last[name])}."
            yield Section(title, notes=[note], draw=partial(_plot, run_dir, name))


def _describe_held_out(run_dir: Path, status: RunStatus) -> Iterator[Section]:
    """Yields the section with the latest held-out metrics, if there are any."""
    if not status.evaluation:
        return
    rows = [join_noise(status.evaluation)]
    if sites := _read_last(run_dir, "evaluation").get("sites", []):
        rows = [{"": "all"} | rows[0]]
        for index, metrics in enumerate(sites):
            rows.append(
                {"": f"site {label_sites(run_dir, index)}"} | join_noise(metrics)
            )
    metric = next((name for name in status.evaluation if name != "loss"), "")
    title = f"Held-out metrics at step {status.evaluated_step:,}"
    notes = [_NOISY] * any(name.endswith(NOISE) for name in status.evaluation)
    draw = partial(_plot, run_dir, metric)
    yield Section(title, format_records(rows), notes, draw=draw)


def _plot(run_dir: Path, metric: str, path: Path) -> None:
    """Plots a metric, unless it has a single step or never changes."""
    # Reading the curve fails if nothing is logged yet, and there is then no plot.
    with contextlib.suppress(SetupError):
        curve = read_curve(run_dir, metric)
        steps, values = {x.step for x in curve.points}, {x.value for x in curve.points}
        if len(steps) <= 1 or len(values) <= 1:
            return
        if metric in _BY_STEPS_TITLES:
            plot_by_steps(curve, path, metric)
        else:
            plot_curves([curve], path, None, metric)


def join_noise(metrics: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the metrics, each noisy one as a text with the size of its noise.

    Both numbers have three decimals, or more if the noise would otherwise show as 0.
    """
    cells = {name: x for name, x in metrics.items() if not name.endswith(NOISE)}
    for name, value in cells.items():
        noise = metrics.get(name + NOISE, 0)
        if is_number(value) and is_number(noise) and 0 < noise < math.inf:
            decimals = max(3, -math.floor(math.log10(noise)))
            cells[name] = f"{value:z.{decimals}f} (noise SD {noise:.{decimals}f})"
    return cells


def _describe_bytes(
    run_dir: Path, status: RunStatus, is_coordinator: bool
) -> Iterator[Section]:
    """Yields the section on the bytes sent, unless nothing was sent.

    The source of the byte counts depends on who wrote the run directory. In order, the
    branches below are for a site, the coordinator of sites, a run on the actor engine,
    and a run on the mesh engine. The first three have measured their bytes. The mesh
    engine has not, so its counts are computed from the exchange plan.
    """
    logged = _read_last(run_dir, "sent_bytes").get("sent_bytes", {})
    sent = Counter[str]()
    if (site := read_site_file(run_dir)).run:
        sent["this site"] = site.bytes
        note = "Measured at this site: all messages, with estimated network headers."
    elif is_coordinator and status.members:
        sent.update({f"site {member.rank}": 0 for member in status.members})
        with contextlib.suppress(FileNotFoundError):
            for event in iter_events(run_dir, ["heard", "met"]):
                # The messages between a pipeline's stages are logged once for a step.
                if event["event"] == "met":
                    sent.update(event.get("posted_by", {}))
                    continue
                # A `heard` event records a message that the coordinator received. Its
                # field `member` identifies the sender's connection, and a site gets a
                # new one whenever it reconnects. It is `connection * num_sites + site`,
                # so the remainder is the index of the site.
                sent[f"site {event['member'] % len(sent)}"] += event["num_bytes"]
        note = (
            "Measured at the coordinator: the arrays that it received in training, "
            "plus any that a site says it sent on a direct route. A site's own "
            "report also counts headers, summaries, copies of checkpoints and the "
            "final model."
        )
    elif status.members:
        sent.update({f"a member of {axis}": size for axis, size in logged.items()})
        note = "Measured: the arrays that the coordinator received, as a mean."
    else:
        sent.update({f"each device, over {axis}": x for axis, x in logged.items()})
        note = (
            "Planned, not measured: the messages that the plan has for the steps "
            "taken, without headers, evaluations and what XLA's partitioner adds."
        )
    if sent.total():
        names = {
            f"site {i}": f"site {label_sites(run_dir, i)}" for i in range(len(sent))
        }
        rows = (
            [names.get(name, name), format_bytes(x), f"{x:,.0f}"]
            for name, x in sent.items()
        )
        yield Section("Bytes sent", [["sender", "sent", "in bytes"], *rows], [note])
