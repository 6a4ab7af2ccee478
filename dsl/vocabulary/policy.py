"""The policy of a site: what may leave it when it trains with others."""

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import Term, arg
from diamond.dsl.vocabulary.compression import Compression


@record
class Policy(Term):
    """What a site allows to leave it; a scheme that sends more is refused."""

    every: int = arg(
        "least number of steps between two exchanges with other sites",
        default=1,
        unit="steps",
        minimum=1,
    )
    examples: int = arg(
        "least number of examples that a site trains on between two exchanges",
        default=1,
        minimum=1,
    )
    compression: tuple[Compression, ...] = arg(
        "codecs in which values may leave, with any arguments; without it, all",
        default=(),
        family="compression",
    )
    bytes: float | None = arg(
        "most bytes that may leave in a whole run",
        default=None,
        unit="bytes",
        minimum=0.0,
    )
    daily: float | None = arg(
        "most bytes that may leave in 24 hours, over all runs with this policy",
        default=None,
        unit="bytes",
        minimum=0.0,
    )
