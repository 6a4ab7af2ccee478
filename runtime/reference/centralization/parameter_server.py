"""NumPy reference for `parameter_server(shards, backup)`.

Each of N members (model replicas) pushes its gradient v_i through a codec C, with the
error-feedback residual e_i. The server averages the decoded pushes in member order:

    mean = sum_i C(v_i + e_i) (1/N)

Parameters are pulled uncompressed, and sharding the server does not affect the values,
so neither is simulated. With `backup = b`, the server ignores b random stragglers:

    v_i <- 0                    for the stragglers
    v_i <- v_i (N (1/(N - b)))  for the other members

With b = 0, this equals an all-reduce that is uncompressed or quantizes only once.

References:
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
    """Simulates one round of pushes to the server.

    Args:
        term: Server settings from the scheme.
        codec: Settings of `none` or a block codec.
        values: Gradients, indexed `[member][leaf]`.
        states: Each member's codec state.
        context: Leaf paths and the inputs to the random seeds.

    Returns:
        The server's mean of each leaf, and each member's new codec state.
    """
    stragglers = sample_stragglers(term.backup, len(values), context)
    weight = len(values) * (1 / (len(values) - term.backup))
    if stragglers:
        # Rescale so that the mean over all N members is the mean over the punctual
        # ones.
        values = [
            [leaf * (0 if i in stragglers else weight) for leaf in leaves]
            for i, leaves in enumerate(values)
        ]
    # Seeding by leaf makes the noise independent of how leaves are assigned to shards.
    decoded, states = compression.push(codec, values, states, context, by_leaf=True)
    # The two means differ only in rounding, which has to match the compiled program.
    reduce = average if isinstance(codec, NoCompression) else average_decoded
    return [reduce(arrays) for arrays in zip(*decoded, strict=True)], states


def sample_stragglers(
    num_stragglers: int, size: int, context: ExchangeContext
) -> set[int]:
    """Samples `num_stragglers` distinct ranks below `size`, determined by `context`.

    Example:
        >>> len(sample_stragglers(2, 5, ExchangeContext("host", (), 0)))
        2
    """
    seed = context.derive_seed(Stream.LATENESS)
    latencies = [int(noise.bits(seed, context.count, i, 1)[0]) for i in range(size)]
    # Of two members with equal latency, the higher rank counts as slower.
    slowest = sorted(range(size), key=lambda i: (latencies[i], i), reverse=True)
    return set(slowest[:num_stragglers])
