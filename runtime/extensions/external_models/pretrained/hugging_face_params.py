"""Maps the parameters of the built-in `transformer` to Hugging Face tensors.

One list of parameter mappings drives loading pretrained weights, exporting a model, and
exporting LoRA adapters. Besides the names, the layouts of linear layers differ:

* Llama, Mistral and Qwen store `[outputs, inputs]`, with separate q, k and v.
* GPT-2 stores `[inputs, outputs]`, with q, k and v concatenated.
* Diamond stores `[*inputs, *outputs]`, e.g. with a separate dim for the heads. It
  stacks q, k and v along an extra dim, and likewise the two SwiGLU projections.

Mixtral and Qwen3 MoE store each expert as layers of its own, and Diamond stacks them.
"""

import math
from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from diamond.dsl.vocabulary.models import Transformer
from diamond.runtime.base.weights.lazy import (
    Deferred,
    Index,
    LazyStack,
    LazyTensor,
    Weights,
    defer,
)
from diamond.runtime.base.weights.safetensors import Tensors


class ParamMapping(NamedTuple):
    """The mapping of one Diamond parameter to one or more Hugging Face tensors.

    Attributes:
        name: Dotted path of the Diamond parameter.
        hf_names: Names of the corresponding Hugging Face tensors.
        shape: Shape of each such tensor in Diamond's layout, before stacking.
        fan_in: Number of input features of a kernel. None for other parameters.
        stack_dim: Dim along which the tensors are stacked. None for a single tensor.
        is_transposed: Whether Hugging Face stores `[outputs, inputs]`.
        num_experts: If set, the parameter's first dim counts this many experts, and
            `hf_names` lists their tensors expert by expert. The other attributes
            describe one expert.
    """

    name: str
    hf_names: tuple[str, ...]
    shape: tuple[int, ...]
    fan_in: int | None = None
    stack_dim: int | None = None
    is_transposed: bool = False
    num_experts: int | None = None

    def split_experts(self) -> list[ParamMapping]:
        """Returns the mapping of each expert's part of the parameter."""
        assert self.num_experts is not None
        count = len(self.hf_names) // self.num_experts
        return [
            self._replace(hf_names=self.hf_names[i : i + count], num_experts=None)
            for i in range(0, len(self.hf_names), count)
        ]

    @property
    def hf_shape(self) -> tuple[int, ...]:
        """Shape of each Hugging Face tensor."""
        size = math.prod(self.shape)
        if self.fan_in is None:  # Embedding tables stay 2-D.
            return self.shape if self.name in ("embed", "places") else (size,)
        shape = (self.fan_in, size // self.fan_in)
        return shape[::-1] if self.is_transposed else shape

    def from_hf(self, tensors: Tensors) -> LazyTensor:
        """Returns the Diamond parameter as a lazy view of the Hugging Face tensors."""
        if self.num_experts:
            return LazyStack(
                [each.from_hf(tensors) for each in self.split_experts()], 0
            )
        views = []
        for name in self.hf_names:
            array = tensors[name]
            # Transposing and splitting dims give views, so the file is not read yet.
            views.append((array.T if self.is_transposed else array).reshape(self.shape))
        return views[0] if self.stack_dim is None else LazyStack(views, self.stack_dim)

    def unstack(self, array: NDArray[Any]) -> list[NDArray[Any]]:
        """Splits an array in Diamond's layout into one per Hugging Face tensor."""
        if self.num_experts:
            expert = self._replace(num_experts=None)
            return [part for each in array for part in expert.unstack(each)]
        if self.stack_dim is None:
            return [array]
        return list(np.moveaxis(array, self.stack_dim, 0))

    def to_hf(self, parameter: Any) -> Weights:
        """Returns the Hugging Face tensors, each of which reads only its own part."""
        tensor, shape = defer(parameter), self.hf_shape
        # These dims of the parameter tell its tensors apart.
        dims = [0] if self.num_experts else []
        if self.stack_dim is not None:
            dims.append(len(dims) + self.stack_dim)

        def read(place: tuple[int, ...], index: Index) -> NDArray[Any]:
            region = [slice(None)] * len(tensor.shape)
            for dim, position in zip(dims, place, strict=True):
                region[dim] = slice(position, position + 1)
            part = tensor.read_uncast(tuple(region))
            if self.is_transposed:
                return part.reshape(shape[::-1]).T[index]
            return part.reshape(shape)[index]

        places = np.ndindex(*(tensor.shape[dim] for dim in dims))
        parts = (Deferred(shape, tensor.dtype, partial(read, x)) for x in places)
        return dict(zip(self.hf_names, parts, strict=True))


def map_params(model: Transformer) -> Iterator[ParamMapping]:
    """Yields the mapping of every parameter of the model."""
    assert model.vocabulary is not None
    vocab, width = model.vocabulary, model.width
    # GPT-2 is the only supported architecture with learned position embeddings.
    if model.positions == "learned":
        yield ParamMapping("embed", ("transformer.wte.weight",), (vocab, width))
        # `places` is the position embedding. Checkpoints fix that name.
        shape = (model.max_positions or model.context, width)
        yield ParamMapping("places", ("transformer.wpe.weight",), shape)
        for i in range(model.layers):
            yield from _map_gpt2_block(model, f"blocks.{i}", f"transformer.h.{i}")
        yield from _map_norm("norm", "transformer.ln_f", width, has_bias=True)
    else:
        yield ParamMapping("embed", ("model.embed_tokens.weight",), (vocab, width))
        for i in range(model.layers):
            yield from _map_llama_block(model, f"blocks.{i}", f"model.layers.{i}")
        yield from _map_norm("norm", "model.norm", width)
    if not model.tied:
        yield from _map_linear("head", ["lm_head"], (width,), (vocab,), has_bias=False)


def _map_norm(
    name: str, hf: str, width: int, has_bias: bool = False
) -> Iterator[ParamMapping]:
    yield ParamMapping(f"{name}.scale", (f"{hf}.weight",), (width,))
    if has_bias:
        yield ParamMapping(f"{name}.bias", (f"{hf}.bias",), (width,))


def _map_linear(
    name: str,
    hf_layers: list[str],
    input_shape: tuple[int, ...],
    output_shape: tuple[int, ...],
    has_bias: bool = True,
    is_transposed: bool = True,
) -> Iterator[ParamMapping]:
    """Maps a linear layer to one Hugging Face layer, or to several that it fuses."""
    # Fused layers are stacked just before the output dims.
    kernel_dim, bias_dim = (len(input_shape), 0) if len(hf_layers) > 1 else (None, None)
    weights = tuple(f"{layer}.weight" for layer in hf_layers)
    shape, fan_in = (*input_shape, *output_shape), math.prod(input_shape)
    yield ParamMapping(
        f"{name}.kernel", weights, shape, fan_in, kernel_dim, is_transposed
    )
    if has_bias:
        biases = tuple(f"{layer}.bias" for layer in hf_layers)
        yield ParamMapping(f"{name}.bias", biases, output_shape, stack_dim=bias_dim)


def _map_llama_block(model: Transformer, block: str, hf: str) -> Iterator[ParamMapping]:
    head_dim = model.head_dim or model.width // model.heads
    embed, hidden = (model.width,), (round(model.width * model.expansion),)
    heads = (model.heads, head_dim)
    kv_heads = (model.kv_heads or model.heads, head_dim)
    has_qkv_bias = model.bias != "none"
    has_bias = model.bias == "all"
    attn = f"{block}.attention"
    q, k, v, out = (f"{hf}.self_attn.{name}_proj" for name in "qkvo")
    if kv_heads == heads:
        yield from _map_linear(f"{attn}.qkv", [q, k, v], embed, heads, has_qkv_bias)
    else:  # in grouped-query attention, q has more heads and cannot be stacked
        yield from _map_linear(f"{attn}.q", [q], embed, heads, has_qkv_bias)
        yield from _map_linear(f"{attn}.kv", [k, v], embed, kv_heads, has_qkv_bias)
    yield from _map_linear(f"{attn}.out", [out], heads, embed, has_bias)
    if model.qk_norm:
        yield from _map_norm(f"{attn}.q_norm", f"{hf}.self_attn.q_norm", head_dim)
        yield from _map_norm(f"{attn}.k_norm", f"{hf}.self_attn.k_norm", head_dim)
    yield from _map_norm(
        f"{block}.attention_norm", f"{hf}.input_layernorm", model.width
    )
    yield from _map_norm(
        f"{block}.mlp_norm", f"{hf}.post_attention_layernorm", model.width
    )
    if model.experts is not None:
        yield from _map_mixture(model, f"{block}.mlp", hf)
        return
    gate, up, down = (f"{hf}.mlp.{name}_proj" for name in ("gate", "up", "down"))
    yield from _map_linear(f"{block}.mlp.up", [gate, up], embed, hidden, has_bias)
    yield from _map_linear(f"{block}.mlp.down", [down], hidden, embed, has_bias)


def name_mixture(model: Transformer) -> tuple[str, str, str, str]:
    """Returns the names of a stored mixture, and of an expert's gate, up and down."""
    if model.qk_norm:  # Of the two families, only Qwen3 has it.
        return "mlp", "gate_proj", "up_proj", "down_proj"
    return "block_sparse_moe", "w1", "w3", "w2"


def _map_mixture(model: Transformer, mlp: str, hf: str) -> Iterator[ParamMapping]:
    assert model.experts is not None
    embed, hidden = (model.width,), (round(model.width * model.expansion),)
    mixture, gate, up, down = name_mixture(model)
    router = [f"{hf}.{mixture}.gate"]
    yield from _map_linear(f"{mlp}.router", router, embed, (model.experts,), False)
    for name, layers, *shapes in (
        ("up", [gate, up], embed, hidden),
        ("down", [down], hidden, embed),
    ):
        [expert] = _map_linear(f"{mlp}.{name}", layers, shapes[0], shapes[1], False)
        hf_names = tuple(
            f"{hf}.{mixture}.experts.{index}.{tensor}"
            for index in range(model.experts)
            for tensor in expert.hf_names
        )
        yield expert._replace(hf_names=hf_names, num_experts=model.experts)


def _map_gpt2_block(model: Transformer, block: str, hf: str) -> Iterator[ParamMapping]:
    width, hidden = model.width, round(model.width * model.expansion)
    heads = (model.heads, width // model.heads)
    for name, hf_name, input_shape, output_shape in (
        (f"{block}.attention.qkv", f"{hf}.attn.c_attn", (width,), (3, *heads)),
        (f"{block}.attention.out", f"{hf}.attn.c_proj", heads, (width,)),
        (f"{block}.mlp.up", f"{hf}.mlp.c_fc", (width,), (hidden,)),
        (f"{block}.mlp.down", f"{hf}.mlp.c_proj", (hidden,), (width,)),
    ):
        yield from _map_linear(
            name, [hf_name], input_shape, output_shape, is_transposed=False
        )
    yield from _map_norm(f"{block}.attention_norm", f"{hf}.ln_1", width, has_bias=True)
    yield from _map_norm(f"{block}.mlp_norm", f"{hf}.ln_2", width, has_bias=True)
