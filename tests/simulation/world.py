"""Puts the clock, the network and the disks together, and keeps a story's log."""

import math
import os
from collections import Counter, deque
from typing import NamedTuple

from diamond.runtime.actors.protocol import Measured
from diamond.runtime.base.console.gauge import Gauge
from diamond.runtime.core.training.skipped_batches import NonFiniteError
from diamond.runtime.federation.copies import (
    protocol as copy_protocol,
)
from diamond.runtime.federation.copies import (
    transfers as copy_transfers,
)
from diamond.runtime.federation.copies.model_writer import ModelWriter
from diamond.runtime.federation.copies.send_window import SendWindow
from diamond.runtime.federation.network import transfers
from diamond.runtime.federation.network.spool import Spool
from diamond.runtime.federation.network.stream import Stream
from diamond.runtime.federation.stages import neighbors
from diamond.runtime.federation.stages.adapters import shares_adapters
from tests.simulation.disks import Disks, refusing_writes
from tests.simulation.hub import SimulatedHub
from tests.simulation.network import Network
from tests.simulation.records import Records
from tests.simulation.scheduler import COORDINATOR, Scheduler, get_process

PIECE_BYTES = 2048


class Violation(Exception):
    """An invariant does not hold."""


class Line(NamedTuple):
    """A line of the log. A detail is shown only on request."""

    seconds: float
    text: str
    is_detail: bool


