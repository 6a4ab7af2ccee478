"""Low-rank adaptation (LoRA) for fine-tuning the built-in models.

Each linear layer keeps its kernel W frozen and trains two small factors A and B:

    y = x W + (alpha / rank) (x A) B

A starts random and B starts at zero, so adding adapters does not change the model's
output. Frozen parameters need no gradients, optimizer state or communication. Use
`add_adapters` on the model, `restrict_to_adapters` on the optimizer, and
`merge_adapters` to export plain weights.

Reference: E. Hu, Y. Shen, P. Wallis, Z. Allen-Zhu, Y. Li, S. Wang, L. Wang and W. Chen,
"LoRA: low-rank adaptation of large language models", arXiv 2106.09685, 2021.
"""

import math
from collections.abc import Mapping
from typing import Any, TypeVar

import jax
import jax.numpy as jnp
import optax
from flax import nnx
from numpy.typing import NDArray

from diamond.dsl.vocabulary.models import Lora
from diamond.runtime.models.initial_noise import sample_normal_by_keys
from diamond.runtime.models.layers import Dense

M = TypeVar("M", bound=nnx.Module)
ADAPTER_KEY = "adapter"  # Attribute of `Dense`, and thus a part of parameter paths.


class Adapter(nnx.Module):
    """The LoRA factors of a `Dense`: `a` is `[*inputs, rank]`, `b` `[rank, *outputs]`.

    The factors inherit the kernel's dim names, so tensor parallelism shards `a` like
    the kernel's rows and `b` like its columns. `noise` is standard normal, like `a`.
    """

    def __init__(self, dense: Dense, config: Lora, noise: jax.Array) -> None:
        dims = dense.kernel.get_metadata("dims")
        num_input_dims = len(dense.in_shape)
        self.column_group, self.row_group = dense.column_group, dense.row_group
        self.scale = config.alpha / config.rank
        std = 1 / math.sqrt(math.prod(dense.in_shape))
        self.a = nnx.Param(std * noise, dims=(*dims[:num_input_dims], "rank"))
        b = jnp.zeros((config.rank, *dense.out_shape), jnp.float32)
        self.b = nnx.Param(b, dims=("rank", *dims[num_input_dims:]))

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[rows, inputs]` to a low-rank correction, `[rows, outputs]`."""
        a, b = self.a[...], self.b[...]
        # The replicated factor gets only a partial gradient on each device, which
        # `copy_to_group` all-reduces.
        if self.column_group is not None:
            a = self.column_group.copy_to_group(a)
        if self.row_group is not None:
            b = self.row_group.copy_to_group(b)
        rank = len(b)
        return self.scale * (x @ a.reshape(-1, rank)) @ b.reshape(rank, -1)


def add_adapters(module: M, config: Lora | None, rngs: nnx.Rngs) -> M:
    """Attaches an adapter to every `Dense` except the output head, in place.

    Args:
        module: A built-in model or one of its blocks.
        config: LoRA rank and alpha, or None to leave the module unchanged.
        rngs: Source of the `params` key that initializes the A factors.

    Returns:
        The same module, for chaining.

    Example:
        >>> from diamond.dsl.vocabulary import Mlp
        >>> from diamond.runtime.models.mlp import MlpModule
        >>> module = add_adapters(MlpModule(Mlp(width=8), 4, 2), Lora(2), nnx.Rngs(0))
        >>> module.hidden[0].adapter.a.shape, module.head.adapter
        ((4, 2), None)
    """
    if config is None:
        return module
    layers = [
        layer
        for path, layer in nnx.iter_graph(module)
        if isinstance(layer, Dense) and path[-1:] != ("head",)
    ]
    shapes = [(*layer.in_shape, config.rank) for layer in layers]
    samples = sample_normal_by_keys(rngs.params(), shapes)
    for layer, noise in zip(layers, samples, strict=True):
        layer.adapter = Adapter(layer, config, noise)
    return module


def mask_adapters(params: Any) -> Any:
    """Returns a tree like `params` that is True for the adapter factors."""
    key = jax.tree_util.DictKey(ADAPTER_KEY)
    return jax.tree.map_with_path(lambda path, _: key in path, params)


def restrict_to_adapters(
    optimizer: optax.GradientTransformation,
) -> optax.GradientTransformation:
    """Restricts an optimizer to the adapters. Other parameters get zero updates."""
    transforms = {True: optimizer, False: optax.set_to_zero()}
    return optax.partition(transforms, mask_adapters)


def merge_adapters(
    tensors: Mapping[str, NDArray[Any]], config: Lora
) -> dict[str, NDArray[Any]]:
    """Folds the adapters into their kernels: `W + (alpha / rank) A B`.

    Args:
        tensors: Model parameters, keyed by dotted path.
        config: The LoRA settings that the adapters were trained with.

    Returns:
        The parameters of an equivalent model without adapters.

    Example:
        >>> import numpy as np
        >>> layer = {"adapter.a": np.ones((2, 1)), "adapter.b": np.ones((1, 3))}
        >>> tensors = {f"up.{name}": x for name, x in layer.items()}
        >>> merged = merge_adapters(
        ...     {"up.kernel": np.zeros((2, 3)), **tensors}, Lora(1, 2)
        ... )
        >>> merged["up.kernel"][0].tolist(), list(merged)
        ([2.0, 2.0, 2.0], ['up.kernel'])
    """
    merged = {name: x for name, x in tensors.items() if not is_adapter_param(name)}
    for name, kernel in merged.items():
        adapter = f"{name.removesuffix('.kernel')}.{ADAPTER_KEY}"
        if f"{adapter}.a" in tensors:
            a = tensors[f"{adapter}.a"].reshape(-1, config.rank)
            b = tensors[f"{adapter}.b"].reshape(config.rank, -1)
            delta = config.alpha / config.rank * (a @ b).reshape(kernel.shape)
            merged[name] = (kernel + delta).astype(kernel.dtype)
    return merged


def is_adapter_param(name: str) -> bool:
    """Whether a dotted path such as `up.adapter.a` refers to an adapter factor."""
    return ADAPTER_KEY in name.split(".")
