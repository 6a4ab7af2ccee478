"""The settings of the `hardware` block: the kind of device, and how hosts fail.

    hardware { device = h100; interruptions = hosts(every = 6 h, absence = 5 min) }

`diamondc explain` uses them to say whether a run fits, and to estimate the training
time lost to failures. Neither changes the training. In Python, times are in seconds.
"""

from typing import NamedTuple

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import Term, arg


class Accelerator(NamedTuple):
    """A kind of device, with figures from its maker's data sheet.

    Attributes:
        platform: `"gpu"` or `"tpu"`, as JAX calls it.
        kind: A part of the name that JAX reports for it.
        memory: Bytes that a program can use, which is less than the device has.
    """

    platform: str
    kind: str
    memory: int


ACCELERATORS = {
    "a100": Accelerator("gpu", "A100", 79 * 2**30),
    "h100": Accelerator("gpu", "H100", 79 * 2**30),
    "v5e": Accelerator("tpu", "TPU v5 lite", int(15.75 * 2**30)),
    "v6e": Accelerator("tpu", "TPU v6 lite", int(31.25 * 2**30)),
}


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
class Hardware(Term):
    """The settings of the `hardware` block, apart from its `link` statements."""

    interruptions: Hosts | None = arg(
        "failure model for the cost estimates of `explain`; does not affect training",
        default=None,
        family="interruptions",
    )
    device: str | None = arg(
        "the kind of device for which `explain --certify` and `compile` compile; a run "
        "uses the devices that it finds",
        default=None,
        choices=tuple(ACCELERATORS),
    )
