"""Writes what `diamondc explain` says of a pipeline whose stages have their own hosts.

The rest of that report is about the mesh engine, where all stages run one program. The
same scheme needs other memory, bytes and time under `launch --engine actors`, because a
stage then holds only its own part, and does not wait for a common tick.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax

from diamond.compiler.cost.machine import Machine
from diamond.compiler.islands.stages.cut import cut_model
from diamond.compiler.islands.stages.estimates import StageEstimate, estimate_stages
from diamond.compiler.islands.stages.timing import (
    PipelineTime,
    count_message_bytes,
    count_upload_bytes,
    estimate_pipeline_time,
    price_stage_runs,
)
from diamond.compiler.program.estimation.estimates import describe_device
from diamond.compiler.program.explanation.explain_runs import tabulate_tariff
from diamond.dsl.diagnostics.wording import (
    format_bytes,
    format_seconds,
    format_table,
    join_words,
)
from diamond.dsl.support import list_objections
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline, find_hosted_pipeline
from diamond.runtime import targets
from diamond.runtime.assembly.session import open_joined_session
from diamond.runtime.data.compact import estimate_packed_shapes
from diamond.runtime.devices import count_usable_bytes
from diamond.runtime.failures import wrap_value_errors


class StageReport(NamedTuple):
    """The costs of a pipeline whose stages have hosts of their own.

    Attributes:
        hosted: The pipeline, with all lengths in steps.
        stages: The estimate of each stage.
        time: The time of a step, or None if the scheme names no `device`.
        is_compiled: Whether the memory is that of XLA's compiler, and no estimate.
        batch_bytes: What the first site also uploads in a step under `serve`, where
            the others have no data.
    """

    hosted: HostedPipeline
    stages: Sequence[StageEstimate]
    time: PipelineTime | None
    is_compiled: bool = False
    batch_bytes: float = 0.0

    def list_rows(self) -> list[dict[str, Any]]:
        """Returns the figures of each stage, under their keys in JSON."""
        device = self.hosted.scheme.accelerator
        return [
            {
                "blocks": len(stage.part.blocks),
                "parameters": stage.plan.num_parameters,
                "peak_bytes": stage.peak_bytes,
                "fits": device and stage.peak_bytes <= count_usable_bytes(device),
                "upload_bytes": count_upload_bytes(self.hosted, stage),
                "idle_share": self.time and self.time.idle_shares[index],
            }
            for index, stage in enumerate(self.stages)
        ]

    def serialize(self) -> dict[str, Any]:
        """Returns the report as data for JSON."""
        return {
            "axis": self.hosted.axis.name,
            "hosts": self.hosted.num_hosts,
            "is_compiled": self.is_compiled,
            "stages": self.list_rows(),
            "batch_bytes": self.batch_bytes,
            "step_seconds": self.time and self.time.step.seconds,
            "fast_link_seconds": self.time and self.time.step.compute,
        }

    def describe(self) -> str:
        """Returns the report as a section of text."""
        method = "compiled" if self.is_compiled else "estimated"
        header = "blocks", "parameters", f"memory ({method})", "upload a step"
        rows = [[self.hosted.axis.name, *header, "idle" if self.time else ""]]
        for index, row in enumerate(self.list_rows()):
            counts = (f"{x:,}" for x in (index, row["blocks"], row["parameters"]))
            sizes = map(format_bytes, (row["peak_bytes"], row["upload_bytes"]))
            idle = f"{row['idle_share']:.1%}" if self.time else ""
            rows.append([*counts, *sizes, idle])
        lines = [
            f"a host for each stage (`{self._command}`)",
            "in the sections above, all stages run one program in lockstep instead",
            *format_table(rows),
            "under `serve`, the first also uploads the batch, about "
            f"{format_bytes(self.batch_bytes)} a step",
            *self._describe_time(),
        ]
        return "\n  ".join(lines)

    def describe_place(self) -> str:
        """Returns a paragraph for the top of the report, which leads to the section."""
        return (
            "all stages share one program in this report, as under `diamondc run`\n"
            "  the last section gives each its own host, as under\n"
            f"  `{self._command}` or `serve --hosts {self.hosted.num_hosts}`"
        )

    def describe_excess(self) -> str | None:
        """Returns the text of a warning, if a stage does not fit on its device."""
        device, name = self.hosted.scheme.accelerator, self.hosted.axis.name
        rows = enumerate(self.list_rows())
        large = [f"{name} {index}" for index, row in rows if not row["fits"]]
        if device is None or not large:
            return None
        most = format_bytes(max(stage.peak_bytes for stage in self.stages))
        return (
            f"with a host for each stage, {join_words(large, 'and')} would not fit on "
            f"{device}, with up to {most} of {format_bytes(count_usable_bytes(device))}"
            ": use more stages, more `microbatches`, other `blocks`, `remat = block`, "
            "or several devices for a stage"
        )

    @property
    def _command(self) -> str:
        return f"launch --engine actors --hosts {self.hosted.num_hosts}"

    def _describe_time(self) -> list[str]:
        if self.time is None:
            return [
                "for idle shares and the time of a step, name a device, as with "
                "`--set hardware.device=a100`"
            ]
        step, scheme = self.time.step, self.hosted.scheme
        ratio = f"{step.seconds / step.compute:.2f} times that on fast links"
        rows = [
            ["a step", format_seconds(step.seconds), ratio],
            ["  on fast links", format_seconds(step.compute), ""],
        ]
        for name, seconds in step.exposed.items():
            rows.append([f"  waiting for {name}", format_seconds(max(seconds, 0)), ""])
        for run in price_stage_runs(self.hosted, step, scheme.train.steps):
            rows += ([*cells, ""] for cells in tabulate_tariff(scheme, [run]))
        note = "a message crosses two links: the sender's, and then the receiver's"
        return [*format_table(rows), note]


def find_runnable_stages(scheme: Scheme) -> HostedPipeline | None:
    """Like `find_hosted_pipeline`, but None if `--engine actors` refuses a setting."""
    hosted = find_hosted_pipeline(scheme)
    if hosted is None or list_objections(scheme, "stages"):
        return None
    return hosted


def report_stages(
    hosted: HostedPipeline,
    root: Path,
    machine: Machine | None,
    *,
    compiles: bool = False,
    **options: Any,
) -> StageReport:
    """Cuts the model as a launch would, and estimates each stage.

    Args:
        hosted: The pipeline.
        root: Directory against which paths in the scheme are resolved.
        machine: The speeds of a device, if the scheme names one.
        compiles: Whether to compile the stages for the scheme's accelerator.
        **options: Further arguments of `open_session`.

    Raises:
        InvalidSchemeError: If the model cannot be cut.
    """
    session = open_joined_session(hosted, root, **options)
    hosted = hosted._replace(scheme=hosted.split_stages(session.scheme))
    task, shapes, name = session.task, session.step_shapes, hosted.scheme.accelerator
    devices: Sequence[jax.Device] = ()
    if compiles and name is not None:
        num_devices = hosted.num_replicas * hosted.num_host_devices
        devices = targets.describe_devices(name, num_devices)
    with wrap_value_errors():
        parts = cut_model(hosted, task, shapes)
        stages = estimate_stages(
            hosted, task, shapes, parts, describe_device(name), devices=devices
        )
    time = estimate_pipeline_time(hosted, stages, machine) if machine else None
    batch = estimate_packed_shapes(shapes, session.data.num_classes)
    return StageReport(hosted, stages, time, bool(devices), count_message_bytes(batch))
