"""Constructs the built-in models from their configuration and the data's shapes.

A training scheme specifies only the architecture, e.g. `mlp(width = 64)`. Input and
output sizes come from the dataset, and the local shard sizes from the mesh.
`make_module_factory` combines the three and rejects mismatches.
"""

import math

from flax import nnx

from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes
from diamond.dsl.vocabulary.models import (
    Clicks,
    ConvNet,
    Lora,
    Mlp,
    Model,
    ResNet,
    Transformer,
)
from diamond.dsl.vocabulary.parallelism import Expert
from diamond.dsl.vocabulary.queries.experts import find_own_experts
from diamond.dsl.vocabulary.registry import term_name
from diamond.runtime.core.models.adapters import add_adapters
from diamond.runtime.core.models.clicks import ClicksModule
from diamond.runtime.core.models.convnet import ConvNetModule
from diamond.runtime.core.models.functional import ModuleFactory
from diamond.runtime.core.models.layers import init_weights
from diamond.runtime.core.models.mixture import MixtureModule
from diamond.runtime.core.models.mlp import MlpModule
from diamond.runtime.core.models.resnet import ResNetModule
from diamond.runtime.core.models.transformer import TransformerModule

Shape = tuple[int, ...]


def make_module_factory(
    config: Model,
    input_shape: Shape,
    num_outputs: int,
    *,
    has_tokens: bool = False,
    axes: ModelAxes = UNSHARDED,
    remat: str = "none",
    experts: Expert | None = None,
    separator: int | None = None,
    adapt: Lora | None = None,
    num_categories: int = 0,
) -> ModuleFactory:
    """Returns a function that builds and initializes a model from `nnx.Rngs`.

    Args:
        config: Architecture and hyperparameters.
        input_shape: Shape of one example, without the batch dim.
        num_outputs: Number of classes, vocabulary entries or regression targets.
        has_tokens: Whether an example is a token sequence with one target per token.
        axes: Device groups that shard the layers. The module holds one device's shards.
        remat: Rematerialization of transformer blocks, as in `Train.remat`.
        experts: The routing of a mixture of experts, by default that of `config`.
        separator: If set, an end-of-document token that attention does not cross.
        adapt: If set, adds LoRA adapters.
        num_categories: For `clicks`, the hashed columns at the end of an example.

    Raises:
        ValueError: If the model does not support the data, sharding or options.

    Example:
        >>> from flax import nnx
        >>> from diamond.dsl.vocabulary import Mlp
        >>> make = make_module_factory(Mlp(width=16), (8, 8, 1), 10)
        >>> make(nnx.Rngs(0)).head.kernel.shape
        (16, 10)
    """
    experts = experts or find_own_experts(config)
    if isinstance(config, Transformer):
        _check_transformer(config, input_shape, has_tokens, axes)
    elif experts is not None:
        raise ValueError("`expert` needs the feed-forward layers of a `transformer`")
    elif remat != "none":
        raise ValueError(f"`remat = {remat}` needs the blocks of a `transformer`")
    elif has_tokens:
        raise ValueError("token data requires a `transformer` model")
    elif isinstance(config, Clicks) and not num_categories:
        raise ValueError("`clicks` needs the scheme's `data table` with `categories`")
    elif isinstance(config, ConvNet | ResNet):
        _check_image_model(config, input_shape, axes)

    def make_module(rngs: nnx.Rngs) -> nnx.Module:
        module: nnx.Module
        match config:
            case Transformer() if experts is not None:
                module = MixtureModule(
                    experts, config, num_outputs, axes, remat=remat, separator=separator
                )
            case Transformer():
                module = TransformerModule(
                    config, num_outputs, axes, remat=remat, separator=separator
                )
            case Mlp():
                module = MlpModule(config, math.prod(input_shape), num_outputs, axes)
            case Clicks():
                module = ClicksModule(
                    config, input_shape[0], num_categories, num_outputs
                )
            case ConvNet():
                module = ConvNetModule(config, input_shape, num_outputs)
            case ResNet():
                module = ResNetModule(config, math.prod(input_shape[2:]), num_outputs)
            case _:
                raise NotImplementedError(f"no module for `{term_name(config)}`")
        # Adapters take their key last, so they do not change the base weights.
        return add_adapters(init_weights(module, rngs), adapt, rngs)

    return make_module


def _check_transformer(
    config: Transformer, input_shape: Shape, has_tokens: bool, axes: ModelAxes
) -> None:
    """Rejects non-token data, invalid head sizes, long sequences and a feature axis."""
    if not has_tokens:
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
    if axes.features is not None:
        raise ValueError("the tokens of `transformer` have no columns to shard")


def _check_image_model(config: ConvNet | ResNet, shape: Shape, axes: ModelAxes) -> None:
    """Rejects sharded layers, and examples that are not large enough images."""
    name = term_name(config)
    if axes != UNSHARDED:
        raise ValueError(f"the layers of `{name}` cannot be sharded over devices")
    if len(shape) not in (2, 3):
        raise ValueError(
            f"`{name}` expects images of shape [height, width] or "
            f"[height, width, channels], but the examples have shape {shape}"
        )
    height, width = shape[:2]
    # Each stage halves the resolution, rounding down.
    if isinstance(config, ConvNet) and min(height, width) < 2**config.stages:
        raise ValueError(
            f"`stages = {config.stages}` of `convnet` is too many for an image of "
            f"{height} x {width}: each stage halves the resolution"
        )
