"""Combines the optimizers of the groups in `train.groups` into one optimizer.

Each group in the scheme's `train.groups` selects parameters by path or by role.
It can freeze them, give them their own optimizer, or multiply their updates by its
`rate`.

A model's *blocks* are its repeated layers. A pattern always refers to a parameter by a
path that has the block's number, such as `blocks/3/mlp/up/kernel`. Pipeline parallelism
*stacks* the blocks: it keeps this kernel of all blocks in one array, with a row for
each block, under the path `blocks/mlp/up/kernel`. Each row's update can have its own
factor, so groups may give stacked blocks different rates. But an array has a single
optimizer, so groups that freeze only some stacked blocks, or give them different
optimizers, are refused.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from flax.nnx.traversals import flatten_mapping

from diamond.compiler.parallelism.stages.block_paths import join_block_name
from diamond.compiler.parallelism.stages.optimizer_by_blocks import (
    unstack_blocks,
)
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS, lift_blocks
from diamond.compiler.parallelism.whole_matrices import ParamLayout
from diamond.compiler.plan.roles import format_path
from diamond.compiler.step.task import Params, trace_init
from diamond.dsl.diagnostics.diagnostic import NOT_BUILT
from diamond.dsl.legality.finding import format_names, raise_findings
from diamond.dsl.legality.groups import check_group_paths, check_stack
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary.queries.groups import find_group
from diamond.dsl.vocabulary.training import Call, Group, Train
from diamond.runtime.core.models import FunctionalModule

type Optimizer = optax.GradientTransformation


class ParamGroups:
    """The assignment of a model's parameters to their groups.

    `num_stacked` is the number of blocks that a pipeline has stacked, or 0.

    Raises:
        LegalityError: If the groups do not fit the model.
    """

    def __init__(self, train: Train, model: FunctionalModule, num_stacked: int) -> None:
        params, at = trace_init(model.init), model.block_use.path
        separate = unstack_blocks(params, num_stacked, at) if num_stacked else params
        leaves = jax.tree.leaves_with_path(separate)
        self._train, self._shapes = train, {format_path(k): x for k, x in leaves}
        for path, packing in model.packings.items():
            packed = self._shapes[path]
            self._shapes[path] = packed.update(shape=packing.unpack_shape(packed.shape))
        kinds = {path: model.roles[path].kind for path in self._shapes}
        raise_findings(check_group_paths(train, kinds))
        # Each path has a list of groups: one for a plain parameter, and one for each
        # row of a stack.
        self._groups = {path: [find_group(train, path, kinds[path])] for path in kinds}
        self._groups |= {path: [Group((), frozen=True)] for path in model.frozen}
        if model.frozen and all(group.frozen for [group] in self._groups.values()):
            raise ValueError("all parameters are frozen: set `requires_grad` on some")
        if num_stacked:
            # A row of padding is never read, so the first block's group will do for it.
            order = [block or 0 for block in model.block_order]
            for name in flatten_mapping(lift_blocks(params, at)[BLOCKS], sep="/"):
                self._add_stack(at, name, order)

    def _add_stack(self, at: str, name: str, order: list[int]) -> None:
        groups = [self._groups[join_block_name(at, index, name)][0] for index in order]
        self._groups[f"{at}/{name}"] = groups
        raise_findings(check_stack(self._train, at, name, groups))

    def _label(self, group: Group) -> int:
        """Returns the key under which the state of a group's optimizer is kept.

        The key is False for frozen parameters, True for the default optimizer, and 2 or
        more for an optimizer that a group names. Checkpoints store these keys, so they
        must not change.
        """
        if group.optimizer is None:
            return not group.frozen
        return 2 + [x.optimizer for x in self._train.groups].index(group.optimizer)

    def map(self, read: Callable[[Group], Any], params: Params) -> Any:
        """Returns a tree like `params`, with `read(group)` for each leaf's group.

        `params` may be a part of the model's parameters.
        """
        return jax.tree.map_with_path(
            lambda keys, _: read(self._groups[format_path(keys)][0]), params
        )

    def partition(self, rest: Optimizer, build: Callable[[Call], Optimizer]) -> Any:
        """Returns an optimizer that updates each group with the group's optimizer.

        `build` makes that optimizer from its term in the scheme. Parameters that are
        not frozen and have no optimizer of their own get `rest`.
        """
        parts: dict[Any, Optimizer] = {True: rest, False: optax.set_to_zero()}
        labels = {self._label(group): group for group, *_ in self._groups.values()}
        parts |= {key: build(x.optimizer) for key, x in labels.items() if x.optimizer}
        if labels.keys() <= {True}:
            return rest
        return optax.partition(parts, lambda params: self.map(self._label, params))

    def apply_rates(
        self, optimizer: Optimizer, layout: ParamLayout | None
    ) -> Optimizer:
        """Multiplies an optimizer's updates by the groups' rates, and adds no state."""

        def init(params: Params) -> Any:
            if not isinstance(params, dict):
                raise ValueError(
                    "`parameter_server` updates flat shards, in which `groups` and "
                    f"`adapt` find no parameters{NOT_BUILT}: use `allreduce`"
                )
            return optimizer.init(params)

        def scale(keys: tuple[Any, ...], x: jax.Array) -> jax.Array:
            rates = [group.rate for group in self._groups[format_path(keys)]]
            if len(set(rates)) == 1:
                return x if rates[0] == 1 else x * rates[0]
            rows = jnp.asarray(rates, x.dtype)
            rows = layout.select_rows(format_path(keys), rows) if layout else rows
            return x * jnp.expand_dims(rows, range(1, x.ndim))

        def update(gradients: Params, state: Any, params: Params = None) -> Any:
            updates, state = optimizer.update(gradients, state, params)
            return jax.tree.map_with_path(scale, updates), state

        return optax.GradientTransformation(init, update)

    def describe(self) -> str:
        """Returns the lines of `diamondc explain` that list each group's parameters."""
        lines = ["groups of parameters"]
        others = {
            Group(()): "others, trained",
            Group((), frozen=True): "others, frozen",
        }
        for group in (*self._train.groups, *others):
            if paths := [path for path in self._shapes if group in self._groups[path]]:
                size = sum(self._shapes[path].size for path in paths)
                lines.append(f"  {others.get(group) or format_term(group)}")
                lines.append(f"    {size:,} values in {format_names(paths)}")
        return "\n".join(lines) if self._train.groups else ""
