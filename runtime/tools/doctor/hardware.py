"""Finds the devices, and tests and times a matrix product and the collectives.

The times become a `hardware` block, from which `explain` and `plan` estimate a run. All
processes call each of the checks together.
"""

import math
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh, PartitionSpec

from diamond.compiler.backend.compat.processes import count_tpu_chips, has_gpu
from diamond.compiler.cost.machine import (
    BARE_PRODUCT_EFFICIENCY,
    MEMORY_EFFICIENCY,
    PRODUCT_EFFICIENCY,
    Machine,
)
from diamond.compiler.plan import MeshAxis, Message
from diamond.compiler.plan.transports import Transport, estimate_message_seconds
from diamond.dsl.diagnostics.wording import format_bytes, format_seconds, format_si
from diamond.dsl.vocabulary.hardware import ACCELERATORS, MEASURED
from diamond.runtime import devices, gpus
from diamond.runtime.assembly.estimates.probes import measure_accelerator
from diamond.runtime.base.processes import Peers, placement
from diamond.runtime.base.system.libraries import describe_cuda_conflict
from diamond.runtime.base.targets import describe_mismatch
from diamond.runtime.tools.doctor.report import Result

# The operand of a collective grows until an all-reduce takes `_LONG_SECONDS` more than
# twice its latency. So a fast or distant link is filled, and a slow one does not hold
# up the command.
_OPERAND_BYTES = tuple(2**power for power in range(15, 28, 2))
_LONG_SECONDS = 0.02
# The latency is timed on a chain of all-reduces, as one would mostly time its launch.
_CHAIN_LENGTH = 16
# Their operand has this many values for each device. gloo sends an operand in two
# segments for each device, and would skip the round trips of those that are empty.
_CHAIN_WIDTH = 2
# So many halvings find a bandwidth to far more than the four digits that are kept.
_NUM_BISECTIONS = 40


