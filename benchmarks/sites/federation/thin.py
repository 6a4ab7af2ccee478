"""The frontier's `thin` at four sites: what 2 Mbit/s and 100 ms cost, and the bytes.

In one run, the sites' links are limited and freed by turns, so that a change in the
machine's speed affects both alike. Each turn restarts the coordinator and the training,
and its first period is not measured. No checkpoint falls into the measurement.
"""

import json
import time
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.common.network import Traffic
from benchmarks.common.paths import ROOT
from benchmarks.sites.federation.study import SCHEME, Study, open_study

THIN = ROOT / "benchmarks/thin_links/frontier/schemes/thin.diamond"
NUM_SITES = 4
PERIOD = 12  # steps, in which each fragment is exchanged once
POLICY = "policy { bytes = 10 GB }\n"
MOST_SLOWDOWN, BYTES_TOLERANCE, LEDGER_TOLERANCE = 1.25, 0.15, 0.10


class Stretch(NamedTuple):
    """Some periods under one kind of link."""

    num_steps: int
    seconds: float
    traffic: list[Traffic]  # by site

    @property
    def step_seconds(self) -> float:
        return self.seconds / self.num_steps


def measure(disks: Path, num_pairs: int, num_periods: int, sets: list[str]) -> bool:
    """Prints the figures, and returns whether all are within their bounds."""
    options = tuple(f"--set={each}" for each in ("train.checkpoint=1200", *sets))
    with open_study(disks, NUM_SITES) as study:
        study.start(THIN.read_text(), POLICY, serve=options)
        study.wait_for_step(1)  # all is compiled by then
        pairs = []
        for _ in range(num_pairs):
            pair = []
            for is_thin in (True, False):
                study.coordinator.kill()
                for site in study.sites:
                    site.throttle(is_thin)
                # TCP's BBR keeps the shortest round trip that it has seen, and then
                # crawls on the longer link. So each turn needs new connections.
                study.coordinator.restart()
                pair.append(_measure_stretch(study, num_periods))
            thin, free = pair
            pairs.append((thin, free))
            print(
                f"a step takes {thin.step_seconds:.3f} s with the limit, "
                f"{free.step_seconds:.3f} s without",
                flush=True,
            )
        books = [(each.read_ledger(), each.host.traffic().sent) for each in study.sites]
        for machine in study.machines:
            machine.kill()
        explain = ("explain", SCHEME, "--format=json", *options)
        planned = _find_planned(json.loads(study.coordinator.call(*explain)))
    verdicts = [
        _report_time(pairs),
        _report_bytes([thin for thin, _ in pairs], planned),
        _report_ledgers(books),
    ]
    return all(verdicts)


def _measure_stretch(study: Study, num_periods: int) -> Stretch:
    since = time.time()
    first = study.wait_for_step(PERIOD, since)
    before = [site.host.traffic() for site in study.sites]
    last = study.wait_for_step(first["step"] + num_periods * PERIOD, since)
    after = [site.host.traffic() for site in study.sites]
    assert not study.read_events("lost"), "a site was lost"
    traffic = [b - a for a, b in zip(before, after, strict=True)]
    return Stretch(last["step"] - first["step"], last["time"] - first["time"], traffic)


def _find_planned(report: dict) -> tuple[float, float]:
    """Returns the bytes that `explain` expects a site to send and receive in a step."""
    num_bytes = report["served_bytes"]["per_step"]
    return num_bytes["sent"], num_bytes["received"]


def _report_time(pairs: list[tuple[Stretch, Stretch]]) -> bool:
    ratios = [thin.step_seconds / free.step_seconds for thin, free in pairs]
    print(
        f"with the limit over without: median {median(ratios):.2f}, "
        f"{min(ratios):.2f} to {max(ratios):.2f} (at most {MOST_SLOWDOWN})"
    )
    return median(ratios) <= MOST_SLOWDOWN


def _report_bytes(stretches: list[Stretch], planned: tuple[float, float]) -> bool:
    print(
        f"bytes a step with the limit; `explain` says {planned[0]:,.0f} sent and "
        f"{planned[1]:,.0f} received (within {BYTES_TOLERANCE:.0%})"
    )
    num_steps = sum(each.num_steps for each in stretches)
    errors = []
    for rank in range(NUM_SITES):
        sent = sum(each.traffic[rank].sent for each in stretches) / num_steps
        received = sum(each.traffic[rank].received for each in stretches) / num_steps
        errors += [sent / planned[0] - 1, received / planned[1] - 1]
        print(
            f"  site {rank}: {sent:,.0f} sent ({errors[-2]:+.1%}), "
            f"{received:,.0f} received ({errors[-1]:+.1%})"
        )
    return max(map(abs, errors)) <= BYTES_TOLERANCE


def _report_ledgers(books: list[tuple[int, int]]) -> bool:
    print(f"bytes sent in the whole run (within {LEDGER_TOLERANCE:.0%})")
    errors = [booked / counted - 1 for booked, counted in books]
    for rank, (booked, counted) in enumerate(books):
        print(
            f"  site {rank}: {counted:,} on the link, "
            f"{booked:,} in the ledger ({errors[rank]:+.1%})"
        )
    return max(map(abs, errors)) <= LEDGER_TOLERANCE
