"""Devices that this machine does not have, for which a program can only be compiled.

XLA's compilers for GPUs and TPUs run without their hardware, given a description of it.
They give the optimized program with its collectives and its memory. Nothing is run.
"""

import contextlib
import importlib.util
import math
import os
import re
from collections.abc import Iterable, Iterator
from dataclasses import replace

import jax
from jax.experimental import topologies

from diamond.compiler.cost.machine import Machine
from diamond.compiler.cost.memory import fits_barely
from diamond.compiler.plan.plan import list_step_variants
from diamond.compiler.program.build import build_program
from diamond.compiler.program.estimation.folded import scale_memory
from diamond.compiler.program.footprints import HeldOut
from diamond.compiler.program.peak_memory import Peaks, compile_peaks
from diamond.compiler.program.program import Program
from diamond.compiler.step.context import make_context
from diamond.compiler.step.task import BatchShapes, Task
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.hardware import Device, find_accelerator
from diamond.runtime.base.system.extras import format_extra_command
from diamond.runtime.failures import (
    OUT_OF_MEMORY_ADVICE,
    SetupError,
    describe_savings,
    format_reason,
    is_out_of_memory,
    wrap_value_errors,
)
from diamond.runtime.gpus import (
    GPU_SHARE_ENV,
    count_usable_bytes,
    read_gpu_share,
)

GPUS_PER_HOST = 8
MAX_SLICE = 256  # chips in a pod of v5e or v6e
BARELY = ", but only barely"  # This ends a verdict if `fits_barely`.
# The TPU compiler's complaint if a group's size does not divide that of the slice.
_PARTIAL_SLICE = "total_device_count % num_participants_per_group"
# A core's shared memory in KiB, its threads and its units for fp32, by the compute
# capability. All capabilities of the smaller cards (8.6, 8.9 and 12.0) are alike.
_CORES = {(8, 0): (164, 2048, 64), (9, 0): (228, 2048, 128), (10, 0): (228, 2048, 128)}
_SMALL_CORE = 100, 1536, 128
_CUDA_FIELDS = {
    "threads_per_warp": 32,
    "threads_per_block_limit": 1024,
    "shared_memory_per_block": 48 * 2**10,
    "registers_per_block_limit": 2**16,
    "registers_per_core_limit": 2**16,
    "block_dim_limit_x": 2**31 - 1,
    "block_dim_limit_y": 2**16 - 1,
    "block_dim_limit_z": 2**16 - 1,
    # Unless it knows of at least this version of CUDA, XLA gives cuBLAS no fp8.
    "runtime_version": '"12.0.0"',
}
# For each platform, the extra that has its compiler, and modules that it may bring.
_COMPILERS = {
    "gpu": ("cuda-compiler", ("jax_cuda12_plugin", "jax_cuda13_plugin")),
    "tpu": ("tpu", ("libtpu",)),
}


def describe_devices(
    name: Device, num_devices: int, mesh_size: int | None = None
) -> list[jax.Device]:
    """Returns devices to compile for, which hold no arrays and run nothing.

    Args:
        name: An accelerator.
        num_devices: The number of devices to return.
        mesh_size: The size of the scheme's mesh if it has more, for an error's advice.

    Raises:
        SetupError: If the device's compiler is not installed, or does not start.
    """
    platform = find_accelerator(name).platform
    extra, modules = _COMPILERS[platform]
    pinned = "jax-cuda13-plugin" if platform == "gpu" else "jax"
    install = f"`{format_extra_command(extra, f'{pinned}=={jax.__version__}')}`"
    if not any(map(importlib.util.find_spec, modules)):
        raise SetupError(
            f"compiling for `{name}` needs XLA's {platform.upper()} compiler: install "
            f"it with {install}, or compile for the CPU with --devices "
            f"{mesh_size or num_devices}"
        )
    jax.devices()  # This loads the plugins.
    describe = _describe_gpus if platform == "gpu" else _describe_tpus
    try:
        return describe(name, num_devices)[:num_devices]
    # JAX raises the second if no loaded plugin can describe such devices.
    except (RuntimeError, NotImplementedError) as error:
        raise SetupError(
            f"XLA's compiler for `{name}` does not start: {format_reason(error)}; "
            f"install the one that fits JAX with {install}"
        ) from error


