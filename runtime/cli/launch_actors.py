"""What `diamondc launch --engine actors` does with its options."""

import importlib.util
import math
import sys
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path

import click

from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.emit import emit
from diamond.dsl.vocabulary import Scheme
from diamond.runtime import lock
from diamond.runtime.bar import open_progress
from diamond.runtime.cli.output import print_json
from diamond.runtime.failures import SetupError
from diamond.runtime.islands.launch import launch_islands
from diamond.runtime.islands.transports.interface import Transport
from diamond.runtime.islands.transports.processes import ProcessTransport
from diamond.runtime.training.metrics import format_metrics


def launch_actors(
    scheme: Scheme,
    arguments: Sequence[str],
    *,
    sources: Sequence[str],
    folder: Path,
    min_hosts: int,
    max_hosts: int,
    spares: int,
    heartbeat: int,
    restarts: int,
    ray_address: str | None,
    resources: Mapping[str, float],
    output_format: str,
) -> None:
    """Runs each copy of the outermost axis as a member, and prints the result.

    A member runs Python with `arguments`; `sources` are the scheme's file and its
    plugins. The others are the options of `launch`.
    """
    axis = scheme.mesh[0] if scheme.mesh else None
    if axis is None or axis.size != max_hosts:
        size = "no axis" if axis is None else f"{axis.name} = {axis.size}"
        raise SetupError(
            f"--hosts {max_hosts}, but the mesh has {size}: with --engine actors each "
            "copy of the outermost axis is a host"
        )
    devices_each = math.prod(inner.size for inner in scheme.mesh[1:])
    # As text, since the file may be edited before a newcomer would read it.
    arguments = [*arguments, "--scheme", emit(scheme)]
    progress = open_progress(sys.stderr)
    transport: AbstractContextManager[Transport]
    if ray_address is None:
        transport = ProcessTransport(arguments, devices_each, heartbeat)
    elif importlib.util.find_spec("ray") is None:
        raise SetupError(
            "--ray needs Ray: install it with `pip install 'diamondc[ray]'`"
        )
    else:
        from diamond.runtime.islands.transports.ray_actors import RayTransport

        transport = RayTransport(
            arguments,
            devices_each,
            heartbeat,
            address=ray_address,
            resources=resources,
            # The lock names this process, so a mere copy of the folder does not pass.
            shared=[*map(Path, sources), folder / lock.RUN_LOCK],
            note=progress.note,
        )
    result = launch_islands(
        scheme,
        transport,
        progress,
        root=Path(sources[0]).parent,
        folder=folder,
        min_members=min_hosts,
        spares=spares,
        restarts=restarts,
    )
    if output_format == "json":
        print_json(result)
        return
    rows = {
        "steps": f"{result['steps']:,}",
        "held-out": format_metrics(result["metrics"]),
        "lost": format_count(result["lost_members"], "member"),
        "checkpoint": result["checkpoint"],
    }
    if result["dropped_gradients"]:
        rows["dropped"] = (
            f"{result['dropped_gradients']:,} gradients, late or redundant"
        )
    click.echo(scheme.name)
    for label, text in rows.items():
        click.echo(f"  {label:<10}  {text}")
