"""Low-rank adaptation (LoRA) for fine-tuning any model.

Each linear layer keeps its kernel W frozen and trains two small factors A and B:

    y = x W + (alpha / rank) (x A) B

A starts random and B starts at zero, so adding adapters does not change the model's
output. Frozen parameters need no gradients, optimizer state or communication. Use
`add_adapters` on the model, for the layers that hold a `kernel` or are PyTorch's.
`traced_adapters.py` adapts all other matrices, and `inference/merging.py` turns the
result into plain weights.

Reference: E. Hu, Y. Shen, P. Wallis, Z. Allen-Zhu, Y. Li, S. Wang, L. Wang and W. Chen,
"LoRA: low-rank adaptation of large language models", arXiv 2106.09685, 2021.
"""

import functools
import math
import re
from collections import Counter
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from diamond.compiler.backend.compat import is_traced_for_cpu
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS
from diamond.dsl.vocabulary.models import Lora
from diamond.dsl.vocabulary.queries.groups import (
    find_adapted_layer,
    is_adapted,
    is_target,
    is_token_rows,
)
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.core.models.dim_names import read_dim_names
from diamond.runtime.core.models.expert_layers import ExpertDense
from diamond.runtime.core.models.functional import ModuleFactory, select_submodule
from diamond.runtime.core.models.initial_noise import draw_keys, sample_normal_by_keys
from diamond.runtime.core.models.layers import (
    Dense,
    PackedParam,
    select_columns,
    transpose_gradient,
)
from diamond.runtime.core.models.token_rows import add_token_rows


