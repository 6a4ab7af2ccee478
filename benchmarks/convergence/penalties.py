"""Measures what exchanges cost in steps, and writes the planner's priors.

    python -m benchmarks.convergence.penalties [--minutes 30]

Each trial trains a tiny model with one exchange until it has the held-out loss that
synchronous training has at the end of its run; see
`runtime/tools/autoconfig/step_ratio.py`. Trials that
`runtime/tools/autoconfig/penalties.json` already has are skipped, so delete that file
to start anew. All first seeds come before any second one.
"""

import argparse
import json
import math
import time
from collections.abc import Iterator
from functools import cache

from benchmarks.common.paths import ROOT
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Scheme
from diamond.runtime.base.storage.files import open_atomic
from diamond.runtime.tools.autoconfig.step_ratio import (
    Goal,
    find_goal,
    make_baseline,
    measure_ratio,
)

PATH = ROOT / "runtime/tools/autoconfig/penalties.json"
TEXT = """
model transformer {{ layers = 2; width = 32; heads = 2; context = 32; mlp = gelu }}
data text {{ batch = {batch} }}
train {{
  optimizer = adamw(
    lr = warmup_constant_schedule(init_value = 0, peak_value = 6e-3, warmup_steps = 10),
  )
  steps = {steps}
}}
"""
DIGITS = """
model mlp {{ width = 64; layers = 2 }}
data digits {{ batch = 64 }}
train {{ optimizer = {optimizer}; steps = 120 }}
"""
# The first two have every exchange. The others show how far those results carry.
TASKS = {
    "text": TEXT.format(batch=16, steps=144),
    "digits": DIGITS.format(optimizer="adamw(lr = 2e-3)"),
    "digits_sgd": DIGITS.format(optimizer="sgd(lr = 0.02, momentum = 0.9)"),
    "text_long": TEXT.format(batch=16, steps=576),
    "text_large_batch": TEXT.format(batch=64, steps=144),
}
Exchange = tuple[str, str]


def local(every: int, codec: str = "none", more: str = "") -> Exchange:
    """Returns local steps between exchanges that are waited for."""
    return f"local(every = {every}{more})", codec


def overlapped(every: int, codec: str = "none") -> Exchange:
    """Returns local steps during which a message is always on its way."""
    return local(every, codec, f", delay = {every - 1}, progress = keep")


def sparseloco(every: int, density: float = 0.03125, bits: int = 2) -> Exchange:
    """Returns the preset of that name, with other numbers."""
    return local(every, f"tile_topk(density = {density}, bits = {bits}, decay = 0.95)")


def sparse_overlap(every: int, density: float = 0.015625) -> Exchange:
    """Returns the preset of that name, with other numbers."""
    more = f", outer = nesterov(lr = 0.8, momentum = 0), delay = {every - 1}"
    codec = f"tile_topk(density = {density}, bits = 1, feedback = false)"
    return local(every, codec, f"{more}, progress = keep, unsent = keep")


LOSSY_CODECS = (
    "int8",
    "int4",
    "powersgd(rank = 4)",
    "topk(density = 0.1)",
    "tile_topk",
)
EXCHANGES = (
    *map(local, (2, 8, 32, 64)),
    *map(overlapped, (2, 8, 32)),
    *(("synchronous", codec) for codec in ("cast", *LOSSY_CODECS)),
    *((f"pipelined(delay = {delay})", "none") for delay in (1, 4)),
    *map(sparse_overlap, (2, 6, 24)),
    *map(sparseloco, (4, 15, 48)),
    *(local(8, codec) for codec in LOSSY_CODECS),
    overlapped(8, "int4"),
    ("synchronous", "powersgd(rank = 1)"),
    ("synchronous", "topk(density = 0.01)"),
    *(local(every, more=", outer = nesterov") for every in (8, 32)),
    local(8, more=", delay = 4"),
    sparseloco(15, density=0.125),
    sparseloco(15, bits=8),
    sparse_overlap(6, density=0.0625),
)
# These are also measured with other numbers of members, and on the other tasks.
PROBES = (local(8), local(32), sparse_overlap(6))
LONG_PROBES = (
    sparseloco(15),
    ("pipelined(delay = 1)", "none"),
    ("synchronous", "int4"),
    local(128),
)
# Task, members, exchanges and the number of seeds.
SERIES = (
    *(
        (task, members, EXCHANGES if members == 4 else PROBES, 2)
        for task in ("text", "digits")
        for members in (4, 2, 8)
    ),
    ("digits_sgd", 4, PROBES, 2),
    ("text_long", 4, PROBES + LONG_PROBES, 1),
    ("text_large_batch", 4, PROBES, 1),
)


def iter_trials() -> Iterator[tuple[str, int, Exchange, int]]:
    """Yields each `(task, members, exchange, seed)`."""
    for seed in range(max(num_seeds for *_, num_seeds in SERIES)):
        for task, members, exchanges, num_seeds in SERIES:
            if seed < num_seeds:
                yield from ((task, members, exchange, seed) for exchange in exchanges)


def make_scheme(task: str, members: int, exchange: Exchange) -> Scheme:
    """Returns a task, trained by members with an exchange."""
    clauses = "consistency = {}; compression = {}".format(*exchange)
    mesh = f"mesh {{ site = {members} }}; replicas over site {{ {clauses} }}"
    return load_text(TASKS[task] + mesh)[0]


@cache
def find_shared_goal(baseline: Scheme, seed: int) -> Goal:
    """Trains each baseline once."""
    return find_goal(baseline, ROOT, seed)


def main() -> None:
    """Measures the missing trials, and saves after each."""
    parser = argparse.ArgumentParser("python -m benchmarks.convergence.penalties")
    parser.add_argument(
        "--minutes", type=float, default=math.inf, help="of the processor, at most"
    )
    limit = 60 * parser.parse_args().minutes
    rows = json.loads(PATH.read_text()) if PATH.exists() else []
    for task, members, exchange, seed in iter_trials():
        key = {"task": task, "members": members}
        key |= dict(zip(("consistency", "compression"), exchange, strict=True))
        row = next((row for row in rows if key.items() <= row.items()), None)
        if row is not None and len(row["ratios"]) > seed:
            continue
        if time.process_time() > limit:
            return
        scheme = make_scheme(task, members, exchange)
        goal = find_shared_goal(make_baseline(scheme), seed)
        ratio = measure_ratio(scheme, ROOT, seed, goal)
        if row is None:
            rows.append(row := {**key, "steps": scheme.train.steps, "ratios": []})
        row["ratios"].append(round(ratio, 3) if math.isfinite(ratio) else None)
        with open_atomic(PATH) as file:
            file.write(("[\n" + ",\n".join(map(json.dumps, rows)) + "\n]\n").encode())
        spent = f"{time.process_time():.0f} s"
        print(spent, task, members, *exchange, seed, goal, f"{ratio:.3f}", flush=True)


if __name__ == "__main__":
    main()
