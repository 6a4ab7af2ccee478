"""Finds the embedding rows that a batch looks up, without running the model.

The loss is traced with a stand-in for each embedding table, which records the ids that
it is asked for. Those may not depend on parameters, so the rest of the model is dead
code, and what remains is a cheap function from a batch to its rows. `count_lookups`
checks that while a scheme is planned. In each step, a `Router` runs the function on the
host, and tells each device which rows it has to send and to receive.
"""

import contextlib
import math
from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import get_opaque_trace_state

from diamond.compiler.backend.compat import dce_jaxpr, iter_equations
from diamond.compiler.parallelism.model_axes import UNSHARDED
from diamond.compiler.parallelism.rows import (
    ROUTES,
    RowSubset,
    check_row_numbers,
    find_rows_axis,
    route_rows,
)
from diamond.compiler.plan import Plan
from diamond.compiler.step.task import (
    EXAMPLE_INDICES,
    Batch,
    BatchShapes,
    Params,
    Task,
    make_zeros,
    trace_init,
)
from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.vocabulary import Rows

Apply = Callable[[Params, Any], Any]
RowFinder = Callable[[Any], dict[str, np.ndarray]]


def select_tables(tables: Sequence[str], strategy: Rows) -> list[str]:
    """Returns the paths of the tables that go by rows.

    Raises:
        ValueError: If there is none, or a pattern of `exclude` matches no table.
    """
    paths = list(tables)
    for pattern in strategy.exclude if paths else ():
        if not any(fnmatchcase(path, pattern) for path in tables):
            raise ValueError(
                f'"{pattern}" in `exclude` of `rows` matches no table: the model has '
                f"{join_words(tables, 'and')}"
            )
        paths = [path for path in paths if not fnmatchcase(path, pattern)]
    if not paths:
        reason = "all are excluded" if tables else "the model has no `nnx.Embed`"
        raise ValueError(
            f"`rows` deals out tables, but {reason}: give its axis to `zero`"
        )
    return paths


def find_lookups(task: Task, paths: Sequence[str], batch: Batch) -> list[jax.Array]:
    """Returns, for each table, the flat numbers of the rows that the loss looks up.

    Call it under `jit`, which drops all that `count_lookups` has shown to be unused.
    """
    zeros = make_zeros(task.abstract_params())
    return _record_lookups(_get_loss(task), paths, zeros, zeros, batch)[1]


def make_router(plan: Plan, task: Task) -> Router | NoRouter:
    """Returns what finds, on the host, the rows of tables that a batch looks up."""
    return Router(plan, task) if plan.tables else NoRouter()


class NoRouter:
    """Stands in for the `Router` of a model that has no tables by rows."""

    span = 1

    def check_examples(self, batch: Batch) -> None:
        """Accepts any examples."""

    def route(self, batch: Batch, shapes: BatchShapes) -> dict[str, np.ndarray]:
        """Returns no arrays."""
        return {}


class Router:
    """Finds the rows of a step's examples on the host, and where each has to go.

    Attributes:
        span: So many consecutive examples are routed together, since an owner must
            know what all devices along `rows` look up.
        check_examples: Raises if an evaluation would read a row that does not exist.
    """

    def __init__(self, plan: Plan, task: Task) -> None:
        axis = find_rows_axis(plan.axes)
        assert axis is not None and isinstance(axis.strategy, Rows)
        inner = plan.axes[plan.axes.index(axis) + 1 :]
        grid = axis.size, math.prod(a.size for a in inner if a.splits_batch)
        shard = plan.batch * plan.repeats // plan.num_batch_shards
        self.span, self._tables = shard * math.prod(grid), plan.tables
        self.check_examples = make_task_finder(task, axis.strategy, evaluates=True)
        paths, size = [table.path for table in plan.tables], shard // plan.accumulate

        def find_ids(batch: Batch) -> list[jax.Array]:
            # A loss may pair the examples of a microbatch, so each is traced apart.
            parts = {k: x.reshape(-1, size, *x.shape[1:]) for k, x in batch.items()}
            ids = jax.vmap(lambda part: find_lookups(task, paths, part))(parts)
            return [x.reshape(-1, *grid, x.shape[1] * plan.accumulate) for x in ids]

        self._find_ids = jax.jit(find_ids)

    def route(self, batch: Batch, shapes: BatchShapes) -> dict[str, np.ndarray]:
        """Returns the `ROUTES` of the devices that get these examples, by that name.

        `shapes` has the names and the dtypes of the arrays that a step takes.

        Raises:
            RowError: If a row does not exist, or a message has no room for it.
        """
        arrays = {name: np.asarray(batch[name], x.dtype) for name, x in shapes.items()}
        with jax.default_device(find_host()):
            lookups = list(map(np.asarray, self._find_ids(arrays)))
        pairs = list(zip(lookups, self._tables, strict=True))
        outer, size, inner, _ = lookups[0].shape
        groups = [
            np.hstack([x for ids, t in pairs for x in route_rows(ids[i, :, j], t)])
            for i, j in np.ndindex(outer, inner)
        ]
        routes = np.reshape(groups, (outer, inner, size, -1)).swapaxes(1, 2)
        return {ROUTES: routes.reshape(outer * size * inner, -1)}


