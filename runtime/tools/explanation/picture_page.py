"""Writes the page of `diamondc explain --to`, with the figures of the first screen."""

from pathlib import Path

from diamond.compiler.program.explanation.memory_parts import MemoryPart
from diamond.compiler.program.explanation.roles import route_through_server
from diamond.compiler.program.pictures.draw import TIMELINE, draw_pictures, outline_plan
from diamond.compiler.program.pictures.memory import Memory
from diamond.dsl.support import choose_replica_runner
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.dsl.vocabulary.queries.site_hardware import (
    list_devices,
    list_stage_devices,
)
from diamond.runtime.gpus import count_usable_bytes
from diamond.runtime.tools.explanation.explanation import Explanation
from diamond.runtime.tools.reports.scheme import write_scheme_page


def write_picture_page(explanation: Explanation, scheme: Scheme, path: Path) -> None:
    """Draws what the first screen says, for the same engine."""
    screen, stages = explanation.screen, explanation.stages
    devices, note = list(list_devices(scheme)), ""
    if stages and explanation.stages_lead:
        plan, has_coordinator = outline_plan(stages.hosted.scheme), True
        devices = list_stage_devices(stages.hosted, stages.fullest)
        note = f"This is stage {stages.fullest}, which needs the most."
    else:
        assert explanation.replica is not None
        plan = explanation.replica.step.plan
        has_coordinator = explanation.replica.engine == "actors"
        if has_coordinator and choose_replica_runner(scheme) == "server":
            plan = route_through_server(plan)
    memory = None
    for answer in screen.memory:
        parts = [MemoryPart(name, int(size)) for name, size in answer.parts]
        memory = Memory(parts, note=note)
        if scheme.accelerator:
            smallest = min(devices, key=count_usable_bytes)
            memory = Memory(parts, count_usable_bytes(smallest), str(smallest), note)
    sent = {x.name: y.sent_bytes for x, y in zip(plan.axes, screen.axes, strict=True)}
    pictures = draw_pictures(
        plan,
        memory,
        has_coordinator=has_coordinator,
        sends_sums=find_regime(scheme.model).is_on_host,
        sent_bytes=sent if has_coordinator else None,
    )
    if explanation.stages_lead:
        # Stages on hosts of their own have no common ticks.
        pictures.pop(TIMELINE, None)
    summary = [*screen.heading]
    for answer in (*screen.times, *screen.memory, *screen.notes):
        summary.append(f"{answer.label}: {'; '.join([*answer.lines, *answer.remarks])}")
    write_scheme_page(
        scheme, pictures, path, summary=summary, stand_ins=screen.stand_ins
    )
