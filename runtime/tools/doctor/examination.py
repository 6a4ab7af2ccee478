"""Runs the doctor's checks one after another, in all processes together.

Each check runs in a thread of its own, since nothing can interrupt a collective that
hangs. The main thread stays free to give up waiting, and to exchange the result with
the other processes. That exchange bypasses the devices, so the report is printed even
if they no longer answer.

A driver or a compiler may also kill the whole process. The report's text is therefore
written incrementally, and the name of a check comes before the check is run.
"""

import os
import platform
import socket
import traceback
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import wait
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path

import jax

from diamond.compiler.backend.collector import pause_collector
from diamond.compiler.backend.compat import make_mesh
from diamond.compiler.kernels.tables import OPERATIONS
from diamond.dsl.diagnostics.wording import format_table
from diamond.dsl.vocabulary.hardware import MEASURED
from diamond.dsl.vocabulary.scheme import Axis
from diamond.runtime.base.console.progress import Progress
from diamond.runtime.base.processes import Peers
from diamond.runtime.base.processes.peers import SEE_ITS_OUTPUT
from diamond.runtime.base.system.background import run_in_background
from diamond.runtime.base.system.libraries import (
    JAX_EXTRAS,
    LOCKED_VERSIONS,
    find_version,
)
from diamond.runtime.devices import keep_precision
from diamond.runtime.gpus import GPU_SHARE_ENV, OLD_GPU_SHARE_ENV
from diamond.runtime.tools.doctor import eight_bits, hardware
from diamond.runtime.tools.doctor.report import VERDICTS, Report, Result, redact
from diamond.runtime.tools.doctor.training import CASES, QUICK_FLAG, check_training

CHECKS = ("product", *eight_bits.TOLERANCES, "collectives", *CASES)
_NAME_WIDTH = len("collectives over host")
_PACKAGES = (
    *("diamondc", *LOCKED_VERSIONS, *JAX_EXTRAS),
    *(f"nvidia-{name}-cu{cuda}" for name in ("cudnn", "nccl") for cuda in (12, 13)),
)
_VARIABLES = (
    *("JAX_PLATFORMS", "JAX_DEFAULT_MATMUL_PRECISION", "XLA_FLAGS", "LIBTPU_INIT_ARGS"),
    *(GPU_SHARE_ENV, OLD_GPU_SHARE_ENV, "NCCL_P2P_DISABLE"),
    *(operation.variable for operation in OPERATIONS),
)


