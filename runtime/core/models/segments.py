"""Applies a transformer's blocks together with the bottlenecks between them.

`compiler/parallelism/bottleneck.py` has the equations. Loops over blocks and stages of
a pipeline need all blocks to map one array to another of the same shape. That array is
called the *stream* here. Between two segments, it has the narrow tensor in its first
channels, and zeros in the others. Within a segment, it has the wide activations. With
gated boundaries, the narrow tensor stays in front of those until the segment has ended.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.parallelism.bottleneck import Origin, pad_channels
from diamond.compiler.parallelism.layers.block_loop import get_loop_settings
from diamond.runtime.core.models.boundaries import Boundary, TokenRows


class FoldedInput(NamedTuple):
    """The input `x` of a block that returns `(y - anchor) @ encoder`, and not y."""

    x: jax.Array
    anchor: jax.Array
    encoder: jax.Array


class Segments(NamedTuple):
    """A model's boundaries, with all that they need to know of one batch.

    In the methods, `x` is the stream or a tuple that begins with it, since a mixture's
    routing statistics follow its activations.

    Attributes:
        every: The number of blocks in a segment.
        embedded: The input of the first block, `[examples, tokens, width]`.
        boundaries: Each boundary with its rows for the tokens. They are looked up
            beforehand, since a lookup within a loop over blocks would add a gradient as
            large as all tables in each iteration.
    """

    every: int
    embedded: jax.Array
    boundaries: Sequence[tuple[Boundary, TokenRows]]

    def open_stream(self, x: Any) -> Any:
        """Turns the embedding into the stream that enters the first block."""
        padding = (0, 0), (0, 0), (self._num_carried, 0)
        return _apply_if(self._num_carried > 0, lambda y: jnp.pad(y, padding), x)

    def close_stream(self, x: Any) -> Any:
        """Returns the wide activations of a stream within a segment."""
        start = self._num_carried
        return _apply_if(start > 0, lambda stream: stream[..., start:], x)

    def wrap_block(self, index: Any, apply_block: Callable[..., Any], x: Any) -> Any:
        """Applies a block, with the decoder before it or the encoder after it, if any.

        Args:
            index: The block's index in the model, which may be traced.
            apply_block: The block, as a function of its wide input.
            x: The stream before the block.
        """
        segment, offset = index // self.every, index % self.every
        stream = x[0] if isinstance(x, tuple) else x
        z = stream[..., : self.boundaries[0][0].narrow_width]

        def begin() -> Any:
            """Returns the input of the segment's first block, and its `Origin`."""
            # An ungated origin does not depend on z, which only the first block has.
            carried = jnp.zeros_like(z) if self._num_carried else None
            first = self.embedded, Origin(self.embedded, carried)
            return apply_chosen(
                lambda each: first if each is None else each[0].decode(z, each[1]),
                [None, *self.boundaries],
                segment,
            )

        def leave(output: jax.Array) -> jax.Array:
            y, origin = self.close_stream(output), begin()[1]
            sent = apply_chosen(
                lambda each: each[0].encode(y, origin, each[1]),
                self.boundaries,
                segment,
            )
            return pad_channels(sent, stream.shape[-1])

        def carry(y: jax.Array) -> jax.Array:
            return jnp.concatenate([z, y], axis=-1)

        enters = (offset == 0) & (segment > 0)
        leaves = (offset == self.every - 1) & (segment < len(self.boundaries))
        x = _apply_if(enters, lambda _: begin()[0], self.close_stream(x))
        # A gate lies between the last product and the encoder, and differs by token.
        is_foldable = leaves is True and not (self._num_carried or isinstance(x, tuple))
        if is_foldable and get_loop_settings().folds_encoder:
            encoder = self.boundaries[segment][0].encoder[...]
            sent = apply_block(FoldedInput(x, begin()[1].wide, encoder))
            return pad_channels(sent, stream.shape[-1])
        y = _apply_if(self._num_carried > 0, carry, apply_block(x))
        return _apply_if(leaves, leave, y)

    @property
    def _num_carried(self) -> int:
        """The channels of the stream that precede the wide activations."""
        boundary = self.boundaries[0][0]
        return boundary.narrow_width if boundary.is_gated else 0


def apply_chosen(
    function: Callable[[Any], Any], options: Sequence[Any], index: Any
) -> Any:
    """Returns `function(options[index])`, for an index that may be traced.

    With a plain index, the other options are not read, so they need not be present.
    """
    if isinstance(index, int):
        return function(options[index])
    branches = [functools.partial(function, option) for option in options]
    return jax.lax.switch(index, branches)


def map_activations(function: Callable[..., jax.Array], x: Any) -> Any:
    """Applies `function` to activations, or to the first entry of a tuple."""
    return _apply_if(True, function, x)


def _apply_if(condition: Any, function: Callable[..., jax.Array], x: Any) -> Any:
    """Applies `function` to the activations in `x`, under a static or traced flag."""
    if isinstance(x, tuple):
        return _apply_if(condition, function, x[0]), *x[1:]
    if isinstance(condition, bool):
        return function(x) if condition else x
    return jax.lax.cond(condition, function, lambda x: x, x)
