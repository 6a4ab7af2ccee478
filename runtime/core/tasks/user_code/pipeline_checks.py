"""Verifies that a user-defined module can be trained as a pipeline.

A pipeline never calls the module itself. It runs `embed`, each of `blocks`, and `head`
separately, so any other logic in `__call__` would be dropped silently. Before
compilation, the module is checked in three steps: its structure (`describe_parts`), its
mutable state (`find_unsupported_variable`), and its equivalence to the sequence of its
parts (`check_stages`). Most violations are reported as *findings*, diagnostics that a
`LegalityError` carries.
"""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from types import UnionType
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from diamond.compiler.parallelism.model_axes import UNSHARDED
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS, drop_blocks
from diamond.compiler.step.offload.sections import select_read
from diamond.compiler.step.task import Batch, BatchShapes, Params, Task, trace_init
from diamond.dsl.legality.finding import Finding, LegalityError
from diamond.dsl.legality.parallelism.expert import report_unbalanced_loss
from diamond.dsl.legality.parallelism.pipeline_module import (
    ModuleParts,
    report_call_mismatch,
    report_unequal_blocks,
    report_unsupported_loss,
)
from diamond.dsl.vocabulary.parallelism import Pipeline, Strategy
from diamond.dsl.vocabulary.registry import term_name
from diamond.dsl.vocabulary.scheme import Axis
from diamond.runtime.core.data.dataset import make_batch_shapes
from diamond.runtime.core.models import FunctionalModule
from diamond.runtime.core.tasks.loss_probe import (
    ModelProbe,
    UnsupportedLossError,
    find_model_call,
)
from diamond.runtime.core.tasks.losses import LossFn
from diamond.runtime.core.tasks.user_code.user_pipeline import EmbedAndHead, SplitModule

# Settings for the numerical comparison of a module with its parts.
NUM_EXAMPLES = 2
RANDOM_SCALE = 0.1
RELATIVE_TOLERANCE = 1e-3  # the parts may sum in a different order

ApplyFn = Callable[[Params, Batch], Any]


def describe_parts(module: Any) -> ModuleParts | None:
    """Summarizes a module for `check_module_parts`, or is None if it lacks a part.

    Example:
        >>> describe_parts(nnx.Linear(2, 2, rngs=nnx.Rngs(0))) is None
        True
    """
    if not _has_parts(module):
        return None
    name = type(module).__name__
    # Parameters are tracked by identity, to detect weight sharing with a block.
    ends = _find_variables(EmbedAndHead(module), nnx.Param)
    path_by_id = {id(param): path for path, param in ends}
    blocks, shared = [], []
    for index, block in enumerate(module.blocks):
        params = _find_variables(block, nnx.Param)
        blocks.append(
            tuple((path, _format_types(param.get_value())) for path, param in params)
        )
        for path, param in params:
            full_path = f"{BLOCKS}/{index}/{path}"
            if id(param) in path_by_id:
                shared.append((path_by_id[id(param)], full_path))
            path_by_id[id(param)] = full_path
    outside = [
        path
        for path, param in _find_variables(module, nnx.Param)
        if id(param) not in path_by_id
    ]
    return ModuleParts(
        name, blocks=tuple(blocks), tied_paths=tuple(shared), stray_paths=tuple(outside)
    )


def _has_parts(module: Any) -> bool:
    blocks = getattr(module, BLOCKS, None)
    ends = [getattr(module, name, None) for name in ("embed", "head")]
    return (
        isinstance(blocks, nnx.List | list | tuple)
        and len(blocks) > 0
        and all(isinstance(block, nnx.Module) for block in blocks)
        and all(callable(x) and not isinstance(x, nnx.Variable) for x in ends)
    )


def _find_variables(node: Any, kind: type | UnionType) -> list[tuple[str, Any]]:
    """Returns the path and the object of each distinct variable of a type."""
    by_id = {
        id(variable): ("/".join(map(str, path)), variable)
        for path, variable in nnx.iter_graph(node)
        if isinstance(variable, kind)
    }
    return list(by_id.values())


