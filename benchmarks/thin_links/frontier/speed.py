"""Step time of one process: Diamond's compiled step against PyTorch's two.

    python -m benchmarks.thin_links.frontier.speed --cores 1

PyTorch runs eagerly, or as `torch.compile` compiles it. The model of the contest, on
one host: batches of 4 and of 32 sequences. Each contender is a process of its own, held
to the same cores; they take turns, so that none runs beside another and all see the
machine's drift alike. All keep the memory that they free, as `diamondc` does: XLA
would else pay for a step's temporary memory anew, a seventh of its time, PyTorch a
thirtieth. Times are of the processor, user and system together, since the clock also
counts what else the machine does; ratios are Diamond's over PyTorch's, pair by pair.
"""

import os

os.environ.setdefault("JAX_PLATFORMS", "cpu")

import argparse
import contextlib
import itertools
import subprocess
import sys
import time
from collections.abc import Callable, Iterator

from benchmarks.common.interleave import Ratio, compared
from diamond.runtime.devices import keep_memory

CONTENDERS = ("diamond", "eager", "compiled")
BATCHES = (4, 32)
STEPS = 2
PAIRS = 11


def main() -> None:
    """Prints a line a batch and way."""
    arguments = _arguments()
    if arguments.contender:
        serve(arguments.contender, arguments.batch)
        return
    cores = sorted(os.sched_getaffinity(0))[: arguments.cores]
    os.sched_setaffinity(0, cores)  # which what is started here inherits
    for batch in BATCHES:
        for other in arguments.against:
            ratio = measure(batch, other, arguments.pairs)
            print(
                f"{len(cores)} cores, batch {batch:2} x 128, {other:8} "
                f"{ratio.median:.3f} ({ratio.low:.3f} to {ratio.high:.3f}), "
                f"{ratio.ours / STEPS * 1e3:.0f} ms against "
                f"{ratio.theirs / STEPS * 1e3:.0f} ms a step",
                flush=True,
            )


def measure(batch: int, other: str, pairs: int = PAIRS) -> Ratio:
    """Times Diamond against one of the others.

    Args:
        batch: Sequences a step.
        other: `eager` or `compiled`.
        pairs: Pairs of runs.
    """
    with turns("diamond", batch) as ours, turns(other, batch) as theirs:
        return compared(ours, theirs, pairs=pairs)


@contextlib.contextmanager
def turns(contender: str, batch: int) -> Iterator[Callable[[], float]]:
    """Starts a contender, and gives a function that has it take `STEPS` steps.

    The function returns the processor time that they took, in seconds.
    """
    words = ["--contender", contender, "--batch", str(batch)]
    process = subprocess.Popen(
        [sys.executable, "-m", "benchmarks.thin_links.frontier.speed", *words],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        bufsize=1,
    )
    assert process.stdin and process.stdout
    requests, answers = process.stdin, process.stdout

    def turn() -> float:
        requests.write("go\n")
        answer = answers.readline()
        if not answer:
            raise RuntimeError(f"the contender `{contender}` has died")
        return float(answer)

    with process:
        try:
            yield turn
        finally:
            process.kill()


def serve(contender: str, batch: int) -> None:
    """Takes steps whenever a line comes in, and prints the processor time they took."""
    keep_memory()
    run = (_diamond if contender == "diamond" else _torch)(contender, batch)
    for _ in sys.stdin:
        start = time.process_time()
        run()
        print(time.process_time() - start, flush=True)


def _diamond(_contender: str, batch: int) -> Callable[[], None]:
    import jax

    import diamond
    from benchmarks.thin_links.frontier.contest import open_contest

    contest = open_contest("ddp", ["mesh.host=1", f"data.batch={batch}"])
    program = diamond.compile(contest.scheme, devices=jax.devices()[:1])
    state = program.init(jax.random.key(0))

    def run() -> None:
        nonlocal state
        for _ in range(STEPS):
            batch_now = contest.data.batch_at(int(state.step))
            state, _ = program.step(state, batch_now)
        jax.block_until_ready(state.params)

    return run


def _torch(contender: str, batch: int) -> Callable[[], None]:
    import torch

    from benchmarks.thin_links.frontier.contest import open_contest
    from benchmarks.thin_links.frontier.torch_model import loaded
    from benchmarks.thin_links.frontier.torch_optimizers import build_optimizer
    from benchmarks.thin_links.frontier.torch_training import train

    torch.set_num_threads(len(os.sched_getaffinity(0)))
    contest = open_contest("ddp", ["mesh.host=1", f"data.batch={batch}"])
    model = loaded(contest.model, contest.initial())
    settings = contest.optimizer()
    optimizer = build_optimizer(model, settings)
    called = torch.compile(model) if contender == "compiled" else model
    steps = enumerate(settings.rates)

    def run() -> None:
        for step, rate in itertools.islice(steps, STEPS):
            float(train(called, optimizer, rate, contest.data.batch_at(step)))

    return run


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m benchmarks.thin_links.frontier.speed")
    parser.add_argument("--cores", type=int, default=1, help="cores to hold them to")
    parser.add_argument("--pairs", type=int, default=PAIRS, help="pairs of runs")
    parser.add_argument(
        "--against",
        nargs="+",
        choices=CONTENDERS[1:],
        default=CONTENDERS[1:],
        help="PyTorch's ways to time",
    )
    parser.add_argument("--contender", choices=CONTENDERS, help=argparse.SUPPRESS)
    parser.add_argument("--batch", type=int, default=BATCHES[0], help=argparse.SUPPRESS)
    return parser.parse_args()


if __name__ == "__main__":
    main()
