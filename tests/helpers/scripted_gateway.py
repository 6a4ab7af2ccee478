"""Stands in for a coordinator's gateway, so that a test plays the sites and time."""

import itertools
from collections import defaultdict, deque
from unittest import mock

from diamond.runtime.federation.coordinator.gateway import SiteGateway
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.network.spool import Spool
from diamond.runtime.federation.state.accepted_losses import AcceptedLosses
from diamond.runtime.federation.state.saved_work import SavedWork

TICK_SECONDS = 50


class ScriptedGateway:
    """Delivers `events`, and lets time pass whenever there is none.

    Attributes:
        sent: The messages to each site.
        dropped: The time at which each site was dropped.
        stored: The record's checkpoints when it was last saved.
        answer: Gets each connection with a message to it, and returns the replies.
    """

    list_ready = SiteGateway.list_ready
    drop_if_hung = SiteGateway.drop_if_hung

    def __init__(self, record, run_dir, num_sites):
        self.record = record
        self.run_dir = run_dir
        self.num_to_start = num_sites
        self.spool = Spool(run_dir)
        self.model = mock.Mock()
        self.time = 0
        self.connections = {}
        self.events = deque()
        self.sent = defaultdict(list)
        self.dropped = {}
        self.stored = None
        self.notes = []
        self.note = self.notes.append
        self.answer = lambda connection, message: []
        self.server = mock.Mock(
            list_sites=lambda: set(range(num_sites)),
            is_stalled=lambda _, since, patience: self.time > since + patience,
        )
        self.authority = mock.Mock(list_accepted_losses=dict)
        self.saved_work = SavedWork(
            record, self.authority, accepted=AcceptedLosses(run_dir), note=self.note
        )
        self._numbers = itertools.count()

    def monotonic(self):
        return self.time

    def connect(self, site, saved):
        connection = SiteConnection(next(self._numbers), site, saved=saved)
        self.connections[connection.number] = connection
        return connection

    def has_noted(self, text):
        return any(text in note for note in self.notes)

    def label(self, *sites):
        return ", ".join(map(str, sites))

    def admit(self, connection, ready, spec):
        return True

    def save_record(self):
        self.stored = self.record.list_checkpoints()

    def send(self, connection, message):
        self.sent[connection.site].append(message)
        self.events += [(connection, x) for x in self.answer(connection, message)]

    def dismiss(self, connection):
        connection.is_dismissed = True
        self.events.append((connection, "has left"))

    def drop(self, connection, reason):
        connection.dropped_for = reason
        self.dropped[connection.site] = self.time
        self.events.append((connection, reason))

    def receive(self, timeout):
        if not self.events:
            self.time += TICK_SECONDS
            assert self.time < 10_000, "the coordinator waits for ever"
            return None
        connection, content = self.events.popleft()
        if isinstance(content, str):
            del self.connections[connection.number]
            if connection.is_dismissed:
                self.record.served.append(connection.site)
        return connection, content
