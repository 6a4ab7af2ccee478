"""Inspects a run directory for `diamondc status`.

The status is put together from `run.json`, the lock files, the logs of metrics and
of events, and the names of the checkpoints. Nothing here takes a lock or imports JAX,
so it is fast and safe to use while the run is training, even from another host.

In some runs, a *coordinator* connects replicas that train in separate processes and may
come and go. These are the run's *members*. Under `diamondc serve`, each member is a
*site*, which has its own data and must agree to take part.
"""

import contextlib
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice, pairwise
from pathlib import Path
from typing import Any

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.emit import parse_term
from diamond.dsl.vocabulary.evaluation import Patience
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.bucket_paths import show_urls
from diamond.runtime.base.storage.event_log import iter_events
from diamond.runtime.base.storage.lock import RESTART_LOCK, find_owner
from diamond.runtime.base.storage.masks import read_masks
from diamond.runtime.base.storage.packet_loss import PacketLoss, read_packet_loss
from diamond.runtime.base.storage.run_layout import (
    EVENTS_FILE,
    JOURNAL_FILE,
    MAX_RUN_INFO_BYTES,
    RUN_INFO_FILE,
    TRIAL_PREFIX,
    RunDirectory,
)
from diamond.runtime.base.storage.sites import (
    LiveFigures,
    has_final_model,
    lacks_model,
    list_archived_at_sites,
    read_presence,
    read_site_names,
)
from diamond.runtime.base.storage.steps_at_risk import find_copied_step
from diamond.runtime.base.storage.untrusted_json import check_type, parse_json
from diamond.runtime.core.training.evaluation.evaluations import should_stop_early
from diamond.runtime.core.training.metrics import (
    EVALUATION_KEYS,
    INITIAL_EVALUATION,
    Record,
    extract_evaluations,
    find_converged_step,
    is_number,
    iter_records,
)
from diamond.runtime.extensions.privacy.promise import read_promise
from diamond.runtime.failures import SetupError, wrap_os_errors
from diamond.runtime.tools.comparison.journal import Journal
from diamond.runtime.tools.monitoring.group import GroupStatus, read_group
from diamond.runtime.tools.monitoring.live import read_live_figures

MAX_MEMBERS = 2**16
# The remaining time is estimated from this many of the latest logging intervals.
NUM_INTERVALS = 10
# This many records are read from the end of the log of metrics. The last record alone
# need not have the latest loss or step, since an evaluation may be logged after the
# losses of later steps.
NUM_LAST_RECORDS = 100
_MEMBER_EVENTS = ("started", "begun", "joined", "lost", "saved")


@dataclass(slots=True)
class MemberStatus:
    """The state of one member, since the run was last started.

    Attributes:
        rank: Its index along the outermost mesh axis, which for a site is the site's
            number.
        state: A member is `"awaited"` until it first trains, `"present"` while it takes
            part, and `"lost"` after it has dropped out. A site has one more state: it
            is `"connected"` from reaching the coordinator until it agrees to take part,
            at which point it is `"present"`.
        since_step: The step at which it got into that state.
        times_lost: How often it was lost, in all starts of the run.
        name: The site's name, if `diamondc invite --name` has given it one.
    """

    rank: int
    state: str = "awaited"
    since_step: int | None = None
    times_lost: int = 0
    name: str | None = None


