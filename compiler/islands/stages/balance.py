"""Chooses how many blocks each stage gets, if the scheme does not say."""

from collections.abc import Sequence

# A stage runs a block forward, again before its backward pass, and then backward at
# twice that cost. The last stage has no need of the first of these passes.
_PASSES, _LAST_STAGE_PASSES = 4, 3


def balance_blocks(
    even: Sequence[int], head_blocks: float, every: int = 1
) -> tuple[int, ...]:
    """Returns the cut whose busiest stage has the least work.

    Args:
        even: The most even cut. It is kept unless another is better.
        head_blocks: The work of the head, as a multiple of that of a block.
        every: The blocks between two places at which the model may be cut.

    Example:
        >>> balance_blocks((10, 10, 10), head_blocks=8)
        (11, 11, 8)
        >>> balance_blocks((1, 1, 1, 1), head_blocks=0.1)
        (1, 1, 1, 1)
    """

    def find_most_work(cut: Sequence[int]) -> float:
        last = _LAST_STAGE_PASSES * (cut[-1] + head_blocks)
        return max(_PASSES * max(cut[:-1]), last)

    num_blocks, num_others = sum(even), len(even) - 1
    cuts = [tuple(even)]
    for num_segments in range(num_others, -(-num_blocks // every)):
        share, rest = divmod(num_segments, num_others)
        others = [(share + (stage < rest)) * every for stage in range(num_others)]
        cuts.append((*others, num_blocks - sum(others)))
    # Among equals, the one nearest to the even cut spreads the memory best.
    return min(cuts, key=lambda cut: (find_most_work(cut), abs(cut[-1] - even[-1])))
