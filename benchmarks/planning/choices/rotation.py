"""Times several schemes in turns, on the hosts of a network.

The speed of a shared machine drifts by more than the candidates differ, so all of them
live in one process a host and alternate. `time_in_turns` starts this module on each.
"""

import json
import math
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import jax

from benchmarks.planning.choices.situations import Situation, write_scheme
from benchmarks.thin_links.frontier import footing
from benchmarks.thin_links.frontier.diamond_steps import (
    compile_steps,
    join_hosts,
    share_cache,
)
from benchmarks.thin_links.frontier.paces import BURST_BYTES, find_period, start_hosts
from diamond.compiler.program.overlap_plan import has_delayed_means
from diamond.compiler.step.state import State
from diamond.dsl.load import load_text
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.processes import Peers
from diamond.runtime.core.training.session import Session

# A turn is timed for about so many seconds, and over whole periods.
TURN = 0.25
# A situation has turns for about so many seconds in all, within these counts.
SECONDS, MIN_TURNS, MAX_TURNS = 45.0, 9, 12
# A rival whose step takes so many times the choice's gets no further turn. After a
# few turns, a smaller gap is as certain.
FAR_BEHIND, FEW_TURNS, BEHIND = 2.0, 2, 1.3
# The hosts wait so long for the links to get their next rate.
PAUSE = 1.0
# A barrier takes at most so many latencies, and so many seconds more.
BARRIER_HOPS, SLACK = 16, 0.03
# One frame at a time would hold a fast link below its rate.
FAST_BURST_BYTES = 32_768


def time_in_turns(situations: Sequence[Situation]) -> Iterator[list[float]]:
    """Yields for each situation the median step time of its candidates. Needs root.

    Args:
        situations: Of one task and latency, from the fastest link to the slowest.
    """
    first = situations[0]
    scheme, _ = load_text(write_scheme(first.task, first.exchanges[0]))
    burst = BURST_BYTES if first.latency else FAST_BURST_BYTES
    with tempfile.NamedTemporaryFile("w") as file:
        json.dump(situations, file)
        file.flush()
        command = [sys.executable, "-m", __name__, file.name]
        rate = f"{first.rate:.0f}bit" if first.latency else None
        with start_hosts(scheme, command, rate, first.latency * 1e3) as (net, output):
            for situation in situations:
                next(output)
                for host in net.hosts:
                    host.shape(f"{situation.rate:.0f}bit", str(burst))
                yield json.loads(next(output))


class _Training:
    """A scheme that goes on where its last turn ended."""

    def __init__(self, session: Session) -> None:
        self._session, self._period = session, find_period(session.scheme)
        self._state: State = session.program.init(jax.random.key(0))
        self._step = 0
        compile_steps(session)
        # A mean that is sent in one period is waited for in the next.
        self._warm_up = self._period * (2 if has_delayed_means(session.scheme) else 0)
        self._take_steps(self._period)

    def count_steps(self, seconds: float) -> tuple[int, int]:
        """Returns the steps before and in a turn's timing, if a step takes so long."""
        periods = math.ceil(TURN / (self._period * seconds))
        return self._warm_up, periods * self._period

    def take_turn(self, seconds: float, latency: float) -> float:
        """Returns the time of a step, and leaves nothing on the links."""
        before, timed = self.count_steps(seconds)
        jax.block_until_ready(self._state)
        # A barrier lets the first host go some round trips early, and it would count
        # its wait for the others as a part of the first round. All share one clock.
        latest = max(self._session.peers.all_gather(time.monotonic()))
        time.sleep(max(0.0, latest + BARRIER_HOPS * latency + SLACK - time.monotonic()))
        self._take_steps(before)
        started = time.monotonic()
        self._take_steps(timed)
        elapsed = time.monotonic() - started
        jax.block_until_ready(self._state)
        return elapsed / timed

    def _take_steps(self, count: int) -> None:
        program, data, loss = self._session.program, self._session.data, None
        for step in range(self._step, self._step + count):
            self._state, metrics = program.step(self._state, data.batch_at(step))
            jax.block_until_ready(loss)
            loss = metrics["loss"]
        jax.block_until_ready(loss)
        self._step += count


def time_candidates(
    trainings: Sequence[_Training], situation: Situation, peers: Peers
) -> list[float]:
    """Returns the step times, and spends its turns on the close candidates.

    A rival's time is the choice's median, times the median of their ratios within a
    turn. Separate medians would count a drift of the machine as a difference.

    A rival that its bytes alone put far behind is not run. It gets the time of those
    bytes, which is less than its own, and so cannot flatter the choice.
    """
    times: list[list[float]] = [[] for _ in trainings]
    medians = list(situation.floors)
    started, spent = time.monotonic(), 0.0
    for turn in range(MAX_TURNS):
        if turn >= MIN_TURNS and spent > SECONDS:
            break
        gap = FAR_BEHIND if turn < FEW_TURNS else BEHIND
        for index, training in enumerate(trainings):
            if medians[index] > gap * medians[0] or len(times[index]) < turn:
                continue
            own = training.take_turn(situation.seconds[index], situation.latency)
            # A long delay lets a host run ahead for a turn, but a run has the pace of
            # the slowest. Taking its times also gives all hosts the same turns.
            clocks = peers.all_gather([own, time.monotonic() - started])
            seconds, spent = map(max, zip(*clocks, strict=True))
            times[index].append(seconds)
            medians = [
                _scale_median(each, times[0]) if each else floor
                for each, floor in zip(times, situation.floors, strict=True)
            ]
    return medians


def _scale_median(own: Sequence[float], choice: Sequence[float]) -> float:
    ratios = (a / b for a, b in zip(own, choice, strict=False))
    return statistics.median(ratios) * statistics.median(choice)


def _serve(file: Path) -> None:
    """Prints a line before each situation, and its step times after it."""
    footing.take(int(os.environ["RANK"]))
    situations = [Situation(*row) for row in json.loads(file.read_text())]
    schemes = {
        tuple(exchange): load_text(write_scheme(each.task, exchange))[0]
        for each in situations
        for exchange in each.exchanges
    }
    peers = join_hosts()
    # The first session fixes the number of devices, and overlap needs more.
    order = sorted(schemes, key=lambda x: not has_delayed_means(schemes[x]))
    sessions = {x: open_session(schemes[x], Path(), peers=peers) for x in order}
    share_cache(peers)
    trainings = {exchange: _Training(each) for exchange, each in sessions.items()}
    for situation in situations:
        peers.all_gather(None)
        print(flush=True)
        time.sleep(PAUSE)
        own = [trainings[tuple(exchange)] for exchange in situation.exchanges]
        print(json.dumps(time_candidates(own, situation, peers)), flush=True)
    peers.all_gather(None)


if __name__ == "__main__":
    _serve(Path(sys.argv[1]))
