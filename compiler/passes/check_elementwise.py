"""Tells whether a user-defined optimizer would give other results on shards.

If each device runs the optimizer on its shard alone, that matches unsharded training
for Adam, but silently changes anything that takes norms or masks by shape. XLA then has
to partition the update, which it cannot do for a pipeline or a parameter server.

Built-in optimizers are looked up in a table of the vocabulary. An arbitrary optax
transformation is instead traced on both the full and the sharded shapes. Both traces
must be elementwise and compute the same expression.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import Any

import jax
import optax
from optax.contrib import MuonState

from diamond.compiler.parallelism.optimizer_state import label_param_arrays
from diamond.compiler.parallelism.stages.block_paths import split_block_name
from diamond.compiler.parallelism.stages.optimizer_by_blocks import (
    count_rows,
    unstack_blocks,
)
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS
from diamond.compiler.passes.analyze_optimizer import (
    DEPENDS_ON_POSITION,
    MIXES_PARAMETERS,
    AbstractValue,
    ElementwiseAnalyzer,
)

_GLOBAL = "global"  # Labels the state that belongs to no parameter, e.g. a count.
_STATE_SHAPE_MISMATCH = "its state arrays differ in shape from the parameters"


class NotElementwiseError(ValueError):
    """An optimizer is not elementwise. The message gives the reason."""


def is_elementwise(
    optimizer: optax.GradientTransformation, params: Any, shards: Any
) -> bool:
    """Returns whether `check_elementwise` accepts an optimizer."""
    try:
        check_elementwise(optimizer, params, shards, "")
    except NotElementwiseError:
        return False
    return True


def check_elementwise(
    optimizer: optax.GradientTransformation,
    params: Any,
    shards: Any,
    strategy: str,
    *,
    is_stacked: bool = False,
    blocks_path: str = BLOCKS,
) -> None:
    """Checks that updating shards separately equals updating the full parameters.

    Args:
        optimizer: Transformation written for the unsharded, unstacked parameter tree.
        params: Pytree of `ShapeDtypeStruct`s with the global parameter shapes.
        shards: Shapes that one device updates. Has the structure of `params`, except
            with a parameter server, for which it is a list of one flat vector.
        strategy: Description of the sharding strategy, for error messages.
        is_stacked: Whether the blocks' parameters are stacked along a leading dim, as
            in a pipeline.
        blocks_path: Where the model has its blocks.

    Raises:
        NotElementwiseError: If the optimizer is not, distinguishes parameters that
            are stored in one array, or behaves differently on shards.

    Example:
        >>> full = {"w": jax.ShapeDtypeStruct((4, 4), jax.numpy.float32)}
        >>> shard = {"w": jax.ShapeDtypeStruct((2, 4), jax.numpy.float32)}
        >>> check_elementwise(optax.adam(0.1), full, shard, "`rows`")
    """
    has_server = isinstance(shards, list)
    analyzer = ElementwiseAnalyzer()
    if is_stacked:
        num_blocks = count_rows(params, blocks_path)
        params = unstack_blocks(params, num_blocks, blocks_path)
        shards = (
            shards if has_server else unstack_blocks(shards, num_blocks, blocks_path)
        )
    cause = f"{strategy} gives each device a part of the parameters to update"
    try:
        fingerprints = fingerprint_updates(optimizer, params, analyzer)
    except NotElementwiseError as reason:
        if not has_server and _contains_muon(optimizer, params):
            raise NotElementwiseError(
                f"{cause}, but `optax.contrib.muon` needs whole matrices: pass no "
                "optimizer, and write `optimizer = muon(...)` in the scheme's `train`, "
                "which puts them together"
            ) from None
        raise NotElementwiseError(
            f"{cause}, but this optimizer is not elementwise: {reason}; use one that "
            "is, such as `optax.adamw`, and `clip` of `train` instead of clipping by "
            "norm; or use `zero` or `tensor` without `offload`, which take any"
        ) from None

    # A server concatenates all parameters, and a pipeline stacks the blocks. Parameters
    # that end up in one array form a group and must have the same update rule.
    def get_group(name: str) -> str:
        """Returns a key that is equal for parameters stored in the same array."""
        if has_server:
            return ""
        found = split_block_name(blocks_path, name) if is_stacked else None
        return f"{blocks_path}/{found[1]}" if found else name

    representatives: dict[str, str] = {}
    for name, fingerprint in fingerprints.items():
        first = representatives.setdefault(get_group(name), name)
        if fingerprint != fingerprints[first]:
            group = "all parameters" if has_server else "all blocks"
            alternative = "`allreduce`" if has_server else "`zero`"
            raise NotElementwiseError(
                f"{strategy} applies one update rule to {group}, but "
                f"this optimizer treats `{first}` and `{name}` differently, by a mask "
                f"or by labels: treat them alike, or use {alternative}"
            )
    try:
        # Even an elementwise optimizer may select its rule by name or shape.
        shard_fingerprints = fingerprint_updates(optimizer, shards, analyzer)
    except Exception:  # A user-defined mask may look up keys that a shard lacks.
        shard_fingerprints = {}
    if not shard_fingerprints or any(
        fingerprint != fingerprints[representatives[get_group(name)]]
        for name, fingerprint in shard_fingerprints.items()
    ):
        traits = "names and dims" if has_server else "sizes"
        fix = "use `allreduce`" if has_server else "select by name or `ndim` instead"
        raise NotElementwiseError(
            f"{cause}, but this optimizer's mask or labeling depends on the "
            f"{traits} of unsharded parameters: {fix}"
        )


def _contains_muon(optimizer: optax.GradientTransformation, params: Any) -> bool:
    def is_muon(node: Any) -> bool:
        return isinstance(node, MuonState)

    state = jax.eval_shape(optimizer.init, params)
    return any(map(is_muon, jax.tree.leaves(state, is_leaf=is_muon)))


def fingerprint_updates(
    optimizer: optax.GradientTransformation, params: Any, analyzer: ElementwiseAnalyzer
) -> dict[str, int]:
    """Computes an ID for the update rule that each parameter receives.

    Args:
        optimizer: Transformation whose `init` and `update` are traced.
        params: Pytree of parameter shapes.
        analyzer: Source of the IDs. Reuse it to compare results across calls.

    Returns:
        A mapping from `/`-joined parameter path to ID. Equal IDs imply equal rules.

    Raises:
        NotElementwiseError: If an update or a state array is not elementwise.

    Example:
        >>> shape = jax.ShapeDtypeStruct((4, 4), jax.numpy.float32)
        >>> decay = optax.add_decayed_weights(0.1, mask={"a": True, "b": False})
        >>> fingerprints = fingerprint_updates(
        ...     decay, {"a": shape, "b": shape}, ElementwiseAnalyzer()
        ... )
        >>> fingerprints["a"] == fingerprints["b"]
        False
    """
    leaves = jax.tree.leaves_with_path(params)
    init_jaxpr, state = jax.make_jaxpr(optimizer.init, return_shape=True)(params)
    indices = range(len(leaves))
    param_values = [AbstractValue(analyzer.intern("parameter"), i) for i in indices]
    grad_values = [AbstractValue(analyzer.intern("gradient"), i) for i in indices]
    state_values = list(_iter_state_values(state, params, analyzer))
    update_jaxpr = jax.make_jaxpr(optimizer.update)(params, state, params)
    init_outputs = analyzer.interpret(init_jaxpr, param_values)
    update_outputs = analyzer.interpret(
        update_jaxpr, [*grad_values, *state_values, *param_values]
    )

    # A parameter's fingerprint covers its update, its state arrays, and the global
    # state, which is filed under the owner None.
    owners = [value.param_index for value in state_values]
    expr_ids: dict[int | None, list[int]] = defaultdict(list)
    for value in state_values:
        expr_ids[value.param_index].append(value.expr_id)
    # The flattened outputs are: initial state, updates, new state.
    results = zip(
        [*owners, *indices, *owners], [*init_outputs, *update_outputs], strict=True
    )
    for owner, value in results:
        if value.violation:
            raise NotElementwiseError(value.violation)
        if value.param_index not in (None, owner):
            raise NotElementwiseError(MIXES_PARAMETERS)
        if owner is not None and value.param_index is None and not value.is_uniform:
            raise NotElementwiseError(DEPENDS_ON_POSITION)
        expr_ids[owner].append(value.expr_id)
    return {
        jax.tree_util.keystr(path, simple=True, separator="/"): analyzer.intern(
            *expr_ids[index], *expr_ids[None]
        )
        for index, (path, _) in enumerate(leaves)
    }


def _iter_state_values(
    state: Any, params: Any, analyzer: ElementwiseAnalyzer
) -> Iterator[AbstractValue]:
    """Flattens an optimizer state and matches each leaf to its parameter."""
    param_leaves, treedef = jax.tree.flatten_with_path(params)
    indices = jax.tree.unflatten(treedef, range(len(param_leaves)))
    owners = label_param_arrays(state, indices, _GLOBAL)
    leaves = jax.tree.leaves_with_path(state)
    for (path, array), index in zip(leaves, jax.tree.leaves(owners), strict=True):
        if index == _GLOBAL:
            expr_id = analyzer.intern(jax.tree_util.keystr(path))
            yield AbstractValue(expr_id, is_uniform=array.shape == ())
            continue
        param_path, param = param_leaves[index]
        # Factored state such as Adafactor's row statistics would be computed from the
        # local shard only, which is not a shard of the global statistic.
        if array.shape != param.shape:
            raise NotElementwiseError(_STATE_SHAPE_MISMATCH)
        # Strip the parameter's path so that, e.g., all first moments share one ID.
        prefix = path[: len(path) - len(param_path)]
        yield AbstractValue(analyzer.intern(jax.tree_util.keystr(prefix)), index)