def find_unsupported_variable(module: nnx.Module) -> str | None:
    """Describes the first variable that a pipeline cannot support, or returns None.

    Besides parameters, only RNG state and batch statistics are allowed. Stages
    recompute the forward pass during the backward pass. These two reproduce the same
    result, whereas other mutable state could depend on the order of execution.

    Example:
        >>> find_unsupported_variable(nnx.Dict(count=nnx.Variable(0)))
        '`count` is a `Variable`'
    """
    parts = {name: getattr(module, name, None) for name in ("embed", "head")}
    blocks = getattr(module, BLOCKS, ())
    # Every block runs with the first block's code, so their settings must agree.
    settings = [_list_training_settings(block) for block in blocks]
    for index, block in enumerate(blocks):
        name = f"{BLOCKS}/{index}"
        parts[name] = block
        if settings[index] != settings[0]:
            return f"`{name}` differs from `{BLOCKS}/0` in dropout or normalization"
    # Parts may run on different devices, so they cannot share mutable state.
    owners: dict[int, str] = {}
    for name, part in parts.items():
        for path, variable in _find_variables(part, nnx.RngState | nnx.BatchStat):
            owner = owners.setdefault(id(variable), name)
            if owner != name:
                return f"`{path}` of `{name}` is shared with `{owner}`"
    for path, variable in _find_variables(module, nnx.Variable):
        if not isinstance(variable, nnx.Param | nnx.RngState | nnx.BatchStat):
            return f"`{path}` is a `{type(variable).__name__}`"
        if not isinstance(variable, nnx.Param) and id(variable) not in owners:
            return f"`{path}` is outside of `embed`, `blocks` and `head`"
    return None


def _list_training_settings(block: nnx.Module) -> list[tuple[Any, ...]]:
    """Lists the settings that an evaluation-mode comparison of outputs would miss."""
    settings: list[tuple[Any, ...]] = []
    for path, layer in nnx.iter_graph(block):
        if isinstance(layer, nnx.Dropout):
            settings.append(
                (path, layer.rate, layer.broadcast_dims, layer.deterministic)
            )
        elif isinstance(layer, nnx.MultiHeadAttention):
            settings.append(
                (path, layer.dropout_rate, layer.broadcast_dropout, layer.deterministic)
            )
        elif isinstance(layer, nnx.BatchNorm):
            settings.append((path, layer.momentum, layer.use_running_average))
    return settings


def check_stages(
    module: SplitModule, task: Task, loss: LossFn, shapes: BatchShapes, axis: Axis
) -> None:
    """Checks that running the parts in sequence reproduces the module and its loss.

    Args:
        module: The module and its parts.
        task: Task built from the module, with `pipeline_parts` set.
        loss: A function `(model, batch) -> scalar`.
        shapes: Shapes and dtypes of a batch.
        axis: Mesh axis of the pipeline stages, for error messages.

    Raises:
        LegalityError: If the parts compute something different.
    """
    batch_size = min(NUM_EXAMPLES, *(x.shape[0] for x in shapes.values()))
    batch = make_batch_shapes(shapes, batch_size)
    params = task.abstract_params()
    # Trace the unsplit loss first, so that its errors are not blamed on the pipeline.
    # The lambda keeps JAX from reusing this trace of an evaluation for training.
    jax.eval_shape(lambda *arguments: task.loss(*arguments), params, batch)
    _check_call(module, loss, trace_init(module.full.init), batch, axis)

    # Blocks must keep their input's shape, and `head` must feed the loss.
    parts = task.pipeline_parts(UNSHARDED)
    ends, blocks = drop_blocks(params), params[BLOCKS]
    x, _ = jax.eval_shape(parts.embed, ends, None, batch)
    # Drop the leading dim, along which the blocks are stacked.
    block = jax.tree.map(lambda p: jax.ShapeDtypeStruct(p.shape[1:], p.dtype), blocks)
    y = jax.eval_shape(parts.block, block, None, x, batch)
    input_type, output_type = _format_types(x), _format_types(y)
    if not isinstance(x, jax.ShapeDtypeStruct) or input_type != output_type:
        reason = f"a block of `{module.name}` maps {input_type} to {output_type}"
        raise LegalityError((report_unequal_blocks(axis, reason),))
    with _report_errors(partial(report_unsupported_loss, axis)):
        jax.eval_shape(parts.head_loss, ends, None, x, batch)


