"""What faults have cost, from the coordinator's events.

A *site-step* is one step of one site. It *survives* if it reached a round, and the run
never rolled back to before that round. *Useful time* is the surviving site-steps over
those of an undisturbed run of the same duration, in which all sites take every step.
The pace of that run is the median over this run's rounds with all sites, so the cost
of checkpoints counts as lost.

The share *of the sites that were not hit* leaves out each site from the moment at which
it is cut off or killed until the first round that it finishes after the fault. The
others' waiting counts as lost, and so does all the time without a coordinator.
"""

import itertools
import math
from statistics import median
from typing import Any, NamedTuple

CUT, KILL = "cut", "kill"
LEAST_USEFUL = 0.85
SETTLED_SECONDS = 120  # after which a process has compiled, and is to grow no more
MOST_GROWTH = 0.10
NUM_COLUMNS = 12

Event = dict[str, Any]


class Fault(NamedTuple):
    """A cut link or a killed process. All times count from the end of the warm-up."""

    kind: str
    site: int | None  # None for the coordinator
    start: float
    end: float

    def __str__(self) -> str:
        if self.kind == CUT:
            return f"site {self.site} cut off for {self.end - self.start:.0f} s"
        return "coordinator killed" if self.site is None else f"site {self.site} killed"


class Sample(NamedTuple):
    """The resident memory of a process."""

    machine: str
    pid: int
    time: float
    mebibytes: float


class Record(NamedTuple):
    """All that was seen of a run with faults."""

    num_sites: int
    checkpoint: int  # steps between two
    faults: list[Fault]
    events: list[Event]  # "met" and "begun", from a round at time 0
    samples: list[Sample]
    mishaps: list[str]

    @property
    def rounds(self) -> list[Event]:
        return [event for event in self.events if event["event"] == "met"]

    @property
    def seconds(self) -> float:
        return self.rounds[-1]["time"]


def find_surviving(record: Record) -> list[Event]:
    """Returns the rounds after time 0 that no rollback has undone."""
    surviving: list[Event] = []
    for event in record.events[1:]:
        if event["event"] == "met":
            surviving.append(event)
        else:
            surviving = [each for each in surviving if each["step"] <= event["step"]]
    return surviving


def measure_step_seconds(record: Record) -> float:
    """Returns how long a step takes when nothing disturbs it."""
    return median(
        (after["time"] - before["time"]) / (after["step"] - before["step"])
        for before, after in itertools.pairwise(record.events)
        if before["event"] == after["event"] == "met"
        and len(after["places"]) == record.num_sites
        and after["step"] > before["step"]
    )


def find_return(record: Record, fault: Fault) -> float:
    """Returns when what a fault has hit has finished a round again, or infinity."""
    # A round may still complete with what the site had sent before the fault.
    later = [each for each in record.rounds if each["time"] > fault.start]
    has_lost_state = fault.kind == KILL and fault.site is not None
    times = (
        each["time"]
        for each in later[has_lost_state:]
        if each["time"] > fault.end and fault.site in (None, *each["places"])
    )
    return next(times, math.inf)


def measure_useful(record: Record) -> tuple[float, float]:
    """Returns the useful time of all sites, and of those that were not hit."""
    absences = [
        (fault.site, fault.start, min(find_return(record, fault), record.seconds))
        for fault in record.faults
        if fault.site is not None
    ]
    absent_seconds = 0.0
    for site in range(record.num_sites):
        covered = 0.0  # faults may overlap
        for _, start, end in (each for each in absences if each[0] == site):
            absent_seconds += max(0.0, end - max(start, covered))
            covered = max(covered, end)
    num_steps = num_unhit_steps = 0
    for event in find_surviving(record):
        hit = {site for site, start, end in absences if start < event["time"] <= end}
        for site, losses in zip(event["places"], event["losses"], strict=True):
            num_steps += len(losses)
            num_unhit_steps += 0 if site in hit else len(losses)
    step, whole = measure_step_seconds(record), record.num_sites * record.seconds
    return num_steps * step / whole, num_unhit_steps * step / (whole - absent_seconds)


def count_undone_steps(record: Record, start: float, end: float) -> int:
    """Returns by how many steps the run has rolled back between two times."""
    return sum(
        max(0, before["step"] - after["step"])
        for before, after in itertools.pairwise(record.events)
        if after["event"] == "begun" and start <= after["time"] < end
    )


def measure_longest_gap(record: Record, start: float, end: float) -> float:
    """Returns the longest wait for a round, of those that ended between two times."""
    pairs = itertools.pairwise(each["time"] for each in record.rounds)
    return max((b - a for a, b in pairs if start <= b < end), default=0.0)


def report(record: Record) -> bool:
    """Prints the figures, and returns whether all are within their bounds."""
    print(f"\n{'':36}{'back after':>12}{'no round for':>14}{'steps undone':>14}")
    ends = [*(fault.start for fault in record.faults[1:]), math.inf]
    most_undone = 0
    for fault, end in zip(record.faults, ends, strict=False):
        undone = count_undone_steps(record, fault.start, end)
        most_undone = max(most_undone, undone)
        print(
            f"{fault.start:6.0f} s  {fault!s:26}"
            f"{find_return(record, fault) - fault.start:10.0f} s"
            f"{measure_longest_gap(record, fault.start, end):12.0f} s{undone:14}"
        )
    useful, unhit = measure_useful(record)
    print(
        f"{len(record.faults)} faults in {record.seconds:.0f} s; "
        f"an undisturbed step takes {measure_step_seconds(record):.3f} s\n"
        f"useful time: {useful:.1%} (at least {LEAST_USEFUL:.0%}), "
        f"and {unhit:.1%} at the sites that were not hit\n"
        f"longest time without a round: "
        f"{measure_longest_gap(record, 0, math.inf):.0f} s\n"
        f"most steps undone by a fault: {most_undone} "
        f"(a checkpoint every {record.checkpoint})"
    )
    growth = _report_memory(record)
    for mishap in record.mishaps:
        print(f"unexpected: {mishap}")
    return (
        useful >= LEAST_USEFUL
        and most_undone <= record.checkpoint
        and growth <= MOST_GROWTH
        and not record.mishaps
    )


def _report_memory(record: Record) -> float:
    """Prints memory over time, and returns the largest growth of a settled process."""
    print("resident MiB at even intervals; * marks a new process")
    growths = [0.0]
    for machine in dict.fromkeys(sample.machine for sample in record.samples):
        samples = [each for each in record.samples if each.machine == machine]
        shown = samples[:: math.ceil(len(samples) / NUM_COLUMNS)]
        cells = (
            f"{after.mebibytes:6.0f}{' ' if after.pid == before.pid else '*'}"
            for before, after in itertools.pairwise([shown[0], *shown])
        )
        print(f"  {machine:12}{''.join(cells)}")
        for _, (first, *life) in itertools.groupby(samples, lambda each: each.pid):
            sizes = [s.mebibytes for s in life if s.time > first.time + SETTLED_SECONDS]
            growths += [size / sizes[0] - 1 for size in sizes]
    print(
        f"largest growth of a process after its first {SETTLED_SECONDS} s: "
        f"{max(growths):.1%} (at most {MOST_GROWTH:.0%})"
    )
    return max(growths)
