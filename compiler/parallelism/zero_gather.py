"""Gathers the parameters for one pass of ZeRO stage 3.

The blocks of a deep model are gathered one at a time, inside the loop that applies them
(see `layers/block_loop.py`), and its head after that loop. So are the rows of the
stacks that a model of any depth passes to a `scan`. All other parameters are gathered
before the loss.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Tree
from diamond.compiler.kernels.precision import round_to_bf16
from diamond.compiler.parallelism.layers.block_loop import (
    BlockFeed,
    LoopSettings,
    make_feed,
    stack_blocks,
)
from diamond.compiler.parallelism.stages.block_paths import (
    find_layer_dims,
    split_block_name,
    take_row,
)
from diamond.compiler.parallelism.stages.stacked_blocks import (
    BLOCKS,
    drop_blocks,
    lift_blocks,
    lower_blocks,
)
from diamond.compiler.parallelism.zero import ZeroGroup
from diamond.compiler.plan import TensorSpec


def are_blocks_alike(tensors: Sequence[TensorSpec], blocks_path: str = BLOCKS) -> bool:
    """Whether all blocks have the same parameters, sharded and trained in one way."""
    blocks: dict[int, set[TensorSpec]] = defaultdict(set)
    for tensor in tensors:
        if found := split_block_name(blocks_path, tensor.path):
            blocks[found[0]].add(replace(tensor, path=found[1]))
    return len(set(map(frozenset, blocks.values()))) <= 1


def are_layers_whole(tensors: Sequence[TensorSpec], blocks_path: str) -> bool:
    """Whether every device has a shard of each block that the model stacks."""
    dims = find_layer_dims(blocks_path)
    return not any(t.cuts[dims[t.path]] for t in tensors if t.cuts and t.path in dims)


@dataclass(frozen=True)
class ZeroGather:
    """Turns a device's shards into what the loss reads.

    Attributes:
        group: The devices that share the parameters.
        precision: With "bf16", shards are rounded before they are sent.
        is_looped: Whether the loss applies its blocks through `scan_blocks`.
        tensors: The specs of all parameters.
        late: The layers that the loss reads only after the blocks.
        path: Where the model has its blocks.
    """

    group: ZeroGroup
    precision: str
    is_looped: bool
    tensors: Sequence[TensorSpec]
    late: Sequence[str]
    path: str = BLOCKS

    def __call__(
        self, shards: Tree, placeholders: Tree | None = None
    ) -> tuple[Tree, LoopSettings]:
        """Returns the parameters, and the settings that feed a loop its blocks.

        Args:
            shards: This device's shard of every parameter.
            placeholders: If given, arrays of the full shapes that receive the
                gradients, unreduced. Otherwise the shards receive them, reduced.
        """
        if not self.is_looped:
            # A loop without a feed would need all blocks gathered at once.
            return self._gather(self.group, shards, placeholders), LoopSettings(False)
        leaves, treedef = jax.tree.flatten(shards)
        indices = jax.tree.unflatten(treedef, range(len(leaves)))
        indices = lift_blocks(indices, self.path, lambda index, *_: index)
        # The loop scans the model's own stacks as they are, so they stay whole.
        shards, placeholders = (
            lift_blocks(tree, self.path, lambda x, dim, _: jnp.moveaxis(x, dim, 0))
            for tree in (shards, placeholders)
        )
        block_group = self._select_block(jax.tree.leaves(indices[BLOCKS]["0"]))
        blocks, others = _split(shards)
        if find_layer_dims(self.path):
            own = BlockFeed(blocks[0], lambda _, row: row)
            stacks = placeholders and placeholders[BLOCKS]["0"]
            first = take_row(blocks[0], 0, 0)
        else:
            own, first = make_feed(blocks), blocks[0]
            stacks = placeholders and stack_blocks(_split(placeholders)[0])

        def load(index: jax.Array, rows: Tree) -> Tree:
            block = self._gather(block_group, own.load(index, rows[0]), rows[1])
            return self._round(block_group, block)

        def select_layers(layers: Tree) -> ZeroGroup:
            return self.group.select(jax.tree.leaves({n: indices[n] for n in layers}))

        def gather_layers(layers: Tree) -> Tree:
            full = placeholders and {name: placeholders[name] for name in layers}
            return self._gather(select_layers(layers), layers, full)

        is_trained = [tensor.needs_gradient for tensor in self.tensors]
        trained = {t.path.partition("/")[0] for t in self.tensors if t.needs_gradient}
        late = {name: others.pop(name) for name in self.late if name in trained}

        def finish(x: Tree) -> tuple[Tree, Tree]:
            # Transposed, the barrier sends the head's gradient before the blocks'
            # backward pass, through which XLA would otherwise keep it whole.
            x, layers = jax.lax.optimization_barrier((x, late))
            # The barrier gives frozen parameters derivatives too, which would be sent.
            layers = jax.tree.map(
                lambda a, i: a if is_trained[i] else jax.lax.stop_gradient(a),
                layers,
                {name: indices[name] for name in layers},
            )
            return x, self._round(select_layers(layers), gather_layers(layers))

        feed = BlockFeed((own.stacks, stacks), load, finish)
        # What the feed will replace is never read, but the model may ask its shape.
        block, blanks = jax.tree.map(
            lambda x: jnp.zeros(x.shape, x.dtype),
            jax.eval_shape(
                lambda: (block_group.all_gather(first), gather_layers(late))
            ),
        )
        blanks[BLOCKS] = dict.fromkeys(shards[BLOCKS], block)
        params = lower_blocks(blanks | gather_layers(others), self.path)
        return params, LoopSettings(make_feed=lambda _: feed)

    def _select_block(self, indices: Sequence[int]) -> ZeroGroup:
        """Returns the group for one block, whose parameters are these leaves."""
        group, layer_dims = self.group.select(indices), find_layer_dims(self.path)
        cuts = list(group.cuts)
        for at, cut in enumerate(cuts):
            removed = layer_dims.get(self.tensors[indices[at]].path)
            if cut.dim is not None and removed is not None and removed < cut.dim:
                cuts[at] = cut._replace(dim=cut.dim - 1)
        return replace(group, cuts=tuple(cuts))

    def _round(self, group: ZeroGroup, params: Tree) -> Tree:
        """Rounds the parameters that are too small to be sharded and gathered."""
        leaves, treedef = jax.tree.flatten(params)
        pairs = zip(leaves, group.cuts, strict=True)
        rounded = (x if cut.is_exact else round_to_bf16(x) for x, cut in pairs)
        return (
            jax.tree.unflatten(treedef, rounded) if self.precision == "bf16" else params
        )

    def _gather(
        self, group: ZeroGroup, shards: Tree, placeholders: Tree | None
    ) -> Tree:
        gather = group.all_gather_bf16 if self.precision == "bf16" else group.all_gather
        if placeholders is None:
            return gather(shards)
        return group.all_gather_without_transpose(gather, shards, placeholders)


def _split(tree: Tree) -> tuple[list[Tree], Tree]:
    """Returns the blocks in the model's order, and everything else."""
    blocks = [tree[BLOCKS][str(index)] for index in range(len(tree[BLOCKS]))]
    return blocks, drop_blocks(tree)
