"""Finds out whether a second run and a resumed run have the first one's bits.

    python -m benchmarks.gpu.repeats FOLDER [SCHEME...]

Each scheme is trained three times, side by side: twice at a stretch, and once with a
stop halfway. No two starts share compiled programs or XLA's choices of kernels. All
that is done with XLA's defaults, and with its flag for deterministic kernels. A line of
JSON says whose last loss and held-out loss equal the first run's in every bit.
"""

import argparse
import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.common.served_run import DIAMONDC
from benchmarks.gpu.logs import read_held_out_loss, read_log

FLAG = "--xla_gpu_exclude_nondeterministic_ops=true"
STEPS = 100
SCHEMES = {
    "transformer": """
        model transformer { layers = 2; width = 256; heads = 4; context = 1024 }
        data text { batch = 8; held_out = 0.005 }
        train { optimizer = adamw(lr = 3e-3); precision = bf16 }
    """,
    "convnet": """
        model convnet { }; data digits { batch = 64 }
        train { optimizer = adam(lr = 3e-3) }
    """,
}


def train(scheme: Path, run_dir: Path, flags: str, stops: list[int]) -> list[float]:
    settings = {
        "XLA_FLAGS": flags,
        "XLA_PYTHON_CLIENT_PREALLOCATE": "false",
        "DIAMONDC_PROGRAM_CACHE_GIB": "0",
    }
    for steps in stops:
        words = ["run", scheme, "--out", run_dir, f"--set=train.steps={steps}"]
        with run_dir.with_suffix(".log").open("a") as log:
            command, env = [*DIAMONDC, *words], os.environ | settings
            subprocess.run(command, env=env, stdout=log, stderr=log, check=True)
    losses = [line["loss"] for line in read_log(run_dir) if "loss" in line]
    return [losses[-1], read_held_out_loss(run_dir)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", type=Path)
    parser.add_argument("schemes", nargs="*", choices=SCHEMES)
    args = parser.parse_args()
    args.folder.mkdir(parents=True)
    runs = {"first": [STEPS], "second": [STEPS], "resumed": [STEPS // 2, STEPS]}
    with ThreadPoolExecutor(2 * len(runs)) as pool:
        for name in args.schemes or SCHEMES:
            scheme = args.folder / f"{name}.diamond"
            scheme.write_text(SCHEMES[name])
            futures = {
                (flags, run): pool.submit(
                    train, scheme, args.folder / f"{name}-{run}-{index}", flags, stops
                )
                for index, flags in enumerate(("", FLAG))
                for run, stops in runs.items()
            }
            for flags in "", FLAG:
                losses = {run: futures[flags, run].result() for run in runs}
                equal = [run for run in [*runs][1:] if losses[run] == losses["first"]]
                row = {"scheme": name, "flags": flags, "equal": equal, "losses": losses}
                print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
