"""The settings of the `hardware` block: the devices, their price and failures.

    hardware { device = h100; interruptions = hosts(every = 6 h, absence = 5 min) }
    hardware { device = measured; price = 2.10 USD/h }
    hardware { device = [rtx4090, rtx3090, l4] }

They serve estimates: whether a run fits, how long it takes and what it costs. The
devices also decide where a new run cuts a pipeline whose stages have their own hosts.
In Python, times are in seconds.
"""

import re
from typing import Any, NamedTuple

from diamond.dsl.records import record
from diamond.dsl.vocabulary.base.arguments import Term, arg


class Chip(NamedTuple):
    """What XLA's compiler must know of an NVIDIA GPU.

    Attributes:
        major: The first number of its compute capability.
        minor: The second one.
        num_cores: Its streaming multiprocessors.
        gigahertz: Their boosted clock.
        cache_mib: The size of its L2 cache.
    """

    major: int
    minor: int
    num_cores: int
    gigahertz: float
    cache_mib: int


class Accelerator(NamedTuple):
    """A kind of device, with figures from its maker's data sheet.

    Attributes:
        kind: A part of the name that JAX reports for it.
        gib: The memory that the driver offers, which is less than the device has. A run
            takes only a share of that of a GPU.
        bandwidth: Bytes a second to and from that memory.
        host_bandwidth: Bytes a second in each direction between host and device. Four
            fifths of a GPU's lanes of PCIe are assumed. That of a TPU is a guess.
        tflops: The peaks of dense products in the `PRODUCT_TYPES`, as far as they are
            known. NVIDIA advertises twice as much "with sparsity", and for a GeForce
            twice as much again with sums in 16 bits, which training cannot use.
        chip: The details of a GPU, or None for a TPU.
    """

    kind: str
    gib: float
    bandwidth: float
    host_bandwidth: float
    tflops: tuple[float, ...]
    chip: Chip | None = None

    @property
    def memory(self) -> int:
        """The bytes that the driver offers."""
        return int(self.gib * 2**30)

    @property
    def platform(self) -> str:
        """`"gpu"` or `"tpu"`, as JAX calls it."""
        return "gpu" if self.chip else "tpu"

    def find_peak_factor(self, products: str) -> int:
        """Returns the peak of dense products in `int8` or `fp8`, over that in bf16.

        It is 1 where XLA widens the operands to 16 bits, and multiplies those.
        """
        if products == "int8":
            # A GeForce sums bf16 in fp32 at half its speed, but integers at the full.
            return 4 if self.kind.startswith("RTX") else 2
        has_fp8 = self.chip is not None and (self.chip.major, self.chip.minor) >= (8, 9)
        return 2 if products == "fp8" and has_fp8 else 1

    @property
    def device_kind(self) -> str:
        """The name that JAX reports for such a device if it is only described."""
        return f"NVIDIA {self.kind}" if self.chip else self.kind


def _make_geforce(
    kind: str, gib: float, bandwidth: float, host_bandwidth: float, chip: Chip
) -> Accelerator:
    """Returns a card of the RTX 30, 40 or 50 series, whose chip implies its peaks."""
    # Each of a core's 128 units multiplies and adds once in a cycle.
    fp32 = 2 * 128 * chip.num_cores * chip.gigahertz / 1000
    tflops = (round(2 * fp32), fp32, fp32, fp32 / 64)
    return Accelerator(kind, gib, bandwidth, host_bandwidth, tflops, chip)


