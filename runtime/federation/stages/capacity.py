"""Tells a site that its stage will not fit, before it reads any weights.

The stage's state is known exactly, but the temporaries of its programs are estimated.
So a site is refused only if the stage is clearly too large, and is otherwise warned.
"""

from dataclasses import replace

from diamond.compiler.actors.stages.estimates import estimate_stages
from diamond.compiler.actors.stages.passes import limit_under_way
from diamond.compiler.actors.stages.products import limit_room
from diamond.compiler.program.peak_memory import count_state_bytes
from diamond.compiler.program.program import Program
from diamond.compiler.step.frozen import find_frozen_tensors
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.runtime.actors.stages.job import StageJob
from diamond.runtime.assembly.estimates.stages import advise_on_memory
from diamond.runtime.base.system.memory import find_host_memory
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.stages.spec import PipelineSpec
from diamond.runtime.federation.state.site_store import SiteStore


def check_room(spec: PipelineSpec, stage: int, note: NoteFn) -> None:
    """Raises `SetupError` if a stage is too large for this site's memory or disk."""
    own = spec.get_program(stage).island.program
    check_memory(spec.job, stage, own, note)
    store = replace(spec.job.store, frozen_tensors=find_frozen_tensors(own.plan))
    try:
        # A site with earlier files is checked once it has removed the incomplete ones.
        if not any(store.run.checkpoints.glob("*")):
            SiteStore(store, own, spec.job.hosted.scheme).check_disk()
    except SetupError as error:
        ways = "a stage takes less with fewer `blocks`, or under `lora(base = nf4)`"
        raise SetupError(f"{error}; {ways}") from None


def check_memory(job: StageJob, stage: int, own: Program, note: NoteFn) -> None:
    """Compares a stage with the memory of the devices on which `own` would run it.

    Raises:
        SetupError: If the stage would not fit even with half of its temporaries.
    """
    devices = own.mesh.local_devices
    limits = [(each.memory_stats() or {}).get("bytes_limit") for each in devices]
    # A CPU's devices report no limit, and share the memory of their host.
    limit = min(x or find_host_memory() // len(limits) for x in limits)
    state = count_state_bytes(own.plan)
    offloaded = len(devices) * sum(x.bytes for x in own.plan.memory if x.is_on_host)
    # Tracing takes seconds, and is needless if each byte of a batch could have a state.
    if state * own.plan.batch_bytes < limit:
        return
    device = own.mesh.abstract_mesh.abstract_device if all(limits) else None
    part = job.parts[stage]._replace(room=limit_room(job.parts[stage].room, devices))
    [estimate] = estimate_stages(
        hosted=job.hosted,
        task=job.session.task,
        batch_shapes=job.session.step_shapes,
        parts=[part],
        device=device,
    )
    # The blocks' inputs wait on the host for the backward pass of their microbatch.
    count = min(own.plan.accumulate, limit_under_way(estimate.kept, len(job.parts)))
    waiting = count * estimate.kept * len(devices)
    if waiting + offloaded > (host := find_host_memory()):
        subject = "the microbatches under way" + " and its optimizer" * bool(offloaded)
        raise SetupError(
            f"stage {stage} needs {format_bytes(waiting + offloaded)} of the host's "
            f"memory for {subject}, but this site has {format_bytes(host)}: have the "
            "coordinator give it fewer `blocks`, or make the microbatches smaller"
        )
    peak = estimate.peak_bytes + (0 if device else (count - 1) * estimate.kept)
    text = (
        f"stage {stage} needs about {format_bytes(peak)} of memory, but this site's "
        f"{'device' if device else 'host'} offers {format_bytes(limit)}: have the "
        f"coordinator {advise_on_memory(job.hosted.scheme, own.plan)}"
    )
    if (state + peak) / 2 > limit:
        raise SetupError(text)
    if peak > limit:
        note(as_warning(text))
