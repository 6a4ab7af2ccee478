"""Constructs the built-in models from their configuration and the data's shapes.

A training scheme specifies only the architecture, e.g. `mlp(width = 64)`. Input and
output sizes come from the dataset, and the local shard sizes from the mesh.
`make_module_factory` combines the three and rejects mismatches. The `apply_*` functions
let losses treat dense and mixture-of-experts models uniformly.
"""

import math
from collections.abc import Callable
from functools import partial

import jax
from flax import nnx

from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes
from diamond.compiler.step.task import Params, TokenGroups
from diamond.dsl.vocabulary.models import ConvNet, Lora, Mlp, Model, ResNet, Transformer
from diamond.dsl.vocabulary.parallelism import Expert
from diamond.dsl.vocabulary.tables import term_name
from diamond.runtime.models.adapters import add_adapters
from diamond.runtime.models.convnet import ConvNetModule
from diamond.runtime.models.functional import FunctionalModule, ModuleFactory
from diamond.runtime.models.layers import init_weights
from diamond.runtime.models.mixture import MixtureModule
from diamond.runtime.models.mlp import MlpModule
from diamond.runtime.models.resnet import ResNetModule
from diamond.runtime.models.transformer import TransformerModule

Shape = tuple[int, ...]


def make_module_factory(
    config: Model,
    input_shape: Shape,
    outputs: int,
    *,
    tokens: bool = False,
    axes: ModelAxes = UNSHARDED,
    remat: str = "none",
    experts: Expert | None = None,
    separator: int | None = None,
    adapt: Lora | None = None,
) -> ModuleFactory:
    """Returns a function that builds and initializes a model from `nnx.Rngs`.

    Args:
        config: Architecture and hyperparameters.
        input_shape: Shape of one example, without the batch dim.
        outputs: Number of classes, vocabulary entries or regression targets.
        tokens: Whether an example is a token sequence with one target per token.
        axes: Device groups that shard the layers. The module holds one device's shards.
        remat: Rematerialization of transformer blocks, as in `Train.remat`.
        experts: If set, replaces feed-forward layers with mixtures of experts.
        separator: If set, an end-of-document token that attention does not cross.
        adapt: If set, adds LoRA adapters. For dense transformers and MLPs only.

    Raises:
        ValueError: If the model does not support the data, sharding or options.

    Example:
        >>> from flax import nnx
        >>> from diamond.dsl.vocabulary import Mlp
        >>> make = make_module_factory(Mlp(width=16), (8, 8, 1), 10)
        >>> make(nnx.Rngs(0)).head.kernel.shape
        (16, 10)
    """
    name = term_name(config)

    def make_factory(
        construct: Callable[[], nnx.Module], adapt: Lora | None = None
    ) -> ModuleFactory:
        """Extends a constructor with weight initialization and optional adapters."""
        # Adapters take their key last, so they do not change the base weights.
        return lambda rngs: add_adapters(init_weights(construct(), rngs), adapt, rngs)

    if isinstance(config, Transformer):
        _check_transformer(config, input_shape, tokens)
        if axes.features is not None:
            raise ValueError(f"the tokens of `{name}` have no columns to shard")
        if experts is not None:
            moe = partial(MixtureModule, config, experts, outputs, axes, remat=remat)
            return make_factory(moe)
        dense = partial(
            TransformerModule, config, outputs, axes, remat=remat, separator=separator
        )
        return make_factory(dense, adapt)

    if experts is not None:
        raise ValueError("`expert` needs the feed-forward layers of a `transformer`")
    if remat != "none":
        raise ValueError(f"`remat = {remat}` needs the blocks of a `transformer`")
    if tokens:
        raise ValueError("token data requires a `transformer` model")
    if isinstance(config, Mlp):
        mlp = partial(MlpModule, config, math.prod(input_shape), outputs, axes)
        return make_factory(mlp, adapt)

    assert isinstance(config, ConvNet | ResNet)
    if axes != UNSHARDED:
        raise ValueError(f"the layers of `{name}` cannot be sharded over devices")
    height, width, channels = _get_image_shape(config, input_shape)
    if isinstance(config, ResNet):
        return make_factory(partial(ResNetModule, config, channels, outputs))
    image_shape = (height, width, channels)
    return make_factory(partial(ConvNetModule, config, image_shape, outputs))


def _check_transformer(config: Transformer, input_shape: Shape, tokens: bool) -> None:
    """Rejects non-token data, invalid head sizes and overlong sequences."""
    if not tokens:
        raise ValueError(
            "`transformer` expects token sequences with one target per token, such as "
            f"`text`, but the examples have shape {input_shape}"
        )
    head_dim = config.head_dim or config.width // config.heads
    if config.head_dim is None and config.width % config.heads:
        raise ValueError(
            f"`width` of `transformer` must be a multiple of `heads`: "
            f"{config.width} is not a multiple of {config.heads}"
        )
    # RoPE rotates the channels of a head in pairs.
    if config.positions == "rope" and head_dim % 2:
        raise ValueError(f"`positions = rope` needs an even `head_dim`, got {head_dim}")
    if input_shape[0] > config.context:
        raise ValueError(
            f"`context` of `transformer` is {config.context}, but the examples have "
            f"{input_shape[0]} tokens"
        )


def _get_image_shape(config: ConvNet | ResNet, shape: Shape) -> tuple[int, int, int]:
    """Validates an image shape and returns `(height, width, channels)`."""
    if len(shape) not in (2, 3):
        raise ValueError(
            f"`{term_name(config)}` expects images of shape [height, width] or "
            f"[height, width, channels], but the examples have shape {shape}"
        )
    height, width = shape[:2]
    channels = shape[2] if len(shape) == 3 else 1
    # Each stage halves the resolution, rounding down.
    if isinstance(config, ConvNet) and min(height, width) < 2**config.stages:
        raise ValueError(
            f"`stages = {config.stages}` of `convnet` is too many for an image of "
            f"{height} x {width}: each stage halves the resolution"
        )
    return height, width, channels


def apply_with_penalty(
    model: FunctionalModule,
    params: Params,
    x: jax.Array,
    groups: TokenGroups | None = None,
) -> tuple[jax.Array, jax.Array | None]:
    """Applies a model and returns its outputs and auxiliary loss.

    Args:
        model: A functionalized module.
        params: Parameters of `model`.
        x: A batch of inputs.
        groups: Token positions to route separately (see `Mixture.route_groups`), or
            None to route all tokens together.

    Returns:
        The outputs, and the weighted load-balancing loss to add to the mean loss. The
        latter is None unless the model is a mixture of experts.
    """
    module = model.merge(params)
    x = model.cast_inputs(x)
    if not isinstance(module, MixtureModule):
        return module(x), None
    outputs, routing = module.apply_with_routing(x, groups)
    return outputs, module.experts.balance * routing.imbalance


def apply_with_metrics(
    model: FunctionalModule, params: Params, x: jax.Array
) -> tuple[jax.Array, dict[str, jax.Array]]:
    """Applies a model for evaluation and returns its outputs and per-example metrics.

    A mixture of experts reports `dropped`, the fraction of routing choices that
    exceeded expert capacity. Other models report no metrics.
    """
    module = model.merge(params)
    x = model.cast_inputs(x)
    if not isinstance(module, MixtureModule):
        return module(x), {}
    # Route examples separately, so that results do not depend on the rest of the batch.
    outputs, routing = jax.vmap(lambda row: module.apply_with_routing(row[None]))(x)
    return outputs[:, 0], {"dropped": routing.dropped[:, 0]}
