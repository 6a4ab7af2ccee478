"""The handover asks one site after another, whose answers a test supplies."""

from collections import deque
from unittest.mock import MagicMock

import numpy as np
import pytest

from diamond.runtime.federation.coordinator.handover import Handover
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.state.record import Record

WEIGHTS = np.ones(3, np.float32)
KEYS = "loss", "metrics", "steps_per_second", "best_step", "evaluations"


def make_upload(inputs):
    return protocol.Model([WEIGHTS, np.frombuffer(inputs, np.uint8)])


@pytest.mark.parametrize(
    "first", [protocol.Decline(), protocol.SendModel(), make_upload(b"[]"), "was lost"]
)
def test_the_next_site_is_asked_if_one_does_not_send_the_model(first):
    def send(connection, message):
        answer = make_upload(b"{}") if connection.site else first
        is_result = isinstance(message, protocol.Finish)
        events.append((connection, protocol.HasModel(2) if is_result else answer))

    def receive(timeout):
        connection, content = (
            events.popleft()
        )  # This fails if the handover waits in vain.
        if isinstance(content, str):
            del connections[connection.number]
            record.served.append(connection.site)
        else:
            connection.owed.check(content.header, content.layouts)
        return connection, content

    def close(connection, reason="has left"):
        events.append((connection, reason))

    events, connections = deque(), {x: SiteConnection(x, x, saved=[]) for x in (0, 1)}
    record = Record(result={"steps": 2, **dict.fromkeys(KEYS), "evaluations": []})
    gateway = MagicMock(
        record=record, connections=connections, send=send, receive=receive
    )
    gateway.configure_mock(drop=close, dismiss=close, list_ready=connections.values)
    gateway.server.list_sites = lambda: {0, 1}
    handover, fetched = (
        Handover(MagicMock(num_sites=2, quorum=None), gateway, bool, 9),
        [],
    )
    layouts = [("float32", (3,))]
    handover.run(lambda: fetched.extend(handover.fetch({0, 1}, layouts)), list)
    assert fetched == [1, [WEIGHTS]] and record.has_model and not connections