class World:
    """All that surrounds the commands of one story.

    Attributes:
        counts: How often each fault has struck, and each way to recover was taken.
        moments: How often each moment has come, such as "sends saved".
        events: The lines of the log and the moments, for which a scenario can wait.
        nan_host: The host whose next step gives a NaN, if any.
    """

    def __init__(self, story, folder, training):
        self.story = story
        self.folder = folder
        self.training = training
        self.scheduler = Scheduler(story.seed)
        self.network = Network(self.scheduler, story.latency)
        self.records = Records(self.require)
        self.disks = Disks(
            self.scheduler, folder, self.announce, self._note_failed_read
        )
        self.disks.observers.append(self.records.note_write)
        self.stored_at = -math.inf  # The coordinator has last stored a copy then.
        self.events = deque()
        self.nan_host = None
        self.lines = []
        self.counts = Counter()
        self.moments = Counter()
        self.last_actor = COORDINATOR  # This host has announced the latest moment.
        self.disturbed_until = 0.0
        self._conditions = {}

    def install(self, patches):
        self.scheduler.install(patches)
        self.network.install(patches)
        self.disks.install(patches)
        self.training.install(patches, self._take_step_time)
        patches.call_after(Measured, "__init__", self._set_loss)
        patches.call_after(Stream, "send", self._note_sent)
        patches.call_after(Gauge, "add", lambda *_: self.announce("receives a piece"))
        patches.call_after(ModelWriter, "save", self._note_stored)
        patches.call_after(
            Spool,
            "read_piece",
            lambda *_: self.note_recovery("a large message goes on"),
        )
        if self.story.settings.is_adapted:
            SimulatedHub(self).install(patches)
        else:  # The trained layers then travel in the place of adapters.
            patches.replace(shares_adapters, lambda spec: True)
        _scale_down_transfers(patches)

    def locate_disk(self, host):
        """Returns a host's folder. The site of `serve --site` has the coordinator's."""
        is_own = host == f"site{self.story.own_site}"
        return self.folder / (COORDINATOR if is_own else host)

    def locate_project(self, host):
        """Returns the folder into which a host fetches a pretrained base."""
        return self.locate_disk(host) / "project"

    def list_directories(self, host):
        """Returns the directories that are lost together with a host's run."""
        disk = self.locate_disk(host)
        is_own = disk.name != host
        names = sorted(os.listdir(disk)) if disk.exists() else []  # noqa: PTH208
        return [disk / name for name in names if ("-site" in name) == is_own]

    def kill(self, commands):
        """Ends commands as SIGKILL does, so that none of them cleans up."""
        if commands:
            with refusing_writes():
                for command in commands:
                    command.end()

    def _take_step_time(self, stepper, *_):
        share = self.scheduler.random.uniform(0.8, 1.2)
        self.scheduler.sleep(share * self.story.step_seconds)
        if self.nan_host == get_process().host:
            self.nan_host = None
            raise NonFiniteError("a value is not finite", int(stepper.state.step))

    def _set_loss(self, measured, *_, **__):
        """Makes an early step the best, which then has to outlive the later ones."""
        if measured.metrics:
            measured.metrics["loss"] = 1.0 + abs(measured.step - self.story.best_step)
            # The former data was easier, so none of the later losses would be the best.
            if self.has_struck("change_data", "describe_other_data"):
                measured.metrics["loss"] += 100

    def _note_failed_read(self, name):
        self.counts["fault: a read fails"] += 1
        self.note_disturbance(seconds=0)
        self.log(f"{get_process().host} cannot read {name} for a moment")

    def _note_sent(self, stream, message, *_):
        self.announce(f"sends {message.kind}")
        if isinstance(message, copy_protocol.RequestCheckpoint) and message.start:
            self.note_recovery("an upload goes on")

    def _note_stored(self, writer, step, *_, **__):
        if get_process().host != COORDINATOR:
            self.announce("stores the adapters")
            return
        self.stored_at = self.scheduler.now
        self.announce(f"stores step {step}")

    def note_recovery(self, recovery):
        self.counts[f"recovery: {recovery}"] += 1
        self.announce(recovery)

    def has_struck(self, *kinds):
        return any(self.counts[f"fault: {kind}"] for kind in kinds)

    def log(self, text, *, is_detail=False):
        text = text.replace(f"{self.folder}/", "").replace(f"{self.folder.parent}/", "")
        self.lines.append(Line(self.scheduler.now, text, is_detail))
        self.events.append(text)
        self.notify()

    def note_disturbance(self, seconds):
        self.disturbed_until = max(self.disturbed_until, self.scheduler.now + seconds)

    def announce(self, moment):
        """Lets a fault strike that has been waiting for this moment."""
        if get_process().is_alive:
            self.moments[moment] += 1
            self.last_actor = get_process().host
            self.events.append(f"{self.last_actor} {moment}")
            self.notify()

    def notify(self):
        """Ends the waits whose conditions have come true."""
        for condition, waiters in self._conditions.items():
            if condition():
                self.scheduler.wake_all(waiters)

    def wait_until(self, condition, seconds=None):
        """Returns whether a condition came true in time."""
        waiters = self._conditions[condition] = []
        try:
            limit = math.inf if seconds is None else seconds
            return self.scheduler.wait(waiters, condition, limit)
        finally:
            del self._conditions[condition]

    def require(self, holds, violation):
        """Ends the story unless an invariant holds."""
        if not holds:
            self.scheduler.abort(Violation(violation.replace(f"{self.folder}/", "")))


def _scale_down_transfers(patches):
    """Has the tiny model travel in several pieces, as a real one does."""
    choose_size = SendWindow.piece_bytes.fget
    piece_bytes = property(lambda window: min(choose_size(window), PIECE_BYTES))
    patches.setattr(SendWindow, "piece_bytes", piece_bytes)
    patches.setattr(copy_transfers, "_PIECE_BYTES", PIECE_BYTES)
    patches.replace_everywhere(copy_protocol, "PIECES_IN_FLIGHT", 2)
    patches.setattr(transfers, "PIECE_BYTES", PIECE_BYTES)
    patches.setattr(transfers, "LARGE_BYTES", 4 * PIECE_BYTES)
    patches.setattr(neighbors, "CONFIRMED_WEIGHT", 6 * neighbors.MESSAGE_WEIGHT)
