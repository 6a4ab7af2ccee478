"""Defines the learned bottlenecks that compress activations between pipeline stages.

`compiler/parallelism/bottleneck.py` has the equations. Each boundary has arrays of its
own, so a stage on its own host can hold just the encoder that it sends through, and the
decoder and anchors that it receives with. No axis shards them by name: under tensor
parallelism every device has the whole residual stream, and computes the same boundary.
"""

import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from diamond.compiler.kernels.precision import widen_to_fp32
from diamond.compiler.parallelism.bottleneck import Origin
from diamond.dsl.vocabulary.models import Transformer
from diamond.runtime.core.models.layers import make_constant_param, make_normal_param

# All boundaries together add at most this percentage to the model's parameters.
MAX_ADDED_PERCENT, MAX_GATED_PERCENT = 3, 5
# However small the model is, each byte has an anchor of its own.
MIN_ANCHOR_ROWS = 256
# Adam and Muon move a parameter by their rate, whatever the size of its gradient. These
# factors thus let the gates learn faster than the blocks, and the projections slower.
GATE_SCALE, PROJECTION_SCALE = 4, 0.1


def count_boundaries(config: Transformer) -> int:
    """Returns the number of bottlenecks. None follows the last block."""
    return (config.layers - 1) // config.boundary.every if config.boundary else 0


def count_anchor_rows(config: Transformer, vocab_size: int) -> int:
    """Returns the number of rows in an ungated boundary's table of anchors.

    The result is the shape of a stored parameter, so it must not depend on the mesh,
    and the formula must never change.

    Example:
        >>> from diamond.dsl.vocabulary import Bottleneck
        >>> config = Transformer(layers=8, width=1024, boundary=Bottleneck(32))
        >>> count_anchor_rows(config, 256), count_anchor_rows(config, 128_000)
        (256, 1594)
    """
    rows = _count_spare_rows(config, vocab_size, MAX_ADDED_PERCENT)
    return min(vocab_size, max(rows, MIN_ANCHOR_ROWS))


