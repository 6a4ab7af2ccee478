"""Sums up on one screen what a site agrees to if it is a stage of a pipeline.

The summary has estimates, and a download that shrinks from one start to the next. A
consent is therefore compared only by the full statement, which `statement.py` writes.
"""

import math
import textwrap
from collections.abc import Collection

from diamond.compiler.actors.stages.estimates import StageEstimator
from diamond.compiler.program.estimation.estimates import describe_device
from diamond.dsl.diagnostics.wording import format_bytes, format_count, format_seconds
from diamond.dsl.emit import emit_scheme
from diamond.dsl.vocabulary.external_models.imported import get_folder
from diamond.dsl.vocabulary.queries.base_model import find_hub_model, name_base
from diamond.runtime.assembly.estimates.calibration import find_machine
from diamond.runtime.assembly.estimates.run import estimate_run
from diamond.runtime.assembly.estimates.whole_run import WholeRun, measure_data
from diamond.runtime.federation.disclosure.stages import (
    ANSWERS,
    COPIES,
    DIRECT,
    count_copy_bytes,
    count_sent_bytes,
    describe_steps,
    list_steps,
)
from diamond.runtime.federation.spec.run_spec import count_bytes
from diamond.runtime.federation.stages.adapters import list_adapters, shares_adapters
from diamond.runtime.federation.stages.spec import PipelineSpec

NO_DATA = "no data of this machine"
WIDTH = 79
_LABEL_WIDTH = 12


def summarize_stage(
    spec: PipelineSpec, site: int, address: str, optional: Collection[str]
) -> str:
    """Returns the model, the stage, its costs, and who sees the data.

    Args:
        spec: The planned run.
        site: This site's index.
        address: Where the coordinator is.
        optional: Those lines of `OPTIONAL` that the full statement has.
    """
    scheme = spec.job.hosted.scheme
    whole_run = _price_run(spec)
    size = f"{spec.session.plan.num_parameters:,} parameters"
    rows = {
        "model": f"{name_base(scheme) or 'a new one'}, with {size}",
        "stage": _describe_stage(spec, site),
        "reads": _describe_data(spec) if site in spec.readers else NO_DATA,
        "download": _describe_download(spec, site),
        "upload": _describe_upload(
            spec, site, whole_run, has_copies=COPIES in optional
        ),
        "time": _describe_time(spec, whole_run),
    }
    if whole_run and whole_run.site_disk_bytes:
        rows["disk"] = f"about {format_bytes(whole_run.site_disk_bytes[site])}"
    if shares_adapters(spec):
        size = format_bytes(count_bytes(list(list_adapters(spec).values())))
        rows["result"] = f"every site gets all adapters at the end: {size}"
    source = "this site's" if site in spec.readers else "the"
    rows["who sees"] = f"the coordinator and every site can read all of {source} data"
    if DIRECT in optional:
        rows["who sees"] += "; a neighboring stage may learn this machine's IP address"
    if ANSWERS in optional:
        rows["prompts"] = "the coordinator may have this stage help to answer them"
    if get_folder(scheme.model):
        rows["trust"] = "the model's graph is the coordinator's, and could be crafted"
    lines = [f"{address} asks this machine to train `{scheme.name}` as site {site}:"]
    for label, text in rows.items():
        lines += textwrap.wrap(
            text if text.isprintable() else ascii(text),
            WIDTH,
            initial_indent=f"  {label}".ljust(_LABEL_WIDTH),
            subsequent_indent=" " * _LABEL_WIDTH,
            break_long_words=False,
            break_on_hyphens=False,
        )
    return "\n".join(lines)


def _price_run(spec: PipelineSpec) -> WholeRun | None:
    """Prices the run as `explain` does, if the scheme names its devices."""
    hosted = spec.job.hosted
    session = spec.session
    if (machine := find_machine(hosted.scheme)) is None:
        return None
    device = describe_device(hosted.scheme.accelerator)
    # The user is waiting, and `check_room` has seen to this site's memory.
    estimator = StageEstimator(
        session.task, session.step_shapes, device, counts_memory=False
    )
    stages = estimator.estimate(hosted, spec.job.parts)
    plan, data = stages[0].plan, measure_data(session)
    return estimate_run(hosted.scheme, plan, machine, data, stages=stages).runs[0]


def _describe_stage(spec: PipelineSpec, site: int) -> str:
    stage = spec.grid.locate(site).stage
    part = spec.job.parts[stage]
    num_blocks = sum(len(each.blocks) for each in spec.job.parts)
    held = f"{len(part.blocks)} of {format_count(num_blocks, 'block')}"
    if part.is_first:
        held = f"the embedding and {held}"
    if part.is_last:
        held += " and the head"
    devices = spec.get_program(stage).island.program.mesh.local_devices
    return f"{held}, on {len(devices)} x {devices[0].device_kind}"


def _describe_data(spec: PipelineSpec) -> str:
    """Names the files that will leave, which the coordinator has chosen."""
    blocks = emit_scheme(spec.session.scheme).split("\n\n")
    data = " ".join(block for block in blocks if block.startswith("data "))
    return f"and sends, from {spec.session.root.resolve()}: {' '.join(data.split())}"


def _describe_download(spec: PipelineSpec, site: int) -> str:
    unread = spec.list_unread(site)
    if num_bytes := spec.shards.count_download(unread):
        return f"{format_bytes(num_bytes)} of weights, from the Hugging Face Hub"
    shards = spec.shards
    absent = shards.list_absent() - unread
    if not absent or find_hub_model(spec.session.scheme):
        return "no pretrained weights"
    if shards.download:
        layout = shards.download.layout
        size = sum(layout.files[name][0] for name in layout.list_files(absent))
        return f"{format_bytes(size)}, by hand or after a further question"
    return "the missing weights, by hand; `join` will name their files"


def _describe_upload(
    spec: PipelineSpec, site: int, whole_run: WholeRun | None, *, has_copies: bool
) -> str:
    """Also counts the copies of checkpoints, which can send more than training."""
    training = count_sent_bytes(spec, site)
    text = f"about {format_bytes(training)}"
    if not has_copies:
        return text
    size = count_copy_bytes(spec, site)
    if whole_run:
        _, period = whole_run.copies
        if period and (count := _count_seconds(spec, whole_run) / period) < math.inf:
            num_copies = math.ceil(count) + spec.copies_last_step
            total = format_bytes(training + size * num_copies)
            return f"{text}, or {total} with all copies of checkpoints"
    return f"{text}, and {format_bytes(size)} for each copy of a checkpoint"


def _describe_time(spec: PipelineSpec, whole_run: WholeRun | None) -> str:
    steps = describe_steps(spec)
    if whole_run is None or math.isinf(whole_run.run.seconds):
        return f"{steps}; the first few will show how long they take"
    text = f"about {format_seconds(_count_seconds(spec, whole_run))} for {steps}"
    if spec.job.hosted.scheme.accelerator:
        return f"{text}, on the planned cards and links"
    return f"{text}, if all are as fast as this machine"


def _count_seconds(spec: PipelineSpec, whole_run: WholeRun) -> float:
    """Returns the time of the steps on the present data, and of the run's end."""
    share = len(list_steps(spec)) / spec.num_steps
    return share * whole_run.to_the_loss.seconds + whole_run.parts["end"]
