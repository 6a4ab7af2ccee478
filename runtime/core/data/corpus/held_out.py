"""Holds a share of a text out of training, in chunks from across the whole text.

The end of a text may not be like the rest, so it would not do to hold out the end.
"""

import itertools

import numpy as np

from diamond.runtime.core.data.corpus.sequence import TokenSequence, join_sequences
from diamond.runtime.core.data.sampling import split_held_out
from diamond.runtime.failures import DataError

# A chunk has this many tokens. Small texts have smaller chunks, of at least one window.
CHUNK_TOKENS = 16 * 2**10
MIN_CHUNKS = 64
# An evaluation reads at most 512 windows, so more chunks would only be wasted.
MAX_HELD_OUT_CHUNKS = 512
MAX_CANDIDATES = 2**14  # The chunks are drawn from this many evenly spaced ones.


def check_length(
    text: TokenSequence, context: int, subject: str, unit: str, fraction: float = 0.0
) -> None:
    """Raises `DataError` unless a text has a window, and with `fraction` a second."""
    fact, window_length = f"{subject} has {len(text):,} {unit}", context + 1
    if len(text) < window_length:
        raise DataError(
            f"{fact}, but a window needs {window_length:,}: add more text, or reduce "
            "`context`"
        )
    if fraction and len(text) < 2 * window_length:
        raise DataError(
            f"{fact}, but one training window and one held-out window need "
            f"{2 * window_length:,}: add more text, reduce `context`, or set "
            "`held_out = 0`"
        )


def split_text(
    text: TokenSequence, context: int, fraction: float, is_unbounded: bool = False
) -> tuple[TokenSequence, TokenSequence]:
    """Returns the text to train on, and a held-out `fraction` of random chunks.

    `is_unbounded` lifts the limit on held-out chunks, which earlier releases lacked.
    """
    length = max(context + 1, min(CHUNK_TOKENS, len(text) // MIN_CHUNKS))
    num_chunks = len(text) // length
    stride = 1 if is_unbounded else -(-num_chunks // MAX_CANDIDATES)
    num_candidates = num_chunks // stride
    if not is_unbounded:
        fraction = min(fraction * stride, MAX_HELD_OUT_CHUNKS / num_candidates)
    chunks = stride * split_held_out(num_candidates, fraction)[1]
    # These bounds begin a part to train on and a held-out one in turns.
    bounds = np.stack([chunks, chunks + 1], axis=1).ravel().tolist()
    # The last chunk absorbs the remainder.
    cuts = [
        0,
        *(x * length if x < num_chunks else len(text) for x in bounds),
        len(text),
    ]
    parts = [text[start:stop] for start, stop in itertools.pairwise(cuts)]
    return join_sequences(parts[::2]), join_sequences(parts[1::2])
