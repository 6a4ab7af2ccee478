"""The speeds of a device, and those of the accelerators that a scheme can name."""

from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from diamond.compiler.plan import MeshAxis, Plan, Work
from diamond.compiler.plan.transports import Transport
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.hardware import PRODUCT_TYPES, Device, find_accelerator
from diamond.dsl.vocabulary.queries.site_hardware import list_devices

Engine = Literal["mesh", "actors"]


class EngineTraits(NamedTuple):
    """What the time of a run depends on, of the way in which an engine runs it.

    Attributes:
        has_coordinator: Whether a coordinator carries the outermost axis's messages.
        needs_twins: Whether only twin devices can exchange beside the steps.
        fails_whole: Whether the failure of one host stops all, and rolls them back.
    """

    has_coordinator: bool
    needs_twins: bool
    fails_whole: bool


ENGINES = {
    "mesh": EngineTraits(has_coordinator=False, needs_twins=True, fails_whole=True),
    "actors": EngineTraits(has_coordinator=True, needs_twins=False, fails_whole=False),
}

# A link of so many bits a second is taken to join the devices of one host.
BUS_BANDWIDTH = 100e9
# The shares of a data sheet's peaks that are assumed. Neither has been measured.
PRODUCT_EFFICIENCY, MEMORY_EFFICIENCY = 0.65, 0.8
# Those that one large product and one large sum reach on an H200.
BARE_PRODUCT_EFFICIENCY, BARE_MEMORY_EFFICIENCY = 0.8, 0.88
# An accelerator is assumed to pass over the values ten times for `int8` with feedback.
CODING_BYTES = 40
# A TPU makes an exact fp32 product of six in bf16. That of fp64 is a guess.
_TPU_PASSES = {"bf16": 1, "fp32": 6, "fp64": 60}


@dataclass(frozen=True, slots=True)
class Machine:
    """The speeds that one device sustains, at one precision.

    Attributes:
        name: The `device` of a scheme.
        memory: Bytes that a program can use. A CPU's devices share them.
        product_flops: FLOP/s in matrix products.
        bandwidth: Bytes a second to and from memory.
        coding_rate: Values a second that pass through an exchange in `int8`.
        step_seconds: Time that the host needs to start a step.
        platform: `"cpu"`, `"gpu"` or `"tpu"`.
        core_share: The share of a CPU's cores that one device keeps busy.
        num_hosts: Hosts that run on these same cores, as namespaces or containers do.
        compute_factor: The measured time of one scheme's step, over the time that
            these speeds predict for it. It is 1 unless that step was timed.
        eight_bit_factor: The speed of products in the format of `train.products`, over
            `product_flops`.
    """

    name: str
    memory: int
    product_flops: float
    bandwidth: float
    coding_rate: float
    step_seconds: float = 0.0
    platform: str = "cpu"
    core_share: float = 1.0
    num_hosts: int = 1
    compute_factor: float = 1.0
    eight_bit_factor: float = 1.0

    @property
    def transport(self) -> Transport:
        """The library that carries the collectives between hosts."""
        return "gloo" if self.platform == "cpu" else "native"

    def time_products(self, work: Work) -> float:
        """Returns the seconds that the arithmetic of some work's products takes."""
        saved = work.eight_bit_flops * (1 - 1 / self.eight_bit_factor)
        return (work.product_flops - saved) / self.product_flops


def is_bus(axis: MeshAxis) -> bool:
    """Returns whether an axis declares a link so fast that it lies within a host."""
    return (axis.bandwidth or 0) >= BUS_BANDWIDTH


def crosses_hosts(axis: MeshAxis) -> bool:
    """Returns whether an axis declares a link that is a network, and no host's bus."""
    return bool(axis.bandwidth) and not is_bus(axis)


def uses_gloo(plan: Plan, machine: Machine, engine: Engine) -> bool:
    """Returns whether a step's collectives run between the CPUs of several processes.

    gloo then carries all of them, even those between the devices of one process. A mesh
    within one process passes its values in memory instead.
    """
    axes = plan.axes[1:] if ENGINES[engine].has_coordinator else plan.axes
    is_spread = any(crosses_hosts(axis) and axis.size > 1 for axis in axes)
    return machine.transport == "gloo" and is_spread


def find_transport(scheme: Scheme) -> Transport:
    """Returns a scheme's library of collectives: gloo, unless it names a chip."""
    return "gloo" if scheme.accelerator is None else "native"


def look_up_machine(
    device: Device, precision: str, products: str | None = None
) -> Machine:
    """Returns a device's speeds, from its data sheet and assumed efficiencies.

    Example:
        >>> round(look_up_machine("h100", "bf16").product_flops / 1e12)
        643
    """
    accelerator = find_accelerator(device)
    is_tpu = accelerator.platform == "tpu"
    peak = 1e12 * accelerator.tflops[0 if is_tpu else PRODUCT_TYPES.index(precision)]
    peak /= _TPU_PASSES[precision] if is_tpu else 1
    eight_bit_factor = 1.0
    if products is not None:
        narrow_peak = accelerator.tflops[0] * accelerator.find_peak_factor(products)
        eight_bit_factor = 1e12 * narrow_peak / peak
    bandwidth = MEMORY_EFFICIENCY * accelerator.bandwidth
    return Machine(
        str(device),
        accelerator.memory,
        PRODUCT_EFFICIENCY * peak,
        bandwidth,
        coding_rate=bandwidth / CODING_BYTES,
        platform=accelerator.platform,
        eight_bit_factor=eight_bit_factor,
    )


def look_up_slowest(scheme: Scheme) -> Machine | None:
    """Returns the speeds that all of a scheme's accelerators reach, if it names any.

    The name and the memory are those of the smallest.
    """
    if not (devices := list_devices(scheme)):
        return None
    train = scheme.train
    products = None if train.products == "none" else train.products
    machines = [look_up_machine(x, train.precision, products) for x in devices]
    rates = "product_flops", "bandwidth", "coding_rate", "eight_bit_factor"
    least = {name: min(getattr(each, name) for each in machines) for name in rates}
    return replace(min(machines, key=lambda each: each.memory), **least)