def _describe_gpus(name: Device, num_devices: int) -> list[jax.Device]:
    device = find_accelerator(name)
    assert device.chip is not None
    major, minor, num_cores, gigahertz, cache_mib = device.chip
    shared_kib, num_threads, num_units = _CORES.get((major, minor), _SMALL_CORE)
    fields = _CUDA_FIELDS | {
        "cuda_compute_capability": f"{{ major: {major} minor: {minor} }}",
        "device_memory_size": device.memory,
        "memory_bandwidth": int(device.bandwidth),
        "core_count": num_cores,
        "fpus_per_core": num_units,
        "threads_per_core_limit": num_threads,
        "clock_rate_ghz": gigahertz,
        "l2_cache_size": cache_mib * 2**20,
        "shared_memory_per_core": shared_kib * 2**10,
        "shared_memory_per_block_optin": (shared_kib - 1) * 2**10,
    }
    info = " ".join(f"{key}: {value}" for key, value in fields.items())
    per_host = min(num_devices, GPUS_PER_HOST)
    topology = topologies.get_topology_desc(
        str(name),
        "cuda",
        target_config=f'gpu_device_info {{ {info} }} platform_name: "CUDA" '
        f'device_description_str: "{device.device_kind}"',
        topology=f"1x{math.ceil(num_devices / per_host)}x{per_host}",
    )
    return list(topology.devices)


def _describe_tpus(name: Device, num_devices: int) -> list[jax.Device]:
    # Without these, libtpu would ask a cloud's metadata server about this machine.
    os.environ.setdefault("TPU_SKIP_MDS_QUERY", "1")
    os.environ.setdefault("TPU_WORKER_HOSTNAMES", "localhost")
    os.environ.setdefault("TPU_WORKER_ID", "0")
    os.environ.setdefault("TPU_ACCELERATOR_TYPE", "v5litepod-8")
    # Compiling takes no chip, so it need not wait for libtpu's lock on them.
    os.environ.setdefault("ALLOW_MULTIPLE_LIBTPU_LOAD", "1")
    # Slices have 4, 8, 16, ... chips, in a square or twice as long as wide.
    exponent = math.ceil(math.log2(min(max(num_devices, 4), MAX_SLICE)))
    shape = f"{2 ** (exponent // 2)}x{2 ** (exponent - exponent // 2)}"
    num_slices = math.ceil(num_devices / MAX_SLICE)
    options = {"num_slices": num_slices} if num_slices > 1 else {}
    return list(
        topologies.get_topology_desc(f"{name}:{shape}", "tpu", **options).devices
    )


def compile_for_target(
    scheme: Scheme, task: Task, shapes: BatchShapes, num_devices: int | None = None
) -> Program:
    """Builds the program for the scheme's `device`. Its steps cannot be run.

    By default there are as many devices as the mesh has.
    """
    assert scheme.accelerator is not None
    size = math.prod(axis.size for axis in scheme.mesh)
    devices = describe_devices(scheme.accelerator, num_devices or size, size)
    with wrap_value_errors():
        return build_program(scheme, task, shapes, devices)


def count_compiled_bytes(program: Program) -> int:
    """Returns the most memory that any step needs on a device, by its compiler.

    Raises:
        SetupError: If the compiler refuses a step for its size, as that for TPUs does.
    """
    with _explain_refusal(program):
        variants = list_step_variants(program.plan)
        return max(map(program.executables.count_compiled_bytes, variants))


def count_compiled_peaks(program: Program, held_out: HeldOut) -> Peaks:
    """Like `count_compiled_bytes`, for each program that a run executes."""
    executables, step = program.executables, count_compiled_bytes(program)
    context = make_context(
        program.plan, program.task, program.mesh, executables.folding
    )
    context = context._replace(plan=scale_memory(context))
    with _explain_refusal(program):
        return compile_peaks(context, executables.batch_shapes, held_out, step)


@contextlib.contextmanager
def _explain_refusal(program: Program) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        name, size = program.scheme.accelerator, program.mesh.size
        if is_out_of_memory(error):
            raise SetupError(
                f"does not fit on {name}: {format_reason(error)}; "
                f"{OUT_OF_MEMORY_ADVICE}"
            ) from error
        if _PARTIAL_SLICE in str(error):
            raise SetupError(
                f"the compiler for `{name}` cannot form this mesh's groups on {size} "
                "chips of a larger slice: make the size of each axis a power of two"
            ) from error
        raise


