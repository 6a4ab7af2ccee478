"""Trains a scheme on the hosts of a network, and prints a line a step.

    python -m benchmarks.common.network --hosts 4 --rate 10mbit -- COMMAND

with the COMMAND
`python -m benchmarks.thin_links.frontier.diamond_steps --stop 40 --set ...`.

One process a host, as with `diamondc run`: what a rule uses late crosses beside the
next steps. All steps are compiled before the first. With `--stop`, the only line is a
`clock.Run`. Without it, the training goes on until it is killed.
"""

import argparse
import collections
import functools
import gc
import hashlib
import itertools
import json
import os
from collections.abc import Iterator
from pathlib import Path

import jax
import numpy as np
from jax._src import cache_key

import diamond
from benchmarks.thin_links.frontier import footing
from benchmarks.thin_links.frontier.clock import Snapshot, time_training
from benchmarks.thin_links.frontier.contest import SCHEMES, Contest
from benchmarks.thin_links.frontier.meter import print_step
from diamond.compiler.plan.plan import list_step_variants
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.processes import Peers
from diamond.runtime.base.processes.cluster import Cluster
from diamond.runtime.base.processes.join import join_cluster
from diamond.runtime.core.training.session import Session

HEARTBEAT = 600
CACHE = Path.home() / ".cache" / "diamond-frontier"


def main() -> None:
    """Trains, and prints at rank 0."""
    arguments = _arguments()
    footing.take(int(os.environ["RANK"]))
    scheme = diamond.load(arguments.file, arguments.set)
    peers = join_hosts()
    session = open_session(scheme, arguments.file.parent, peers=peers)

    share_cache(peers)
    state = session.program.init(jax.random.key(scheme.train.seed))
    compile_steps(session)
    contest = Contest(scheme, scheme.model, session.data, session.task)
    snapshot = contest.make_snapshot(session.plan)
    # PyTorch's side gets its batches ready-made, so a run by the clock does here too.
    read_batch = functools.lru_cache(arguments.stop or 0)(session.data.batch_at)
    for step in range(arguments.stop or 0):
        read_batch(step)
    gc.freeze()  # As `diamondc` does, and PyTorch's side.

    def train() -> Iterator[Snapshot]:
        nonlocal state
        loss = None
        for step in itertools.count():
            state, metrics = session.program.step(state, read_batch(step))
            # The step before, for which the program would wait before the next anyway.
            if loss is not None and peers.rank == 0 and arguments.stop is None:
                loss.block_until_ready()
                print_step(step)
            loss = metrics["loss"]
            yield functools.partial(snapshot, state)

    steps = train()
    training = itertools.chain([next(steps)], steps)  # Neither side's first is timed.
    jax.block_until_ready(state)
    peers.all_gather(None)
    if arguments.stop and peers.rank == 0:
        print(json.dumps(time_training(training, arguments.stop)), flush=True)
    else:
        collections.deque(itertools.islice(training, arguments.stop), maxlen=0)
    jax.block_until_ready(state)  # The others may still need what is being sent.
    peers.all_gather(None)


def share_cache(peers: Peers) -> None:
    """Lets all hosts read what the first has compiled, in this run or an earlier one.

    Only the first process writes to JAX's persistent cache. On CPUs, the key has a
    fingerprint of the devices that differs by process, so the others would never hit.
    """
    if jax.config.jax_compilation_cache_dir is None:
        jax.config.update("jax_compilation_cache_dir", str(CACHE))
    jax.config.update("jax_persistent_cache_min_compile_time_secs", 0)
    own = hashlib.sha256()
    cache_key._hash_accelerator_config(own, np.array(jax.devices()))
    first = peers.all_gather(own.hexdigest())[0].encode()
    cache_key._hash_accelerator_config = lambda digest, _: digest.update(first)


def compile_steps(session: Session) -> None:
    """Compiles every kind of step, the first host one ahead of the others."""
    is_first = session.peers.rank == 0
    for due in list_step_variants(session.plan):
        if is_first:
            session.program.executables.compile_step_parts(due)
        session.peers.all_gather(None)
        if not is_first:
            session.program.executables.compile_step_parts(due)


def join_hosts() -> Peers:
    """Joins the other hosts, as the network's environment tells where they are."""
    rank, hosts = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    address = f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}"
    cluster = Cluster("options", address, hosts, rank)
    return join_cluster(cluster, heartbeat_timeout=HEARTBEAT, interface=None)


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.thin_links.frontier.diamond_steps"
    )
    parser.add_argument("--stop", type=int, help="ends the run after so many steps")
    parser.add_argument("--file", type=Path, default=SCHEMES / "ddp.diamond")
    parser.add_argument("--set", action="append", default=[], help="into the file")
    return parser.parse_args()


if __name__ == "__main__":
    main()