def start_devices(num_devices: int | None, peers: Peers) -> list[jax.Device]:
    """Starts JAX's backend, and returns so many devices by rank, or else all."""
    count = peers.num_processes
    if count > 1:
        placement.share_gpus(peers, num_devices and num_devices // count)
    if num_devices is None:
        devices.request_virtual_devices(4 if count == 1 else 2)
        # The precision is bf16 because that leaves JAX's flags as they are.
        devices.prepare_devices(count, precision="bf16", num_processes=count)
        num_devices = count * min(peers.all_gather(jax.local_device_count()))
    found = devices.prepare_devices(num_devices, precision="bf16", num_processes=count)
    return placement.sort_by_rank(found, peers)


def describe_devices(found: Sequence[jax.Device], peers: Peers) -> Result:
    """Returns the kinds and the memory of the devices, and their `device` setting.

    The verdict is `wrong` if JAX computes on the CPU of a machine with accelerators,
    since the other checks then say nothing about those. It is also `wrong` if two
    versions of CUDA are installed.
    """
    kinds = Counter(device.device_kind for device in found)
    own = jax.local_devices()[0]
    memory = min(peers.all_gather((own.memory_stats() or {}).get("bytes_limit", 0)))
    # The A100 with 40 GB has the same name as the one that `a100` stands for.
    names = (
        name
        for name in ACCELERATORS
        if not describe_mismatch(name, found)
        and memory > 0.9 * gpus.count_usable_bytes(name)
    )
    detail = ", ".join(f"{count} x {kind}" for kind, count in kinds.items())
    detail += f" in {peers.num_processes} processes" * (peers.num_processes > 1)
    detail += f", {format_bytes(memory)} usable each" if memory else ", virtual"
    verdict = "passed"
    if own.platform != "cpu":  # This names the version of CUDA or of the TPU's runtime.
        detail += f" ({' '.join(own.client.platform_version.split())})"
    elif has_gpu() or count_tpu_chips():
        verdict = "wrong"
        detail += "; the accelerators are unused: check JAX_PLATFORMS, and that "
        detail += "the extra `cuda` or `tpu` is installed"
    if conflict := describe_cuda_conflict():
        verdict = "wrong"
        detail += f"; {conflict}"
    figures = {"count": len(found), "bytes": memory, "device": next(names, MEASURED)}
    return Result(verdict, detail, figures)


def check_product(found: Sequence[jax.Device], peers: Peers) -> Result:
    """Tests a large matrix product on each device, and times it on one per process."""
    own = [device for device in found if device in jax.local_devices()]
    device = own[0]
    precision, size = ("fp32", 512) if device.platform == "cpu" else ("bf16", 8192)
    machine = measure_accelerator(device, precision, size, seconds=1.0)
    # The slowest device sets the pace of a mesh.
    flops = min(peers.all_gather(machine.product_flops))
    if wrong := _find_wrong_products(own, precision, size):
        names = ", ".join(f"device {each.id}" for each in wrong)
        return Result("wrong", f"the product has wrong values on {names}")
    if device.platform == "gpu":  # Report the bare product, as a data sheet would.
        flops *= BARE_PRODUCT_EFFICIENCY / PRODUCT_EFFICIENCY
    detail = f"{format_si(flops, 'FLOP/s')} in {precision}"
    figures: dict[str, Any] = {"flops": flops}
    if device.platform == "gpu":
        figures["device"] = format_gpu(machine)
    return Result("passed", detail, figures)


def format_gpu(machine: Machine) -> str:
    """Returns the `device` from which the estimates derive these measured figures.

    Unlike `measured`, it means the same on every machine, and may stand in a list.
    """
    gib = machine.memory / gpus.read_gpu_share() / 2**30
    tflops = machine.product_flops / PRODUCT_EFFICIENCY / 1e12
    bandwidth = machine.bandwidth / MEMORY_EFFICIENCY / 1e9
    return (
        f"gpu(memory = {gib:.1f} GiB, tflops = {tflops:.1f}, "
        f"bandwidth = {bandwidth:.0f} GB/s)"
    )


def _find_wrong_products(
    own: Sequence[jax.Device], precision: str, size: int
) -> list[jax.Device]:
    """Returns the devices whose product of two square matrices is not exactly right."""
    random = np.random.default_rng(0)
    # The factors are signs, and most of `y` is zero. The sums are therefore integers
    # far below 256, which even bf16 holds exactly, in whichever order they are taken.
    x = random.choice(np.array([-1, 1], np.float32), (size, size))
    y = random.choice(np.array([-1, 1, *[0] * 30], np.float32), (size, size))
    # The whole product would take the host too long. A wrong value also shows in the
    # product's own product with a vector, which is cheap (Freivalds's algorithm).
    vector = random.integers(1, 16, size).astype(np.float32)
    expected = x @ (y @ vector)
    dtype = jnp.bfloat16 if precision == "bf16" else jnp.float32
    factors = x.astype(dtype), y.astype(dtype)

    def is_right(device: jax.Device) -> bool:
        product = jnp.matmul(*jax.device_put(factors, device))
        return np.array_equal(np.asarray(product, np.float32) @ vector, expected)

    return [device for device in own if not is_right(device)]


def check_collectives(mesh: Mesh, axis: str, peers: Peers) -> Result:
    """Tests and times every kind of collective over an axis, and fits a link to it."""
    size = mesh.shape[axis]
    if size == 1:
        return Result("skipped", "the axis has one device")
    placement.connect_devices([mesh], peers)
    ring = [(rank, (rank + 1) % size) for rank in range(size)]
    # An operand has a row for each device of the axis.
    collectives: dict[Any, Callable[[jax.Array], jax.Array]] = {
        "all-reduce": lambda x: lax.psum(x, axis),
        "reduce-scatter": lambda x: lax.psum_scatter(x, axis, tiled=True),
        "all-gather": lambda x: lax.all_gather(x[0], axis),
        "all-to-all": lambda x: lax.all_to_all(x, axis, 0, 0, tiled=True),
        "collective-permute": lambda x: lax.ppermute(x, axis, ring),
    }

    def on_each_device(function: Callable[..., Any]) -> Callable[..., Any]:
        spec = PartitionSpec(mesh.axis_names)
        return jax.jit(
            jax.shard_map(
                function, mesh=mesh, in_specs=spec, out_specs=spec, check_vma=False
            )
        )

    def measure(function: Callable[..., Any], width: int) -> float:
        """Returns the best of three times, in the slowest process."""
        program, times = on_each_device(function), []
        operand = on_each_device(lambda: jnp.ones((size, width), jnp.float32))()
        for _ in range(4):  # The first call compiles and connects.
            start = time.perf_counter()
            program(operand).block_until_ready()
            times.append(time.perf_counter() - start)
        return float(max(peers.all_gather(min(times[1:]))))

    def compare() -> dict[str, jax.Array]:
        """Says for each kind whether a device gets exactly the right result."""
        # Sums of small integers are exact in fp32, in whichever order they are taken.
        base = (jnp.arange(size * width) % 1021).reshape(size, width).astype("float32")
        rank, ranks = lax.axis_index(axis), jnp.arange(size)[:, None]
        total = size * base + size * (size - 1) // 2
        before = (rank - 1) % size
        right = total, total[rank], base[0] + ranks, base[rank] + ranks, base + before
        return {
            kind: (collective(base + rank) == expected).all()[None]
            for (kind, collective), expected in zip(
                collectives.items(), right, strict=True
            )
        }

    def chain(x: jax.Array) -> jax.Array:
        for _ in range(_CHAIN_LENGTH):
            x = jnp.sin(lax.psum(x, axis))  # The sine keeps XLA from merging the sums.
        return x

    short_seconds = measure(chain, _CHAIN_WIDTH) / _CHAIN_LENGTH
    long_enough = _LONG_SECONDS + 2 * short_seconds
    for num_bytes in _OPERAND_BYTES:
        width = math.ceil(num_bytes / 4 / size)
        if measure(collectives["all-reduce"], width) > long_enough:
            break
    wrong = [
        kind
        for kind, is_right in on_each_device(compare)().items()
        if not all(shard.data for shard in is_right.addressable_shards)
    ]
    seconds = {kind: measure(f, width) for kind, f in collectives.items()}
    # A process returns only now, since the others have needed it for the timing.
    if wrong:
        return Result("wrong", f"a device got wrong values from {', '.join(wrong)}")
    transport: Transport = "gloo" if jax.default_backend() == "cpu" else "native"
    link = fit_link(size, size * width, seconds["all-reduce"], short_seconds, transport)
    times = ", ".join(f"{kind} {format_seconds(x)}" for kind, x in seconds.items())
    figures = {"bytes": 4 * size * width, "seconds": seconds, **link}
    return Result("passed", f"{format_bytes(num_bytes)}: {times}", figures)


def fit_link(
    size: int, elements: int, seconds: float, short_seconds: float, transport: Transport
) -> dict[str, float]:
    """Returns the link for which the cost model gives the times of two all-reduces.

    Args:
        size: Number of devices on the axis.
        elements: Number of fp32 values in the long all-reduce.
        seconds: Time of the long all-reduce.
        short_seconds: Time of an all-reduce of almost nothing.
        transport: The library that has carried them.

    Example:
        >>> fit_link(4, 100, seconds=4.0, short_seconds=3.0, transport="native")
        {'bits_per_second': 4800.0, 'latency_seconds': 0.5}
    """

    def estimate(elements: int, bandwidth: float, latency: float) -> float:
        axis = MeshAxis("axis", size, bandwidth=bandwidth, latency=latency)
        message = Message("all-reduce", "f32", elements)
        return estimate_message_seconds(message, axis, transport)

    latency = short_seconds / estimate(0, bandwidth=1.0, latency=1.0)
    low, high = 1.0, 1e15
    # Other load on the machine can lengthen the short time so much that the latency
    # alone would explain the long one, which would leave no limit on the bandwidth.
    seconds = max(seconds, 1.1 * estimate(elements, high, latency))
    # gloo sends a part of its bytes while it waits out the latency, so the two times
    # cannot simply be subtracted. The bandwidth is found by bisection instead.
    for _ in range(_NUM_BISECTIONS):
        middle = math.sqrt(low * high)
        is_too_slow = estimate(elements, middle, latency) > seconds
        low, high = (middle, high) if is_too_slow else (low, middle)
    return {"bits_per_second": float(f"{low:.4g}"), "latency_seconds": latency}


def format_hardware(mesh: Mesh, device: str, axes: Mapping[str, Result]) -> str:
    """Returns the mesh and its `hardware` block, given the check of each axis."""
    sizes = "; ".join(f"{name} = {size}" for name, size in mesh.shape.items())
    links = [
        f"  link {name} = {format_si(x.figures['bits_per_second'], 'bit/s')}, "
        f"{format_seconds(x.figures['latency_seconds'])}"
        for name, x in axes.items()
        if x.verdict == "passed"
    ]
    lines = [f"mesh {{ {sizes} }}", "", "hardware {", *links, f"  device = {device}"]
    return "\n".join([*lines, "}"])
