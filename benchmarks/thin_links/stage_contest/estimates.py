"""What `diamondc explain` predicts for Diamond's stages in the contest."""

from pathlib import Path
from typing import NamedTuple

from benchmarks.planning.prediction.timing import share_cores
from benchmarks.thin_links.frontier.paces import count_bits
from benchmarks.thin_links.stage_contest.trials import (
    DELAY_MS,
    NUM_STAGES,
    Schedule,
    Trial,
)
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.assembly.stages import report_stages
from diamond.runtime.planning.calibration import find_machine

HARDWARE = "hardware {{ link site = {} bit/s, {} ms; device = measured }}"


class Estimate(NamedTuple):
    """The seconds of a step, and the bytes that each host uploads in it."""

    seconds: float
    uploads: list[int]


def estimate_step(trial: Trial, schedule: Schedule, rate: str) -> Estimate:
    """Returns the estimate. This process must be held to one core, as a host is."""
    hardware = HARDWARE.format(round(count_bits(rate)), DELAY_MS)
    scheme = load_text(trial.write_scheme(schedule.num_microbatches) + hardware)[0]
    machine = share_cores(find_machine(scheme, print), NUM_STAGES)
    report = report_stages(find_hosted_pipeline(scheme), Path(), machine).serialize()
    uploads = [stage["upload_bytes"] for stage in report["stages"]]
    uploads[0] += report["batch_bytes"]
    return Estimate(round(report["step_seconds"], 3), [round(x) for x in uploads])