# The 3060, 4060 Ti and 5060 Ti are also sold with 8 GB, and the 3080 with 12 GB.
_GEFORCE_CARDS = (
    _make_geforce("RTX 3060 Ti", 7.5, 448e9, 25e9, Chip(8, 6, 38, 1.665, 4)),
    _make_geforce("RTX 3070", 7.5, 448e9, 25e9, Chip(8, 6, 46, 1.725, 4)),
    _make_geforce("RTX 3070 Ti", 7.5, 608e9, 25e9, Chip(8, 6, 48, 1.77, 4)),
    _make_geforce("RTX 4060", 7.5, 272e9, 12.5e9, Chip(8, 9, 24, 2.46, 24)),
    _make_geforce("RTX 5060", 7.5, 448e9, 25e9, Chip(12, 0, 30, 2.497, 32)),
    _make_geforce("RTX 3080", 9.6, 760e9, 25e9, Chip(8, 6, 68, 1.71, 5)),
    _make_geforce("RTX 3060", 11.5, 360e9, 25e9, Chip(8, 6, 28, 1.777, 3)),
    _make_geforce("RTX 3080 Ti", 11.5, 912e9, 25e9, Chip(8, 6, 80, 1.665, 6)),
    _make_geforce("RTX 4070", 11.5, 504e9, 25e9, Chip(8, 9, 46, 2.475, 36)),
    _make_geforce("RTX 4070 SUPER", 11.5, 504e9, 25e9, Chip(8, 9, 56, 2.475, 48)),
    _make_geforce("RTX 4070 Ti", 11.5, 504e9, 25e9, Chip(8, 9, 60, 2.61, 48)),
    _make_geforce("RTX 5070", 11.5, 672e9, 50e9, Chip(12, 0, 48, 2.512, 48)),
    _make_geforce("RTX 4060 Ti", 15.4, 288e9, 12.5e9, Chip(8, 9, 34, 2.535, 32)),
    _make_geforce("RTX 4070 Ti SUPER", 15.4, 672e9, 25e9, Chip(8, 9, 66, 2.61, 48)),
    _make_geforce("RTX 4080", 15.4, 717e9, 25e9, Chip(8, 9, 76, 2.505, 64)),
    _make_geforce("RTX 4080 SUPER", 15.4, 736e9, 25e9, Chip(8, 9, 80, 2.55, 64)),
    _make_geforce("RTX 5060 Ti", 15.4, 448e9, 25e9, Chip(12, 0, 36, 2.572, 32)),
    _make_geforce("RTX 5070 Ti", 15.4, 896e9, 50e9, Chip(12, 0, 70, 2.452, 48)),
    _make_geforce("RTX 5080", 15.4, 960e9, 50e9, Chip(12, 0, 84, 2.617, 64)),
    _make_geforce("RTX 3090 Ti", 23.5, 1008e9, 25e9, Chip(8, 6, 84, 1.86, 6)),
)
PRODUCT_TYPES = ("bf16", "tf32", "fp32", "fp64")
_HOPPER = (989, 494.5, 67, 67), Chip(9, 0, 132, 1.98, 50)
# The GPUs for data centers are the SXM boards, where there is a choice.
ACCELERATORS = {
    "a100": Accelerator(
        "A100", 79, 2039e9, 25e9, (312, 156, 19.5, 19.5), Chip(8, 0, 108, 1.41, 40)
    ),
    "h100": Accelerator("H100", 79, 3350e9, 50e9, *_HOPPER),
    "v5e": Accelerator("TPU v5 lite", 15.75, 819e9, 12.5e9, (197,)),
    "v6e": Accelerator("TPU v6 lite", 31.25, 1640e9, 25e9, (918,)),
    "h200": Accelerator("H200", 139.5, 4800e9, 50e9, *_HOPPER),
    "b200": Accelerator(
        "B200", 178, 7700e9, 50e9, (2250, 1125, 75, 37), Chip(10, 0, 148, 1.965, 126)
    ),
    "l4": Accelerator(
        "L4", 22, 300e9, 25e9, (121, 60, 30.3, 0.47), Chip(8, 9, 58, 2.04, 48)
    ),
    "l40s": Accelerator(
        "L40S", 44.3, 864e9, 25e9, (362, 183, 91.6, 1.4), Chip(8, 9, 142, 2.52, 96)
    ),
    "rtx3090": Accelerator(
        "RTX 3090", 23.5, 936e9, 25e9, (71, 35.6, 35.6, 0.56), Chip(8, 6, 82, 1.695, 6)
    ),
    "rtx4090": Accelerator(
        "RTX 4090", 23.5, 1008e9, 25e9, (165, 83, 83, 1.3), Chip(8, 9, 128, 2.52, 72)
    ),
    "rtx5090": Accelerator(
        "RTX 5090", 31.3, 1792e9, 50e9, (210, 105, 105, 1.6), Chip(12, 0, 170, 2.41, 96)
    ),
    **{card.kind.lower().replace(" ", ""): card for card in _GEFORCE_CARDS},
}
# The share of a GPU's memory that Diamond's commands take. The last tenth is left to
# CUDA and NCCL, which allocate outside of JAX's pool.
GPU_SHARE = 0.9
# As a `device`: whatever the machine at hand has, with speeds that are measured on it.
MEASURED = "measured"
# The peaks by the whole name that JAX reports, for a run's share of the peak. A part of
# the name would not do, since boards differ, and a MIG slice is named after a GPU of
# which it has only a part. The last rows are boards that a scheme cannot name.
PEAK_TFLOPS = {
    **{f"(NVIDIA )?(GeForce )?{x.kind}": x.tflops for x in ACCELERATORS.values()},
    r"(NVIDIA )?A100[- ]((SXM4|PCIE)-\d+GB|\d+GB PCIe)": ACCELERATORS["a100"].tflops,
    "NVIDIA H100 80GB HBM3": ACCELERATORS["h100"].tflops,
    **{f"TPU {name}": ACCELERATORS[name].tflops for name in ("v5e", "v6e")},
    "NVIDIA H100 PCIe": (756, 378, 51, 51),
    "NVIDIA H[12]00 NVL": (835,),
    r"(NVIDIA )?GH200( \d+GB?)?( HBM3e)?": ACCELERATORS["h100"].tflops,
    "NVIDIA RTX A6000": (154.8, 77.4, 38.7),
    "NVIDIA A10G": (70, 35, 35),
    "Tesla T4": (8.1, 8.1, 8.1),  # Its tensor cores take neither bf16 nor tf32.
    "TPU v4": (275,),
    "TPU v5p?": (459,),
}