@dataclass(frozen=True, slots=True)
class RunStatus:
    """A snapshot of a run's progress. Optional fields are None if not yet known.

    Attributes:
        run: Path of the run directory.
        scheme: Name of the training configuration.
        state: `"training"`, `"finished"`, `"finished early"` (by early stopping),
            `"restarting"` (by `diamondc launch`, after a failure) or `"stopped"`. A
            trial of a sweep may also be `"pruned"` (ended by the sweep as unpromising),
            `"diverged"` or `"failed"`. A coordinator or a site is `"waiting"` while it
            cannot train yet, as when too few sites are there.
        step: Highest step that was logged or saved.
        steps: Planned length of the run.
        loss: Latest training loss. Also None if it was not finite.
        evaluation: Latest held-out metrics.
        evaluated_step: Step at which `evaluation` was computed.
        examples_per_second: Latest throughput.
        seconds_left: Estimated time to completion. Only set while training.
        checkpoint: Step of the newest checkpoint, if any. Under `diamondc serve`, the
            sites keep the checkpoints, and this is the step that they have reported.
        process: The `host`, `pid` and `started` time of the training process, if any.
        members: The last known state of each member. The list is empty if the run has
            no coordinator.
        privacy: The guarantee of a differentially private run. Besides `epsilon` and
            `delta`, it has the keys `unit` (what is protected, such as a row),
            `outside` (what the guarantee does not cover), `steps` (how many steps the
            noise is calibrated for) and `used` (how many of those are taken).
        masked: Whether the sites use secure aggregation, so that the coordinator learns
            only the sum of their values.
        roster: At a site that uses secure aggregation, a short text that identifies the
            group of sites with which it has agreed to add up its values. The sites
            compare it to confirm that they all see the same group.
        archived: The steps of the checkpoints that `train.archive` keeps for good.
        group: The sites of a pipeline and their pace, while it is being served.
        copy: The step of the coordinator's copy of the stages, until it has the model.
        lacks_model: Whether training has ended, and the model is still at the sites.
        grad_norm: Latest norm of the gradient.
        skipped_steps: The steps that `skip_spikes` has skipped in the latest records.
        changes: The `step` and the `text` of each setting that was changed on resuming.
        packet_loss: The machines of a live served run whose packets are being lost.
    """

    run: str
    scheme: str
    state: str
    step: int
    steps: int | None
    loss: float | None
    evaluation: dict[str, float | None]
    evaluated_step: int | None
    examples_per_second: float | None
    seconds_left: float | None
    checkpoint: int | None
    process: dict[str, object] | None
    members: list[MemberStatus]
    privacy: dict[str, Any] | None = None
    masked: bool = False
    roster: str | None = None
    archived: tuple[int, ...] = ()
    group: GroupStatus | None = None
    copy: int | None = None
    lacks_model: bool = False
    grad_norm: float | None = None
    skipped_steps: float = 0
    changes: tuple[dict[str, Any], ...] = ()
    packet_loss: tuple[PacketLoss, ...] = ()


def read_status(run_dir: Path) -> RunStatus:
    """Returns the current status of the run in `run_dir`.

    Raises:
        SetupError: If the directory is not a run or cannot be read.

    Example:
        >>> import tempfile
        >>> from diamond.runtime.core.training.saving.run_directory import open_run
        >>> run_dir = Path(tempfile.mkdtemp())
        >>> with open_run(run_dir, "tiny", steps=10):
        ...     read_status(run_dir).state
        'training'
    """
    run = RunDirectory(run_dir)
    info = read_run_info(run_dir)
    with wrap_os_errors(f"{run_dir} cannot be read"):
        owner, supervisor = find_owner(run_dir), find_owner(run_dir, RESTART_LOCK)
        records = _read_last_records(run.metrics)
        # After other data, there may be no evaluation yet, and that of step 0 is stale.
        if evaluated := _read_last_records(run.metrics, EVALUATION_KEYS):
            evaluations = extract_evaluations(evaluated)
        else:
            evaluations = _read_initial_evaluation(run)
        changes = _read_changes(run)
        members: list[MemberStatus] = []
        reported_step = 0
        if type(num_ranks := info.get("members")) is int and num_ranks <= MAX_MEMBERS:
            members = [MemberStatus(rank) for rank in range(num_ranks)]
            with contextlib.suppress(FileNotFoundError):
                members, reported_step = _read_members(run_dir, num_ranks)
    names = read_site_names(run_dir)
    for member in members:
        member.name = names.get(str(member.rank))
    loss_records = [r for r in records if "loss" in r and is_number(r.get("seconds"))]
    last_record = loss_records[-1] if loss_records else {}
    saved_steps = run.list_saved_steps()
    total_steps = info.get("steps")
    if total_steps is None and saved_steps:
        total_steps = _read_saved_length(run, saved_steps[-1])
    checkpoint = max([reported_step, *saved_steps])
    step = max([checkpoint, *(record["step"] for record in records)])
    stop_rule = _read_stop_rule(info)
    # A run may fail after it has logged its last step, so it counts as finished only if
    # that step has a checkpoint. A sweep deletes the checkpoints of most trials, so for
    # those, the sweep's journal of results says whether they finished.
    verdict = None if saved_steps else _read_verdict(run_dir)
    # A coordinator's model may be that of an early step, or may be a copy.
    has_model = bool(saved_steps) and has_final_model(run_dir)
    copy = None if has_model else find_copied_step(run)
    is_saved = (
        has_model or (step in saved_steps and copy is None) or verdict == "finished"
    )
    if find_converged_step(records) == step:
        total_steps = step
    state = _apply_presence(run_dir, members) if owner else ""
    # Under `--stay`, the coordinator outlasts its run, and then waits for no site.
    is_staying = has_model and all(member.state == "present" for member in members)
    is_live = owner is not None and not is_staying
    group = read_group(run_dir) if is_live else None
    if is_live:
        if group:  # Stages train only as whole replicas, so a count of sites misleads.
            state = "training" if group.is_training else "waiting"
    elif is_saved and total_steps is not None and step >= total_steps:
        state = "finished"
    elif is_saved and stop_rule and _has_stopped_early(run, stop_rule):
        state = "finished early"
    elif verdict in ("pruned", "diverged", "failed"):
        state = verdict
    else:
        # While `diamondc launch` restarts the processes, no process holds the run's
        # lock, but the launcher still holds its `RESTART_LOCK`.
        state = "restarting" if supervisor else "stopped"
    live = LiveFigures()
    if is_live and any(member.state == "present" for member in members):
        live = _read_coordinated_figures(run_dir, has_loss=group is not None)
    elif is_live:
        live = read_live_figures(run_dir)
    step = max(step, live.step)
    if live.evaluation:
        evaluations = {live.evaluated_step: live.evaluation}
    evaluated_step = max(evaluations, default=None)
    step_seconds = _estimate_step_seconds(loss_records) or live.step_seconds
    if group and group.pace:  # The log needs 20 steps, which may take hours.
        step_seconds = group.pace.step_seconds
    seconds_left = None
    if state == "training" and total_steps and step_seconds:
        seconds_left = step_seconds * (total_steps - step)
    masks, archived = read_masks(run_dir), list_archived_at_sites(run_dir)
    for saved in saved_steps:
        with contextlib.suppress(OSError):  # Resuming reports a damaged checkpoint.
            archived += [saved] * run.is_archived(saved)
    norm = last_record.get("grad_norm")
    skips = (record.get("skipped_steps", 0) for record in records)
    return RunStatus(
        run=show_urls(run_dir),
        scheme=str(info.get("scheme")),
        state=state,
        step=step,
        steps=total_steps,
        loss=last_record.get("loss", live.loss),
        evaluation={} if evaluated_step is None else evaluations[evaluated_step],
        evaluated_step=evaluated_step,
        examples_per_second=last_record.get("examples_per_second"),
        seconds_left=seconds_left,
        checkpoint=checkpoint if saved_steps or reported_step else None,
        process=owner,
        members=members,
        privacy=read_promise(run_dir) or None,
        masked=masks.is_masked,
        roster=masks.roster or None,
        archived=tuple(archived),
        group=group,
        copy=copy,
        lacks_model=lacks_model(run_dir),
        grad_norm=norm if is_number(norm) else None,
        skipped_steps=sum(filter(is_number, skips)),
        changes=changes,
        packet_loss=read_packet_loss(run_dir) if owner else (),
    )


