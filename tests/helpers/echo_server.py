"""Both ends of a connection as scripts, for hosts of a simulated network.

`server FOLDER ADDRESS` echoes every message. `site FOLDER INVITATION` reads lines of
`COUNT BYTES`, has that many messages echoed in turn, and prints its `num_sent_bytes`.
Both print why the connection has ended.
"""

import sys
from pathlib import Path

import numpy as np

from diamond.runtime.actors.messages import Message, RawMessage
from diamond.runtime.failures import DEFAULT_HEARTBEAT_SECONDS
from diamond.runtime.federation.network.site import Connection, enroll
from tests.helpers.site_servers import allow, serving

TIMEOUT = DEFAULT_HEARTBEAT_SECONDS


def run_server(folder, address):
    with serving(folder, address, timeout=TIMEOUT) as run:
        print(run.authority.invite(0), flush=True)
        while isinstance((event := run.server.receive(3600)).content, Message):
            run.server.send(event.connection, event.content)
        print(event.content, flush=True)


def run_site(folder, invitation):
    with Connection(enroll(invitation, folder), timeout=TIMEOUT, check=allow) as link:
        print(link.num_sent_bytes, flush=True)
        for line in sys.stdin:
            count, size = map(int, line.split())
            for _ in range(count):
                link.send(RawMessage({"kind": "echo"}, [np.ones(size, np.uint8)]))
                assert link.receive().arrays[0].sum() == size
            print(link.num_sent_bytes, flush=True)


if __name__ == "__main__":
    try:
        {"server": run_server, "site": run_site}[sys.argv[1]](
            Path(sys.argv[2]), sys.argv[3]
        )
    except ConnectionError as error:
        print(error, flush=True)
