"""Four sites train while links are cut and processes are killed at random.

A step mostly sleeps, so that a lost site leaves no cores to the others. A killed
process is started again at once, by the same command. `accounts` defines the figures.
"""

import itertools
import json
import random
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.common.paths import ROOT
from benchmarks.sites.federation import accounts
from benchmarks.sites.federation.accounts import CUT, KILL, Fault, Record, Sample
from benchmarks.sites.federation.study import PATIENCE, Machine, Study, open_study

NUM_SITES, CHECKPOINT = 4, 200
PLUGIN = ("--plugin", str(ROOT / "benchmarks/common/paced_text.py"))
SCHEME = f"""
model transformer {{ layers = 1; width = 32; heads = 2; context = 16 }}
data paced {{ milliseconds = 250 }}
train {{
  optimizer = adamw(lr = warmup_cosine(peak = 2e-3, warmup = 100 steps))
  steps = 100_000; checkpoint = {CHECKPOINT}
}}
mesh {{ site = {NUM_SITES} }}
replicas over site {{
  consistency = local(every = 10, outer = nesterov); compression = int8
}}
"""
POLICY = "policy { every = 10; bytes = 10 GB }\n"
WARM_UP_STEPS = 20
TICK, SAMPLE_SECONDS = 0.25, 10
RECORD_FILE = "record.json"


def draw_faults(
    seconds: float, every: float, cuts: list[float], seed: int
) -> Iterator[Fault]:
    """Yields one fault in each interval, and all kinds once before any is repeated."""
    draw = random.Random(seed)
    kinds = [(CUT, length, True) for length in cuts]
    kinds += [(KILL, 0.0, True), (KILL, 0.0, False)]
    decks = (draw.sample(kinds, len(kinds)) for _ in itertools.count())
    intervals = range(int(seconds / every))
    for index, (kind, length, hits_site) in zip(
        intervals, itertools.chain.from_iterable(decks), strict=False
    ):
        start = (index + draw.random()) * every
        site = draw.randrange(NUM_SITES) if hits_site else None
        yield Fault(kind, site, start, start + length)


def measure(disks: Path, seconds: float, faults: list[Fault], sets: list[str]) -> bool:
    """Prints the figures, and returns whether all are within their bounds."""
    with open_study(disks, NUM_SITES) as study:
        options = tuple(f"--set={each}" for each in sets)
        study.start(SCHEME, POLICY, serve=(*PLUGIN, *options), join=PLUGIN)
        origin = study.wait_for_step(WARM_UP_STEPS)["time"]
        samples, mishaps = _disturb(study, origin, seconds, faults)
        events = [
            event | {"time": event["time"] - origin}
            for event in study.read_events("met", "begun")
            if event["time"] >= origin
        ]
        record = Record(NUM_SITES, CHECKPOINT, faults, events, samples, mishaps)
    (disks / RECORD_FILE).write_text(json.dumps(record._asdict()))
    return accounts.report(record)


def _disturb(
    study: Study, origin: float, seconds: float, faults: list[Fault]
) -> tuple[list[Sample], list[str]]:
    """Causes the faults until the time is up and all sites are in a round again.

    Each kill in `faults` gets the time at which it really happened.

    Returns:
        Samples of memory, and what has gone wrong that was not among the faults.
    """
    samples: list[Sample] = []
    mishaps: list[str] = []
    pending, next_sample = list(faults), 0.0
    end = max([seconds, *(fault.end for fault in faults)])
    while True:
        now = time.time() - origin
        while pending and pending[0].start <= now:
            fault = pending.pop(0)
            print(f"{now:6.0f} s  {fault}", flush=True)
            if fault.kind == KILL:
                is_site = fault.site is not None
                (study.sites[fault.site] if is_site else study.coordinator).restart()
                killed = time.time() - origin
                faults[faults.index(fault)] = fault._replace(start=killed, end=killed)
        cut = {f.site for f in faults if f.kind == CUT and f.start <= now < f.end}
        for rank, site in enumerate(study.sites):
            site.line.is_cut = rank in cut
        if now >= next_sample:
            next_sample = now + SAMPLE_SECONDS
            for machine in study.machines:
                if (code := machine.process.poll()) is None:
                    samples.append(_sample(machine, now))
                    continue
                mishaps.append(f"{machine.name} exited with {code} at {now:.0f} s")
                print(f"{mishaps[-1]}\n{machine.describe()}", flush=True)
                machine.restart()
            if now > end and not pending and _are_all_back(study, origin + end):
                return samples, mishaps
        if now > end + PATIENCE:
            return samples, [*mishaps, "the sites did not all come back"]
        time.sleep(TICK)


def _are_all_back(study: Study, since: float) -> bool:
    last = study.read_events("met")[-1]
    return last["time"] > since and len(last["places"]) == NUM_SITES


def _sample(machine: Machine, now: float) -> Sample:
    pid = machine.process.pid
    status = Path(f"/proc/{pid}/status").read_text()
    kibibytes = status.partition("VmRSS:")[2].split()[:1] or [
        "0"
    ]  # none if it is ending
    return Sample(machine.name, pid, now, int(kibibytes[0]) / 1024)