class Adapter(nnx.Module):
    """The LoRA factors of a layer: `a` is `[*inputs, rank]`, `b` `[rank, *outputs]`.

    The factors inherit the kernel's dim names, so tensor parallelism shards `a` like
    the kernel's rows and `b` like its columns. `noise` is standard normal, like `a`.
    """

    def __init__(self, layer: Any, config: Lora, noise: jax.Array) -> None:
        shape, dims = layer.kernel.shape, read_dim_names(layer.kernel)
        start, stop = find_input_dims(layer)
        self.column_group = getattr(layer, "column_group", None)
        self.row_group = getattr(layer, "row_group", None)
        self.head_shares = layer.head_shares if isinstance(layer, Dense) else None
        self.scale = config.alpha / config.rank
        self.has_base = config.base is not None
        std = 1 / math.sqrt(math.prod(shape[start:stop]))
        self.a = nnx.Param(std * noise, dims=dims and (*dims[:stop], "rank"))
        b = jnp.zeros((*shape[:start], config.rank, *shape[stop:]), jnp.float32)
        self.b = nnx.Param(b, dims=dims and (*dims[:start], "rank", *dims[stop:]))

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[rows, inputs]` to a low-rank correction, `[rows, outputs]`."""
        a, b = self.read_factors()
        a, b = a.reshape(-1, len(b)), select_columns(b, self.head_shares)
        # This changes the gradient's last bits, and runs without `base` keep theirs.
        if self.has_base and is_traced_for_cpu():
            a = transpose_gradient(a)
        return self.scale * (self.apply_dropout(x) @ a) @ b.reshape(len(b), -1)

    def apply_dropout(self, x: jax.Array) -> jax.Array:
        """Applies any dropout that `add_adapters` has attached."""
        drop: nnx.Dropout | None = getattr(self, "drop", None)
        return x if drop is None else drop(x)

    def read_factors(self) -> tuple[jax.Array, jax.Array]:
        """Returns the values of `a` and `b`."""
        a, b = self.a[...], self.b[...]
        # The replicated factor gets only a partial gradient on each device, which
        # `copy_parameter` all-reduces.
        if self.column_group is not None:
            a = self.column_group.copy_parameter(a)
        if self.row_group is not None:
            b = self.row_group.copy_parameter(b)
        return a, b


class WeightAdapter(nnx.Module):
    """The factors of PyTorch's `weight`, which gains `scale b a`, as in `peft`."""

    def __init__(self, weight: Any, config: Lora, key: jax.Array) -> None:
        self.scale = config.alpha / config.rank
        self.dropout = config.dropout
        rows, *columns = weight.shape
        a = jnp.zeros((config.rank, *columns), jnp.float32)
        b = jnp.zeros((rows, config.rank), jnp.float32)
        # The factor that meets the inputs is the random one.
        if weight.torch_role == "transposed":
            b = jax.random.normal(key, b.shape, b.dtype) / math.sqrt(rows)
        else:
            a = jax.random.normal(key, a.shape, a.dtype) / math.sqrt(math.prod(columns))
        self.a = nnx.Param(a, dims=weight.dims)
        self.b = nnx.Param(b, dims=weight.dims[:2])


def find_input_dims(layer: Any) -> tuple[int, int]:
    """Returns the range of a kernel's input dims. Earlier dims stack matrices."""
    rank = vars(layer)["kernel"].ndim  # The attribute would compute any update.
    if isinstance(layer, Dense):
        return 0, len(layer.in_shape)
    if isinstance(layer, ExpertDense):
        return 1, 2
    if isinstance(layer, nnx.LinearGeneral):
        stop = rank - len(layer.out_features)
        return stop - len(layer.in_features), stop
    return rank - 2 if isinstance(layer, nnx.Linear) else 0, rank - 1


def _add_update(kernel: Any, scale: float, a: Any, b: Any) -> Any:
    """Returns `W + scale A B`."""
    stack, rank = kernel.shape[: a.ndim + b.ndim - 2 - kernel.ndim], a.shape[-1]
    product = a.reshape(*stack, -1, rank) @ b.reshape(*stack, rank, -1)
    return (kernel + scale * product.reshape(kernel.shape)).astype(kernel.dtype)


@functools.cache
def _adapt_class(cls: Any) -> Any:
    """Returns a subclass whose `kernel` includes the update, whoever reads it."""

    def read_kernel(self: Any) -> Any:
        kernel, factors = vars(self)["kernel"], self.adapter.read_factors()
        merged = _add_update(kernel[...], self.adapter.scale, *factors)
        is_packed = isinstance(kernel, PackedParam)
        return nnx.Param(merged) if is_packed else kernel.replace(merged)

    def call(self: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """Applies the factors in turn, which spares a gradient of the kernel's size."""
        if getattr(self, "batch_axis", None):
            return cls.__call__(self, inputs, *args, **kwargs)
        plain = object.__new__(cls)
        vars(plain).update(vars(self))
        y = plain(inputs, *args, **kwargs)
        # A built-in layer has called its adapter, before its sum over devices.
        if cls in (Dense, ExpertDense):
            return y
        x, a, b = (x.astype(y.dtype) for x in (inputs, *self.adapter.read_factors()))
        dims = sorted(dim % x.ndim for dim in getattr(self, "axis", [-1]))
        x = self.adapter.apply_dropout(x)
        low_rank = jnp.tensordot(x, a, (dims, list(range(len(dims)))))
        return y + jnp.tensordot(self.adapter.scale * low_rank, b, 1)

    # NNX goes by `vars`, so it stores and splits the kernel without the update.
    kernel = property(read_kernel, lambda self, x: vars(self).update(kernel=x))
    members: dict[str, Any] = {"kernel": kernel}
    if cls in (Dense, ExpertDense, nnx.Linear, nnx.LinearGeneral):
        members["__call__"] = call
    is_pytree = getattr(cls, "_pytree__is_pytree", True)
    return type(cls)(cls.__name__, (cls,), members, pytree=is_pytree)


def add_adapters[M: nnx.Module](module: M, config: Lora | None, rngs: nnx.Rngs) -> M:
    """Attaches an adapter to each target that has a `kernel`, in place.

    Args:
        module: The model, which is also returned.
        config: LoRA settings, or None to leave the module unchanged.
        rngs: Source of the `params` key that initializes the A factors.

    Example:
        >>> from diamond.dsl.vocabulary import Mlp
        >>> from diamond.runtime.core.models.mlp import MlpModule
        >>> module = add_adapters(MlpModule(Mlp(width=8), 4, 2), Lora(2), nnx.Rngs(0))
        >>> module.hidden[0].adapter.a.shape, module.head.adapter
        ((4, 2), None)
    """
    if config is None:
        return module
    # `peft` cannot give one layer both rows and factors.
    tables = add_token_rows(module, config.tokens) if config.tokens else []
    layers = [x for x in _find_targets(module, config.targets) if x not in tables]
    torch_layers = []
    for path, node in nnx.iter_graph(module):
        weight = vars(node).get("weight") if isinstance(node, nnx.Module) else None
        name = "".join(f"{key}/" for key in path)
        is_matrix = getattr(weight, "torch_role", "") in ("matrix", "transposed")
        if (
            is_matrix
            and node not in tables
            and is_target(name, config.targets or ["*"])
        ):
            torch_layers.append(node)
    keys = draw_keys(rngs.params, len(torch_layers))
    for layer, key in zip(torch_layers, keys, strict=True):
        layer.adapter = WeightAdapter(layer.weight, config, key)
    shapes = [(*x.kernel.shape[: find_input_dims(x)[1]], config.rank) for x in layers]
    samples = sample_normal_by_keys(rngs.params(), shapes) if layers else []
    for layer, noise in zip(layers, samples, strict=True):
        layer.adapter = nnx.data(Adapter(layer, config, noise))
        object.__setattr__(layer, "__class__", _adapt_class(layer.__class__))
    if config.dropout:
        inner = [x for x in layers if x is not getattr(module, "head", None)]
        _add_dropout(inner, config.dropout, rngs)
    return module


def _add_dropout(layers: list[Any], rate: float, rngs: nnx.Rngs) -> None:
    for layer, key in zip(layers, draw_keys(rngs.dropout, len(layers)), strict=True):
        # An expert's rows belong to no fixed example, by which a mask could be seeded.
        if isinstance(layer, Dense | nnx.Linear | nnx.LinearGeneral):
            adapter: Any = vars(layer)["adapter"]
            adapter.drop = nnx.Dropout(rate)
            adapter.drop.rngs = nnx.RngStream(key, tag="dropout")


def _find_targets(module: nnx.Module, patterns: Sequence[str]) -> list[Any]:
    nodes = {"".join(f"{k}/" for k in path): x for path, x in nnx.iter_graph(module)}
    if taken := [name for name in nodes if find_adapted_layer(name[:-1]) is not None]:
        raise ValueError(f"`adapt` needs the name `{taken[0][:-1]}`: rename that part")
    # A module of Linen reads its arrays from `vars`, and not as attributes.
    fields = {
        name: vars(x)
        for name, x in nodes.items()
        if isinstance(x, nnx.Module) and not isinstance(x, nnx.bridge.ToNNX)
    }
    uses = Counter(id(x) for values in fields.values() for x in values.values())
    # A loop needs equal blocks, so all get an adapter where one does. Those that are
    # no targets stay frozen at zero.
    kinds = {
        name: re.sub(rf"^{BLOCKS}/\d+/", f"{BLOCKS}/", name)
        for name, values in fields.items()
        if isinstance(values.get("kernel"), nnx.Param) and values["kernel"].ndim > 1
    }
    chosen = {kind for name, kind in kinds.items() if is_adapted(name, patterns)}
    names = [name for name, kind in kinds.items() if kind in chosen]
    if tied := [name for name in names if uses[id(nodes[name].kernel)] > 1]:
        raise ValueError(
            f"`{tied[0]}kernel` is shared with another layer, so its adapter could not "
            "be merged: name the other layers in `targets` of `lora`"
        )
    return [nodes[name] for name in names]


def adapt_model(model: nnx.Module | ModuleFactory, train: Train) -> Any:
    """Returns a user's module or factory with any adapters, and leaves theirs alone."""

    def adapt(module: nnx.Module) -> nnx.Module:
        rngs = nnx.Rngs(make_adapter_key(train))
        return add_adapters(nnx.clone(module), train.adapt, rngs)

    return model if train.adapt is None else select_submodule(model, adapt)


def make_adapter_key(train: Train) -> jax.Array:
    """Returns the key from which the adapters of a user's model are drawn."""
    # Not the seed itself, whose first key a factory has given to its first layer.
    key: jax.Array = jax.random.fold_in(jax.random.key(train.seed), 2**31 - 1)
    return key


def is_adapter_param(name: str) -> bool:
    """Whether a dotted path such as `up.adapter.a` is one that `lora` has added."""
    path = name.replace(".", "/")
    return find_adapted_layer(path) is not None or is_token_rows(path)