def _read_initial_evaluation(run: RunDirectory) -> dict[int, dict[str, float | None]]:
    """Returns any metrics of step 0, which are among the first records, by step."""
    return {
        record["step"]: record[INITIAL_EVALUATION]
        for record in islice(iter_records(run.metrics), NUM_LAST_RECORDS)
        if isinstance(record.get(INITIAL_EVALUATION), dict)
    }


def _read_changes(run: RunDirectory) -> tuple[dict[str, Any], ...]:
    return tuple(
        {"step": record["step"], "text": str(text)}
        for record in _read_last_records(run.metrics, ["changed"])
        if isinstance(record["changed"], list)
        for text in record["changed"]
    )


def _read_last_records(path: Path, keys: Sequence[str] = ()) -> list[Record]:
    """Returns the last records of the log of metrics, oldest first.

    If `keys` are given, only records with one of them count. The metrics of single
    sites are dropped.
    """
    records = islice(iter_records(path, keys, backwards=True), NUM_LAST_RECORDS)
    return [record | {"sites": None} for record in records][::-1]


def _has_stopped_early(run: RunDirectory, rule: Patience) -> bool:
    """Returns whether `rule` has ended the run, which depends on all evaluations."""
    with wrap_os_errors(f"{run.path} cannot be read"):
        records = iter_records(run.metrics, EVALUATION_KEYS)
        return should_stop_early(extract_evaluations(records), rule)


def _apply_presence(run_dir: Path, members: list[MemberStatus]) -> str:
    """Updates `members` with who is connected now, and returns a live run's state.

    The state is "waiting" if the running process has recorded that it waits, or if
    fewer sites are training than the run needs.
    """
    match read_presence(run_dir):
        case {"is_waiting": True}:
            # A coordinator that is being rebuilt may have the log of the lost one.
            for member in members:
                if member.state == "present":
                    member.state = "awaited"
            return "waiting"
        case {"has_agreed": dict(sites), "least": int(least)}:
            num_training = 0
            for member in members:
                if (has_agreed := sites.get(str(member.rank))) is not None:
                    num_training += member.state == "present"
                    member.state = "present" if has_agreed else "connected"
                elif member.state == "present":
                    # The log shows the site as present, but that was before the
                    # coordinator was restarted, and it has not connected again.
                    member.state = "awaited"
            if num_training < least:
                return "waiting"
    return "training"


