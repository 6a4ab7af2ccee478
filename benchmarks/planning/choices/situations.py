"""Draws tasks and links, and asks the planner what to do in each."""

import dataclasses
import math
import os
import random
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.planning.prediction.timing import share_cores
from benchmarks.thin_links.frontier import footing
from diamond.compiler.cost.machine import Machine
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.load import load_text
from diamond.runtime.assembly.estimates.calibration import find_machine
from diamond.runtime.tools.autoconfig.candidates import Candidate
from diamond.runtime.tools.autoconfig.goals import Goal
from diamond.runtime.tools.autoconfig.planner import search_file
from diamond.runtime.tools.autoconfig.search import Search

Exchange = tuple[str, str]
# The speeds of one host, by the task whose step was timed on it.
Machines = dict[str, Machine]
RULE, CODEC = "replicas.host.consistency", "replicas.host.compression"


class Task(NamedTuple):
    """A model with its data and optimizer, its hosts, and the latency between them."""

    text: str
    hosts: int
    latency: float


_RATE = "warmup_linear(peak = {0}, warmup = 10, end = {0})".format
# None is a model of the priors or of the calibration.
TASKS = {
    "text": Task(
        "model transformer { layers = 2; width = 64; heads = 4; context = 64 }\n"
        "data text { batch = 16 }\n"
        f"train {{ optimizer = adamw(lr = {_RATE(3e-3)}); steps = 200 }}\n",
        hosts=2,
        latency=0.010,
    ),
    "images": Task(
        "model convnet { channels = 16; stages = 2; width = 96 }\n"
        "data digits { batch = 128 }\n"
        "train { optimizer = adam(lr = 2e-3); steps = 120 }\n",
        hosts=4,
        latency=0.025,
    ),
    "muon": Task(
        "model transformer { layers = 1; width = 96; heads = 2; context = 32 }\n"
        "data text { batch = 32 }\n"
        f"train {{ optimizer = muon(lr = {_RATE(0.01)}, consistent_rms = 0.2)\n"
        "steps = 120 }\n",
        hosts=2,
        latency=0.004,
    ),
}
# What people would try without a planner. Its own first two are added to these.
RIVALS = (
    ("synchronous", "none"),
    ("synchronous", "int4"),
    ("local(every = 8)", "int8"),
    ("local(every = 32)", "int4"),
    ("local(every = 16, delay = 15, progress = keep)", "int8"),
    (
        "local(every = 4, outer = nesterov(lr = 0.8, momentum = 0), delay = 3, "
        "progress = keep, unsent = keep)",
        "tile_topk(density = 1.5625 %, bits = 1, feedback = false)",
    ),
)
CODECS = ("none", "cast", "int8", "int4")
# The relay that delays frames carries about this many bits a second in all.
MOST_RELAYED = 36e6


class Situation(NamedTuple):
    """A task on a link, and what the planner says.

    Attributes:
        task: A key of `TASKS`.
        rate: Bits a second.
        latency: Seconds one way.
        exchanges: The candidates to train, the planner's choice first.
        steps: For each, the predicted steps over those of synchronous training.
        seconds: For each, the predicted time of a step.
        floors: For each, the time in which the link carries the bytes of a step.
    """

    task: str
    rate: float
    latency: float
    exchanges: Sequence[Exchange]
    steps: Sequence[float]
    seconds: Sequence[float]
    floors: Sequence[float] = ()


def write_scheme(task: str, exchange: Exchange) -> str:
    """Returns the text of a task with an exchange."""
    clauses = "consistency = {}; compression = {}".format(*exchange)
    mesh = f"mesh {{ host = {TASKS[task].hosts} }}"
    return f"{TASKS[task].text}{mesh}\nreplicas over host {{ {clauses} }}\n"


def measure_host(rank: int) -> dict[str, Any]:
    """Returns for each task the speeds that `device = measured` finds on one core."""
    footing.take(rank)
    machines = {}
    with tempfile.TemporaryDirectory() as cache_folder:
        os.environ["XDG_CACHE_HOME"] = cache_folder
        for task in TASKS:
            text = write_scheme(task, RIVALS[0])
            scheme, _ = load_text(text + "hardware { device = measured }")
            machines[task] = dataclasses.asdict(find_machine(scheme, root=Path()))
    return machines


def draw_thin_links(seed: int, count: int, machines: Machines) -> Iterator[Situation]:
    """Yields situations in which both the rule and the codec are open."""
    draws = random.Random(seed)
    for index in range(count):
        name, task = list(TASKS.items())[index % len(TASKS)]
        rate = _draw_rate(draws, 0.3e6, MOST_RELAYED / task.hosts)
        search = _plan(name, ("auto", "auto"), rate, task.latency, machines[name])
        priced = search.list_candidates()
        own = map(_get_exchange, search.choose(priced, 2))
        yield _describe(search, priced, name, rate, task.latency, [*own, *RIVALS])


def draw_fast_links(seed: int, count: int, machines: Machines) -> Iterator[Situation]:
    """Yields situations in which the rule is `synchronous`, and the codec is open."""
    draws, exchanges = random.Random(seed), [("synchronous", x) for x in CODECS]
    # A task is traced once. Another bandwidth changes only the prices.
    searches = {
        x: _plan(x, ("synchronous", "auto"), 1e9, 0.0, machines[x]) for x in TASKS
    }
    for _ in range(count):
        name, rate = draws.choice(list(TASKS)), _draw_rate(draws, 30e6, 10e9)
        search = searches[name]
        known = (x for x in search.list_candidates() if x.penalty is not None)
        priced = [search.pricer.price_at(x, "host", rate) for x in known]
        choice = _get_exchange(min(priced, key=lambda x: search.get_run(x).seconds))
        yield _describe(search, priced, name, rate, 0.0, [choice, *exchanges])


def _draw_rate(draws: random.Random, low: float, high: float) -> float:
    return float(f"{math.exp(draws.uniform(math.log(low), math.log(high))):.2g}")


def _plan(
    task: str, exchange: Exchange, rate: float, latency: float, machine: Machine
) -> Search:
    link = f"hardware {{ link host = {rate:.0f} bit/s, {latency} s }}"
    source = Source(task, write_scheme(task, exchange) + link)
    shared = share_cores(machine, TASKS[task].hosts)
    return search_file(source, (), Path(), Goal(engine="mesh"), machine=shared)


def _get_exchange(candidate: Candidate) -> Exchange:
    return candidate.values.get(RULE, "synchronous"), candidate.values[CODEC]


def _describe(
    search: Search,
    candidates: Sequence[Candidate],
    task: str,
    rate: float,
    latency: float,
    exchanges: list[Exchange],
) -> Situation:
    priced = {_get_exchange(each): each for each in candidates}
    exchanges = list(dict.fromkeys(exchanges))
    steps = [priced[each].penalty.factor for each in exchanges]
    seconds = [search.get_run(priced[each]).step.seconds for each in exchanges]
    floors = [8 * priced[each].plan.wire_bytes()["host"] / rate for each in exchanges]
    return Situation(task, rate, latency, exchanges, steps, seconds, floors)
