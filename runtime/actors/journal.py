"""Records an `actors` run in `events.jsonl` and `metrics.jsonl`, and shows progress.

The launcher logs every event here, and `diamondc replay` reads the events back. Event
names and keys are therefore a file format. In it, "place" is the rank of a replica,
or the host of a stage, and "lot" is the id of a batch shard.

    started, ended     the launcher started or finished
    begun              training started, or returned to a checkpoint. The cause is
                       under "non_finite", "repeats" or "stops_early", or else a loss
                       of members
    heard              the coordinator received an input
    dealt, exchanged   a round's shards were assigned, or its collectives completed
    pushed, dropped    the parameter server accepted or rejected a gradient
    met                a round, a server update or a step of stages completed. What
                       stages have sent each other since is under "posted", by axis.
                       "losses" and "norms" have each replica's values, by step.
                       Under asynchronous gossip, "neighbour" is the other replica.
                       Under a `buffer`, a loss is the mean over one of "periods"
    running, gone      a member's process started or exited
    assigned           a member was told which stage of a pipeline to compile
    joined, lost       a rank was filled or vacated
    late               a quorum exchanged without a rank
    converged          a model that learns by sums is done, which ends the run
    measured, saved    an evaluation or a checkpoint completed
"""

import contextlib
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from statistics import fmean
from typing import Any

from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.dsl.vocabulary.queries.members import count_batch_shards
from diamond.runtime.actors.loss_window import LossWindow
from diamond.runtime.assembly.methods import record_promise
from diamond.runtime.base.console.progress import Progress, needs_step_losses
from diamond.runtime.base.storage.event_log import Event, EventLog, iter_events
from diamond.runtime.base.storage.run_layout import EVENTS_FILE, RunDirectory
from diamond.runtime.base.storage.sites import label_sites
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.core.training.evaluation.site_metrics import find_worst_site
from diamond.runtime.core.training.metrics import (
    CONVERGED,
    INITIAL_EVALUATION,
    Metrics,
    MetricsCallback,
    MetricsLog,
    format_metrics,
)
from diamond.runtime.core.training.schedule import make_schedule
from diamond.runtime.core.training.skipped_batches import SkippedBatches
from diamond.runtime.failures import RunError, wrap_os_errors


