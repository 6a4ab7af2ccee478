"""What `hardware` says beside its links: how often hosts are lost."""

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import Term, arg


@record
class Hosts(Term):
    """Each member of the outermost axis is lost at random times, without notice."""

    every: float = arg(
        "mean time that one host trains before it is lost", unit="seconds", minimum=1.0
    )
    absence: float = arg(
        "time until it, or another in its place, has started and compiled",
        unit="seconds",
        minimum=0.0,
    )


@record
class Hardware(Term):
    """The settings of the block `hardware`."""

    interruptions: Hosts | None = arg(
        "how often hosts are lost; `explain` says what that costs, and training does "
        "not depend on it",
        default=None,
        family="interruptions",
    )
