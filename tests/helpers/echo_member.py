"""A member that trains nothing and does what it is told, as a thread or a script."""

import os
import subprocess
import sys
import time

import numpy as np

from diamond.runtime.actors.messages import RawMessage
from diamond.runtime.actors.transports.interface import ReadAheadLink
from diamond.runtime.actors.transports.peer_routes import connect_to_peers
from diamond.runtime.actors.transports.processes import (
    SOCKET_ENV,
    connect_to_coordinator,
)
from diamond.runtime.base.processes.peer_failure import die_with_parent


def echo(member, link):
    link.send(RawMessage({"kind": "pid", "pid": os.getpid(), "parent": os.getppid()}))
    while True:
        message = link.receive()
        match message.header.get("kind"):
            case "end":
                link.send(message)
                link.send(message)
                return
            case "chatter":
                for _ in range(20):
                    link.send(message)
            case "work":
                time.sleep(message.header["seconds"])
                link.send(message)
            case "look up":
                value = os.environ.get(message.header["name"])
                link.send(RawMessage({"kind": "value", "value": value}))
            case "fork":  # as a loader of data does, whose workers inherit the socket
                descriptor = int(os.environ[SOCKET_ENV])
                child = subprocess.Popen(["sleep", "600"], pass_fds=[descriptor])
                link.send(RawMessage({"kind": "pid", "pid": child.pid}))
            case "open routes":
                link = ReadAheadLink(link)
                send = connect_to_peers(link)
                link.send(message)
            case "write":
                for size in message.header["sizes"]:
                    letter = RawMessage({"kind": "letter"}, [np.ones(size, np.uint8)])
                    send([*message.header["members"].values()], letter)
            case "letter":
                total = int(message.arrays[0].sum())
                link.send(RawMessage({"kind": "read", "sum": total}))
            case _:
                link.send(message)


if __name__ == "__main__":
    die_with_parent(int(sys.argv[-1]))
    with connect_to_coordinator(os.environ) as link:
        echo(None, link)
