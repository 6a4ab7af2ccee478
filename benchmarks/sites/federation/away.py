"""The frontier's `thin` at four sites, one of which is away for a minute, twice.

First its process is killed, and then its link is cut. The model and the exchange are
those of `thin`, but a step sleeps and has short sequences. That site has a core to
itself, as if it were another machine: it takes none from the others when it restarts,
and leaves them none when it is lost. The machine's speed drifts, so the others' loss is
counted against the faster of the undisturbed minutes before and after an absence.
"""

import os
import time
from pathlib import Path

from benchmarks.sites.federation.faults import PLUGIN
from benchmarks.sites.federation.study import Event, Study, open_study
from benchmarks.sites.federation.thin import NUM_SITES, PERIOD, POLICY, THIN

AWAY_SECONDS, MOST_RETURN_SECONDS, MOST_LOSS = 60, 120, 0.05


def measure(disks: Path, pace: float, heartbeat: int, sets: list[str]) -> bool:
    """Prints the figures, and returns whether all are within their bounds."""
    data = f"data paced {{ batch = {NUM_SITES}; milliseconds = {1000 * pace} }}"
    scheme = THIN.read_text().replace("data text { batch = 16 }", data)
    both = (*PLUGIN, f"--heartbeat={heartbeat}")
    sets = ["model.context=16", "train.checkpoint=1200", *sets]
    options = (f"--set={each}" for each in sets)
    with open_study(disks, NUM_SITES) as study:
        cores = os.sched_getaffinity(0)
        for machine in study.machines:
            machine.cores = cores - {max(cores)} or cores
        study.sites[-1].cores = {max(cores)}
        study.start(scheme, POLICY, serve=(*both, *options), join=both)
        # A stop gives the sites a checkpoint, and no other falls into the measurement.
        study.wait_for_step(1)
        study.coordinator.process.terminate()
        study.coordinator.process.wait()
        study.coordinator.restart()
        study.wait_for_step(study.read_events("met")[-1]["step"] + PERIOD)
        paces = [_measure_pace(study)]
        verdicts = [_measure_absence(study, paces, is_cut) for is_cut in (False, True)]
        lines = study.coordinator.read_log().splitlines()
    print(*(line for line in lines if "means" in line or "respond" in line), sep="\n")
    return all(verdicts)


def _measure_pace(study: Study) -> float:
    first = study.read_events("met")[-1]
    last = _wait_for_time(study, first["time"] + AWAY_SECONDS)
    pace: float = (last["time"] - first["time"]) / (last["step"] - first["step"])
    print(f"an undisturbed step takes {pace:.2f} s; {_describe_load()}", flush=True)
    return pace


def _measure_absence(study: Study, paces: list[float], is_cut: bool) -> bool:
    """Appends to `paces` that of the undisturbed minute after the absence."""
    site, first = study.sites[-1], study.read_events("met")[-1]
    site.line.is_cut = is_cut
    if not is_cut:
        site.kill()
    time.sleep(AWAY_SECONDS)
    site.line.is_cut = False
    if not is_cut:
        site.restart()
    returned, middle = time.time(), study.read_events("met")[-1]

    def find_full_rounds() -> list[Event]:
        time.sleep(1)  # Reading the events holds up this process's relays.
        later = (x for x in study.read_events("met") if x["time"] > returned)
        # A site has no losses in a round that it sits out.
        return [x for x in later if sum(map(bool, x["losses"])) == NUM_SITES]

    def count_lost_seconds(start: Event, end: Event) -> float:
        return end["time"] - start["time"] - pace * (end["step"] - start["step"])

    study.wait_until(find_full_rounds, "the site's return")
    seconds = find_full_rounds()[0]["time"] - returned
    last = _wait_for_time(study, returned + max(seconds, MOST_RETURN_SECONDS))
    paces.append(_measure_pace(study))
    pace, span = min(paces[-2:]), last["time"] - first["time"]
    loss = count_lost_seconds(first, last) / span
    print(
        f"{'cut' if is_cut else 'killed'}: it has trained a round {seconds:.0f} s "
        f"after its minute (at most {MOST_RETURN_SECONDS}); {_describe_load()}\n"
        f"  the others lose {loss:.1%} of {span:.0f} s (under {MOST_LOSS:.0%}): "
        f"{count_lost_seconds(first, middle):.1f} s in that minute, and "
        f"{count_lost_seconds(middle, last):.1f} s afterwards",
        flush=True,
    )
    return seconds <= MOST_RETURN_SECONDS and loss < MOST_LOSS


def _wait_for_time(study: Study, moment: float) -> Event:
    time.sleep(max(0.0, moment - time.time()))
    return study.wait_for_step(0, since=moment)


def _describe_load() -> str:
    return f"the load is {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores"