def check_loss_of_outputs(
    model: FunctionalModule,
    loss: LossFn,
    shapes: BatchShapes,
    split: tuple[Axis, Strategy] | None,
) -> tuple[str, ...]:
    """Returns the arrays of a batch that a loss reads, if it only gets a stand-in.

    That is so if `split` names a strategy that divides the model. If it is None, the
    stand-in collects the balance term of a mixture of experts.

    Raises:
        LegalityError: If the loss needs more of the model than its outputs.
    """
    may_repeat = split is None or not isinstance(split[1], Pipeline)

    def run(batch: Batch, params: Params) -> Any:
        module = model.merge(params)
        return loss(ModelProbe(lambda c: module(*c.positional), may_repeat), batch)

    def report(action: str) -> Finding:
        if split is None:
            return report_unbalanced_loss(action)
        return report_unsupported_loss(split[0], action, term_name(split[1]))

    arguments = trace_init(model.init), dict(shapes)
    # The loss's own errors are not blamed on the strategy.
    jax.eval_shape(lambda params, batch: loss(model.merge(params), batch), *arguments)
    with _report_errors(report):
        return tuple(select_read(run, *reversed(arguments)))


def _check_call(
    module: SplitModule, loss: LossFn, params: Params, batch: BatchShapes, axis: Axis
) -> None:
    """Checks that calling the module equals applying its parts in sequence."""

    def apply_full(params: Params, batch: Batch) -> Any:
        call = find_model_call(loss, batch)
        return module.full.merge(params)(*call.args, **call.kwargs)

    def apply_parts(params: Params, batch: Batch) -> Any:
        return module.apply_parts(params, find_model_call(loss, batch))

    with _report_errors(partial(report_unsupported_loss, axis)):
        jax.eval_shape(apply_full, params, batch)
    report_mismatch = partial(report_call_mismatch, axis, module.name)
    with _report_errors(lambda reason: report_mismatch(f"that {reason}")):
        jax.eval_shape(apply_parts, params, batch)
    if not _are_equivalent(apply_full, apply_parts, params, batch):
        finding = report_mismatch("the outputs differ for the same inputs")
        raise LegalityError((finding,))


@contextlib.contextmanager
def _report_errors(make_finding: Callable[[str], Finding]) -> Iterator[None]:
    """Converts any exception from user code to a `LegalityError`."""
    try:
        yield
    except UnsupportedLossError as error:
        raise LegalityError((make_finding(str(error)),)) from error
    except Exception as error:
        first_line = str(error).partition("\n")[0]
        reason = f"fails with {type(error).__name__}: {first_line}"
        # A mistake in the user's code is no gap in Diamond.
        finding = replace(make_finding(reason), is_unbuilt=False)
        raise LegalityError((finding,)) from error


def _are_equivalent(f: ApplyFn, g: ApplyFn, params: Params, batch: BatchShapes) -> bool:
    """Compares two functions, given the shapes of their arguments."""

    def lower(function: ApplyFn) -> str:
        # The lowered text contains the function's name, so give both the same one.
        return jax.jit(lambda *args: function(*args)).lower(params, batch).as_text()

    # Identical StableHLO proves equivalence. Otherwise, compare on random inputs.
    if lower(f) == lower(g):
        return True
    rng = np.random.default_rng(0)

    def sample(leaf: jax.ShapeDtypeStruct) -> Any:
        if jnp.issubdtype(leaf.dtype, jnp.floating):
            return (RANDOM_SCALE * rng.normal(size=leaf.shape)).astype(leaf.dtype)
        return rng.integers(0, 2, leaf.shape).astype(leaf.dtype)

    def are_close(a: jax.Array, b: jax.Array) -> bool:
        if a.shape != b.shape:
            return False
        tolerance = RELATIVE_TOLERANCE * float(jnp.abs(b).max(initial=0))
        return bool(jnp.all(jnp.abs(a - b) <= tolerance))

    arguments = jax.tree.map(sample, (params, batch))
    outputs = [jax.tree.leaves(jax.jit(function)(*arguments)) for function in (f, g)]
    return all(are_close(a, b) for a, b in zip(*outputs, strict=True))


def _format_types(x: Any) -> str:
    types = [f"{leaf.dtype}{list(leaf.shape)}" for leaf in jax.tree.leaves(x)]
    return " and ".join(types) or "nothing"
