"""What lost and slow members cost: `launch --engine actors` beside `launch`.

    python -m benchmarks.losses [--seconds 600] [--every 30]

Four members train for so long, while a random one is killed again and again. Every
step takes 50 ms at least, whatever the cores do. Useful time is how many steps of
members have reached a meeting, over those of an undisturbed run that is as long.
"""

import argparse
import itertools
import json
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

MEMBERS, PERIOD = 4, 10
PLUGIN = Path(__file__).parent / "paced_digits.py"
SCHEME = """
scheme losses
model mlp {{ width = 64; layers = 1 }}
data paced {{ slowdown = {slowdown} }}
train {{ optimizer = adamw(lr = 1e-3); steps = 1000000; checkpoint = 200 }}
mesh {{ site = 4 }}
replicas over site {{
  consistency = local(every = {period}, outer = nesterov)
  compression = int8
  {redundancy}
}}
"""


class Outcome(NamedTuple):
    """What a run has done.

    Attributes:
        steps: Steps of all members that have reached a meeting, a second.
        steps_of_others: The same without the first member's.
        median_gap: Seconds from one meeting to the next.
        longest_gap: The most.
        kills: Members that were killed.
        absences: Seconds from each loss to the next meeting of all members.
    """

    steps: float
    steps_of_others: float = 0.0
    median_gap: float = 0.0
    longest_gap: float = 0.0
    kills: int = 0
    absences: tuple[float, ...] = ()


def train(
    seconds: float,
    *,
    engine: str = "actors",
    every: float | None = None,
    spares: int = 0,
    slowdown: float = 1.0,
    quorum: int | None = None,
    seed: int = 0,
) -> Outcome:
    """Trains for some time, and kills a random member every so many seconds."""
    draw = random.Random(seed)
    with tempfile.TemporaryDirectory() as folder:
        file, out = Path(folder, "losses.diamond"), Path(folder, "run")
        clause = (
            f"redundancy = quorum(members = {quorum}, grace = 2 s)" if quorum else ""
        )
        file.write_text(
            SCHEME.format(period=PERIOD, slowdown=slowdown, redundancy=clause)
        )
        command = [sys.executable, "-m", "diamond.runtime.cli", "launch", str(file)]
        command += ["--hosts", str(MEMBERS), "--out", str(out), "--plugin", str(PLUGIN)]
        if engine == "actors":
            command += ["--engine", "actors", "--spares", str(spares)]
        else:
            command += ["--restarts", "1000000"]
        with Path(folder, "log").open("w") as log:
            run = subprocess.Popen(command, stdout=log, stderr=log)
            while not (first := read_step(out)):
                assert run.poll() is None, Path(folder, "log").read_text()
                time.sleep(0.1)
            begun, kills = time.time(), []
            while time.time() < begun + seconds:
                pause = begun + seconds - time.time()
                if every is not None:
                    pause = min(pause, begun + every * (len(kills) + 1) - time.time())
                time.sleep(max(pause, 0.0))
                if time.time() < begun + seconds:
                    victim = draw.choice(sorted(find_members(run.pid)))
                    os.kill(victim, signal.SIGKILL)
                    kills.append(time.time())
            run.send_signal(signal.SIGTERM)
            run.wait(60)
        assert not find_members(run.pid), "processes are left"
        if engine == "mesh":
            steps = (read_step(out) - first) * MEMBERS / seconds
            return Outcome(steps, kills=len(kills))
        return judge(out, begun, begun + seconds, kills)


def find_members(parent: int) -> list[int]:
    """Returns the processes that a supervisor has started."""
    found = []
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            state, owner = path.read_text().rpartition(")")[2].split()[:2]
        except (FileNotFoundError, ProcessLookupError):
            continue
        if int(owner) == parent and state != "Z":
            found.append(int(path.parent.name))
    return found


def read_step(out: Path) -> int:
    """Returns the last step in the metrics of a run."""
    metrics = out / "metrics.jsonl"
    lines = metrics.read_text().splitlines() if metrics.exists() else []
    return json.loads(lines[-1])["step"] if lines else 0


def judge(out: Path, begun: float, end: float, kills: Sequence[float]) -> Outcome:
    """Reads from the events of a run what it has done in some time."""
    lines = map(json.loads, (out / "events.jsonl").read_text().splitlines())
    met = [e for e in lines if e.get("event") == "met" and begun <= e["time"] <= end]
    times = [event["time"] for event in met]
    gaps = [after - before for before, after in itertools.pairwise(times)]
    full = [event["time"] for event in met if len(event["places"]) == MEMBERS]
    places = Counter(place for event in met for place in event["places"])
    others = sum(count for place, count in places.items() if place)
    return Outcome(
        steps=PERIOD * places.total() / (end - begun),
        steps_of_others=PERIOD * others / (end - begun),
        median_gap=statistics.median(gaps),
        longest_gap=max(gaps),
        kills=len(kills),
        absences=tuple(
            min((time for time in full if time > kill), default=end) - kill
            for kill in kills
        ),
    )


def main() -> None:
    """Prints a line for each run."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=600)
    parser.add_argument("--every", type=float, default=30, help="seconds between kills")
    options = parser.parse_args()
    seconds, every = options.seconds, options.every

    def show(name: str, outcome: Outcome, whole: float) -> None:
        print(f"{name:34} useful {outcome.steps / whole:5.1%}", end="")
        if outcome.median_gap:
            gaps = f"{outcome.median_gap:.2f} s, at most {outcome.longest_gap:.2f} s"
            print(f"  a meeting every {gaps}", end="")
        if outcome.absences:
            usual, longest = statistics.median(outcome.absences), max(outcome.absences)
            print(f"  back after {usual:.1f} s, at most {longest:.1f} s", end="")
        print(f"  {outcome.kills} kills", flush=True)

    undisturbed = train(min(seconds, 120))
    show("actors, undisturbed", undisturbed, undisturbed.steps)
    for spares in (0, 1):
        outcome = train(seconds, every=every, spares=spares)
        show(f"actors, {spares} spares", outcome, undisturbed.steps)
    mesh = train(min(seconds, 120), engine="mesh")
    show("mesh, undisturbed", mesh, mesh.steps)
    outcome = train(seconds, engine="mesh", every=every)
    show("mesh", outcome, mesh.steps)
    slow = train(min(seconds, 120), slowdown=10, quorum=3)
    share = slow.steps_of_others / undisturbed.steps_of_others
    print(f"one of four 10 times slower, quorum of 3: the others keep {share:.1%}")


if __name__ == "__main__":
    main()