def count_gated_rows(config: Transformer, vocab_size: int) -> tuple[int, int]:
    """Returns the rows of a gated boundary's anchors, and those of each of its gates.

    These are shapes of stored parameters too. The anchors get the most, since they must
    tell all tokens apart, whereas tokens may well share a gate.

    Example:
        >>> from diamond.dsl.vocabulary import Bottleneck
        >>> config = Transformer(layers=8, width=1024, boundary=Bottleneck(32, 1, True))
        >>> [count_gated_rows(config, size) for size in (256, 3001, 128_000)]
        [(256, 256), (549, 183), (1620, 540)]
    """
    rows = _count_spare_rows(config, vocab_size, MAX_GATED_PERCENT)
    # The minimum is meant for toy models. It fades as the vocabulary grows beyond 1,024
    # tokens, so that a real one stays within the percentage.
    least = max(MIN_ANCHOR_ROWS * 1024 // max(vocab_size, 1024), 4)
    anchors = min(vocab_size, max(3 * rows // 5, least))
    return anchors, min(vocab_size, max((rows - anchors) // 2, least))


def has_head_anchors(config: Transformer, vocab_size: int) -> bool:
    """Returns whether the last boundary's anchors also read the head's weights."""
    is_gated = config.boundary is not None and config.boundary.gated
    return is_gated and count_gated_rows(config, vocab_size)[0] < vocab_size


def _count_spare_rows(config: Transformer, vocab_size: int, percent: int) -> int:
    """Returns the rows that a boundary's tables may have, if all add that percentage.

    It leaves out norms, biases, learned positions and further experts, which can only
    make the boundaries' share smaller.
    """
    assert config.boundary is not None
    # Every matrix has `width` as one of its sides, so all are counted in such rows.
    head_dim = config.head_dim or config.width // config.heads
    attention = 2 * head_dim * (config.heads + (config.kv_heads or config.heads))
    hidden_size = round(config.width * config.expansion)
    mlp = hidden_size * (3 if config.mlp == "swiglu" else 2)
    total = vocab_size * (1 if config.tied else 2) + config.layers * (attention + mlp)
    budget = total * percent // (100 * max(count_boundaries(config), 1))
    return budget - 2 * config.boundary.width


# Each boundary takes one of these, and a model may be constructed in several traces.
@functools.lru_cache(maxsize=1)
def _draw_bases(count: int, width: int, narrow_width: int) -> np.ndarray:
    """Returns `count` random matrices with orthonormal columns."""
    # Any random subspaces will do, since the weights around them are random too.
    # They therefore need no key, and no device has to factor a matrix.
    normal = np.random.default_rng(0).normal(size=(count, width, narrow_width))
    return np.asarray(np.linalg.qr(normal)[0], np.float32)


def make_cosine_basis(width: int, narrow_width: int) -> np.ndarray:
    """Returns the matrix with orthonormal columns from which gated boundaries start.

    Stored weights are differences from it, so the formula must never change. Like a
    random basis, it spreads each column over all channels, which the gates need to
    have a choice.

    Example:
        >>> basis = make_cosine_basis(50, 7)
        >>> np.allclose(basis.T @ basis, np.eye(7))
        True
    """
    # The columns are those of a DCT-IV. Evenly spaced frequencies would repeat rows.
    columns, spacing = np.arange(narrow_width), width // narrow_width
    frequencies = spacing * columns + columns**2 % spacing
    angles = np.pi / width * np.outer(np.arange(width) + 0.5, frequencies + 0.5)
    basis: np.ndarray = (2 / width) ** 0.5 * np.cos(angles)
    return basis


class TokenRows(NamedTuple):
    """What a boundary's tables have for a batch, each `[examples, tokens, width]`."""

    anchors: jax.Array
    encoder_gates: jax.Array | None = None
    decoder_gates: jax.Array | None = None


class Boundary(nnx.Module):
    """The encoder, decoder and tables of one bottleneck.

    Args:
        config: Architecture hyperparameters, with a `boundary`.
        vocab_size: Global vocabulary size.
        std: Initial scale of an anchor, which is that of the model's embedding.
        index: The number of boundaries before this one.
    """

    def __init__(
        self, config: Transformer, vocab_size: int, std: float, index: int
    ) -> None:
        assert config.boundary is not None
        self.vocab_size = vocab_size
        self.narrow_width = config.boundary.width
        self.is_gated = config.boundary.gated
        is_last = index == count_boundaries(config) - 1
        self.reads_head = is_last and has_head_anchors(config, vocab_size)
        shape, dims = (config.width, self.narrow_width), ("entries", "embed")
        if self.is_gated:
            num_rows, num_gates = count_gated_rows(config, vocab_size)
            self.encoder_gates = make_constant_param((num_gates, config.width), 0, dims)
            self.decoder_gates = make_constant_param((num_gates, config.width), 0, dims)
            encoder = jnp.zeros(shape, jnp.float32)
        else:
            num_rows = count_anchor_rows(config, vocab_size)
            encoder = jnp.array(_draw_bases(count_boundaries(config), *shape)[index])
        if num_rows < vocab_size:  # Two rows are added.
            std /= 2**0.5
        self.anchors = make_normal_param((num_rows, config.width), std, dims)
        self.encoder = nnx.Param(encoder, dims=("embed", "narrow"))
        self.decoder = nnx.Param(encoder.T, dims=("narrow", "embed"))

    def look_up(self, tokens: jax.Array) -> TokenRows:
        """Returns the tokens' anchors, and any factors by which they gate."""
        rows = [self._read_table(self.anchors[...], tokens)]
        if self.is_gated:
            for table in self.encoder_gates[...], self.decoder_gates[...]:
                # Shared rows move at every step, and would be noisy at a higher rate.
                scale = GATE_SCALE if len(table) == self.vocab_size else 1
                rows.append(1 + scale * self._read_table(table, tokens))
        return TokenRows(*(x.astype(self.anchors.dtype) for x in rows))

    def encode(self, y: jax.Array, origin: Origin, rows: TokenRows) -> jax.Array:
        """Returns the narrow tensor, given the output `y` of a segment's last block."""
        if origin.narrow is None or rows.encoder_gates is None:
            return project(y - origin.wide, self.encoder[...])
        added = (y - origin.wide) * rows.encoder_gates
        return origin.narrow + project(added, _add_basis(self.encoder[...]))

    def decode(self, z: jax.Array, rows: TokenRows) -> tuple[jax.Array, Origin]:
        """Returns the input of the next segment's first block, and its origin."""
        if rows.decoder_gates is None:
            return rows.anchors + project(z, self.decoder[...]), Origin(rows.anchors)
        decoded = project(z, _add_basis(self.decoder[...].T).T)
        x = rows.anchors + decoded * rows.decoder_gates
        return x, Origin(x, z)

    def _read_table(self, table: jax.Array, tokens: jax.Array) -> jax.Array:
        """Returns each token's own row, or else the sum of two that it shares."""
        # A row's gradient sums over all occurrences of its tokens, which needs fp32.
        table, tokens = widen_to_fp32(table), tokens.astype(jnp.int32)
        if len(table) == self.vocab_size:
            return table[tokens]
        m = (len(table) + 1) // 2
        return table[jnp.stack([tokens % m, m + tokens % (m - 1)])].sum(axis=0)


def _add_basis(learned: jax.Array) -> jax.Array:
    """Returns a gated boundary's projection, `[width, narrow_width]`."""
    change = PROJECTION_SCALE * widen_to_fp32(learned)
    basis = make_cosine_basis(*learned.shape).astype(change.dtype)
    return (change + basis).astype(learned.dtype)


def project(x: jax.Array, matrix: jax.Array) -> jax.Array:
    """Returns `x @ matrix`, for any number of leading dims."""
    # XLA's CPU backend computes the weight gradient faster in 2D.
    return (x.reshape(-1, len(matrix)) @ matrix).reshape(*x.shape[:-1], -1)