def _read_members(run_dir: Path, num_ranks: int) -> tuple[list[MemberStatus], int]:
    """Returns each member's status, and the step that they last saved, or 0.

    The log of events is replayed. `started` marks a new launch, and `begun` lists all
    members that train from a step on. `joined` and `lost` change the state of the
    members that they name.

    Raises:
        OSError: If the event log cannot be read.
    """
    members = [MemberStatus(rank) for rank in range(num_ranks)]
    saved_step = 0
    for event in iter_events(run_dir, _MEMBER_EVENTS):
        name, step = event["event"], event.get("step")
        if name == "started":
            members = [MemberStatus(x.rank, times_lost=x.times_lost) for x in members]
        if type(step) is not int:
            continue
        if name in ("started", "begun", "saved"):
            saved_step = step
        ranks = event.get("places", [event.get("place")])
        for member in members:
            is_named = isinstance(ranks, list) and member.rank in ranks
            if is_named or (name == "begun" and member.state == "present"):
                is_present = is_named and name != "lost"
                member.state = "present" if is_present else "lost"
                member.since_step = step
                member.times_lost += not is_present
    return members, saved_step


def _read_coordinated_figures(run_dir: Path, *, has_loss: bool) -> LiveFigures:
    """Returns the step that a coordinator's members have reached, and any loss of it.

    The log of metrics has only every tenth step, which is far behind if a step takes
    minutes. The log of events has each: `met` with its `losses`, and after a start or a
    rollback `begun` with the run's `steps`. Until then, `started` has the step from
    which the sites will go on, beside the `least` number of them.
    """
    figures = LiveFigures()
    with contextlib.suppress(OSError, LookupError, TypeError, ValueError):
        events = iter_records(
            run_dir / EVENTS_FILE, ("losses", "steps", "least"), backwards=True
        )
        event: Record = next(events, {})
        figures.step = event["step"]
        if has_loss:
            figures.loss = statistics.fmean(losses[-1] for losses in event["losses"])
    return figures


def _read_verdict(run_dir: Path) -> Any:
    """Returns the status that a sweep has given the run, if it is one of its trials."""
    path = run_dir.resolve()
    with contextlib.suppress(SetupError, ValueError, TypeError, KeyError):
        if path.name.startswith(TRIAL_PREFIX):
            number = int(path.name.removeprefix(TRIAL_PREFIX))
            journal = Journal([path.parent / JOURNAL_FILE], lambda text: None)
            return journal.get(("trial", number))["status"]
    return None


def _read_saved_length(run: RunDirectory, step: int) -> int | None:
    """Returns the planned steps from a checkpoint, for a `run.json` that lacks them."""
    try:
        return check_type(int, run.peek_at_meta(step)["steps"])
    except OSError, ValueError, KeyError, TypeError:
        return None


def _read_stop_rule(info: Record) -> Patience | None:
    """Returns the early-stopping rule recorded in `run.json`, if any."""
    try:
        stop = parse_term("stop", info["stop"])
    except KeyError, TypeError, SchemeError:
        # The run has no such rule, or one that this version cannot read.
        return None
    return stop if isinstance(stop, Patience) else None


def read_run_info(run_dir: Path) -> Record:
    """Returns the contents of `run.json`, such as the scheme's name and its steps.

    Raises:
        SetupError: If the file is missing or malformed.
    """
    try:
        info = parse_json(
            files.read_regular(run_dir, RUN_INFO_FILE, MAX_RUN_INFO_BYTES)
        )
    except (OSError, ValueError) as error:
        raise SetupError(
            f"{run_dir} is not a run directory: pass an output directory of `diamondc "
            "run`, such as runs/NAME"
        ) from error
    if not isinstance(info, dict) or not isinstance(info.get("steps"), int | None):
        raise SetupError(f"{run_dir / RUN_INFO_FILE} is malformed")
    return info


def _estimate_step_seconds(loss_records: Sequence[Record]) -> float | None:
    """Returns the recent seconds per step, or None if there are too few records."""
    intervals = [
        (later["seconds"] - earlier["seconds"]) / (later["step"] - earlier["step"])
        for earlier, later in pairwise(loss_records[-NUM_INTERVALS - 1 :])
        if later["step"] > earlier["step"] and later["seconds"] > earlier["seconds"]
    ]
    # The median ignores intervals that include an evaluation, a save or a compilation.
    return statistics.median(intervals) if intervals else None