class Journal(contextlib.ExitStack):
    """Writes events and derives the run's metrics from them, within a `with` block.

    Making one describes the run for `diamondc status`, and opens its logs to append.

    Args:
        run: The locked run directory.
        scheme: The training configuration, with its length in steps.
        batch_size: Number of examples in a global batch.
        progress: Receives progress updates and notes for the user.
        resume_step: Later metrics are dropped, and so are those after the step at which
            training begins. By default, the step of the latest checkpoint in `run`.
        callback: Receives the numbers of each record of metrics.
        rate_at: Maps a zero-based step to its learning rate, if that is known.
        hosted: The pipeline that `scheme` is joined from, if members are its stages.
        data_digest: The digest of the data, if all members must see the same.

    Raises:
        SetupError: If a log file cannot be opened.

    Attributes:
        metrics_log: Writer of `metrics.jsonl`.
        held_out_metrics: Results of the latest evaluation.
        site_metrics: The same for each site, if the data has sites.
        steps_per_second: Rate of training since it last began, or None before a round.
        saved_step: Step of the latest checkpoint reported since the launch.
        num_steps: Total steps of the run, or 0 until training starts.
        event_counts: Number of events logged since the launch, by name.
    """

    def __init__(
        self,
        run: RunDirectory,
        scheme: Scheme,
        batch_size: int,
        progress: Progress,
        *,
        resume_step: int | None = None,
        callback: MetricsCallback | None = None,
        rate_at: Callable[[int], float] | None = None,
        hosted: HostedPipeline | None = None,
        data_digest: str | None = None,
    ) -> None:
        super().__init__()
        axes = hosted.axes if hosted else scheme.mesh[:1]
        self._axis = axes[0]
        self._num_members = math.prod(axis.size for axis in axes)
        train = self._train = scheme.train
        record_promise(scheme, run)
        run.write_info(
            scheme.name, train.steps, train.stop, self._num_members, data_digest
        )
        if resume_step is None:
            resume_step = max(run.list_saved_steps(), default=0)

        def describe(step: int) -> dict[str, float]:
            return {"learning_rate": rate_at(step)} if rate_at else {}

        log = MetricsLog(
            run.metrics, resume_step, callback=callback, describe_step=describe
        )
        with contextlib.ExitStack() as logs:
            self.metrics_log = logs.enter_context(log)
            with wrap_os_errors(f"cannot open {run.path / EVENTS_FILE}"):
                self._events = logs.enter_context(EventLog(run.path))
            self.push(logs.pop_all())  # Both stay open, now that neither has failed.
        self.callback(progress.stop)
        self._start_activity = self.enter_context(contextlib.ExitStack())
        self._label = partial(label_sites, run.path)
        self._progress = progress
        self._hosted = hosted
        self._batch_size = batch_size
        self._num_shards = count_batch_shards(scheme)
        # The metrics log stores the mean per member, while this is the total.
        self._sent_bytes = Counter(
            {axis.name: log.sent_bytes[axis.name] * self._num_members for axis in axes}
        )
        self._window = LossWindow(scheme, log, progress)
        self._reported_late_ranks: set[int] = set()
        self._step = resume_step  # up to which the metrics log may have records
        self._origin = resume_step, time.monotonic()
        self.steps_per_second: float | None = None
        self.held_out_metrics: Metrics = {}
        self.site_metrics: list[Metrics] = []
        self.saved_step = self.num_steps = 0
        self.event_counts = Counter[str]()

    def make_controller(self, saved: Iterable[int], meta: Any) -> RunController:
        """Returns the run's controller, with the skipped batches that `meta` lists."""
        log = self.metrics_log
        schedule = make_schedule(self._train)
        return RunController(
            schedule=schedule,
            evaluations=log.evaluations,
            saved_steps=saved,
            skipped=SkippedBatches.from_meta(meta),
            converged_step=log.converged_step,
            restart_step=log.restart_step,
        )

    def show_until_begun(self, activity: str) -> None:
        """Shows an activity with its time, until training begins."""
        self._start_activity.enter_context(self._progress.show_activity(activity))

    def log_event(self, event: str, **fields: Any) -> None:
        """Appends an event with JSON-serializable `fields`, and updates the metrics.

        Raises:
            RunError: If the event cannot be written.
        """
        with wrap_os_errors(f"cannot write {EVENTS_FILE}", RunError):
            # Inputs are too frequent to flush individually.
            self._events.write(event, fields, flush=event != "heard")
        self.event_counts[event] += 1
        self._report_event(event, fields)

    def _report_event(self, event: str, fields: dict[str, Any]) -> None:
        """Updates the metrics and the progress display for one event."""
        step = fields.get("step", 0)
        note = self._progress.note
        label = self._label

        def name(rank: int) -> str:
            if self._hosted:
                return f"step {step:,}: {self._hosted.label(rank)}"
            return f"step {step:,}: {self._axis.name} {label(rank)}"

        match event:
            case "heard":
                self._sent_bytes[self._axis.name] += fields["num_bytes"]
            case "met":
                self._sent_bytes.update(fields.get("posted", {}))
                for metrics in fields.get("norms", ()):
                    self._window.add_metrics(metrics)
                losses = fields["losses"]
                periods = fields.get("periods", [1] * len(losses))
                pairs = zip(losses, periods, strict=True)
                self._log_losses(step, [own * count for own, count in pairs])
            case "begun":
                self._begin(step, fields)
            case "running":
                note("worker {member} started on {host} (pid {pid})".format(**fields))
            case "assigned" if self._hosted:
                place = self._hosted.label(fields["place"])
                note(f"worker {fields['member']} compiles {place}")
            case "gone" if "site" in fields:
                note(f"site {label(fields['site'])} {fields['reason']}")
            case "gone":
                note("worker {member} {reason}; restarting".format(**fields))
            case "lost":
                note(f"{name(fields['place'])} was lost")
            case "joined":
                note(f"{name(fields['place'])} rejoined")
            case "late" if (rank := fields["place"]) not in self._reported_late_ranks:
                self._reported_late_ranks.add(rank)
                note(f"{name(rank)} is late; exchanging without it")
            case "measured" if fields["metrics"] and self._hosted and step == 0:
                self._show_start(fields["metrics"])
            case "measured" if fields["metrics"]:
                self._log_evaluation(step, fields["metrics"], fields.get("sites", []))
            case "converged":
                self.num_steps = step
                self.metrics_log.write({"step": step, CONVERGED: True})
            case "ended":  # A stop may come between two records.
                self._flush_losses()
            case "saved":
                self.saved_step = step

    def _begin(self, step: int, fields: dict[str, Any]) -> None:
        """Starts a stretch of training at `step`, and says why if it is a return."""
        self._start_activity.close()
        note = self._progress.note
        if self.num_steps or step < self._step:
            self.metrics_log.rewind(step)
        if "non_finite" in fields:
            skipped = fields["left_out"]
            self.metrics_log.write({"step": step, "left_out": skipped})
            note(
                f"{fields['non_finite']}: rolling back to step {step:,} and skipping "
                f"{len(skipped)} batches"
            )
        elif "repeats" in fields:
            note(as_warning(f"{fields['repeats']}: repeating from step {step:,}"))
        elif "stops_early" in fields:
            note(f"stopping early: {fields['stops_early']}")
        elif self.num_steps:
            cause = (
                "all stages are there again"
                if self._hosted
                else "too few workers remain"
            )
            note(f"{cause}; rolling back to step {step:,}")
        self._step = step
        self.num_steps = fields["steps"]
        self._window.restart()
        self._origin = step, time.monotonic()
        self._progress.start(step, self.num_steps)

    def _show_start(self, metrics: Metrics) -> None:
        """Shows and logs the metrics before the first step."""
        self.metrics_log.write({"step": 0, INITIAL_EVALUATION: metrics})
        self._progress.report_evaluation(0, metrics)
        self._progress.note(f"step 0: held-out {format_metrics(metrics)}")
        # Training begins only now, and its rate must not include the evaluation.
        self._window.restart()
        self._origin = 0, time.monotonic()

    def _log_evaluation(
        self, step: int, metrics: Metrics, sites: list[Metrics]
    ) -> None:
        if step == self._step:  # The run may end here, and then reports this loss.
            self._flush_losses()
        self.held_out_metrics = metrics
        self.site_metrics = sites
        self.metrics_log.write_evaluation(step, metrics, sites)
        self._progress.report_evaluation(step, metrics)
        note = self._progress.note
        note(f"step {step:,}: held-out {format_metrics(metrics)}")
        if (worst := find_worst_site(sites)) is not None:
            summary = format_metrics(sites[worst])
            note(f"step {step:,}: worst site, {self._label(worst)}: {summary}")

    def _log_losses(self, step: int, losses: list[list[float]]) -> None:
        """Buffers each member's losses, and periodically logs their mean."""
        self._step = step
        first_step, start_time = self._origin
        is_short = needs_step_losses(self.num_steps, self._window.interval)
        # A step of stages can take minutes, so each loss is shown until the first mean
        # is due. Every replica has sent just one.
        if self._hosted and step - first_step < self._window.interval:
            self._progress.report_loss(step, fmean(loss for [loss] in losses))
        elif is_short and self._window.has_loss and any(losses):
            self._progress.report_loss(step, fmean(x[-1] for x in losses if x))
        self._progress.advance(step)
        if step > first_step:
            seconds = time.monotonic() - start_time
            self.steps_per_second = (step - first_step) / seconds
        self._window.losses += [loss for each in losses for loss in each]
        # There is one loss per batch shard.
        is_due = len(self._window.losses) >= self._window.interval * self._num_shards
        if is_due or step == self.num_steps:
            self._flush_losses()

    def _flush_losses(self) -> None:
        sent = {axis: n // self._num_members for axis, n in self._sent_bytes.items()}
        self._window.flush(
            step=self._step,
            batch_size=self._batch_size,
            num_shards=self._num_shards,
            sent_bytes=sent,
        )


def read_events(run: RunDirectory) -> list[Event]:
    """Reads all events of a run, skipping lines that were truncated by a crash.

    Raises:
        SetupError: If `events.jsonl` cannot be opened.
    """
    with wrap_os_errors(f"cannot open {run.path / EVENTS_FILE}"):
        return list(iter_events(run.path))
