"""The built-in transformer, as one writes it for `torch.compile`, with given weights.

It has the settings that `jobs.py` uses. Trained weights are in fp32, for autocast.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.attention.flex_attention import create_block_mask, flex_attention
from torch.utils.checkpoint import checkpoint

from diamond import Scheme


class Weights(NamedTuple):
    """The tensors of a model by Diamond's paths, as one of its layers sees them."""

    tensors: Mapping[str, Tensor]
    scheme: Scheme
    prefix: str = ""

    def enter(self, name: str) -> Weights:
        """Returns the view of a part of this layer."""
        return self._replace(prefix=f"{self.prefix}{name}.")

    def take(self, name: str, *shape: int) -> Any:
        """Returns a parameter, or None if the layer has none of that name."""
        if (tensor := self.tensors.get(self.prefix + name)) is None:
            return None
        is_trained = self.scheme.train.adapt is None or name.startswith("adapter")
        tensor = tensor.reshape(shape or tensor.shape)
        return nn.Parameter(tensor.clone() if is_trained else tensor, is_trained)


class Linear(nn.Module):
    """A linear layer, whose kernel has `num_parts` matrices side by side."""

    def __init__(self, weights: Weights, num_inputs: int, num_parts: int = 1) -> None:
        super().__init__()
        self.num_parts, self.lora = num_parts, weights.scheme.train.adapt
        self.kernel = weights.take("kernel", num_inputs, -1)
        self.bias = weights.take("bias", -1)
        self.a = weights.take("adapter.a", num_inputs, -1)
        self.b = weights.take("adapter.b", -1, self.kernel.shape[1])

    def forward(self, x: Tensor) -> Tensor:
        y = F.linear(x, self.kernel.T, self.bias)
        if self.a is None:
            return y
        return y + self.lora.alpha / self.lora.rank * (x @ self.a) @ self.b


class Norm(nn.Module):
    """A layer norm if it has a bias, and else an RMS norm."""

    def __init__(self, weights: Weights) -> None:
        super().__init__()
        self.scale, self.bias = weights.take("scale"), weights.take("bias")
        self.eps = weights.scheme.model.norm_eps

    def forward(self, x: Tensor) -> Tensor:
        shape, scale = self.scale.shape, self.scale.float()
        if self.bias is None:
            return F.rms_norm(x.float(), shape, scale, self.eps).to(x.dtype)
        return F.layer_norm(x.float(), shape, scale, self.bias, self.eps).to(x.dtype)


class Attention(nn.Module):
    """Causal attention, by FlexAttention if a GPU has to keep documents apart."""

    def __init__(self, weights: Weights) -> None:
        super().__init__()
        model = weights.scheme.model
        self.head_dim = model.head_dim or model.width // model.heads
        parts = {"q": 1, "kv": 2} if model.kv_heads else {"qkv": 3}
        self.projections = nn.ModuleList(
            Linear(weights.enter(name), model.width, n) for name, n in parts.items()
        )
        self.out = Linear(weights.enter("out"), model.heads * self.head_dim)

    def forward(self, x: Tensor, rotations: Tensor | None, mask: Any) -> Tensor:
        q, k, v = (
            part.unflatten(-1, (-1, self.head_dim)).transpose(1, 2)
            for layer in self.projections
            for part in layer(x).chunk(layer.num_parts, -1)
        )
        if rotations is not None:
            q, k = _rotate(q, *rotations), _rotate(k, *rotations)
        is_grouped = k.shape != q.shape
        if mask is None or isinstance(mask, Tensor):
            y = F.scaled_dot_product_attention(
                q, k, v, mask, is_causal=mask is None, enable_gqa=is_grouped
            )
        else:
            y = flex_attention(q, k, v, block_mask=mask, enable_gqa=is_grouped)
        return self.out(y.transpose(1, 2).flatten(2))


