"""The failure model in the `hardware` block, e.g. for preemptible machines.

    hardware { interruptions = hosts(every = 6 h, absence = 5 min) }

`diamondc explain` uses it to estimate the training time lost to failures. It does not
inject failures. In Python, times are given in seconds.
"""

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import Term, arg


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
