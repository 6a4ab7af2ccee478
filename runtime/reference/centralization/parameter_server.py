"""`parameter_server(shards, backup)`: shards of a server average the pushed gradients.

    mean = sum_i C(v_i + e_i) (1/N)

Pushed values are encoded once, each leaf with its own random numbers. The server
averages them in the order of the members and returns the parameters uncompressed. The
number of shards and their owners do not affect the values.

With `backup = b` the b slowest members of each step are ignored: with random bits r_i
from the axis, the count of exchanges and the member,

    v_i <- 0                    for the b members with the largest r_i
    v_i <- v_i (N (1/(N - b)))  for the others

and ties go against the member with the higher index.

Limits: with b = 0, and `none` or gathered values, it is `allreduce`.

Chen, Pan, Monga, Bengio and Jozefowicz, "Revisiting distributed synchronous SGD",
arXiv 1604.00981, 2016.
"""

from typing import Any

from diamond.dsl.vocabulary import NoCompression, ParameterServer, Term
from diamond.runtime.reference import compression, noise
from diamond.runtime.reference.noise import Stream
from diamond.runtime.reference.vectors import (
    ExchangeContext,
    Leaves,
    average,
    average_decoded,
)


def mean(
    term: ParameterServer,
    codec: Term,
    values: list[Leaves],
    states: list[Any],
    context: ExchangeContext,
) -> tuple[Leaves, list[Any]]:
    """Returns the mean on the server, and the codec's new state."""
    late = sample_stragglers(term.backup, len(values), context)
    weight = len(values) * (1 / (len(values) - term.backup))
    if late:
        values = [
            [leaf * (0 if i in late else weight) for leaf in leaves]
            for i, leaves in enumerate(values)
        ]
    decoded, states = compression.push(codec, values, states, context, by_leaf=True)
    mean_of = average if isinstance(codec, NoCompression) else average_decoded
    return [mean_of(column) for column in zip(*decoded, strict=True)], states


def sample_stragglers(backup: int, num: int, context: ExchangeContext) -> set[int]:
    """Returns the members that are ignored.

    Example:
        >>> len(sample_stragglers(2, 5, ExchangeContext("host", (), 0)))
        2
    """
    seed = context.derive_seed(Stream.LATENESS)
    lots = [int(noise.bits(seed, context.count, i, 1)[0]) for i in range(num)]
    slowest = sorted(range(num), key=lambda i: (lots[i], i), reverse=True)
    return set(slowest[:backup])
