"""Times the pipeline's schedules on two stages, and checks their predicted idle time.

    python -m benchmarks.step_time.pipeline_schedules
        [SCHEDULE ...] [--against CHECKOUT]

Each stage is a process that is held to one core, so a stage that waits cannot lend its
core to the other. The schedules take their steps in turns.

A schedule's measured idle share is the part of a step in which a stage used no
processor time. The predicted shares are those of `diamondc explain`, which weighs the
ticks by their FLOPs. The predicted step is the stages' mean processor time, divided by
the share of the step for which they should be busy.

With `--against`, the same schedules also run from another checkout of Diamond, and each
gets the ratio of the two step times.
"""

import argparse
import contextlib
import functools
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.common.interleave import summarize
from benchmarks.common.paths import ROOT
from benchmarks.thin_links.frontier import footing
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Scheme

NUM_STAGES = 2
SCHEDULES = ("gpipe", "one_f_one_b", "interleaved", "zero_bubble")
SCHEME = """
model transformer {{ layers = 4; width = {width}; heads = 4; context = 64 }}
data text {{ batch = {batch} }}
train {{ optimizer = sgd(lr = 1e-3) }}
mesh {{ stage = 2 }}
parallelism {{
  pipeline(
    schedule = {schedule}, microbatches = {microbatches}, chunks = {chunks},
  ) over stage
}}
"""


class Step(NamedTuple):
    """The seconds of a step by the clock, and each stage's processor time in it."""

    seconds: float
    busy: tuple[float, ...]


def make_scheme(schedule: str, width: int, microbatches: int) -> Scheme:
    """Returns the scheme that is timed, with four examples in each microbatch."""
    text = SCHEME.format(
        schedule=schedule,
        width=width,
        microbatches=microbatches,
        batch=4 * microbatches,
        chunks=2 if schedule == "interleaved" else 1,
    )
    return load_text(text)[0]


def serve_steps(rank: int, address: str) -> None:
    """Runs one stage, which answers each line of its input with the times of a step."""
    footing.take(rank)
    import jax

    import diamond
    from diamond.runtime.base.processes.cluster import Cluster
    from diamond.runtime.base.processes.join import join_cluster

    cluster = Cluster("options", address, NUM_STAGES, rank)
    join_cluster(cluster, heartbeat_timeout=100, interface=None, note=lambda _: None)
    runs: dict[str, Any] = {}
    for line in sys.stdin:
        if line not in runs:
            scheme = make_scheme(*json.loads(line))
            program = diamond.compile(scheme)
            batch = diamond.open_data(scheme, ".").batch_at(0)
            runs[line] = program, batch, program.init(jax.random.key(0))
        program, batch, state = runs[line]
        start, start_busy = time.perf_counter(), time.process_time()
        state, _ = jax.block_until_ready(program.step(state, batch))
        print(time.perf_counter() - start, time.process_time() - start_busy, flush=True)
        runs[line] = program, batch, state


@contextlib.contextmanager
def start_stages(checkout: Path) -> Iterator[Callable[..., Step]]:
    """Yields a function that takes `make_scheme`'s arguments and times one step."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
    environment = os.environ | {
        "JAX_PLATFORMS": "cpu",
        "XLA_FLAGS": "--xla_force_host_platform_device_count=1",
    }
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with contextlib.ExitStack() as stack:
        # Only Diamond comes from that checkout, whose benchmarks may differ from ours.
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        Path(folder, "diamond").symlink_to((checkout / "diamond").resolve(strict=True))
        environment["PYTHONPATH"] = os.pathsep.join([folder, str(ROOT)])
        command = [sys.executable, "-P", __file__, "--serve", address]
        start = functools.partial(subprocess.Popen, env=environment, **pipes)
        stages = [
            stack.enter_context(start([*command, str(rank)]))
            for rank in range(NUM_STAGES)
        ]

        def take_step(*arguments: Any) -> Step:
            for stage in stages:
                print(json.dumps(arguments), file=stage.stdin, flush=True)
            answers = [stage.stdout.readline().split() for stage in stages]
            if not all(answers):
                raise SystemExit(f"a stage of {checkout} has failed")
            seconds, busy = zip(*(map(float, each) for each in answers), strict=True)
            return Step(max(seconds), busy)

        # The stages leave together, so all must see the end of their input before
        # anything waits for one of them.
        for stage in stages:
            stack.callback(stage.stdin.close)
        yield take_step


def predict_idle_shares(scheme: Scheme) -> tuple[float, ...]:
    """Returns each stage's idle share by the weighted ticks."""
    from diamond.runtime.assembly.session import open_session

    return open_session(scheme, Path(), engine=None).estimate_activations().idle_shares


def format_prediction(steps: list[Step], predicted: tuple[float, ...]) -> str:
    """Compares the measured steps of a schedule with what its idle shares predict."""
    busy_share = 1 - statistics.fmean(predicted)
    ratio = summarize(
        [(x.seconds, statistics.fmean(x.busy) / busy_share) for x in steps]
    )
    idle = [
        f"{statistics.median(1 - x.busy[stage] / x.seconds for x in steps):.1%} "
        f"(predicted {share:.1%})"
        for stage, share in enumerate(predicted)
    ]
    return (
        f"{ratio.ours * 1e3:.0f} ms a step, {ratio.median:.2f} ({ratio.low:.2f} to "
        f"{ratio.high:.2f}) times the prediction; the stages idle {' and '.join(idle)}"
    )


def main() -> None:
    """Prints the times of each schedule."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.step_time.pipeline_schedules"
    )
    add = parser.add_argument
    add("schedules", nargs="*", default=SCHEDULES, help="all four by default")
    add("--against", type=Path, help="the root of another checkout")
    add("--width", type=int, default=128)
    add("--microbatches", type=int, default=16)
    add("--turns", type=int, default=9, help="timed steps of each schedule, at least 2")
    add("--serve", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        serve_steps(int(options.serve[1]), options.serve[0])
        return
    size = options.width, options.microbatches
    checkouts = [ROOT, *filter(None, [options.against])]
    with contextlib.ExitStack() as stack:
        timers = [stack.enter_context(start_stages(each)) for each in checkouts]
        cases = [(name, timer) for name in options.schedules for timer in timers]
        steps: dict[Any, list[Step]] = {case: [] for case in cases}
        for turn in range(-1, options.turns):
            for name, timer in cases[:: 1 if turn % 2 else -1]:
                step = timer(name, *size)
                if turn >= 0:  # The step before these compiles.
                    steps[name, timer].append(step)
    for name in options.schedules:
        ours, *others = (steps[name, timer] for timer in timers)
        predicted = predict_idle_shares(make_scheme(name, *size))
        print(f"{name:12} {format_prediction(ours, predicted)}")
        for theirs in others:
            pairs = zip(ours, theirs, strict=True)
            ratio = summarize([(a.seconds, b.seconds) for a, b in pairs])
            print(
                f"{'':12} {ratio.median:.2f} ({ratio.low:.2f} to {ratio.high:.2f}) "
                f"times the other checkout's {ratio.theirs * 1e3:.0f} ms"
            )


if __name__ == "__main__":
    main()
