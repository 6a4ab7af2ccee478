"""Checks that an optimizer updates each value by itself, so that shards may be updated.

Under `zero`, `tensor`, `pipeline` or a parameter server a device has a part of the
parameters, and its optimizer sees nothing else. The language knows which of its own
optimizers allow that. A caller's own is traced on the model's own tree and on a
device's part: the update of a value must depend on no other value, and be the same in
both.
"""

import re
from typing import Any, NamedTuple

import jax
import optax

from diamond.compiler.parallelism.optimizer_state import label_param_arrays
from diamond.compiler.parallelism.stages.optimizer_by_blocks import unstack_blocks
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS
from diamond.compiler.passes.analyze_optimizer import (
    DEPENDS_ON_POSITION,
    MIXES_PARAMETERS,
    AbstractValue,
    ElementwiseAnalyzer,
)

_LAYOUT = "its state is not laid out as the parameters are"


class NotElementwiseError(ValueError):
    """An optimizer does not treat each value by itself; the message says why."""


class _StateArray(NamedTuple):
    """An array of an optimizer's state.

    Attributes:
        name: Its path in the state, without that of its parameter.
        leaf: Index of the parameter that it is kept for; None if it is kept for none.
        shape: Its shape.
    """

    name: str
    leaf: int | None
    shape: tuple[int, ...]


def check_elementwise(
    optimizer: optax.GradientTransformation,
    params: Any,
    owned: Any,
    where: str,
    *,
    is_stacked: bool = False,
) -> None:
    """Refuses an optimizer that would update a device's part unlike the whole.

    Args:
        optimizer: The optimizer, as it is meant for the model's own tree.
        params: The parameters' shapes.
        owned: The shapes of what a device updates: the same tree, or under a server a
            list of one vector, a shard of all parameters end to end.
        where: What shards the parameters, for the message.
        is_stacked: Whether the parameters of the model's blocks are stacked.

    Raises:
        ValueError: If the update of a value depends on others, or would be different on
            a device.

    Example:
        >>> whole = {"w": jax.ShapeDtypeStruct((4, 4), jax.numpy.float32)}
        >>> part = {"w": jax.ShapeDtypeStruct((2, 4), jax.numpy.float32)}
        >>> check_elementwise(optax.adam(0.1), whole, part, "`zero`")
    """
    is_served, analyzer = isinstance(owned, list), ElementwiseAnalyzer()
    if is_stacked:
        num = jax.tree.leaves(params[BLOCKS])[0].shape[0]
        params = unstack_blocks(params, num)
        owned = owned if is_served else unstack_blocks(owned, num)
    cause = f"{where} gives each device a part of the parameters to update"
    try:
        functions = find_update_functions(optimizer, params, analyzer)
    except NotElementwiseError as reason:
        clip = "or `optax.clip`" if is_served else "and `clip` of `train`"
        raise ValueError(
            f"{cause}, and this optimizer does not treat each value by itself: "
            f"{reason}; take one that does, such as `optax.adamw`, {clip} in place of "
            "a clip by norms"
        ) from None

    # A server's one vector, and the stacked blocks of a pipeline, are updated by one
    # function. So the optimizer must have the same for all parameters in them.
    def group_of(name: str) -> str:
        block = rf"^{BLOCKS}/\d+/" if is_stacked else "^$"
        return "" if is_served else re.sub(block, f"{BLOCKS}/", name)

    function_of: dict[str, int] = {}
    first_names: dict[str, str] = {}
    for name, function in functions.items():
        first = first_names.setdefault(group_of(name), name)
        if function != function_of.setdefault(group_of(name), function):
            raise ValueError(
                f"{where} updates {'all parameters' if is_served else 'all blocks'} in "
                f"one way, and this optimizer treats `{first}` and `{name}` apart, by "
                "a mask or by labels: treat them alike, or take "
                f"{'`allreduce`' if is_served else '`zero`'}, which keeps them apart"
            )
    try:
        on_device = find_update_functions(optimizer, owned, analyzer)
    except Exception:  # it may look for names that a device's part does not have
        on_device = {}
    if not on_device or any(
        function != function_of[group_of(name)] for name, function in on_device.items()
    ):
        basis = "names and dims" if is_served else "sizes"
        raise ValueError(
            f"{cause}, and this optimizer goes by the {basis} of whole parameters, by "
            "a mask or by labels, which parts do not have: "
            + ("take `allreduce`" if is_served else "let it go by names or by `ndim`")
        )


