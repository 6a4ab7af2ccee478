"""The gradient of a model, with one block's parameters at a time.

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

from diamond.compiler.backend.labels import label
from diamond.compiler.kernels.precision import cast_floats
from diamond.compiler.kernels.quantized_matmul.packing import zero_packed
from diamond.compiler.parallelism.stages.block_paths import (
    split_block_name,
)
from diamond.compiler.parallelism.stages.stacked_blocks import (
    BLOCKS,
    drop_blocks,
    lift_blocks,
    lower_blocks,
)
from diamond.compiler.parallelism.zero_gather import are_blocks_alike
from diamond.compiler.step.local_loss import Loss
from diamond.compiler.step.model_variables import Variables, join_trees
from diamond.compiler.step.offload.sections import (
    NoSectionsError,
    Sections,
    select_block,
    select_read,
)
from diamond.compiler.step.replica_gradient import ShardedModel
from diamond.compiler.step.task import (
    Batch,
    Metrics,
    Params,
    Task,
    collect_metrics,
    make_zeros,
)
from diamond.compiler.step.weighted_loss import divide_logged_means
from diamond.dsl.legality.layers import find_layer_problem, get_layer_name
from diamond.dsl.legality.parallelism.pipeline_module import HostObstacle

Tree = Any


class BlockGradient(NamedTuple):
    """A replica's gradient, with the order in which it comes about.

    Attributes:
        metrics: The local loss.
        gradients: In the owned layout.
        variables: Those of the next step.
        inputs: The input of each block, and of the head.
        backward: For each turn of the backward pass, the other arrays that it computes,
            and the names of the layers whose gradients it completes.
    """

    metrics: Metrics
    gradients: Params
    variables: Variables
    inputs: list[Tree]
    backward: list[tuple[Tree, list[str]]]


def differentiate_by_blocks(
    model: ShardedModel, params: Params, variables: Variables, batch: Batch
) -> BlockGradient:
    """Computes what `model.value_and_grad` does. Must run inside `shard_map`.

    Raises:
        ValueError: If one program cannot stand for all blocks.
    """
    task, path = model.task, model.task.block_use.path
    leaves, treedef = jax.tree.flatten(params)
    _check_layers(model)
    indices = lift_blocks(jax.tree.unflatten(treedef, range(len(leaves))), path)
    block_indices, indices = indices[BLOCKS], select_block(indices, 0)
    params, kept = lift_blocks(params, path), lift_blocks(variables or {}, path)
    _check_blocks(model, params, kept)
    num_blocks, count = len(params[BLOCKS]), model.num_microbatches
    batch = model.prepare_batch(batch)

    def find_leaves(layers: Params) -> list[int]:
        return jax.tree.leaves({name: indices[name] for name in layers})

    def select_zero(layers: Params) -> Any:
        return model.zero and model.zero.select(find_leaves(layers))

    def name_layers(layers: Params) -> list[str]:
        return sorted(
            {get_layer_name(model.tensors[i].path) for i in find_leaves(layers)}
        )

    def gather(layers: Params) -> Params:
        if not (zero := select_zero(layers)):
            return layers
        if model.precision != "bf16":
            return zero.all_gather(layers)
        # The gradients of the microbatches are added in fp32.
        return cast_floats(zero.all_gather_bf16(layers), jnp.float32)

    def reduce(gradients: Params) -> Params:
        if zero := select_zero(gradients):
            gradients = zero.reduce_scatter(gradients)
        tensors = [model.tensors[i] for i in find_leaves(gradients)]
        return model.sum_over_tokens(gradients, tensors)

    def bind(section: Any, own: Variables, *index: Any) -> Any:
        return lambda layers, *args: section(join_trees(layers, own), *args, *index)

    def forward(section: Any, layers: Params, x: Any, batch: Batch) -> Tree:
        full = gather(layers)
        return _map_microbatches(lambda *a: (None, section(full, *a)), count, x, batch)[
            1
        ]

    def backward(section: Any, layers: Params, x: Any, dy: Any, batch: Batch) -> Any:
        """Returns `((metrics, gradients), dx)`. Only the head has no `dy`."""
        full = gather(layers)

        def pull_back(x: Any, dy: Any, batch: Batch) -> Any:
            y, vjp = jax.vjp(lambda full, x: section(full, x, batch), full, x)
            metrics = y if dy is None else None
            if dy is None:
                dy = make_zeros(y) | {"loss": jnp.full_like(y["loss"], scale)}
            gradients, dx = vjp(dy)
            return (metrics, zero_packed(gradients)), dx

        return _map_microbatches(pull_back, count, x, dy, batch)

    scale = model.loss_scale
    own = [(select_block(kept, index), index) for index in range(num_blocks)]
    whole = join_trees(gather(select_block(params, 0)), own[0][0])
    assert model.loss is not None
    loss = make_section_loss(model.loss, task, count)
    sections = Sections(loss, whole, num_blocks, path)
    sections.check(batch)
    embed, head = (bind(f, drop_blocks(kept)) for f in (sections.embed, sections.head))
    blocks = [{BLOCKS: params[BLOCKS][str(index)]} for index in range(num_blocks)]
    others = drop_blocks(params)
    first = select_read(lambda p: forward(embed, p, None, batch), others)
    # With `jit`, the blocks share a trace, and so an executable.
    run_block = jax.jit(lambda own, *args: forward(bind(sections.block, *own), *args))
    revert_block = jax.jit(
        lambda own, *args: backward(bind(sections.block, *own), *args)
    )

    inputs = [forward(embed, first, None, batch)]
    for name in select_read(lambda p: run_block(own[0], p, inputs[0], batch), others):
        raise NoSectionsError(f"beside their input, they get values of `{name}`")
    for index, block in enumerate(blocks):
        inputs.append(run_block(own[index], block, inputs[-1], batch))
    last = select_read(lambda p: forward(head, p, inputs[-1], batch), others)
    unused = {name: x for name, x in others.items() if name not in first | last}
    (metrics, late), dy = backward(head, last, inputs[-1], None, batch)
    if task.logs_means:
        metrics = divide_logged_means(metrics, model.axes)
    late = reduce(late) | make_zeros(unused)
    # A tied embedding's gradient waits on the device for its second part.
    shared = {name: late.pop(name) for name in first if name in late}
    turns = [((metrics, dy, shared), name_layers(late))]
    gradients = late | {BLOCKS: {}}
    for i in reversed(range(num_blocks)):
        (_, block), dy = revert_block(own[i], blocks[i], inputs[i], dy, batch)
        gradients[BLOCKS][str(i)] = reduce(block)[BLOCKS]
        first_leaf = jax.tree.leaves(block_indices[str(i)])[0]
        turns.append((dy, [get_layer_name(model.tensors[first_leaf].path)]))
    (_, early), _ = backward(embed, first, None, dy, batch)
    gradients |= reduce(early)
    gradients |= {n: jax.tree.map(jnp.add, gradients[n], shared[n]) for n in shared}
    variables = task.variables and task.variables.start_next_step(variables)
    gradients = lower_blocks(gradients, path)
    return BlockGradient(
        metrics, gradients, variables, inputs, [*turns, (None, name_layers(first))]
    )


def make_section_loss(
    loss: Loss, task: Task, num_microbatches: int = 1
) -> Callable[[Params, Batch], Metrics]:
    """Returns a microbatch's share of the metrics, as a function that `Sections` cuts.

    That function takes the parameters and the variables in one tree. It raises
    `NoSectionsError` if the model changes a variable.
    """

    def compute_metrics(state: Params, batch: Batch) -> Any:
        # The model takes its parameters and its variables from either tree by name.
        value, updated = loss(state, state if task.variables else None, batch)
        given = set(map(id, jax.tree.leaves(state)))
        if not given.issuperset(map(id, jax.tree.leaves(updated))):
            raise NoSectionsError(HostObstacle.UPDATES)
        return jax.tree.map(lambda x: x / num_microbatches, collect_metrics(value))

    return compute_metrics


def _check_layers(model: ShardedModel) -> None:
    """Raises `NoSectionsError` unless each block is one layer, which has one turn."""
    use = model.task.block_use
    if reason := use.obstacle or find_layer_problem(use.path):
        raise NoSectionsError(reason)
    pairs = {
        (get_layer_name(t.path), (split_block_name(use.path, t.path) or [None])[0])
        for t in model.tensors
    }
    for layer, block in sorted(pair for pair in pairs if pair[1] is not None):
        if sum(name == layer or index == block for name, index in pairs) > 1:
            raise NoSectionsError(
                f"it fetches `{layer}` at once, which is more or less than a block"
            )


def _check_blocks(model: ShardedModel, params: Params, variables: Variables) -> None:
    use = model.task.block_use
    if not are_blocks_alike(model.tensors, use.path):
        raise NoSectionsError("the optimizer freezes them differently")
    if model.task.gathers_batch:
        raise NoSectionsError("the loss calls `diamond.gather_batch`")
    trees = {jax.tree.structure(select_block(variables, i)) for i in params[BLOCKS]}
    if len(trees) > 1:
        raise NoSectionsError("they share a variable")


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

    with label("loop", "microbatch"):
        total, outputs = jax.lax.scan(add, make_zeros(shapes), parts)
    return total, jax.tree.map(lambda x: x.reshape(-1, *x.shape[2:]), outputs)