def _rotate(x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    a, b = x.float().chunk(2, -1)
    return torch.cat([a * cos - b * sin, a * sin + b * cos], -1).to(x.dtype)


def _apply_gate(up: Tensor) -> Tensor:
    gate, value = up.chunk(2, -1)
    return F.silu(gate) * value


class FeedForward(nn.Module):
    """A dense feed-forward layer, which has no penalty to add to the loss."""

    def __init__(self, weights: Weights) -> None:
        super().__init__()
        model = weights.scheme.model
        num_parts = 2 if model.mlp == "swiglu" else 1
        self.up = Linear(weights.enter("up"), model.width, num_parts)
        self.down = Linear(weights.enter("down"), self.up.kernel.shape[1] // num_parts)

    def forward(self, x: Tensor) -> tuple[Tensor, float]:
        up, is_gated = self.up(x), self.up.num_parts == 2
        hidden = _apply_gate(up) if is_gated else F.gelu(up, approximate="tanh")
        return self.down(hidden), 0.0


class Experts(nn.Module):
    """Gated experts in grouped products, with each example's imbalance."""

    def __init__(self, weights: Weights) -> None:
        super().__init__()
        model = weights.scheme.model
        self.top_k, self.router = model.top_k, weights.take("router.kernel")
        self.up = weights.take("up.kernel", model.experts, model.width, -1)
        self.down = weights.take("down.kernel")

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:
        probabilities = (x @ self.router).float().softmax(-1)
        weights, choices = probabilities.topk(self.top_k)
        weights = (weights / weights.sum(-1, keepdim=True)).to(x.dtype)
        owners, order = choices.flatten().sort(stable=True)
        experts = torch.arange(len(self.up), device=x.device)
        ends = torch.searchsorted(owners, experts, right=True, out_int32=True)
        rows = x.flatten(0, 1)[order // self.top_k]
        hidden = _apply_gate(F.grouped_mm(rows, self.up.to(x.dtype), offs=ends))
        hidden = hidden * weights.flatten()[order, None]
        rows = F.grouped_mm(hidden, self.down.to(x.dtype), offs=ends)
        y = rows[order.argsort()].view(*choices.shape, -1).sum(2).to(x.dtype)
        shares = (choices[..., None] == experts).float().mean((1, 2))
        return y, len(experts) * (shares * probabilities.mean(1)).sum(1).mean()


class Block(nn.Module):
    """A pre-norm block, which also returns the imbalance of any experts."""

    def __init__(self, weights: Weights) -> None:
        super().__init__()
        self.attention_norm = Norm(weights.enter("attention_norm"))
        self.attention = Attention(weights.enter("attention"))
        self.mlp_norm = Norm(weights.enter("mlp_norm"))
        make_mlp = Experts if weights.scheme.model.experts else FeedForward
        self.mlp = make_mlp(weights.enter("mlp"))
        self.is_recomputed = weights.scheme.train.remat == "block"

    def forward(self, *inputs: Any) -> tuple[Tensor, Any]:
        # Inside what is compiled, a checkpoint recomputes only what is needed.
        if self.is_recomputed:
            return checkpoint(self._compute, *inputs, use_reentrant=False)
        return self._compute(*inputs)

    def _compute(self, x: Tensor, rotations: Any, mask: Any) -> tuple[Tensor, Any]:
        x = x + self.attention(self.attention_norm(x), rotations, mask)
        y, imbalance = self.mlp(self.mlp_norm(x))
        return x + y, imbalance


class Transformer(nn.Module):
    """Maps tokens and their targets to the loss."""

    def __init__(self, weights: Weights) -> None:
        super().__init__()
        self.scheme, model = weights.scheme, weights.scheme.model
        self.embed, self.places = weights.take("embed"), weights.take("places")
        self.blocks = nn.ModuleList(
            Block(weights.enter(f"blocks.{index}")) for index in range(model.layers)
        )
        self.norm, self.head = Norm(weights.enter("norm")), weights.take("head.kernel")
        self.rotations = None
        if model.positions == "rope":
            dim = self.blocks[0].attention.head_dim
            freqs = model.rope_theta ** -(torch.arange(0, dim, 2).double() / dim)
            angles = torch.outer(torch.arange(model.context), freqs)
            rotations = torch.stack([angles.cos(), angles.sin()])
            self.rotations = rotations.float().to(self.embed.device)

    def compile_parts(self, mode: str) -> None:
        """Compiles a block and the loss, which takes far less time than the whole."""
        for block in self.blocks:
            block.compile(mode=mode, dynamic=False)
        self.compute_loss = torch.compile(self.compute_loss, mode=mode, dynamic=False)

    def forward(self, tokens: Tensor, targets: Tensor) -> Tensor:
        x = F.embedding(tokens, self.embed)
        x = x if self.places is None else x + self.places
        x = x.bfloat16() if self.scheme.train.precision == "bf16" else x.float()
        # Under LoRA, the first block would otherwise be compiled apart from the others.
        x = x if x.requires_grad else x.detach().requires_grad_()
        constants, imbalance = (self.rotations, self._mask_documents(tokens)), 0.0
        for block in self.blocks:
            x, own = block(x, *constants)
            imbalance += own / len(self.blocks)
        return self.compute_loss(x, targets) + self.scheme.model.balance * imbalance

    def compute_loss(self, x: Tensor, targets: Tensor) -> Tensor:
        """Returns the mean cross-entropy of the last block's output."""
        logits = self.norm(x) @ (self.embed.T if self.head is None else self.head)
        return F.cross_entropy(logits.flatten(0, 1).float(), targets.flatten())

    def _mask_documents(self, tokens: Tensor) -> Any:
        if self.scheme.data.separator is None:
            return None
        is_separator = (tokens == self.scheme.data.separator).int()
        ids, (num_rows, length) = is_separator.cumsum(1) - is_separator, tokens.shape
        if not tokens.is_cuda:  # FlexAttention has no backward pass on a CPU.
            return (ids[:, None, :, None] == ids[:, None, None]).tril()

        def is_visible(row: Tensor, head: Tensor, q: Tensor, k: Tensor) -> Tensor:
            return (q >= k) & (ids[row, q] == ids[row, k])

        make_mask = torch.compile(create_block_mask)
        return make_mask(is_visible, num_rows, None, length, length, tokens.device)
