"""Low-rank adapters: a frozen linear map W, and a small one beside it that is trained.

    y = x W + (alpha / rank) (x A) B

A is random at the start and B is zero, so that a model begins as it was. Its other
parameters have no gradient and no state in the optimizer, and are never sent.

Over a tensor axis A is cut like the rows of W, and B like its columns. Of the two the
one that is whole gets a part of its gradient on each device.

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

from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.dsl.vocabulary.models import Lora
from diamond.runtime.models.layers import Dense

M = TypeVar("M", bound=nnx.Module)
ADAPTER_KEY = "adapter"
HEAD = "head"


class Adapter(nnx.Module):
    """The two factors beside the kernel of a `Dense`."""

    def __init__(self, dense: Dense, term: Lora, key: jax.Array) -> None:
        dims, num = dense.kernel.get_metadata("dims"), len(dense.inputs)
        self.scale = term.alpha / term.rank
        std = 1 / math.sqrt(math.prod(dense.inputs))
        shape = (*dense.inputs, term.rank)
        a = std * jax.random.normal(key, shape, jnp.float32)
        self.a = nnx.Param(a, dims=(*dims[:num], "rank"))
        b = jnp.zeros((term.rank, *dense.outputs), jnp.float32)
        self.b = nnx.Param(b, dims=("rank", *dims[num:]))

    def __call__(
        self,
        x: jax.Array,
        column_group: DeviceGroup | None,
        row_group: DeviceGroup | None,
    ) -> jax.Array:
        """Maps `[rows, inputs]` to `[rows, outputs]`, both flat.

        Args:
            x: The input of the linear map.
            column_group: The devices that have some of its outputs each.
            row_group: The devices that have some of its inputs each.
        """
        a, b = self.a[...], self.b[...]
        if column_group is not None:
            a = column_group.copy_to_group(a)
        if row_group is not None:
            b = row_group.copy_to_group(b)
        rank = len(b)
        return self.scale * (x @ a.reshape(-1, rank)) @ b.reshape(rank, -1)


def add_adapters(module: M, term: Lora | None, rngs: nnx.Rngs) -> M:
    """Gives an adapter to each linear map of a module but its head, and returns it.

    Example:
        >>> from diamond.dsl.vocabulary import Mlp
        >>> from diamond.runtime.models.mlp import MlpModule
        >>> module = add_adapters(MlpModule(Mlp(width=8), 4, 2), Lora(2), nnx.Rngs(0))
        >>> module.hidden[0].adapter.a.shape, module.head.adapter
        ((4, 2), None)
    """
    if term is None:
        return module
    layers = [
        layer
        for path, layer in nnx.iter_graph(module)
        if isinstance(layer, Dense) and path[-1:] != (HEAD,)
    ]
    for layer, key in zip(
        layers, jax.random.split(rngs.params(), len(layers)), strict=True
    ):
        layer.adapter = Adapter(layer, term, key)
    return module


def _are_adapters(params: Any) -> Any:
    return jax.tree_util.tree_map_with_path(
        lambda path, _: any(getattr(each, "key", None) == ADAPTER_KEY for each in path),
        params,
    )


def train_adapters(
    optimizer: optax.GradientTransformation,
) -> optax.GradientTransformation:
    """Returns an optimizer that changes adapters, and no other parameters."""
    return optax.partition({True: optimizer, False: optax.set_to_zero()}, _are_adapters)


def merge_adapters(
    tensors: Mapping[str, NDArray[Any]], term: Lora
) -> dict[str, NDArray[Any]]:
    """Adds each adapter to the kernel that it stands beside, and leaves it out.

    Args:
        tensors: A model's parameters by their names, with dots.
        term: Its adapters.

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
    for name in tensors.keys() - merged.keys():
        path, _, factor = name.rpartition(f".{ADAPTER_KEY}.")
        if factor == "a":
            a, b = tensors[name], tensors[f"{path}.{ADAPTER_KEY}.b"]
            product = a.reshape(-1, term.rank) @ b.reshape(term.rank, -1)
            kernel = merged[f"{path}.kernel"]
            change = term.alpha / term.rank * product.reshape(kernel.shape)
            merged[f"{path}.kernel"] = (kernel + change).astype(kernel.dtype)
    return merged


def is_adapter_param(name: str) -> bool:
    """Whether a parameter belongs to an adapter, by its name with dots."""
    return ADAPTER_KEY in name.split(".")
