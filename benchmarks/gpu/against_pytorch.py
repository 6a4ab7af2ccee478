"""Times training steps of real shapes on one GPU, beside PyTorch's.

    python -m benchmarks.gpu.against_pytorch JOB [--tunings NAME,...] [--tiny]

Both sides begin with the same weights and batches, in one process, so the GPU must hold
them both. PyTorch is timed under each tuning, and the fastest is the rival. Diamond
then takes turns with it, by default and with each other kernel that suits the job. A
job in eight or four bits has Diamond's own step in bf16 as its rival. PyTorch takes a
job's replicas in a loop.

A ratio is Diamond's time over the rival's, with its quartiles over the turns. `apart`
is the largest difference between their first losses. The rows are added to
`results/gpu_against_pytorch.jsonl`, and the command fails if any losses disagree.
"""

import argparse
import gc
import itertools
import json
import os
import platform
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import jax
import numpy as np
import torch

import diamond
from benchmarks.common.interleave import interleave
from benchmarks.common.paths import RESULTS
from benchmarks.gpu.jobs import JOBS, LOCAL_STEPS, Job, shrink, write_job
from benchmarks.gpu.torch_training import TUNINGS, Start, TorchTraining, copy_start
from benchmarks.gpu.training import (
    DiamondTraining,
    Training,
    count_turn_steps,
    time_step,
)
from diamond.compiler.kernels.token_blocks import is_long

ROWS = RESULTS / "gpu_against_pytorch.jsonl"
NUM_COMPARED, NUM_PAIRS = 2 * LOCAL_STEPS, 5
MAX_APART = 0.02


def list_kernel_settings(scheme: diamond.Scheme) -> list[dict[str, str]]:
    """Returns all combinations of the variables that could change a scheme's step."""
    others = [("DIAMOND_LOSS", "one_pass")] * is_long(scheme.model.context)
    others += [("DIAMOND_EXPERTS", "ragged")] * bool(scheme.model.experts)
    others += [("DIAMOND_PRODUCTS", "by_tensor")] * (scheme.train.products == "fp8")
    sizes = range(len(others) + 1)
    return [dict(x) for size in sizes for x in itertools.combinations(others, size)]


def tune_pytorch(start: Start, job: Job, names: Sequence[str]) -> str:
    """Returns the fastest of some tunings, among those that run."""
    seconds = {}
    for name in names:
        try:
            seconds[name] = time_step(
                TorchTraining(start, TUNINGS[name], job.num_replicas)
            )
        except RuntimeError as error:  # This includes a lack of memory.
            print(f"PyTorch fails with `{name}`: {error}", file=sys.stderr)
        else:
            print(f"PyTorch, {name}: {1000 * seconds[name]:.1f} ms", file=sys.stderr)
        gc.collect()
        torch.cuda.empty_cache()
    if not seconds:
        sys.exit("PyTorch fails with every tuning")
    return min(seconds, key=seconds.__getitem__)


def open_rival(job: Job, folder: Path, tunings: Sequence[str]) -> tuple[str, Training]:
    """Returns the name of PyTorch's fastest tuning, and a new training with it."""
    start = copy_start(DiamondTraining(job, folder))
    name = tune_pytorch(start, job, tunings) if len(tunings) > 1 else tunings[0]
    return f"PyTorch, {name}", TorchTraining(start, TUNINGS[name], job.num_replicas)


def compare(job: Job, rival: Training, folder: Path) -> Iterator[dict[str, Any]]:
    """Yields a row for each of Diamond's kernels. The rival must be untrained."""
    expected = rival.take_steps(NUM_COMPARED)
    for variables in list_kernel_settings(diamond.load(write_job(job, folder))):
        jax.clear_caches()  # A trace keeps its kernels.
        with mock.patch.dict(os.environ, variables):
            row = _take_turns(job, DiamondTraining(job, folder), rival, expected)
        yield row
        gc.collect()


def _take_turns(
    job: Job, ours: Training, rival: Training, expected: list[float]
) -> dict[str, Any]:
    apart = np.abs(np.subtract(ours.take_steps(NUM_COMPARED), expected)).max()
    count = count_turn_steps(ours)
    ratio = interleave(
        lambda: ours.take_steps(count), lambda: rival.take_steps(count), pairs=NUM_PAIRS
    )
    num_tokens = count * job.batch * job.context
    return {
        "kernels": ours.describe_kernels(),
        "tokens_per_second": [
            round(num_tokens / x) for x in (ratio.ours, ratio.theirs)
        ],
        "ratio": round(ratio.median, 3),
        "quartiles": [round(ratio.low, 3), round(ratio.high, 3)],
        "apart": round(float(apart), 5),
    }


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("job", choices=JOBS)
    parser.add_argument(
        "--tunings",
        type=lambda text: text.split(","),
        default=[name for name, tuning in TUNINGS.items() if tuning.mode],
        help=f"of {', '.join(TUNINGS)}; by default, all that are compiled",
    )
    parser.add_argument("--tiny", action="store_true", help="rehearse on a CPU")
    options = parser.parse_args()
    if not set(options.tunings) <= set(TUNINGS):
        parser.error(f"--tunings takes {', '.join(TUNINGS)}")
    if "peft" in options.tunings and options.job != "lora":
        parser.error("the tuning `peft` is for the job `lora`")
    return options


def main() -> None:
    options = parse_options()
    jobs = {name: shrink(job) if options.tiny else job for name, job in JOBS.items()}
    job = jobs[options.job]
    if not job.varies:  # JAX never returns memory, and PyTorch needs its half.
        os.environ.setdefault("XLA_CLIENT_MEM_FRACTION", "0.5")
    has_gpu = jax.default_backend() == "gpu" and torch.cuda.is_available()
    if not (has_gpu or options.tiny):
        sys.exit("JAX and PyTorch must both find a GPU, unless you pass --tiny")
    versions = {
        "device": jax.devices()[0].device_kind,
        "python": platform.python_version(),
        "jax": jax.__version__,
        "torch": torch.__version__,
    }
    with tempfile.TemporaryDirectory() as text:
        folder = Path(text)
        if job.varies:
            beside, rival = job.varies, DiamondTraining(jobs[job.varies], folder)
        else:
            beside, rival = open_rival(job, folder, options.tunings)
        do_agree = True
        for row in compare(job, rival, folder):
            do_agree &= row["apart"] <= MAX_APART
            line = json.dumps({"job": options.job, "beside": beside} | row | versions)
            print(line, flush=True)
            if not options.tiny:
                with ROWS.open("a") as file:
                    print(line, file=file)
    if not do_agree:
        sys.exit(f"some losses are more than {MAX_APART} apart")


if __name__ == "__main__":
    main()