def make_row_finder(
    apply: Apply, params: Params, paths: Sequence[str], *, is_strict: bool = False
) -> RowFinder:
    """Returns a host function from inputs to the rows that they look up, by table.

    It raises `RowError` for a row that does not exist, where Flax would give NaN.

    Args:
        apply: Any function `(params, inputs)` of the model.
        params: Only their shapes are read.
        paths: The result of `select_tables`.
        is_strict: Whether to refuse look-ups that cannot be foreseen, or to omit them.
    """
    shapes = jax.eval_shape(lambda tree: tree, params)
    tables = dict(zip(_list_paths(shapes), jax.tree.leaves(shapes), strict=True))

    @jax.jit
    def find_ids(inputs: Any) -> list[jax.Array]:
        zeros = make_zeros(shapes)
        return _record_lookups(apply, paths, zeros, zeros, inputs, is_strict)[1]

    def find_rows(inputs: Any) -> dict[str, np.ndarray]:
        with jax.default_device(find_host()):
            rows = dict(zip(paths, map(np.asarray, find_ids(inputs)), strict=True))
        for path, ids in rows.items():
            check_row_numbers(ids, path, tables[path].shape[0])
        return rows

    return find_rows


def make_task_finder(task: Task, strategy: Rows, *, evaluates: bool) -> RowFinder:
    """Like `make_row_finder`, for the batches of evaluations or of training."""
    paths = select_tables(task.tables, strategy)

    def apply(params: Params, batch: Batch) -> None:
        if not evaluates:  # This refuses whatever a program would.
            count_lookups(task, paths, jax.eval_shape(dict, batch))
        _get_loss(task)(params, batch)
        if evaluates and task.score is not None:  # A `forward` may read other rows.
            task.measure(params, batch)

    params = task.abstract_params()
    return make_row_finder(apply, params, paths, is_strict=not evaluates)


def find_host(purpose: str = "`rows` finds the rows of a batch") -> jax.Device:
    """Returns the CPU. An accelerator would first finish the steps under way.

    Raises:
        ValueError: If JAX has no CPU. The message begins with `purpose`.
    """
    try:
        return jax.local_devices(backend="cpu")[0]
    except RuntimeError as error:
        raise ValueError(
            f"{purpose} on the host, but JAX has no CPU: add `cpu` to JAX_PLATFORMS, "
            "as in `cuda,cpu`"
        ) from error


