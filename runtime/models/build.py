"""Builds the module of a model term for the shapes of the data, and applies it."""

import math

import jax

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
    term: Model,
    inputs: Shape,
    outputs: int,
    *,
    tokens: bool = False,
    axes: ModelAxes = UNSHARDED,
    remat: str = "none",
    experts: Expert | None = None,
    separator: int | None = None,
    adapt: Lora | None = None,
) -> ModuleFactory:
    """Returns a function `rngs -> module` for a model of the language.

    Args:
        term: The model.
        inputs: Shape of one example.
        outputs: Classes, tokens of the vocabulary, or numbers to predict.
        tokens: Whether an example is a row of tokens, each with a target.
        axes: The mesh axes that shard the layers; the module is then one device's part
            of the model.
        remat: What is computed again for the gradient, as in `Train`.
        experts: Where given, feed-forward layers are mixtures of experts.
        separator: The token after each document, across which tokens do not attend.
        adapt: Where given, linear maps have adapters; `transformer` and `mlp` only.

    Raises:
        ValueError: If the model cannot take such examples, or cannot be sharded so.

    Example:
        >>> from flax import nnx
        >>> from diamond.dsl.vocabulary import Mlp
        >>> make = make_module_factory(Mlp(width=16), (8, 8, 1), 10)
        >>> make(nnx.Rngs(0)).head.kernel.shape
        (16, 10)
    """
    if isinstance(term, Transformer):
        _check_transformer(term, inputs, tokens)
        if axes.features is not None:
            raise ValueError(
                f"the tokens of `{term_name(term)}` have no columns to cut"
            )
        if experts is not None:
            return lambda rngs: init_weights(
                MixtureModule(term, experts, outputs, axes, remat=remat), rngs
            )
        return lambda rngs: add_adapters(
            init_weights(
                TransformerModule(
                    term, outputs, axes, remat=remat, separator=separator
                ),
                rngs,
            ),
            adapt,
            rngs,
        )
    if experts is not None:
        raise ValueError("`expert` needs the feed-forward layers of a `transformer`")
    if remat != "none":
        raise ValueError(f"`remat = {remat}` needs the blocks of a `transformer`")
    if tokens:
        raise ValueError("the data is made of tokens, which only `transformer` takes")
    if isinstance(term, ConvNet | ResNet):
        if axes != UNSHARDED:
            raise ValueError(
                f"the layers of `{term_name(term)}` are not cut up over devices"
            )
        image = _image_shape(term, inputs)
        if isinstance(term, ResNet):
            return lambda rngs: init_weights(
                ResNetModule(term, image[2], outputs), rngs
            )
        return lambda rngs: init_weights(ConvNetModule(term, image, outputs), rngs)
    assert isinstance(term, Mlp)
    size = math.prod(inputs)
    return lambda rngs: add_adapters(
        init_weights(MlpModule(term, size, outputs, axes), rngs), adapt, rngs
    )


def _check_transformer(term: Transformer, inputs: Shape, tokens: bool) -> None:
    if not tokens:
        raise ValueError(
            "`transformer` takes rows of tokens with a target each, such as `text`; "
            f"an example of this data has shape {inputs}"
        )
    size = term.head_dim or term.width // term.heads
    if term.head_dim is None and term.width % term.heads:
        raise ValueError(
            f"`width` of `transformer` must be a multiple of `heads`: "
            f"{term.width} is no multiple of {term.heads}"
        )
    if term.positions == "rope" and size % 2:
        raise ValueError(f"`positions = rope` needs an even width a head, not {size}")
    if inputs[0] > term.context:
        raise ValueError(
            f"`context` of `transformer` is {term.context}, and an example of the "
            f"data has {inputs[0]} tokens"
        )


def _image_shape(term: ConvNet | ResNet, inputs: Shape) -> tuple[int, int, int]:
    """Returns height, width and channels of an example; 1 channel where it has none."""
    if len(inputs) not in (2, 3):
        raise ValueError(
            f"`{term_name(term)}` takes images, [height, width] or [height, width, "
            f"channels]; an example of this data has shape {inputs}"
        )
    height, width, *rest = inputs
    if isinstance(term, ConvNet) and min(height, width) >> term.stages == 0:
        raise ValueError(
            f"`stages = {term.stages}` of `convnet` halves an image of "
            f"{height} x {width} to nothing"
        )
    return height, width, rest[0] if rest else 1


def apply_with_penalty(
    model: FunctionalModule,
    params: Params,
    x: jax.Array,
    groups: TokenGroups | None = None,
) -> tuple[jax.Array, jax.Array | None]:
    """Returns a model's outputs, and the penalty to add to their mean loss.

    Only mixtures of experts have one, for uneven routing; else it is None.

    Args:
        model: The model.
        params: Its parameters.
        x: The inputs of a batch.
        groups: Positions of tokens in a row that experts take together, group by group;
            all at once where None.
    """
    module, x = model.merge(params), model.cast_inputs(x)
    if not isinstance(module, MixtureModule):
        return module(x), None
    outputs, routing = module.apply_with_routing(x, groups)
    return outputs, module.experts.balance * routing.imbalance


def apply_with_metrics(
    model: FunctionalModule, params: Params, x: jax.Array
) -> tuple[jax.Array, dict[str, jax.Array]]:
    """Returns a model's outputs, and its own metrics with one value an example.

    Each example is routed by itself, so that its metrics do not depend on the others.
    """
    module, x = model.merge(params), model.cast_inputs(x)
    if not isinstance(module, MixtureModule):
        return module(x), {}
    outputs, routing = jax.vmap(lambda row: module.apply_with_routing(row[None]))(x)
    return outputs[:, 0], {"dropped": routing.dropped[:, 0]}
