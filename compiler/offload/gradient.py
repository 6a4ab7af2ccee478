"""The gradient of a built-in transformer, with one block's parameters at a time.

The forward pass keeps only the input of each block, from which the backward pass
computes the block again. All microbatches pass through a block before the next one's
turn, so that its parameters are fetched, and under ZeRO gathered, once for them all.

Reference: Pudipeddi et al., "Training large neural networks with constant memory using
a new execution algorithm", arXiv 2002.05645, 2020.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.compat import dce_jaxpr
from diamond.compiler.parallelism.layers.block_loop import LoopSettings, configure_loop
from diamond.compiler.parallelism.layers.precision import widen_to_fp32
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS, drop_blocks
from diamond.compiler.parallelism.zero_gather import are_blocks_alike
from diamond.compiler.step.replica_gradient import ShardedModel
from diamond.compiler.step.task import (
    Batch,
    Metrics,
    Params,
    collect_metrics,
    make_zeros,
)
from diamond.compiler.step.weighted_loss import add_weight_factor

Tree = Any


class Sections:
    """Cuts a function of a whole model, such as its loss, before and after the blocks.

    Each section calls all of `function`, with zeros for what it is not given. The rest
    is dead code. `layers` are parameters by name, with a single block under `blocks`.
    """

    def __init__(
        self, function: Callable[[Params, Batch], Any], layers: Params, num_blocks: int
    ) -> None:
        self._function, self._names = function, list(map(str, range(num_blocks)))
        self._shapes = jax.eval_shape(lambda: layers)

    def embed(self, layers: Params, x: None, batch: Batch) -> jax.Array:
        """Returns the input of the first block."""
        return self._call(layers, batch, lambda block, embedded: embedded)[0]

    def block(self, layers: Params, x: jax.Array, batch: Batch) -> jax.Array:
        """Returns the output of a block."""
        return self._call(layers, batch, lambda block, _: block(x))[0]

    def head(self, layers: Params, x: jax.Array, batch: Batch) -> Any:
        """Returns the result of `function`, given the output of the last block."""
        return self._call(layers, batch, lambda block, _: x)[1]

    def _call(self, layers: Params, batch: Batch, blocks: Any) -> tuple[jax.Array, Any]:
        params = make_zeros(self._shapes) | layers
        params[BLOCKS] = dict.fromkeys(self._names, params[BLOCKS])
        features: list[jax.Array] = []

        def replace(block: Any, embedded: jax.Array) -> jax.Array:
            features.append(blocks(block, embedded))
            return features[0]

        with configure_loop(LoopSettings(replace_blocks=replace)):
            result = self._function(params, batch)
        return features[0], result


def select_block(params: Params, index: int) -> Params:
    """Returns the `layers` of `Sections` with the given block."""
    return {**params, BLOCKS: params[BLOCKS][str(index)]}


class BlockGradient(NamedTuple):
    """A replica's gradient, with the order in which it comes about.

    Attributes:
        metrics: The local loss.
        gradients: In the owned layout.
        inputs: The input of each block, and of the head.
        backward: For each turn of the backward pass, the other arrays that it computes,
            and the names of the layers whose gradients it completes.
    """

    metrics: Metrics
    gradients: Params
    inputs: list[jax.Array]
    backward: list[tuple[Tree, list[str]]]


def differentiate_by_blocks(
    model: ShardedModel, params: Params, batch: Batch
) -> BlockGradient:
    """Computes what `model.value_and_grad` does. Must run inside `shard_map`.

    Raises:
        ValueError: If the optimizer freezes some blocks and not others.
    """
    if not are_blocks_alike(model.tensors):
        raise ValueError(
            "`offload = parameters` runs one program for all blocks, but the optimizer "
            "freezes them differently; support for this is not built yet: use "
            "`offload = optimizer`"
        )
    num_blocks, count = len(params[BLOCKS]), model.num_microbatches
    if model.task.weighted_loss is not None:
        batch = add_weight_factor(batch, model.axes, model.task, count)
    leaves, treedef = jax.tree.flatten(params)
    indices = select_block(jax.tree.unflatten(treedef, range(len(leaves))), 0)

    def select_zero(layers: Params) -> Any:
        own = jax.tree.leaves({name: indices[name] for name in layers})
        return model.zero and model.zero.select(own)

    def gather(layers: Params) -> Params:
        if not (zero := select_zero(layers)):
            return layers
        if model.precision != "bf16":
            return zero.all_gather(layers)
        # The gradients of the microbatches are added in fp32.
        return jax.tree.map(widen_to_fp32, zero.all_gather_bf16(layers))

    def reduce(gradients: Params) -> Params:
        if zero := select_zero(gradients):
            gradients = zero.reduce_scatter(gradients)
        sequence = model.groups.sequence
        return sequence.sum(gradients) if sequence else gradients

    def compute_metrics(params: Params, batch: Batch) -> Metrics:
        assert model.loss is not None
        metrics = collect_metrics(model.loss(params, None, batch)[0])
        return {name: value / count for name, value in metrics.items()}

    def forward(section: Any, layers: Params, x: Any, batch: Batch) -> jax.Array:
        full = gather(layers)
        y: jax.Array
        _, y = _map_microbatches(lambda *a: (None, section(full, *a)), count, x, batch)
        return y

    def backward(section: Any, layers: Params, x: Any, dy: Any, batch: Batch) -> Any:
        """Returns `((metrics, gradients), dx)`. Only the head has no `dy`."""
        full = gather(layers)

        def pull_back(x: Any, dy: Any, batch: Batch) -> Any:
            y, vjp = jax.vjp(lambda full, x: section(full, x, batch), full, x)
            metrics = y if dy is None else None
            if dy is None:
                dy = make_zeros(y) | {"loss": jnp.full_like(y["loss"], scale)}
            gradients, dx = vjp(dy)
            return (metrics, gradients), dx

        return _map_microbatches(pull_back, count, x, dy, batch)

    scale = model.loss_scale
    sections = Sections(compute_metrics, gather(select_block(params, 0)), num_blocks)
    blocks = [{BLOCKS: params[BLOCKS][str(index)]} for index in range(num_blocks)]
    others = drop_blocks(params)
    first = _select_read(lambda p: sections.embed(gather(p), None, batch), others)
    # With `jit`, the blocks share a trace, and so an executable.
    run_block = jax.jit(lambda *args: forward(sections.block, *args))
    revert_block = jax.jit(lambda *args: backward(sections.block, *args))

    inputs = [forward(sections.embed, first, None, batch)]
    for block in blocks:
        inputs.append(run_block(block, inputs[-1], batch))
    last = _select_read(lambda p: sections.head(gather(p), inputs[-1], batch), others)
    (metrics, late), dy = backward(sections.head, last, inputs[-1], None, batch)
    late = reduce(late)
    # A tied embedding's gradient waits on the device for its second part.
    shared = {name: late.pop(name) for name in first if name in late}
    turns = [((metrics, dy, shared), list(late))]
    gradients = late | {BLOCKS: {}}
    for index in reversed(range(num_blocks)):
        (_, block), dy = revert_block(blocks[index], inputs[index], dy, batch)
        gradients[BLOCKS][str(index)] = reduce(block)[BLOCKS]
        turns.append((dy, [f"{BLOCKS}/{index}"]))
    (_, early), _ = backward(sections.embed, first, None, dy, batch)
    gradients |= reduce(early)
    gradients |= {n: jax.tree.map(jnp.add, gradients[n], shared[n]) for n in shared}
    return BlockGradient(metrics, gradients, inputs, [*turns, (None, list(first))])


def _select_read(function: Callable[[Params], Any], layers: Params) -> Params:
    """Returns the layers that a function of them reads."""
    jaxpr = jax.make_jaxpr(function)(layers).jaxpr
    _, is_read = dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))
    flags = jax.tree.unflatten(jax.tree.structure(layers), is_read)
    return {name: x for name, x in layers.items() if any(jax.tree.leaves(flags[name]))}


def _map_microbatches(function: Any, count: int, *rows: Tree) -> tuple[Tree, Tree]:
    """Adds up the first results of `function`, and concatenates the second ones."""
    if count == 1:
        return function(*rows)  # type: ignore[no-any-return]
    function = jax.jit(function, inline=True)  # Called twice, but traced once.
    parts = jax.tree.map(lambda x: x.reshape(count, -1, *x.shape[1:]), rows)
    shapes, _ = jax.eval_shape(function, *jax.tree.map(lambda x: x[0], parts))

    def add(total: Tree, part: Tree) -> tuple[Tree, Tree]:
        term, outputs = function(*part)
        return jax.tree.map(jnp.add, total, term), outputs

    total, outputs = jax.lax.scan(add, make_zeros(shapes), parts)
    return total, jax.tree.map(lambda x: x.reshape(-1, *x.shape[2:]), outputs)