def find_peak_flops(device_kind: str, product_type: str) -> float | None:
    """Returns a device's peak FLOP/s in products of a type, or None if it is unknown.

    Example:
        >>> find_peak_flops("NVIDIA A100-SXM4-80GB", "bf16") / 1e12
        312.0
    """
    for pattern, tflops in PEAK_TFLOPS.items():
        peaks = dict(zip(PRODUCT_TYPES, tflops, strict=False))
        if re.fullmatch(pattern, device_kind) and product_type in peaks:
            return peaks[product_type] * 1e12
    return None


@record
class Gpu(Term):
    """Any other NVIDIA GPU, by three figures of its data sheet.

    In all else it is taken to resemble an RTX 4090, whose products in fp32 are half as
    fast. In Python, `memory` is in bytes, and `bandwidth` in bits a second.

    Example:
        >>> rtx3080 = Gpu(memory=9.6 * 2**30, tflops=60, bandwidth=8 * 760e9)
    """

    memory: float = arg("memory that the driver offers", unit="bytes", minimum=1000)
    tflops: float = arg(
        "dense TFLOP/s in bf16, with sums in fp32", minimum=0.001, maximum=1e6
    )
    bandwidth: float = arg("that of its memory", unit="bits_per_second", minimum=8)

    def __str__(self) -> str:
        return "gpu"


# A key of `ACCELERATORS`, or a GPU that has none.
Device = str | Gpu


def find_accelerator(device: Device) -> Accelerator:
    """Returns the figures of a device. The bare name `gpu` gives those of its model."""
    row = ACCELERATORS["rtx4090" if str(device) == "gpu" else str(device)]
    if isinstance(device, str):
        return row
    tflops = tuple(peak / row.tflops[0] * device.tflops for peak in row.tflops)
    gib = device.memory / 2**30
    return row._replace(gib=gib, bandwidth=device.bandwidth / 8, tflops=tflops)


def pick_device(setting: Device | tuple[Device, ...] | None) -> Device | None:
    """Returns the accelerator of a `device` setting that has the least memory."""
    named: list[Any] = [x for x in as_tuple(setting or ()) if x != MEASURED]
    return min(named, key=lambda each: find_accelerator(each).gib, default=None)


def as_tuple[T](value: T | tuple[T, ...]) -> tuple[T, ...]:
    """Returns the values of a setting that takes one for all sites, or a list."""
    return value if isinstance(value, tuple) else (value,)


@record
class Hosts(Term):
    """Each host along the outermost mesh axis fails at random, without notice.

    Example:
        >>> spot_instances = Hosts(every=6 * 3600, absence=5 * 60)
    """

    every: float = arg(
        "mean time between failures of a host", unit="seconds", minimum=1.0
    )
    absence: float = arg(
        "time until the host or its replacement has restarted and compiled",
        unit="seconds",
        minimum=0.0,
    )


@record
class Price(Term):
    """What one device costs an hour, written `2.10 USD/h` in a file.

    Example:
        >>> Price(2.1, "USD")
        Price(amount=2.1, currency='USD')
    """

    amount: float = arg("money for one device and one hour", exclusive_minimum=0.0)
    currency: str = arg("code of the currency, in three capital letters")

    def __post_init__(self) -> None:
        Term.__post_init__(self)
        if find_currency(f"{self.currency}/h") is None:
            raise ValueError(
                "`currency` of `Price` must be three capital letters, such as `USD`, "
                f"not `{self.currency}`"
            )


def find_currency(unit: str | None) -> str | None:
    """Returns the currency of a price's unit, or None for any other unit.

    Example:
        >>> find_currency("CHF/h"), find_currency("GB/s")
        ('CHF', None)
    """
    return unit[:3] if unit and re.fullmatch("[A-Z]{3}/h", unit) else None


@record
class Hardware(Term):
    """The settings of the `hardware` block, apart from its `link` statements."""

    interruptions: Hosts | None = arg(
        "failure model for the cost estimates of `explain`; does not affect training",
        default=None,
        family="interruptions",
    )
    device: Device | tuple[Device, ...] | None = arg(
        "the kind of device for which `explain --certify` and `compile` compile and "
        "times are estimated; `measured` is the machine at hand. A run uses the "
        "devices that it finds. A list has one for each site",
        family="device",
        default=None,
        choices=(*ACCELERATORS, MEASURED),
    )
    price: Price | None = arg("what one device costs", default=None, unit="price")
    spot: Price | None = arg(
        "what one device costs on a host that suffers `interruptions`",
        default=None,
        unit="price",
    )
    trusted_network: bool | None = arg(
        "nobody else can read or reach the network between the processes, whose "
        "traffic is not encrypted; several hosts need this for `features`, "
        "`partition = files`, `privacy` or a policy",
        default=None,
    )
