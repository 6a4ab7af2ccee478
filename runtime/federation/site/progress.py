"""Shows and logs a site's own training, by watching its training loop's messages.

The instruction that starts a round has the step, and the message that ends it has the
losses. What other sites have measured comes from `coordinator/metrics_feed.py`.

This link lies between the training loop and the `GuardedLink`. Incoming
instructions have thus been checked against the scheme already. Outgoing messages still
have the loss of every step, which the `GuardedLink` then reduces to one mean.
"""

import time

from diamond.compiler.step.task import SKIPPED
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.runtime.actors.loss_window import LossWindow
from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.protocol import Measured, Ready
from diamond.runtime.actors.rounds.protocol import Done, Passed, Rollback, Train
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.base.console.progress import StatusLine, format_duration
from diamond.runtime.base.storage.sites import LiveFigures, write_presence
from diamond.runtime.core.training.metrics import (
    CONVERGED,
    NOT_CONVERGED,
    format_metrics,
)
from diamond.runtime.federation.site.meter import MeteredLink
from diamond.runtime.federation.site.state import SiteState
from diamond.runtime.federation.spec.run_spec import RunSpec

# The file for `diamondc status` is written at most this often, as the device waits.
PUBLISH_SECONDS = 2.0


class ProgressLink:
    """A `Link` that reports each round to the display and to the metrics log."""

    def __init__(
        self, link: Link, spec: RunSpec, state: SiteState, metered: MeteredLink
    ) -> None:
        self._link = link
        self._spec = spec
        self._metered = metered
        self._log = state.log
        self._progress = state.progress
        self._run_dir = state.run.path
        self._step: int | None = None
        # A last stage may get its next instruction before it reports this step.
        self._passed: int | None = None
        self._window = LossWindow(spec.session.scheme, state.log, state.progress)
        self._has_own_loss = False
        self._figures = LiveFigures()
        self._timing = StatusLine()
        self._publish_at = 0.0
        self._begin("computing")

    def _begin(self, activity: str) -> None:
        self._activity = activity, time.monotonic(), self._metered.num_bytes

    def describe_activity(self) -> str:
        """Returns what the training loop is doing, which tells work from a hang."""
        if self._step is None:
            return ""
        activity, since, earlier_bytes = self._activity
        duration = format_duration(time.monotonic() - since)
        sent = format_bytes(max(self._metered.num_bytes - earlier_bytes, 0))
        return f"{activity} for {duration}, {sent} sent meanwhile"

    def send(self, message: Message) -> None:
        """Forwards a message."""
        self._link.send(message)
        if isinstance(message, Ready):
            self._step = None
            write_presence(self._run_dir, is_waiting=True)
            self._progress.stop()
            self._progress.note("ready; waiting for the other sites")
        elif isinstance(message, Measured) and message.step == 0:
            self._window.restart()  # Training begins only now.
        elif isinstance(message, Passed):
            self._passed = self._step
        elif isinstance(message, Done) and message.losses and self._step is not None:
            start = self._step if self._passed is None else self._passed
            # Under masks, only the site itself can tell that it has skipped a step.
            self._window.add_metrics({SKIPPED: message.metrics.get(SKIPPED, [])})
            self._report(start, message.losses)
            # Only a model that learns by sums reports whether it has converged. Each of
            # its rounds is one step, so after this round `start + 1` steps are
            # done.
            if message.converged is not None:
                self._report_pass(start + 1, message.converged)

    def _report_pass(self, step: int, is_done: bool) -> None:
        """Logs that a model has converged, or notes that it has run out of steps."""
        if is_done:
            self._log.write({"step": step, CONVERGED: True})
        elif step == self._spec.num_steps:
            self._progress.note(NOT_CONVERGED)

    def _report(self, start: int, losses: list[float]) -> None:
        """Takes the losses of the round from `start` on, and logs a mean if due."""
        step = start + len(losses)
        window = self._window
        window.losses += losses
        self._has_own_loss = True
        self._figures.loss = losses[-1] if window.has_loss else None
        self._progress.advance(step)
        if len(window.losses) >= window.interval or step == self._spec.num_steps:
            window.flush(step, self._spec.step_examples, num_shards=1)
        # Until the first mean is due, the loss of each step is shown, so that the user
        # sees progress early.
        elif window.has_loss and len(window.losses) == step:
            for number, loss in enumerate(losses, start + 1):
                self._progress.report_loss(number, loss)

    def _show_metrics(self, message: Train) -> None:
        """Shows what the coordinator has added to an instruction."""
        if message.loss is not None and message.loss_step and not self._has_own_loss:
            self._figures.loss = message.loss
            self._progress.report_remote_loss(message.loss_step, message.loss)
        if message.evaluation and message.evaluated_step is not None:
            self._figures.evaluation = dict(message.evaluation)
            self._figures.evaluated_step = message.evaluated_step
            self._progress.report_evaluation(message.evaluated_step, message.evaluation)
            metrics = format_metrics(message.evaluation)
            self._progress.note(f"step {message.evaluated_step:,}: held-out {metrics}")

    def _publish(self, step: int) -> None:
        """Brings what `diamondc status` shows at this site up to `step`."""
        self._timing.advance(step)
        if time.monotonic() >= self._publish_at:
            self._figures.step = step
            self._figures.step_seconds = self._timing.estimate_step_seconds()
            self._figures.publish(self._run_dir)
            self._publish_at = time.monotonic() + PUBLISH_SECONDS

    def receive(self) -> Message:
        """Returns the next message."""
        self._begin("waiting on others")
        message = self._link.receive()
        self._begin("computing")
        if isinstance(message, Train):
            step = message.instruction.step
            if self._step is None:
                self._figures = LiveFigures()
                self._timing = StatusLine(step)
                self._publish_at = 0.0
                self._log.rewind(step)
                self._progress.start(step, max(step, self._spec.num_steps))
                self._window.restart()
            self._step = step
            self._show_metrics(message)
            self._publish(step)
            if message.instruction.ends_run and step < self._spec.num_steps:
                self._progress.note(f"all sites stop after step {step:,}")
        elif isinstance(message, Rollback):
            self._progress.note(
                "training is interrupted here, and goes on from a checkpoint"
            )
        return message
