"""Finds the memory that XLA gives a program for a GPU, without generating its kernels.

XLA optimizes and schedules a program, assigns its buffers, and only then generates
code, which takes most of the time. It has no option to stop in between. So a child
process compiles, and is ended once XLA has written down the buffers.
"""

import re
import subprocess
import sys
import time
from pathlib import Path

import jax
import numpy as np
from jax.extend.backend import get_compile_options
from jax.interpreters.mlir import ir, make_ir_context
from jax.sharding import Mesh
from jaxlib.xla_client import DeviceList

from diamond.compiler.backend.compat import get_compiler_options, make_mesh
from diamond.compiler.backend.compat.compilation import WITHOUT_CUDNN
from diamond.compiler.backend.compat.lowering import lower_traced
from diamond.compiler.kernels.cpu.convolutions import convolve
from diamond.runtime.base.targets import describe_devices

CARD = "rtx4090"
_PROGRAM = "program.mlir"


def count_assigned_bytes(traced: jax.stages.Traced, mesh: Mesh, folder: Path) -> int:
    """Returns the bytes of the temporaries and of the results that need new memory.

    `mesh` is one described `CARD`. XLA writes to `folder`, which must not exist yet.
    """
    folder.mkdir()
    (folder / _PROGRAM).write_text(lower_traced(traced, mesh, None, convolve).as_text())
    with subprocess.Popen([sys.executable, "-m", __name__, folder]) as child:
        # This report follows the list of buffers, which is thus complete.
        while child.poll() is None and not any(folder.glob("*memory-usage-report.txt")):
            time.sleep(0.5)
        child.kill()
    [path] = folder.glob("*buffer-assignment.txt")
    allocations = re.findall(r"^allocation \d+: size (\d+)(.*)", path.read_text(), re.M)
    return sum(
        int(size)
        for size, traits in allocations
        if re.search("preallocated-temp|live-out", traits) and "parameter" not in traits
    )


def _compile(folder: Path) -> None:
    [device] = describe_devices(CARD, 1)
    overrides = get_compiler_options(make_mesh((1,), ("card",), [device]))
    options = get_compile_options(
        num_replicas=1,
        num_partitions=1,
        device_assignment=np.array([[device.id]]),
        env_options_overrides=overrides | WITHOUT_CUDNN | {"xla_dump_to": str(folder)},
        backend=device.client,
    )
    with make_ir_context():
        module = ir.Module.parse((folder / _PROGRAM).read_text())
        device.client.compile(module, DeviceList((device,)), options)


if __name__ == "__main__":
    _compile(Path(sys.argv[1]))
