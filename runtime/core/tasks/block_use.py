"""Finds out how a loss uses the blocks of a model that calls `apply_blocks`.

Those are the built-in transformers and PyTorch's models. If their blocks are equal, and
the loss reads the blocks' parameters in no other way, a loop can fetch those only when
they are needed: from other devices under ZeRO-3, or from the host's memory under
`offload = parameters`.

Any other model has its blocks found in its trace (`block_search.py`).
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx
from jax.extend.core import get_opaque_trace_state, jaxpr_as_fun

from diamond.compiler.parallelism.layers.block_loop import (
    BlockFeed,
    LoopSettings,
    configure_loop,
    is_looped,
    make_feed,
)
from diamond.compiler.parallelism.stages.stacked_blocks import (
    BLOCKS,
    drop_blocks,
    lift_blocks,
    lower_blocks,
)
from diamond.compiler.step.offload.sections import select_read
from diamond.compiler.step.task import (
    Batch,
    BatchShapes,
    BlockUse,
    Params,
    make_zeros,
    override_gather,
    trace_init,
)
from diamond.dsl.legality.parallelism.pipeline_module import HostObstacle
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.base.console.user_warnings import warn_user
from diamond.runtime.core.models.blocks import NoLoopError
from diamond.runtime.core.models.functional import FunctionalModule
from diamond.runtime.core.tasks.block_search import NO_REMAT
from diamond.runtime.core.tasks.losses import LossFn
from diamond.runtime.core.tasks.objective import Objective


def route_blocks(
    model: FunctionalModule,
    objective: Objective,
    train: Train,
    shapes: BatchShapes | None,
    *,
    cuts_blocks: bool,
) -> FunctionalModule:
    """Returns the model with its blocks looped or recomputed, where the loss allows.

    The result's `block_use` records whether a loop can fetch the blocks' parameters as
    it goes, and if not, why.

    Raises:
        ValueError: If `remat` would have no effect.
    """
    if model.router is not None:  # `block_search.py` has found the blocks.
        return model
    if train.remat != "none" and not model.num_blocks:
        raise ValueError(NO_REMAT)
    wants_loop = is_looped(model.num_blocks, train.remat)
    # A pipeline's stages and offloaded parameters both need the blocks one by one.
    is_cut = model.num_blocks and (cuts_blocks or train.offload == "parameters")
    if model.num_blocks:
        model = _set_remat(model, train.remat)
    if shapes is None or not (wants_loop or is_cut):
        return model
    casts, path = objective.casts, model.block_use.path
    params, batch = jax.eval_shape(
        lambda params, batch: (casts.params(params), casts.batch(batch)),
        trace_init(model.init),
        dict(shapes),
    )
    try:
        use = _probe(model, objective.compute, params, batch)
        use = use._replace(is_deep=wants_loop)
    except NoLoopError as error:
        use = BlockUse(str(error))
        first, *rest = [*lift_blocks(params, path).get(BLOCKS, {}).values()] or [None]
        # The blocks of a ResNet differ by design, and could never form a loop.
        if not is_cut and rest and all(block == first for block in rest):
            warn_user(
                f"the model's {model.num_blocks} blocks are compiled one by one, which "
                f"takes longer than a loop, because {error}"
            )
    return model._replace(block_use=use._replace(path=path, number=model.num_blocks))


def _set_remat(model: FunctionalModule, remat: str) -> FunctionalModule:
    def wrap(merge: Callable[..., Any]) -> Callable[..., Any]:
        def merge_with_remat(*arguments: Any) -> Any:
            module = merge(*arguments)
            module.remat = remat
            return module

        return merge_with_remat

    variables = model.variables
    variables = variables and variables._replace(merge=wrap(variables.merge))
    return model._replace(merge=wrap(model.merge), variables=variables)


def _probe(
    model: FunctionalModule, loss: LossFn, params: Params, batch: BatchShapes
) -> BlockUse:
    """Finds out whether the loop could supply the blocks' parameters by itself.

    The loss is traced with a loop that gets zeros in place of those parameters. If the
    loss still reads the real ones, it uses them outside the loop. A second test finds
    the layers that are needed only after the blocks, such as the output layer, whose
    parameters can be fetched late. When the loop ends, the parameters of the layers
    outside the blocks are replaced by zeros too. If a layer's real parameters are never
    read, it was not used before that point.

    Raises:
        NoLoopError: If the blocks cannot be a loop at all.
    """
    tables = {path.partition("/")[0] for path in model.tables}
    params = lift_blocks(params, model.block_use.path)
    if BLOCKS in tables or BLOCKS not in params:
        raise NoLoopError(HostObstacle.NO_PARAMETERS)
    are_untouched: list[bool] = []

    def run(params: Params, batch: Batch) -> Any:
        level = get_opaque_trace_state(convention="nnx")
        stored = [params[BLOCKS].get(str(i)) for i in range(model.num_blocks)]
        others = {n: x for n, x in drop_blocks(params).items() if n not in tables}
        zeros, results = make_zeros(others), []
        known = set(map(id, jax.tree.leaves((params, zeros))))

        def feed(blocks: Sequence[Params]) -> BlockFeed:
            # The loss may have modified the model's parameters before it calls the
            # model. A loop that supplies the stored ones would undo that, so this
            # checks that the model still has the very arrays that it was given.
            held = jax.tree.leaves(nnx.state(module, nnx.Param))
            are_untouched.append(
                get_opaque_trace_state(convention="nnx") == level
                and jax.tree.map(id, blocks) == jax.tree.map(id, stored)
                and known.issuperset(map(id, held))
            )
            # The probe normally feeds zeros, but feeds the real parameters if that
            # check has failed. The call may then be inside the user's own `jit`. JAX
            # caches that trace and would reuse it in training, with the zeros in place
            # of the parameters.
            if not all(are_untouched):
                return make_feed(blocks)
            return BlockFeed(
                jnp.zeros(len(blocks)),
                lambda *_: make_zeros(blocks[0]),
                lambda x: (x, zeros),
            )

        def gather(x: jax.Array) -> jax.Array:
            if get_opaque_trace_state(convention="nnx") != level:
                raise NoLoopError("they call `diamond.gather_batch`")
            return x

        params = lower_blocks(params, model.block_use.path)
        modules = [model.merge(params)]
        # A model with state, such as batch statistics, may run other code in training
        # than in evaluation, so both modes are traced.
        if fns := model.variables:
            indices = jnp.arange(len(jax.tree.leaves(batch)[0]), dtype=jnp.uint32)
            variables = make_zeros(trace_init(fns.init))
            modules.append(fns.merge(params, variables, indices, ()))
        settings = LoopSettings(make_feed=feed)
        with configure_loop(settings), override_gather(gather):
            for module in modules:
                results.append(loss(module, batch))
        return results, fns and fns.read(modules[-1], variables)

    replay = jaxpr_as_fun(jax.make_jaxpr(run)(params, batch))
    read = select_read(lambda *args: replay(*jax.tree.leaves(args)), params, batch)
    if not are_untouched:
        raise NoLoopError("the model does not call them")
    if BLOCKS in read or not all(are_untouched):
        return BlockUse(HostObstacle.ENTANGLED)
    late = tuple(name for name in drop_blocks(params) if name not in {*read, *tables})
    return BlockUse("", late=late)
