"""Runs a deep model's equal blocks in one loop, so that one block is compiled.

The parameters stay one array per block and layer, as users, optimizers, codecs and
checkpoints know them. Stacking them for `lax.scan` would copy the model in every step.
Each iteration therefore picks its block's large arrays with `lax.switch`, and their
stack only carries the derivative: its value is never read, and its cotangent collects
the blocks' gradients. A frozen parameter has no derivative, and so takes no memory.

The backward pass picks the arrays again. Under ZeRO stage 3 they are shards, and the
training step supplies a `BlockFeed` that gathers them inside the loop.
"""

import contextlib
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextvars import ContextVar
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.ad_checkpoint import checkpoint_name
from jax.custom_derivatives import SymbolicZero
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir

from diamond.compiler.backend.labels import label
from diamond.compiler.kernels.remat_names import BLOCK_INPUT, COLLECTIVE_OUTPUT
from diamond.compiler.parallelism.layers.remat import (
    is_adapter_product,
    make_checkpoint_policy,
    saves_activations,
)

Tree = Any
Leaves = list[jax.Array]
# Fewer blocks compile as quickly unrolled, and then step faster on a CPU, since a loop
# copies its weights and activations.
MIN_LOOPED_BLOCKS = 16
# Smaller arrays cost little to stack, and compile faster so than in a `switch`.
MAX_STACKED_VALUES = 2**15
BLOCK_MARK = re.compile(r"diamond_block_(\d+)")
_CHEAP_OPS = {"add", "sub", "mul", "div", "neg", "max", "select_n", "integer_pow"}


class BlockFeed(NamedTuple):
    """Supplies the parameters of one block in each iteration.

    Attributes:
        stacks: Arrays with a leading dim of blocks, which the loop scans.
        load: Maps a block's index and its row of `stacks` to its parameters.
        finish: Maps the loop's result to itself, and to those of the model's other
            parameters that are loaded only now.
    """

    stacks: Tree
    load: Callable[[jax.Array, Tree], Tree]
    finish: Callable[[Tree], tuple[Tree, Tree]] = lambda x: (x, {})


class LoopSettings(NamedTuple):
    """What the training step knows about the blocks, and the model does not.

    Attributes:
        is_enabled: False if the blocks are trained differently, e.g. some are frozen.
        make_feed: Replaces the parameters that the model holds for its blocks, and
            forces the loop.
        replace_blocks: Takes the place of all blocks. It gets the first of them as a
            function, and its input.
        block_index: The block for which `replace_blocks` calls its function. It may be
            traced, and matters only to bottlenecks and to PyTorch's models.
        folds_encoder: Whether that block's last product may be merged with the encoder
            of a bottleneck after it, which saves work and changes only the rounding.
        marks_blocks: Whether each block is called under `mark_block`, and neither
            looped nor recomputed. Built-in models, whose blocks are equal, ignore it.
        block_kinds: A model whose blocks differ in their code or their masks sets this
            for `replace_blocks`. It has, for each block, the first one that is like it.
        block_kind: The entry of those for `block_index`, if it is known. The index then
            only seeds random draws. This may be traced too.
        block: The arrays of the block for `replace_blocks`. A model that stacks them
            for a `scan` reads these, and not a row of its stacks.
    """

    is_enabled: bool = True
    make_feed: Callable[[Sequence[Tree]], BlockFeed] | None = None
    replace_blocks: Callable[[Any, Tree], Tree] | None = None
    block_index: Any = 0
    folds_encoder: bool = False
    marks_blocks: bool = False
    block_kinds: tuple[int, ...] = ()
    block_kind: Any = None
    block: Tree = None


_settings: ContextVar[LoopSettings | None] = ContextVar("block_loop", default=None)


def get_loop_settings() -> LoopSettings:
    """Returns the settings of the innermost `configure_loop`, or the defaults."""
    return _settings.get() or LoopSettings()


@contextlib.contextmanager
def configure_loop(settings: LoopSettings) -> Iterator[None]:
    """Applies `settings` to the models that are traced within this context."""
    token = _settings.set(settings)
    try:
        yield
    finally:
        _settings.reset(token)


def mark_block(index: int) -> Any:
    """Returns a context whose traced operations belong to the block at `index`."""
    return jax.named_scope(f"diamond_block_{index}")


def find_marked_block(equation: Any) -> int | None:
    """Returns the index of the block to which an equation of a jaxpr belongs."""
    found = BLOCK_MARK.search(str(equation.source_info.name_stack))
    return int(found[1]) if found else None


def is_looped(num_blocks: int, remat: str) -> bool:
    """Whether this many equal blocks run in a loop."""
    # XLA's GPU compiler (JAX 0.10.2) reads a loop's offloaded residuals back in forward
    # order, which gives wrong gradients without an error: openxla/xla#46231.
    return num_blocks >= MIN_LOOPED_BLOCKS and remat != "offload"


def stack_blocks(blocks: Sequence[Tree]) -> Tree:
    """Stacks equal trees along a new leading dim."""
    return jax.tree.map(lambda *leaves: jnp.stack(leaves), *blocks)


def make_feed(blocks: Sequence[Tree]) -> BlockFeed:
    """Returns the differentiable feed of the blocks' parameters, which are alike."""
    treedef = jax.tree.structure(blocks[0])
    layers = zip(*map(jax.tree.leaves, blocks), strict=True)
    indices = [index[None] for index in hide_constants(range(len(blocks)))]
    pairs = [_separate(indices, list(leaves)) for leaves in layers]
    values, stacks = zip(*pairs, strict=True)
    large = {i: leaves for i, leaves in enumerate(values) if not _is_small(leaves)}
    branches = [
        lambda block=block: {i: leaves[block] for i, leaves in large.items()}
        for block in range(len(blocks))
    ]

    def load(index: jax.Array, rows: Tree) -> Tree:
        picked = jax.lax.switch(index, branches) if large else {}
        leaves = [
            _rejoin.bind(picked[i], x) if i in large else x for i, x in enumerate(rows)
        ]
        return jax.tree.unflatten(treedef, leaves)

    return BlockFeed(stacks, load)


