"""Estimates each stage of a pipeline whose stages have hosts of their own.

On the mesh engine, all stages run one program. The same scheme needs other memory,
bytes and time under `serve` or `launch --engine actors`, because a stage then holds
only its own part, and does not wait for a common tick.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import jax

from diamond.compiler.actors.stages.cut import cut_model
from diamond.compiler.actors.stages.estimates import StageEstimate, StageEstimator
from diamond.compiler.actors.stages.timing import (
    PipelineTime,
    count_upload_bytes,
    estimate_pipeline_time,
)
from diamond.compiler.backend.collector import pause_collector
from diamond.compiler.cost.machine import Machine
from diamond.compiler.cost.memory import count_fixed_bytes, fits_barely
from diamond.compiler.plan import Plan
from diamond.compiler.program.estimation.estimates import describe_device
from diamond.dsl.diagnostics.wording import (
    format_bytes,
    format_seconds,
    format_table,
    join_words,
)
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.dsl.vocabulary.queries.site_hardware import list_stage_devices
from diamond.runtime.assembly.estimates.run import RunEstimate, estimate_run
from diamond.runtime.assembly.estimates.whole_run import DataSizes, measure_data
from diamond.runtime.assembly.session import open_joined_session
from diamond.runtime.base import targets
from diamond.runtime.core.data.explain import count_epochs, describe_data
from diamond.runtime.failures import describe_savings, wrap_value_errors
from diamond.runtime.gpus import count_usable_bytes

DIRECT_ROUTES = "with direct routes, as under `launch` or `join --listen`"


@dataclass(frozen=True)
class StageReport:
    """The costs of a pipeline whose stages have hosts of their own.

    Attributes:
        hosted: The pipeline, with all lengths in steps.
        stages: The estimate of each stage.
        is_compiled: Whether the memory is that of XLA's compiler, and no estimate.
        data: The sizes of the examples.
        machine: The speeds and the memory of a device, if the scheme names one.
        summary: The sections on the data, such as any conversations.
        epochs: How often the run reads the data.
    """

    hosted: HostedPipeline
    stages: Sequence[StageEstimate]
    is_compiled: bool
    data: DataSizes
    machine: Machine | None
    summary: str
    epochs: float = 0.0

    @cached_property
    def estimate(self) -> RunEstimate | None:
        """The whole run with relayed messages, if the scheme names a `device`."""
        if self.machine is None:
            return None
        scheme, plan = self.hosted.scheme, self.stages[0].plan
        return estimate_run(scheme, plan, self.machine, self.data, stages=self.stages)

    @property
    def time(self) -> PipelineTime | None:
        """The time of a step of that run."""
        return self.estimate.pipeline_time if self.estimate else None

    @property
    def num_parameters(self) -> int:
        """The size of the whole model, in which a shared parameter counts once."""
        return sum(
            tensor.num_values
            for stage in self.stages
            for tensor in stage.plan.tensors
            if tensor.path not in stage.part.borrowed
        )

    @property
    def fullest(self) -> int:
        """The index of the stage that needs the most memory."""
        peaks = [stage.peak_bytes for stage in self.stages]
        return peaks.index(max(peaks))

    def list_sites(self) -> list[dict[str, Any]]:
        """Returns each site's device and its verdict, if the scheme has a `device`."""
        if (machine := self.machine) is None:
            return []
        hosted, sites = self.hosted, []
        # The virtual devices of a CPU share the memory of their host.
        num_sharing = hosted.num_host_devices if machine.platform == "cpu" else 1
        for site in range(hosted.num_hosts):
            replica, stage = divmod(site, hosted.axis.size)
            name, usable = "this machine", machine.memory // num_sharing
            if named := list_stage_devices(hosted, stage):
                name, usable = str(named[replica]), count_usable_bytes(named[replica])
            fits = self.stages[stage].peak_bytes <= usable
            sites.append({"device": name, "usable_bytes": usable, "fits": fits})
        return sites

    def list_rows(self) -> list[dict[str, Any]]:
        """Returns the figures of each stage, under their keys in JSON."""
        fits = [site["fits"] for site in self.list_sites()]
        return [
            {
                "blocks": len(stage.part.blocks),
                "parameters": stage.plan.num_parameters,
                "peak_bytes": stage.peak_bytes,
                "fits": all(fits[index :: len(self.stages)]) if fits else None,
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
            "sites": self.list_sites(),
            "batch_bytes": self.data.batch_bytes,
            "step_seconds": self.time and self.time.step.seconds,
            "fast_link_seconds": self.time and self.time.step.compute,
            "direct_step_seconds": self.machine and self._time_direct(self.machine),
        }

    def describe(self) -> str:
        """Returns the section on the stages."""
        method = "compiled" if self.is_compiled else "estimated"
        header = "blocks", "parameters", f"memory ({method})", "upload a step"
        rows = [[self.hosted.axis.name, *header, "idle" if self.time else ""]]
        for index, row in enumerate(self.list_rows()):
            counts = (f"{x:,}" for x in (index, row["blocks"], row["parameters"]))
            sizes = map(format_bytes, (row["peak_bytes"], row["upload_bytes"]))
            idle = f"{row['idle_share']:.1%}" if self.time else ""
            rows.append([*counts, *sizes, idle])
        command = f"launch --engine actors --hosts {self.hosted.num_hosts}"
        lines = [
            f"the stages under `serve` or `{command}`, each on a host of its own",
            *format_table(rows),
            *self.iter_verdicts(),
            "under `serve`, the first also uploads the batch, about "
            f"{format_bytes(self.data.batch_bytes / len(self.hosted.readers))} a step",
            *self._describe_time(),
        ]
        return "\n  ".join(lines)

    def describe_excess(self) -> str | None:
        """Returns the text of a warning, if a stage does not fit on its device."""
        name, rows = self.hosted.axis.name, enumerate(self.list_rows())
        large = [f"{name} {index}" for index, row in rows if row["fits"] is False]
        if not large:
            return None
        state_fits = all(
            count_fixed_bytes(self.stages[index % len(self.stages)].plan)
            <= site["usable_bytes"]
            for index, site in enumerate(self.list_sites())
        )
        advice = advise_on_memory(self.hosted.scheme, self.stages[0].plan, state_fits)
        return (
            f"with a host for each stage, {join_words(large, 'and')} would not fit: "
            f"{advice}"
        )

    def iter_verdicts(self, max_sites: int | None = None) -> Iterator[str]:
        """Yields the lines that say whether each site's stage fits on its device.

        Of more than `max_sites`, only the one with the least room to spare has a line.
        """
        if self.machine is None:
            return
        platform, needs_advice = self.machine.platform, False
        sites = self.list_sites()
        peaks = [stage.peak_bytes for stage in self.stages] * self.hosted.num_replicas
        listed: Sequence[int] = range(len(sites))
        if max_sites and len(sites) > max_sites:
            listed = [min(listed, key=lambda i: sites[i]["usable_bytes"] - peaks[i])]
            count = sum(site["fits"] for site in sites)
            yield f"{count} of {len(sites)} hosts fit, and this has the least room:"
        for index in listed:
            site, needed = sites[index], peaks[index]
            verdict = "fits" if site["fits"] else "does not fit"
            # A reader would take `site` for a replica, after which its axis is named.
            has_replicas = self.hosted.num_replicas > 1
            place = self.hosted.label(index) if has_replicas else f"site {index}"
            usable = site["usable_bytes"]
            sizes = f"{format_bytes(needed)} of {format_bytes(usable)}"
            if fits_barely(needed, usable, platform, self.is_compiled):
                sizes, needs_advice = sizes + targets.BARELY, True
            yield f"{place} {verdict} on {site['device']}: {sizes}"
        if offloaded := max(map(self._count_offloaded_bytes, self.stages)):
            size = format_bytes(offloaded)
            yield f"a host also holds up to {size} of optimizer state in host memory"
        if needs_advice:
            yield targets.describe_risk(platform, self.is_compiled)
            yield f"  {advise_on_memory(self.hosted.scheme, self.stages[0].plan)}"
            if isinstance(self.hosted.scheme.device, tuple):
                yield "  unless `blocks` is set, the cut fills a faster device again"

    def _count_offloaded_bytes(self, stage: StageEstimate) -> int:
        own = sum(item.bytes for item in stage.plan.memory if item.is_on_host)
        return own * self.hosted.num_host_devices

    def _time_direct(self, machine: Machine) -> float:
        """Returns the seconds of a step whose stages send straight to each other."""
        direct = self.hosted._replace(is_direct=True)
        return estimate_pipeline_time(direct, self.stages, machine).step.seconds

    def _describe_time(self) -> list[str]:
        if self.estimate is None or self.time is None or self.machine is None:
            return []
        step, seconds = self.time.step, self.estimate.step_seconds
        ratio = f"{seconds / step.compute:.2f} times that on fast links"
        rows = [
            ["a step", format_seconds(seconds), ratio],
            ["  on fast links", format_seconds(step.compute), ""],
        ]
        for name, wait in self.estimate.split_step().items():
            if name.startswith("waiting"):
                rows.append([f"  {name.replace('`', '')}", format_seconds(wait), ""])
        notes = ["these figures assume that the coordinator relays every message"]
        direct = format_seconds(self._time_direct(self.machine))
        if direct != format_seconds(step.seconds):
            notes.append(f"{DIRECT_ROUTES}, a step takes {direct}")
        return [*format_table(rows), *notes]


def advise_on_memory(scheme: Scheme, plan: Plan, state_fits: bool = True) -> str:
    """Returns the ways that are left to make a stage with this plan smaller."""
    may_split = plan.batch > plan.num_batch_shards * plan.accumulate
    return describe_savings(
        scheme, is_stage=True, may_split=may_split, state_fits=state_fits
    )


@pause_collector()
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
        mesh_size = num_devices * hosted.axis.size
        devices = targets.describe_devices(name, num_devices, mesh_size)
    with wrap_value_errors():
        parts = cut_model(hosted, task, shapes)
        estimator = StageEstimator(task, shapes, describe_device(name), devices=devices)
        stages = estimator.estimate(hosted, parts)
    data = measure_data(session)
    summary = describe_data(session.data, session.scheme.train.steps)
    epochs = count_epochs(session.data, session.scheme.train.steps)
    return StageReport(hosted, stages, bool(devices), data, machine, summary, epochs)
