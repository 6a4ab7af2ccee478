"""Plays drawn stories of faults against the real commands of a served run.

    python -m tests.simulation 0:200    # counts the faults and recoveries of 200 seeds
    python -m tests.simulation 17       # tells the story of one
    python -m tests.simulation written  # plays all scenarios, or name one

A story replaces the clock and the threads of its whole process, so tests run this
command instead of importing it. Start reading at `stories.py`.
"""

import argparse
import dataclasses
import faulthandler
import gc
import os
import signal
import statistics
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

ENVIRONMENT = {
    # The order of a set of strings depends on this, which Python reads as it starts.
    "PYTHONHASHSEED": "0",
    "JAX_PLATFORMS": "cpu",
    "JAX_CPU_ENABLE_ASYNC_DISPATCH": "false",
    "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
    "JAX_TRACEBACK_IN_LOCATIONS_LIMIT": "0",
    "XLA_FLAGS": "--xla_backend_optimization_level=0",
    "OPENBLAS_NUM_THREADS": "1",
}
# A loop that never waits stops the virtual clock, and is ended by this limit instead.
MAX_PROCESSOR_SECONDS = 120
MEMORY_FOLDER = Path("/dev/shm")


def parse_stories(text):
    """Returns the stories that an argument stands for, by name."""
    from tests.simulation.scenarios import SCENARIOS
    from tests.simulation.stories import draw_story

    name, _, seed = text.partition("@")
    if name in ("written", *SCENARIOS):
        return {
            f"{key}@{seed or 0}": dataclasses.replace(story, seed=int(seed or 0))
            for key, story in SCENARIOS.items()
            if name in ("written", key)
        }
    numbers = [int(part) for part in text.split(":")]
    seeds = range(*numbers) if len(numbers) > 1 else numbers
    return {f"seed {seed}": draw_story(seed) for seed in seeds}


def parse_arguments():
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulation", description=__doc__.splitlines()[0]
    )
    parser.add_argument(
        "stories",
        nargs="+",
        type=parse_stories,
        help="a seed, START:STOP[:STEP], or `written` or a scenario with any @SEED",
    )
    parser.add_argument(
        "--notes", action="store_true", help="also show all that the commands print"
    )
    parser.add_argument(
        "--shrink", action="store_true", help="drop the faults that a failure can spare"
    )
    parser.add_argument(
        "-x", "--exitfirst", action="store_true", help="stop at the first failure"
    )
    return parser.parse_args()


def play_stories(stories, root, arguments):
    """Prints each story's outcome and the totals, and returns those that failed."""
    from tests.simulation.stories import play, shrink
    from tests.simulation.training import Training

    faulthandler.register(signal.SIGVTALRM, chain=True)
    training = Training(root)
    counts = Counter()
    costs = []
    failed = []
    for name, story in stories:
        signal.setitimer(signal.ITIMER_VIRTUAL, MAX_PROCESSOR_SECONDS)
        began = time.process_time()
        gc.collect()
        gc.freeze()  # What is left is in the caches, and need not be scanned again.
        outcome = play(story, training)
        costs.append(time.process_time() - began)
        counts += outcome.counts
        if outcome.failure:
            failed.append(name)
            outcome = shrink(outcome, training) if arguments.shrink else outcome
        if outcome.failure or arguments.notes or len(stories) == 1:
            print(outcome.describe(has_details=arguments.notes))
        verdict = f"FAILED: {outcome.failure}" if outcome.failure else "ok"
        print(f"{name} [{outcome.digest}] {verdict}", flush=True)
        if failed and arguments.exitfirst:
            return failed
    if len(stories) > 1:
        for name, count in sorted(counts.items()):
            print(f"{count:8,}  {name}")
        print(
            f"{len(failed)} of {len(stories)} stories failed {failed}; processor "
            f"seconds a story, with compiling: mean {statistics.mean(costs):.2f}, "
            f"median {statistics.median(costs):.2f}"
        )
    return failed


def main():
    if any(os.environ.get(name) != value for name, value in ENVIRONMENT.items()):
        command = [sys.executable, *sys.orig_argv[1:]]
        os.execve(sys.executable, command, os.environ | ENVIRONMENT)
    arguments = parse_arguments()
    stories = [item for group in arguments.stories for item in group.items()]
    parent = MEMORY_FOLDER if os.access(MEMORY_FOLDER, os.W_OK) else None
    with tempfile.TemporaryDirectory(prefix="diamond-", dir=parent) as root:
        return 1 if play_stories(stories, Path(root).resolve(), arguments) else 0


if __name__ == "__main__":
    sys.exit(main())