def count_lookups(task: Task, paths: Sequence[str], shapes: BatchShapes) -> list[int]:
    """Returns the number of look-ups in each table, for a batch of these shapes.

    Raises:
        ValueError: If a table is used in any way that the host cannot foresee.
    """
    params = task.abstract_params()
    names = _list_paths(params)
    traced, (_, lookups) = jax.make_jaxpr(
        lambda *arrays: _record_lookups(_get_loss(task), paths, *arrays),
        return_shape=True,
    )(params, params, dict(shapes))
    num_outputs = len(traced.jaxpr.outvars)
    _, is_read = dce_jaxpr(traced.jaxpr, [True] * num_outputs)
    for index, (path, ids) in enumerate(zip(paths, lookups, strict=True)):
        if is_read[names.index(path)]:
            RowSubset(ids, ids, path, 0).refuse()
        if not ids.size:
            raise ValueError(_advise(path, "the loss never looks up a row of"))
        output = num_outputs - len(paths) + index
        _, is_used = dce_jaxpr(traced.jaxpr, [i == output for i in range(num_outputs)])
        if any(is_used[: 2 * len(names)]):
            raise ValueError(_advise(path, "parameters decide which rows are read of"))
    _check_random_lookups(task, paths, shapes)
    return [ids.size for ids in lookups]


def _check_random_lookups(
    task: Task, paths: Sequence[str], shapes: BatchShapes
) -> None:
    """Refuses row numbers that the model's random streams draw in training."""
    if task.variables is None:
        return
    loss = task.variables.loss((), UNSHARDED)
    indices = np.arange(next(iter(shapes.values())).shape[0], dtype=np.uint32)

    def find_ids(variables: Params, batch: Batch) -> list[jax.Array]:
        training = task._replace(loss_and_aux=lambda p, b: loss(p, variables, b))
        return find_lookups(
            training, paths, {**batch, EXAMPLE_INDICES: jnp.asarray(indices)}
        )

    variables = trace_init(task.variables.init)
    traced = jax.make_jaxpr(find_ids)(variables, dict(shapes)).jaxpr
    for path in paths:
        live, is_used = dce_jaxpr(traced, [each == path for each in paths])
        draws = any(x.primitive.name == "random_bits" for x in iter_equations(live))
        if draws and any(is_used[: len(jax.tree.leaves(variables))]):
            remedy = "draw them with the data, or "
            raise ValueError(_advise(path, "a random stream picks the rows of", remedy))


def _record_lookups(
    apply: Apply,
    paths: Sequence[str],
    params: Params,
    answers: Params,
    batch: Any,
    is_strict: bool = True,
) -> tuple[Any, list[jax.Array]]:
    """Returns the loss and the look-ups, which get the first row of `answers`.

    With answers of their own, a loss that depends on a table in `params` has read it in
    some other way.
    """
    names = _list_paths(params)
    leaves, treedef = jax.tree.flatten(params)
    tables = dict(zip(names, jax.tree.leaves(answers), strict=True))
    lookups = {path: [jnp.zeros(0, int)] for path in paths}
    trace_state = get_opaque_trace_state(convention="nnx")

    def record(path: str, ids: jax.Array) -> jax.Array:
        if get_opaque_trace_state(convention="nnx") == trace_state:
            lookups[path].append(ids.ravel())
        elif is_strict:
            problem = "`vmap`, `scan`, `jit` or `remat` hides the look-ups in"
            raise ValueError(_advise(path, problem, "look the rows up outside it, or "))
        row: jax.Array = tables[path][0]
        return jnp.broadcast_to(row, ids.shape + row.shape)

    for path in paths:
        table = leaves[names.index(path)]
        subset = RowSubset(table, jnp.zeros(0, int), path, len(table), record)
        leaves[names.index(path)] = subset
    loss = None
    # Outside training a whole table may be read, which a `RowSubset` fails in any way.
    # The look-ups up to there are known, and a true error recurs with the real table.
    with contextlib.nullcontext() if is_strict else contextlib.suppress(Exception):
        loss = apply(jax.tree.unflatten(treedef, leaves), batch)
    return loss, [jnp.concatenate(lookups[path]) for path in paths]


def _get_loss(task: Task) -> Apply:
    return task.loss_and_aux or task.loss


def _advise(path: str, problem: str, remedy: str = "") -> str:
    return (
        f"`rows` must know the rows of a step from its batch, but {problem} `{path}`: "
        f'{remedy}write `rows(exclude = ["{path}"])` to keep it dense'
    )


def _list_paths(params: Params) -> list[str]:
    leaves = jax.tree.leaves_with_path(params)
    return [
        jax.tree_util.keystr(path, simple=True, separator="/") for path, _ in leaves
    ]