def describe_fits(
    scheme: Scheme,
    machine: Machine,
    num_bytes: int,
    method: str,
    is_whole: bool = True,
    folded_onto: int | None = None,
    fixed_bytes: int = 0,
) -> str:
    """Like `describe_fit`, for the device of each site.

    `folded_onto` is the number of devices, if that is less than the mesh has.
    """
    details = num_bytes, method, is_whole, scheme, bool(folded_onto), fixed_bytes
    if scheme.accelerator is None and machine.platform == "cpu":
        # Each member of the outermost axis is a host, whose devices share its memory.
        num_sharing = math.prod(axis.size for axis in scheme.mesh[1:])
        if folded_onto:
            num_sharing = folded_onto // math.gcd(folded_onto, scheme.mesh[0].size)
        machine = replace(machine, memory=machine.memory // num_sharing)
    if not isinstance(scheme.device, tuple):
        return describe_fit(scheme.accelerator or machine, *details)
    lines = []
    for device in dict.fromkeys(scheme.device):
        sites = [str(site) for site, x in enumerate(scheme.device) if x == device]
        fit = describe_fit(device, *details)
        lines += f"site{'s' * (len(sites) > 1)} {', '.join(sites)}: {fit}".splitlines()
    return "\n".join(dict.fromkeys(lines))  # The same advice is given only once.


def describe_fit(
    name: Device | Machine,
    num_bytes: int,
    method: str,
    is_whole: bool = True,
    scheme: Scheme | None = None,
    is_folded: bool = False,
    fixed_bytes: int = 0,
) -> str:
    """Says whether so many bytes fit on a device, and how they were determined.

    Unless the figure `is_whole`, it lacks the activations. If memory is short, the text
    names the settings that `scheme` could still have. They do not shard a mesh that
    `is_folded`, and they save activations only if the other `fixed_bytes` fit.

    Example:
        >>> describe_fit("v5e", 20 * 2**30, "estimated").splitlines()[0]
        'does not fit on v5e: 20 GiB of 15.8 GiB per device (estimated)'
    """
    if isinstance(name, Machine):
        device, usable, platform = None, name.memory, name.platform
        name = "this machine"
    else:
        device, usable = find_accelerator(name), count_usable_bytes(name)
        platform = device.platform
    is_compiled = method.startswith("compiled")
    is_close = fits_barely(num_bytes, usable, platform, is_compiled)
    verdict = "fits" if is_whole else "may fit"
    if num_bytes > usable:
        verdict = "does not fit"
    sizes = f"{format_bytes(num_bytes)} of {format_bytes(usable)}"
    lines = [f"{verdict} on {name}: {sizes} per device ({method}){BARELY * is_close}"]
    if not is_whole:
        lines.append("  that is without the activations, which only `--certify` counts")
    if is_close:
        lines.append(f"  {describe_risk(platform, is_compiled)}")
    if is_close or num_bytes > usable:
        state_fits = fixed_bytes <= usable
        savings = describe_savings(
            scheme or Scheme("plain"),
            is_stage=False,
            is_folded=is_folded,
            state_fits=state_fits,
        )
        smaller = OUT_OF_MEMORY_ADVICE if state_fits else "use a smaller model"
        lines += [f"  {savings}"] * bool(savings)
        lines.append(f"  {'or else ' * bool(savings)}{smaller}")
    if device and device.platform == "gpu" and usable < num_bytes <= device.memory:
        share = read_gpu_share()
        lines.append(f"  a run takes {share:.0%} of the GPU: see {GPU_SHARE_ENV}")
    return "\n".join(lines)


def describe_risk(platform: str, is_compiled: bool) -> str:
    """Says why a run that fits only barely may fail."""
    reasons = [] if is_compiled else ["the estimate can be low"]
    if platform == "gpu":
        reasons.append("cuDNN takes up to 2 GiB more")
    return f"memory may run out, since {' and '.join(reasons)}"


def describe_mismatch(name: Device, devices: Iterable[jax.Device]) -> str | None:
    """Returns a note if a run's devices are not those that its scheme names."""
    kinds = sorted({device.device_kind for device in devices})
    # Whole words, as an A1000 is no A100. A `TPU v5 lite` may also be called `TPU v5e`.
    named = find_accelerator(name).kind if isinstance(name, str) else "NVIDIA"
    # A suffix makes another card of a GeForce, often with another size of memory.
    pattern = rf"\b({named}|{name})\b(?! (Ti|SUPER|Laptop)\b)"
    if all(re.search(pattern, kind) for kind in kinds):
        return None
    return f"the scheme names `device = {name}`, but this run uses {', '.join(kinds)}"
