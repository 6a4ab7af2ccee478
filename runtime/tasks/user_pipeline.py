"""Splits the caller's own module into the parts that stages of a pipeline run.

These are its attributes `embed`, `blocks` and `head`, and calling the module must be
`head(blocks[-1](.. blocks[0](embed(x))))`. `embed` and `head` may share parameters,
since every stage has both; each block has its own.

Whether the module computes what its parts do in a row is checked: both are traced and
lowered, and the same text means the same result. Where the texts differ, both are run
on random numbers.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from diamond.compiler.parallelism.model_axes import UNSHARDED
from diamond.compiler.parallelism.stages.stacked_blocks import (
    BLOCKS,
    BlockOutput,
    PipelineParts,
)
from diamond.compiler.step.task import Batch, Mean, Params, Task
from diamond.dsl.legality.finding import Finding, LegalityError
from diamond.dsl.legality.parallelism.pipeline import (
    ModuleParts,
    report_call_mismatch,
    report_unequal_blocks,
    report_unsupported_loss,
)
from diamond.dsl.vocabulary.scheme import Axis
from diamond.runtime.models.functional import (
    FunctionalModule,
    ModuleFactory,
    call_in_training,
    functionalize,
    select_submodule,
)
from diamond.runtime.tasks.loss_probe import (
    Loss,
    ModelCall,
    UnsupportedLoss,
    find_model_call,
    loss_of_outputs,
)

NUM_EXAMPLES = 2  # of a batch that module and parts are compared on
RANDOM_SCALE = 0.1
RELATIVE_TOLERANCE = 1e-3  # the parts may add up in another order

Shapes = Mapping[str, jax.ShapeDtypeStruct]
Function = Callable[[Any, Batch], Any]
# The path and the type of each parameter, by the identity of its `nnx.Param`.
ParamTypes = dict[int, tuple[str, str]]


class Ends(nnx.Module):
    """The parts of a module outside of its blocks."""

    def __init__(self, module: Any) -> None:
        self.embed = module.embed
        self.head = module.head


class SplitModule(NamedTuple):
    """A module and its parts, as pure functions.

    Attributes:
        name: The name of its class.
        whole: The module itself.
        ends: `embed` and `head`.
        block: The first block, which computes any block with that one's parameters.
        num_blocks: Number of blocks.
    """

    name: str
    whole: FunctionalModule
    ends: FunctionalModule
    block: FunctionalModule
    num_blocks: int

    def apply_parts(self, params: Params, call: ModelCall) -> Any:
        """Calls the parts one after another, with the parameters of the module."""
        ends = self.ends.merge(drop_blocks(params))
        x = ends.embed(*call.positional)
        for index in range(self.num_blocks):
            x = self.block.apply(params[BLOCKS][str(index)], x)
        return ends.head(x)


class Rounding(NamedTuple):
    """The casts that a precision asks for.

    Attributes:
        params: Casts parameters as they are kept for the model.
        batch: Casts a batch as the data gives it for the loss.
        loss: Casts the loss for what is reported.
    """

    params: Callable[[Params], Params]
    batch: Callable[[Batch], Batch]
    loss: Callable[[jax.Array], jax.Array]


def split_module(model: nnx.Module | ModuleFactory) -> SplitModule:
    """Splits a module, which `describe_module` must have found fit for a pipeline."""
    name, num_blocks = inspect_module(
        model, lambda m: (type(m).__name__, len(m.blocks))
    )
    return SplitModule(
        name,
        functionalize(model),
        functionalize(select_submodule(model, Ends)),
        functionalize(select_submodule(model, lambda module: module.blocks[0])),
        num_blocks,
    )


def make_stage_parts(
    module: SplitModule,
    loss: Loss,
    rounding: Rounding,
    statistics_axes: tuple[str, ...] = (),
) -> PipelineParts:
    """Returns a module and its loss as the functions that stages run.

    Args:
        module: The module in parts.
        loss: The loss, `(model, batch) -> scalar`.
        rounding: The casts of the scheme's precision.
        statistics_axes: The mesh axes over whose devices batch statistics are taken.
    """
    key = jax.eval_shape(lambda: jax.random.key(0))
    block_params = jax.eval_shape(module.block.init, key)

    def call_ends(
        params: Params,
        variables: Params | None,
        batch: Batch,
        call: Callable[[Any], Any],
    ) -> tuple[Any, Params | None]:
        params = rounding.params(params)
        return call_in_training(
            module.ends, params, variables, batch, statistics_axes, call
        )

    def embed(
        params: Params, variables: Params | None, batch: Batch
    ) -> tuple[jax.Array, Params | None]:
        arguments = find_model_call(loss, rounding.batch(batch)).positional
        x, variables = call_ends(
            params, variables, batch, lambda ends: ends.embed(*arguments)
        )
        # `nnx.Embed` gives the dtype that it was made with, not that to which its
        # parameters were cast, and the blocks must all get the same one.
        (y, _), _ = jax.eval_shape(block, block_params, None, x, batch)
        dtypes = [leaf.dtype for leaf in jax.tree.leaves((x, y))]
        if len(dtypes) == 2 and jnp.promote_types(*dtypes) == dtypes[1]:
            x = x.astype(dtypes[1])
        return x, variables

    def block(
        params: Params, variables: Params | None, x: jax.Array, batch: Batch
    ) -> tuple[BlockOutput, Params | None]:
        y, variables = call_in_training(
            module.block,
            rounding.params(params),
            variables,
            batch,
            statistics_axes,
            lambda block: block(x),
        )
        return (y, None), variables

    def head_loss(
        params: Params, variables: Params | None, x: jax.Array, batch: Batch
    ) -> tuple[jax.Array, Params | None]:
        outputs, variables = call_ends(
            params, variables, batch, lambda ends: ends.head(x)
        )
        value = loss_of_outputs(loss, outputs, rounding.batch(batch))
        return rounding.loss(value), variables

    return PipelineParts(embed, block, head_loss)


def drop_blocks(params: Mapping[str, Any]) -> Params:
    """Returns the parameters of `embed` and `head`."""
    return {name: part for name, part in params.items() if name != BLOCKS}


def describe_module(model: nnx.Module | ModuleFactory) -> ModuleParts:
    """Describes a module's parts, for the rules of what a pipeline can take.

    Example:
        >>> describe_module(lambda rngs: nnx.Linear(2, 2, rngs=rngs)).missing_parts[0]
        '`Linear` has no `embed`'
    """
    return inspect_module(model, _describe)  # type: ignore[no-any-return]


def inspect_module(
    model: nnx.Module | ModuleFactory, read: Callable[[Any], Any]
) -> Any:
    """Returns what `read` tells of a module, without computing its parameters."""
    if isinstance(model, nnx.Module):
        return read(model)
    make_and_read, results = select_submodule(model, read), []
    # The answer is no array, which `eval_shape` could return.
    jax.eval_shape(lambda: results.append(make_and_read(nnx.Rngs(0))))
    return results[0]


def _describe(module: Any) -> ModuleParts:
    name = type(module).__name__
    missing_parts = tuple(_find_missing_parts(module, name))
    if missing_parts:
        return ModuleParts(name, missing_parts)
    blocks = [_find_params(block) for block in module.blocks]
    path_of_param = {key: path for key, (path, _) in _find_params(Ends(module)).items()}
    shared = []
    for index, block in enumerate(blocks):
        for key, (path, _) in block.items():
            path = f"{BLOCKS}/{index}/{path}"
            if key in path_of_param:
                shared.append((path_of_param[key], path))
            path_of_param[key] = path
    return ModuleParts(
        name,
        blocks=tuple(tuple(block.values()) for block in blocks),
        shared=tuple(shared),
        outside=tuple(
            path
            for key, (path, _) in _find_params(module).items()
            if key not in path_of_param
        ),
    )


def _find_missing_parts(module: Any, name: str) -> Iterator[str]:
    for part in ("embed", BLOCKS, "head"):
        value = getattr(module, part, None)
        kind = type(value).__name__
        if value is None:
            yield f"`{name}` has no `{part}`"
        elif part == BLOCKS:
            is_list = isinstance(value, nnx.List | list | tuple) and len(value) > 0
            if not is_list or not all(isinstance(block, nnx.Module) for block in value):
                yield f"`{part}` of `{name}` is a `{kind}`, and no list of modules"
        elif isinstance(value, nnx.Variable) or not callable(value):
            yield f"`{part}` of `{name}` is a `{kind}`, which is no module"


def _find_params(node: Any) -> ParamTypes:
    params = {}
    for path, variable in nnx.iter_graph(node):
        if isinstance(variable, nnx.Param):
            types = _format_types(variable.get_value())
            params[id(variable)] = ("/".join(map(str, path)), types)
    return params


def check_stages(
    module: SplitModule, task: Task, loss: Loss, shapes: Shapes, axis: Axis
) -> None:
    """Checks that a module and its loss compute what their parts do in a row.

    Args:
        module: The module in parts.
        task: Its task, with the parts that stages run.
        loss: The loss, `(model, batch) -> scalar`.
        shapes: Shapes of a batch.
        axis: The axis of the stages.

    Raises:
        SchemeError: If they compute something else.
        ValueError: If the loss is a `Mean`.
    """
    key = jax.eval_shape(lambda: jax.random.key(0))
    batch = {
        name: jax.ShapeDtypeStruct(
            (min(NUM_EXAMPLES, shape.shape[0]), *shape.shape[1:]), shape.dtype
        )
        for name, shape in shapes.items()
    }
    params = jax.eval_shape(task.init, key)
    # Errors of the loss itself come first.
    is_weighted = task.weighted_loss is not None
    if type(jax.eval_shape(task.loss, params, batch)) is tuple:
        raise ValueError(
            "the last stage of a pipeline hands on the loss alone, and no `aux`: "
            f"return the loss by itself, or use `zero over {axis.name}`"
        )
    if is_weighted or isinstance(jax.eval_shape(task.loss, params, batch), Mean):
        raise ValueError(
            "the last stage of a pipeline takes the loss of each microbatch by itself, "
            "and adds up no weights of a `diamond.Mean`, or of `weights` and `ignore` "
            "of `cross_entropy`: take a mean over examples, "
            f"or use `zero over {axis.name}`"
        )
    _check_call(module, loss, jax.eval_shape(module.whole.init, key), batch, axis)
    assert task.pipeline_parts is not None
    _check_blocks(module.name, task.pipeline_parts(UNSHARDED), params, batch, axis)


def _check_call(
    module: SplitModule, loss: Loss, params: Any, batch: Shapes, axis: Axis
) -> None:
    """Checks that calling the module gives what its parts give in a row."""

    def apply_whole(params: Any, batch: Batch) -> Any:
        call = find_model_call(loss, batch)
        return module.whole.merge(params)(*call.args, **call.kwargs)

    def apply_parts(params: Any, batch: Batch) -> Any:
        return module.apply_parts(params, find_model_call(loss, batch))

    with _refuse_errors(lambda why: report_unsupported_loss(axis, why)):
        jax.eval_shape(apply_whole, params, batch)
    with _refuse_errors(
        lambda why: report_call_mismatch(axis, module.name, f"that {why}")
    ):
        jax.eval_shape(apply_parts, params, batch)
    if not _are_equivalent(apply_whole, apply_parts, params, batch):
        why = "the same numbers give other outputs"
        raise LegalityError((report_call_mismatch(axis, module.name, why),))


def _check_blocks(
    name: str, parts: PipelineParts, params: Any, batch: Shapes, axis: Axis
) -> None:
    """Checks that blocks keep their input's shape, and that `head` feeds the loss."""
    ends, blocks = drop_blocks(params), params[BLOCKS]
    x, _ = jax.eval_shape(parts.embed, ends, None, batch)
    block = jax.tree.map(
        lambda leaf: jax.ShapeDtypeStruct(leaf.shape[1:], leaf.dtype), blocks
    )
    y = jax.eval_shape(parts.block, block, None, x, batch)
    before, after = _format_types(x), _format_types(y)
    if not isinstance(x, jax.ShapeDtypeStruct) or before != after:
        why = f"a block of `{name}` makes {after} of {before}"
        raise LegalityError((report_unequal_blocks(axis, why),))
    with _refuse_errors(lambda why: report_unsupported_loss(axis, why)):
        jax.eval_shape(parts.head_loss, ends, None, x, batch)


