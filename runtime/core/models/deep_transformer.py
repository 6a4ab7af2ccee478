"""Describes a deep built-in transformer by one of its blocks, and builds it on demand.

To build or rebuild a module takes time for each block. But a stage of a pipeline
computes one block at a time, and an estimate initializes no weights, so neither needs
the module with all blocks.
"""

import functools
import re
from collections.abc import Callable, Mapping
from typing import Any

import jax
from flax import nnx

from diamond.compiler.parallelism.layers.block_loop import get_loop_settings
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS
from diamond.compiler.step.task import Params, declare_shapes, trace_init
from diamond.dsl.vocabulary.models import Model, Transformer
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.core.models.functional import FunctionalModule

# Fewer blocks are built about as fast as a second module with one.
MIN_BLOCKS = 8


def has_many_equal_blocks(model: Model, train: Train) -> bool:
    """Returns whether `deepen` can describe a model, and saves time by that."""
    if not isinstance(model, Transformer) or model.layers < MIN_BLOCKS:
        return False
    # Each block that drops values has a random stream with a value of its own.
    if model.boundary or model.dropout or (train.adapt and train.adapt.dropout):
        return False
    if train.adapt is None:
        return True
    # Patterns choose the layers that are adapted or packed. Without digits and
    # wildcards for one character, they cannot tell one block from another.
    patterns = [*train.adapt.targets, *(x for each in train.groups for x in each.paths)]
    return not any(re.search(r"[\d?\[]", pattern) for pattern in patterns)


def deepen(
    single: FunctionalModule, count: int, build: Callable[[], FunctionalModule]
) -> FunctionalModule:
    """Returns the equal of `build()`, which it calls only once all blocks are needed.

    Args:
        single: The same model with one block.
        count: The number of blocks.
        build: Builds the model with all of them.
    """
    assert single.variables is None
    build, names = functools.cache(build), [*map(str, range(count))]

    def repeat_tree(tree: Any) -> Any:
        return {**tree, BLOCKS: dict.fromkeys(names, tree[BLOCKS]["0"])}

    def repeat_paths(by_path: Mapping[str, Any], separator: str) -> dict[str, Any]:
        first = f"{BLOCKS}{separator}0{separator}"
        own = {
            k.removeprefix(first): x for k, x in by_path.items() if k.startswith(first)
        }
        blocks = {
            separator.join([BLOCKS, str(index), name]): x
            for index in range(count)
            for name, x in own.items()
        }
        return blocks | {k: x for k, x in by_path.items() if not k.startswith(first)}

    def init(key: jax.Array) -> Params:
        return build().init(key)

    def merge(params: Params) -> Any:
        if get_loop_settings().replace_blocks is None:
            return build().merge(params)
        # Only the first block is then called. A mixture still counts them.
        module = single.merge({**params, BLOCKS: {"0": params[BLOCKS]["0"]}})
        module.blocks = nnx.List([module.blocks[0]] * count)
        return module

    def export(params: Params) -> Any:
        exported = single.export({**params, BLOCKS: {}})
        for name, block in params.get(BLOCKS, {}).items():
            if name in names and (own := single.export({BLOCKS: {"0": block}})):
                exported.setdefault(BLOCKS, {})[int(name)] = own[BLOCKS][0]
        return exported

    return single._replace(
        init=declare_shapes(init, repeat_tree(trace_init(single.init))),
        merge=merge,
        export=export,
        dims=repeat_tree(single.dims),
        dtypes=repeat_paths(single.dtypes, "."),
        roles=repeat_paths(single.roles, "/"),
        packings=repeat_paths(single.packings, "/"),
        annotations=repeat_paths(single.annotations, "/"),
        num_blocks=count,
    )