def scan_blocks(
    apply: Callable[[Tree, Tree, Tree], tuple[Tree, Tree]],
    feed: BlockFeed,
    variables: Tree,
    x: Tree,
    remat: str,
) -> tuple[Tree, Tree]:
    """Applies all blocks in turn.

    Args:
        apply: `(params, variables, x) -> (x, outputs)` of one block.
        feed: The blocks' parameters.
        variables: The blocks' other arrays, such as dropout keys, stacked.
        x: Input of the first block.
        remat: `none`, `products`, `block` or `full`.

    Returns:
        The result of the last block, and the stacked `outputs`.

    Example:
        >>> feed = make_feed([jnp.float32(2), jnp.float32(5)])
        >>> apply = lambda w, _, x: (w * x, x)
        >>> y, inputs = scan_blocks(apply, feed, None, jnp.float32(1), "none")
        >>> float(y), inputs.tolist()
        (10.0, [1.0, 2.0])
    """

    def run_block(x: Tree, rows: Tree) -> tuple[Tree, Tree]:
        index, row, variables = rows
        return apply(feed.load(index, row), variables, checkpoint_name(x, BLOCK_INPUT))

    # Even without `remat`, the parameters must not be saved: that would stack them.
    policy = make_checkpoint_policy(remat) or _is_worth_saving
    # The loop keeps XLA from merging the recomputation with the forward pass.
    body = jax.checkpoint(run_block, policy=policy, prevent_cse=False)
    indices = jnp.arange(len(jax.tree.leaves(feed.stacks)[0]), dtype=jnp.int32)
    with label("loop", "block"):
        x, outputs = jax.lax.scan(body, x, (indices, feed.stacks, variables))
    # ZeRO-3 rematerializes the whole loss. Unless its policy can save these results, it
    # runs the loop a second time.
    return checkpoint_name(x, BLOCK_INPUT), checkpoint_name(outputs, COLLECTIVE_OUTPUT)


def _is_worth_saving(primitive: Any, *operands: Any, **params: Any) -> bool:
    """Like `saves_activations`, but recomputes what XLA would fuse if unrolled."""
    is_cheap = primitive.name in _CHEAP_OPS
    is_cheap = is_cheap or is_adapter_product(primitive, *operands, **params)
    return not is_cheap and saves_activations(primitive, *operands, **params)


def hide_constants(values: Iterable[int]) -> list[jax.Array]:
    """Returns `int32[]` arrays whose values XLA does not see.

    XLA compiles equal kernels once. Slices at constant offsets would make the kernels
    of all blocks differ, such as those of the optimizer.
    """
    hidden: list[jax.Array] = jax.lax.optimization_barrier(list(map(np.int32, values)))
    return hidden


@jax.custom_jvp
def _separate(indices: Leaves, leaves: Leaves) -> tuple[Leaves, jax.Array]:
    """Returns the leaves without their derivatives, and a stack that has them."""
    return leaves, _make_stack(leaves)


@partial(_separate.defjvp, symbolic_zeros=True)
def _separate_jvp(primals: Any, tangents: Any) -> Any:
    indices, leaves = primals
    stack = _make_stack(leaves)
    total = jnp.zeros_like(stack)
    for index, tangent in zip(indices, tangents[1], strict=True):
        if not isinstance(tangent, SymbolicZero):
            total = _add_row(total, index, tangent)
    zeros = [SymbolicZero(jax.typeof(x).to_tangent_aval()) for x in leaves]
    # Neither rule calls its own function. A second derivative by the same parameters
    # thus goes through the `switch`, which is slow but right.
    return (leaves, stack), (zeros, total)


def _is_small(leaves: Leaves) -> bool:
    return leaves[0].size <= MAX_STACKED_VALUES


def _make_stack(leaves: Leaves) -> jax.Array:
    """Stacks small arrays. The stack of large ones is never read, and stays blank."""
    if _is_small(leaves):
        return jax.lax.stack(leaves)
    return jnp.zeros((len(leaves), *leaves[0].shape), leaves[0].dtype)


def _add_row(stack: jax.Array, index: jax.Array, row: jax.Array) -> jax.Array:
    """Computes `stack.at[index].add(row)`, whose transpose only reads that row."""
    dims = jax.lax.ScatterDimensionNumbers(tuple(range(row.ndim)), (0,), (0,))
    return jax.lax.scatter_add(
        stack, index, row, dims, unique_indices=True, mode="promise_in_bounds"
    )


def _batch_rejoin(arrays: Any, dims: Any) -> tuple[jax.Array, int]:
    pairs = list(zip(arrays, dims, strict=True))
    size = next(x.shape[dim] for x, dim in pairs if dim is not None)
    return _rejoin.bind(*(batching.bdim_at_front(*pair, size) for pair in pairs)), 0


# `(value, row) -> value`, with the derivatives of both. It is no `custom_jvp`, since
# JAX drops that rule where a derivative holds the array constant. An enclosing
# derivative by the array would then be zero.
_rejoin = Primitive("rejoin")
_rejoin.def_impl(lambda value, row: value)
_rejoin.def_abstract_eval(lambda value, row: value)
mlir.register_lowering(_rejoin, lambda context, value, row: [value])
ad.primitive_jvps[_rejoin] = lambda xs, tangents: (xs[0], ad.add_tangents(*tangents))
batching.primitive_batchers[_rejoin] = _batch_rejoin