@contextlib.contextmanager
def _refuse_errors(finding: Callable[[str], Finding]) -> Iterator[None]:
    """Turns any error of the caller's module or loss into a refusal of the scheme."""
    try:
        yield
    except UnsupportedLoss as error:
        raise LegalityError((finding(str(error)),)) from error
    except Exception as error:
        [first_line, *_] = str(error).splitlines() or [""]
        why = f"fails with {type(error).__name__}: {first_line}"
        raise LegalityError((finding(why),)) from error


def _are_equivalent(f: Function, g: Function, params: Any, batch: Any) -> bool:
    """Whether two functions compute the same, by their lowered text or on numbers."""

    def lower(function: Function) -> str:
        def call(params: Any, batch: Any) -> Any:  # one name, since the text has it
            return function(params, batch)

        return jax.jit(call).lower(params, batch).as_text()

    if lower(f) == lower(g):
        return True
    rng = np.random.default_rng(0)

    def draw(leaf: jax.ShapeDtypeStruct) -> Any:
        if jnp.issubdtype(leaf.dtype, jnp.floating):
            return (RANDOM_SCALE * rng.normal(size=leaf.shape)).astype(leaf.dtype)
        return rng.integers(0, 2, leaf.shape).astype(leaf.dtype)

    def are_close(a: jax.Array, b: jax.Array) -> bool:
        if a.shape != b.shape:
            return False
        tolerance = RELATIVE_TOLERANCE * float(jnp.abs(b).max(initial=0))
        return bool(jnp.all(jnp.abs(a - b) <= tolerance))

    arguments = jax.tree.map(draw, (params, batch))
    outputs = [jax.tree.leaves(jax.jit(function)(*arguments)) for function in (f, g)]
    return all(are_close(a, b) for a, b in zip(*outputs, strict=True))


def _format_types(x: Any) -> str:
    types = [
        f"{leaf.dtype}[{', '.join(map(str, leaf.shape))}]"
        for leaf in jax.tree.leaves(x)
    ]
    return " and ".join(types) or "nothing"