class Examination:
    """Runs checks, and collects the results on which the processes have agreed.

    Args:
        peers: The process group.
        progress: Shows which check is running, and any failure at once.
        patience: Seconds after which a check counts as hung.
        write: Receives each part of the report's text as soon as it is known.
    """

    def __init__(
        self,
        peers: Peers,
        progress: Progress,
        patience: float,
        write: Callable[[str], object] = lambda _: None,
    ) -> None:
        self._write = write
        self._peers, self._progress, self._patience = peers, progress, patience
        self._hosts = peers.all_gather(socket.gethostname())
        self._results: dict[str, Result] = {}
        self._has_hung = False

    def run(
        self,
        names: Collection[str],
        num_devices: int | None,
        axes: Sequence[Axis],
        out: Path,
    ) -> Report:
        """Finds the devices and runs checks on them.

        Args:
            names: Those of the `CHECKS` to run.
            num_devices: Number of devices in all processes, or None for all there are.
            axes: The mesh whose axes to time. If it is empty, an axis `host` lies
                between the hosts and an axis `chip` inside them.
            out: A directory that all processes share, for a temporary checkpoint.
        """
        environment, found = self._describe_environment(), list[jax.Device]()
        self._write("\n".join(format_table(list(environment.items()))) + "\n\n")

        def find_devices(peers: Peers) -> Result:
            found.extend(hardware.start_devices(num_devices, peers))
            return hardware.describe_devices(found, peers)

        # The verdict `wrong` means that the devices work, but others are unused.
        devices = self._check("devices", find_devices)
        if devices.verdict not in ("passed", "wrong"):
            return Report(environment, self._results, "")
        shape = {axis.name: axis.size for axis in axes} or self._shape_mesh(len(found))
        mesh, links = make_mesh(tuple(shape.values()), tuple(shape), found), {}
        device = devices.figures["device"]
        if "product" in names:
            product = self._check("product", partial(hardware.check_product, found))
            if device == MEASURED:
                device = product.figures.get("device", MEASURED)
        for name in (name for name in eight_bits.TOLERANCES if name in names):
            self._check(name, partial(eight_bits.check_products, name))
        for axis in shape if "collectives" in names else ():
            check = partial(hardware.check_collectives, mesh, axis)
            links[axis] = self._check(f"collectives over {axis}", check)
        for name in (name for name in CASES if name in names):
            self._check(name, partial(check_training, name, len(found), out))
        block = hardware.format_hardware(mesh, device, links)
        self._write(f"\n{block}\n")
        return Report(environment, self._results, block)

    def _shape_mesh(self, num_devices: int) -> dict[str, int]:
        num_hosts = len(set(self._hosts))
        # The processes of a single machine stand for hosts, as they do under `launch`.
        if num_hosts == 1 or self._peers.num_processes % num_hosts:
            num_hosts = self._peers.num_processes
        return {"host": num_hosts, "chip": num_devices // num_hosts}

    def _describe_environment(self) -> dict[str, str]:
        """Returns versions and variables, with all values if the processes differ."""
        system = f"{platform.python_version()} on {platform.system()}"
        own = {"python": f"{system} {platform.machine()}"}
        own |= {name: find_version(name) or "" for name in _PACKAGES}
        own |= {name: self._redact(os.environ.get(name, "")) for name in _VARIABLES}
        every = self._peers.all_gather(own)
        return {
            name: " | ".join(dict.fromkeys(each[name] or "none" for each in every))
            for name in own
            if any(each[name] for each in every)
        }

    def _check(self, name: str, check: Callable[[Peers], Result]) -> Result:
        """Runs a check unless an earlier one hangs, and adds it to the report."""
        self._write(f"{name:<{_NAME_WIDTH}}  ")
        result = Result("skipped", "an earlier check still hangs")
        if not self._has_hung:
            result = self._run_everywhere(name, check)
            self._has_hung = result.verdict == "hung"
        self._write(f"{result.verdict:<7}  {result.detail}\n")
        self._results[name] = result
        return result

    def _run_everywhere(self, name: str, check: Callable[[Peers], Result]) -> Result:
        """Runs a check in every process, and returns the worst of the results."""
        with (
            self._progress.show_activity(f"checking {name}"),
            keep_precision(QUICK_FLAG),
            pause_collector(),
        ):
            own = asdict(self._attempt(check))
            results = [Result(**each) for each in self._peers.all_gather(own)]
        # A process that only points to another's failure has less to say than that one.
        worst = max(
            results,
            key=lambda x: (VERDICTS.index(x.verdict), SEE_ITS_OUTPUT not in x.detail),
        )
        if any(each.verdict != worst.verdict for each in results):
            worst = replace(
                worst, detail=f"process {results.index(worst)}: {worst.detail}"
            )
        if worst.verdict != "passed":
            self._progress.note(f"{name}: {worst.verdict}: {worst.detail}")
        return worst

    def _attempt(self, check: Callable[[Peers], Result]) -> Result:
        """Returns this process's result, also if the check raises or hangs."""
        # A check that ends early in one process leaves its messages unmatched. On a
        # channel of its own, they cannot be mistaken for those of the next check.
        channel, results = self._peers.open_channel(), []
        future = run_in_background(lambda: results.append(check(channel)))
        if not wait([future], self._patience).done:
            # Gaming cards and some mainboards claim direct transfers that never arrive.
            advice = "check the network, try NCCL_P2P_DISABLE=1, or raise --patience"
            return Result("hung", f"no result after {self._patience:g} s: {advice}")
        if error := future.exception():
            place = traceback.extract_tb(error.__traceback__)[-1]
            reason = self._redact(f"{type(error).__name__}: {error}")
            return Result("crashed", f"{reason} (in `{place.name}`)")
        # A detail may also quote an error, as the reason for skipping a check does.
        return replace(results[0], detail=self._redact(results[0].detail))

    def _redact(self, text: str) -> str:
        """Returns the first line of a text, without secrets."""
        return redact(text, self._hosts, _VARIABLES).strip().partition("\n")[0]