def find_update_functions(
    optimizer: optax.GradientTransformation, params: Any, analyzer: ElementwiseAnalyzer
) -> dict[str, int]:
    """Returns what an optimizer does with each parameter's values, as a number.

    Args:
        optimizer: The optimizer.
        params: The parameters' shapes.
        analyzer: For one analyzer, equal numbers mean equal functions.

    Raises:
        NotElementwiseError: If a value's update or state depends on others.

    Example:
        >>> shape = jax.ShapeDtypeStruct((4, 4), jax.numpy.float32)
        >>> decay = optax.add_decayed_weights(0.1, mask={"a": True, "b": False})
        >>> functions = find_update_functions(
        ...     decay, {"a": shape, "b": shape}, ElementwiseAnalyzer()
        ... )
        >>> functions["a"] == functions["b"]
        False
    """
    named = jax.tree_util.tree_flatten_with_path(params)[0]
    init, state = jax.make_jaxpr(optimizer.init, return_shape=True)(params)
    arrays = _list_state_arrays(state, params)
    # An optimizer may keep an array of another shape for a parameter, such as sums of
    # rows. A device would make one of its own rows, which is no part of that.
    if any(a.leaf is not None and a.shape != named[a.leaf][1].shape for a in arrays):
        raise NotElementwiseError(_LAYOUT)
    indices = range(len(named))
    x, g = (
        [AbstractValue(analyzer.intern(name), index) for index in indices]
        for name in ("parameter", "gradient")
    )
    state_arrays = [
        AbstractValue(analyzer.intern(a.name), a.leaf, a.leaf is None and a.shape == ())
        for a in arrays
    ]
    update = jax.make_jaxpr(optimizer.update)(params, state, params)
    first = analyzer.interpret(init, x)
    after = analyzer.interpret(update, [*g, *state_arrays, *x])

    # What an optimizer does with a parameter is how it makes its update and the arrays
    # that it keeps for it, and how it makes those that belong to no parameter.
    owners = [array.leaf for array in arrays]
    expr_ids: dict[int | None, list[Any]] = {index: [] for index in (None, *indices)}
    for array in arrays:
        expr_ids[array.leaf].append(array.name)
    results = zip([*owners, *indices, *owners], [*first, *after], strict=True)
    for owner, value in results:
        if value.violation:
            raise NotElementwiseError(value.violation)
        if value.leaf not in (None, owner):
            raise NotElementwiseError(MIXES_PARAMETERS)
        if owner is not None and value.leaf is None and not value.is_uniform:
            raise NotElementwiseError(DEPENDS_ON_POSITION)
        expr_ids[owner].append(value.expr_id)
    return {
        jax.tree_util.keystr(path, simple=True, separator="/"): analyzer.intern(
            *expr_ids[index], *expr_ids[None]
        )
        for index, (path, _) in enumerate(named)
    }


def _list_state_arrays(state: Any, params: Any) -> list[_StateArray]:
    """Lists the arrays of an optimizer's state, each with its parameter."""
    paths = [path for path, _ in jax.tree_util.tree_flatten_with_path(params)[0]]
    indices = jax.tree.unflatten(jax.tree.structure(params), range(len(paths)))
    owners = label_param_arrays(state, indices, -1)
    arrays = []
    named = jax.tree_util.tree_flatten_with_path(state)[0]
    for (path, array), index in zip(named, jax.tree.leaves(owners), strict=True):
        # The path ends with that of the parameter, which is no part of the name: so the
        # first moments of all parameters have one name.
        suffix = len(paths[index]) if index >= 0 else 0
        name = jax.tree_util.keystr(path[: len(path) - suffix])
        arrays.append(_StateArray(name, index if index >= 0 else None, array.shape))
    return arrays
