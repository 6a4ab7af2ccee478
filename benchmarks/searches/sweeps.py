"""What a sweep saves beside separate runs, and what sharing by gain saves beside turns.

python -m benchmarks.searches.sweeps rates
python -m benchmarks.searches.sweeps shares --seeds 0 1 2
"""

import argparse
import json
import multiprocessing
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np

from diamond.dsl.diagnostics.source import Source
from diamond.dsl.holes import load_varied
from diamond.runtime.tools.sweeps.run import Choose, run_sweep
from diamond.runtime.tools.sweeps.search import Options, Search, Subject
from diamond.runtime.tools.sweeps.shares import History, choose_next

RATE = "train.optimizer.lr.peak"
RATES = [f"{rate:.3g}" for rate in np.geomspace(1e-4, 1e-1, 16)]
DIGITS = """\
model mlp { width = 64; layers = 2 }
data digits { batch = 64 }
train { optimizer = adamw(lr = warmup_cosine(peak = 3e-3, warmup = 20)); steps = 300 }
"""

# Two that are soon as good as they get, one that learns slowly, and one far from done.
# None can finish within the time, so turns waste nothing by waiting for an end.
SCHEMES = {
    "small": "model mlp { width = 16; layers = 1 }; data digits { batch = 64 }",
    "wide": "model mlp { width = 128; layers = 2 }; data digits { batch = 64 }",
    "letters": "model transformer { layers = 1; width = 16; heads = 2; context = 8 }\n"
    "data text { batch = 16; held_out = 0.1 % }",
    "words": "model transformer { layers = 2; width = 64; heads = 4; context = 32 }\n"
    "data text { batch = 16; held_out = 0.1 % }",
}
TRAIN = "train {{ optimizer = adamw(lr = 3e-3); steps = 1M; evaluate = 25; seed = {} }}"


def call(folder: Path, *arguments: str) -> tuple[float, Any]:
    """Returns the processor time of a whole `diamondc`, and its JSON."""
    # A search is timed as it runs for the first time, with nothing compiled yet.
    env = os.environ | {"JAX_ENABLE_COMPILATION_CACHE": "0"}
    command = sys.executable, "-m", "diamond.runtime.cli", *arguments, "--format=json"
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return sum(after[:2]) - sum(before[:2]), json.loads(done.stdout)


def measure_rates(folder: Path) -> None:
    """Runs each rate alone, and a sweep of all after every four, pruning in turn."""
    text = f"{DIGITS}vary {{ {RATE} = [{', '.join(RATES)}] }}\n"
    (folder / "a.diamond").write_text(text)
    alone, sweeps = {}, []
    for index, rate in enumerate(RATES):
        options = "--out", rate, "--set", f"{RATE}={rate}"
        alone[rate] = call(folder, "run", "a.diamond", *options)
        if index % 4 == 1:
            flag = "--prune" if index in (5, 9) else "--no-prune"
            options = "--out", f"sweep{index}", flag
            sweeps.append((flag, *call(folder, "sweep", "a.diamond", *options)))
    total = sum(seconds for seconds, _ in alone.values())
    losses = {rate: result["metrics"]["loss"] for rate, (_, result) in alone.items()}
    print(f"16 runs: {total:.1f} s; the best is {min(losses, key=losses.__getitem__)}")
    for flag, seconds, (report,) in sweeps:
        finished = [t for t in report["trials"] if t["status"] == "finished"]
        gap = max(abs(t["value"] / losses[t["values"][RATE]] - 1) for t in finished)
        print(
            f"{flag}: {seconds:.1f} s, {seconds / total:.3f} of the runs; "
            f"{len(finished)} finished within {gap:.1e} of their runs; "
            f"the best is {report['best']['values'][RATE]}"
        )


def take_turns(histories: Sequence[History], seconds: Sequence[float]) -> int:
    """Gives all searches the same time."""
    return min(range(len(seconds)), key=seconds.__getitem__)


def follow_mean(
    out: Path, seed: int, choose: Choose, seconds: float
) -> list[tuple[float, float]]:
    """Returns the mean of the best losses by processor time, compiling included."""
    searches = []
    for name, text in SCHEMES.items():
        source = Source(f"{name}.diamond", f"{text}\n{TRAIN.format(seed)}")
        subject = Subject(source, (), load_varied(source), ())
        searches.append(Search(subject, Options(out), lambda text: None))
    start, curve = time.process_time(), []

    def watch(histories: Sequence[History], spent: Sequence[float]) -> int:
        if all(histories):
            mean = statistics.mean(history[-1][1] for history in histories)
            curve.append((time.process_time() - start, mean))
        return choose(histories, spent)

    run_sweep(
        searches, seconds, lambda text: None, choose=watch, clock=time.process_time
    )
    return curve


def measure_shares(folder: Path, seeds: Sequence[int], seconds: float) -> None:
    """Prints how soon sharing by gain reaches what turns reach at three times."""
    for seed in seeds:
        # Both run at once, so that the machine's drift is the same for them.
        with ProcessPoolExecutor(2, multiprocessing.get_context("spawn")) as pool:
            futures = {
                choose: pool.submit(
                    follow_mean,
                    folder / f"{seed}{choose.__name__}",
                    seed,
                    choose,
                    seconds,
                )
                for choose in (take_turns, choose_next)
            }
        curves = {choose: future.result() for choose, future in futures.items()}
        for share in (1 / 3, 2 / 3, 1):
            target = min(x for t, x in curves[take_turns] if t <= share * seconds)
            turns, gain = (
                next((t for t, x in curves[choose] if x <= target), float("inf"))
                for choose in (take_turns, choose_next)
            )
            print(
                f"seed {seed}: mean loss {target:.4f} after {turns:.1f} s in turns, "
                f"{gain:.1f} s by gain: {gain / turns:.2f} of the time"
            )


def main() -> None:
    """Runs one of the two measurements."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=("rates", "shares"))
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--seconds", type=float, default=180)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        if arguments.what == "rates":
            measure_rates(Path(folder))
        else:
            measure_shares(Path(folder), arguments.seeds, arguments.seconds)


if __name__ == "__main__":
    main()
