"""Trains one of the schemes on the hosts of a network, and prints a line a step.

    python -m benchmarks.network --hosts 4 --rate 10mbit -- COMMAND

with the COMMAND `python -m benchmarks.frontier.diamond_steps thin --stop 40`.

One process a host, as with `diamondc run`: what a rule uses late crosses beside the
next steps. A line is written when a step has been handed out, with two on their way at
most, so that many lines tell the pace and one does not.
"""

import argparse
import json
import os
from collections.abc import Iterator

import jax

from benchmarks.frontier import footing
from benchmarks.frontier.contest import SCHEMES, scheme_of
from benchmarks.frontier.meter import Meter
from diamond.runtime.processes import Peers
from diamond.runtime.processes.cluster import Cluster
from diamond.runtime.processes.join import join_cluster
from diamond.runtime.training.session import Session, open_session

HEARTBEAT = 600


def main() -> None:
    """Trains, and prints a line a step at rank 0."""
    arguments = _arguments()
    footing.take(int(os.environ["RANK"]))
    scheme = scheme_of(arguments.scheme, arguments.set)
    peers = _joined()
    session = open_session(scheme, SCHEMES, peers=peers)
    for line in lines(session, arguments.stop or scheme.train.steps):
        if peers.rank == 0:
            print(json.dumps(line), flush=True)


def lines(session: Session, stop: int) -> Iterator[dict[str, float | None]]:
    """Trains and yields what is printed."""
    program, data, peers = session.program, session.data, session.peers
    state = program.init(jax.random.key(session.scheme.train.seed))
    meter = Meter(lambda: peers.all_gather(None))
    for step in range(stop):
        if not program.is_compiled(state):
            jax.block_until_ready(state.params)
            with meter.paused():
                state, _ = program.step(state, data.batch_at(step))
        else:
            state, _ = program.step(state, data.batch_at(step))
        yield {"step": step + 1, **meter.read()}
    jax.block_until_ready(state.params)
    peers.all_gather(None)


def _joined() -> Peers:
    """Joins the other hosts, as the network's environment tells where they are."""
    rank, hosts = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    address = f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}"
    cluster = Cluster("options", address, hosts, rank)
    return join_cluster(cluster, heartbeat_timeout=HEARTBEAT, interface=None)


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m benchmarks.frontier.diamond_steps")
    parser.add_argument("scheme", help="a file in schemes/, or a preset")
    parser.add_argument("--stop", type=int, help="ends the run after so many steps")
    parser.add_argument(
        "--set", action="append", default=[], help="into the scheme, as for diamondc"
    )
    return parser.parse_args()


if __name__ == "__main__":
    main()
