"""The two rivals in PyTorch, each as four stages with what crosses between them.

The *plain* pipeline sends the whole residual stream in bf16. The *subspace* network is
that of Ramasinghe et al. (arXiv 2506.01260). All blocks but the last write only into
the span of a fixed matrix U of k orthonormal columns, so that for a token t

    x = F[t] + z U^T

where the table F is fixed as well. A stage sends the k coordinates z, from which the
next one rebuilds x exactly. The paper keeps full matrices in that span by a changed
AdamW. Here their coordinates are the parameters, as in the authors' later baseline. The
paper also turns U every 500 steps, whereas here it stays fixed. The coordinates cross
in 8 bits, and their gradients in 4 bits with stochastic rounding.

Each host reads the tokens from its own copy of the data, so neither rival sends them.
"""

import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.nn import functional as F

from benchmarks.thin_links.frontier.contenders import AVERAGE_DECAY
from benchmarks.thin_links.frontier.torch_model import Model, loaded
from benchmarks.thin_links.frontier.torch_optimizers import build_optimizer
from benchmarks.thin_links.frontier.torch_recipe import Batch, Optimizer
from benchmarks.thin_links.stage_contest.trials import BATCH, Trial
from diamond.dsl.vocabulary.models import Transformer

# The standard deviation of the fixed table F is that of the plain embedding. Smaller
# ones learned more slowly.
FIXED_SCALE = 1.0
# A token's scale is a power of 2^(1/4), whose exponent plus this offset is one byte.
SCALE_OFFSET = 192


class Recipe(NamedTuple):
    """All that a host needs, without JAX. `batches` has one batch for each step."""

    trial: Trial
    model: Transformer
    weights: Mapping[str, Any]
    batches: Batch
    judged: Batch
    optimizer: Optimizer

    def read_batch(self, step: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Returns a step's tokens and targets."""
        x, y = (torch.from_numpy(self.batches[name][step]).long() for name in "xy")
        return x, y


class Codec(NamedTuple):
    """Packs a tensor of `[..., values]` into bytes, with 4, 8 or 16 bits a value."""

    bits: int

    def count_bytes(self, num_values: int) -> int:
        """Returns the size of a packed token."""
        return num_values * self.bits // 8 + (self.bits < 16)

    def pack(self, x: torch.Tensor) -> torch.Tensor:
        """Returns bf16, or else each token's levels and a byte for their scale."""
        if self.bits == 16:
            return x.bfloat16().view(torch.uint8)
        top = 2 ** (self.bits - 1) - 1
        largest = x.abs().amax(-1, keepdim=True)
        code = (4 * largest.log2() + SCALE_OFFSET).ceil().clamp(0, 255)
        offset = torch.rand_like(x) if self.bits == 4 else 0.5
        levels = (x * (top / _to_scale(code)) + offset).floor().clamp(-top, top) + top
        if self.bits == 4:
            levels = 16 * levels[..., ::2] + levels[..., 1::2]
        return torch.cat([levels, code], -1).to(torch.uint8)

    def unpack(self, packed: torch.Tensor) -> torch.Tensor:
        """Inverts `pack`, up to its rounding."""
        if self.bits == 16:
            return packed.view(torch.bfloat16).float()
        top, levels = 2 ** (self.bits - 1) - 1, packed[..., :-1]
        if self.bits == 4:
            levels = torch.stack([levels >> 4, levels & 15], -1).flatten(-2)
        return (levels.float() - top) * (_to_scale(packed[..., -1:].float()) / top)


def _to_scale(code: torch.Tensor) -> torch.Tensor:
    return torch.exp2((code - SCALE_OFFSET) / 4)


# The codec of the activations, and that of their gradients.
CODECS = {"plain": (Codec(16), Codec(16)), "subspace": (Codec(8), Codec(4))}


class _Writer(nn.Module):
    """A linear layer whose outputs lie in the span of `basis`."""

    def __init__(self, layer: nn.Linear, basis: torch.Tensor) -> None:
        super().__init__()
        self.weight, self.basis = nn.Parameter(basis.T @ layer.weight.detach()), basis

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return F.linear(F.linear(x, self.weight), self.basis)


class Stage(nn.Module):
    """Some blocks of a model, with the embedding before them or the head after them.

    Args:
        model: The whole model, whose layers this stage takes over.
        places: The indices of its blocks.
        subspace: The matrices U and F, or None for the plain pipeline.
    """

    def __init__(
        self, model: Model, places: range, subspace: tuple[torch.Tensor, ...] | None
    ) -> None:
        super().__init__()
        self.is_first, self.is_last = 0 in places, len(model.blocks) - 1 in places
        # `Muon` finds its matrices under this name.
        self.blocks = nn.ModuleList(model.blocks[place] for place in places)
        self.angles = model.cos, model.sin
        self.basis, self.fixed = subspace or (None, None)
        if self.is_first:
            table = model.embed.weight.detach()
            self.table = nn.Parameter(table @ self.basis if subspace else table)
        if self.is_last:
            self.head = nn.Sequential(model.norm, model.head)
        elif subspace:
            for block in self.blocks:
                block.attention.out = _Writer(block.attention.out, self.basis)
                block.down = _Writer(block.down, self.basis)

    def forward(self, x: torch.Tensor, tokens: torch.Tensor) -> torch.Tensor:
        """Returns what the next stage gets, or the logits. The first `x` is tokens."""
        if self.is_first:
            x = F.embedding(x, self.table)
        if self.basis is not None:
            fixed = F.embedding(tokens, self.fixed)
            x = fixed + F.linear(x, self.basis)
        for block in self.blocks:
            x = block(x, *self.angles)
        if self.is_last:
            return self.head(x)
        return x if self.basis is None else (x - fixed) @ self.basis


def make_stages(recipe: Recipe) -> list[Stage]:
    """Returns all stages with their first weights, which are alike on every host."""
    model, subspace = loaded(recipe.model, recipe.weights), None
    width, narrow, num_blocks = recipe.trial.shape
    if recipe.trial.model == "subspace":
        draw = np.random.default_rng(recipe.trial.seed).standard_normal
        basis, _ = np.linalg.qr(draw((width, narrow)))
        fixed = FIXED_SCALE * draw(tuple(model.embed.weight.shape))
        subspace = tuple(torch.tensor(x, dtype=torch.float32) for x in (basis, fixed))
    starts = range(0, len(model.blocks), num_blocks)
    return [Stage(model, range(x, x + num_blocks), subspace) for x in starts]


def compute_loss(logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Returns the mean cross entropy, in nats."""
    return F.cross_entropy(logits.flatten(0, 1), targets.flatten())


class Updater:
    """Applies the gradients of some stages, and keeps their moving `average`."""

    def __init__(self, stages: Sequence[Stage], settings: Optimizer) -> None:
        self._params, self._rates = list_parameters(stages), settings.rates
        self._optimizers = [build_optimizer(stage, settings) for stage in stages]
        self.average = [x.detach().clone() for x in self._params]

    def update(self, step: int) -> None:
        """Ends the step of this number, which counts from 0."""
        for optimizer in self._optimizers:
            optimizer.param_groups[0]["lr"] = self._rates[step]
            optimizer.step()
            optimizer.zero_grad()
        decay = min(AVERAGE_DECAY, (2 + step) / (11 + step))  # As in Diamond's `ema`.
        torch._foreach_lerp_(self.average, [x.data for x in self._params], 1 - decay)


def list_parameters(stages: Sequence[Stage]) -> list[nn.Parameter]:
    """Returns the stages' parameters, in the order of `Updater.average`."""
    return [x for stage in stages for x in stage.parameters()]


@torch.no_grad()
def judge(recipe: Recipe, average: Sequence[Any]) -> float:
    """Returns the held-out loss of a moving average, without any codec."""
    stages = make_stages(recipe)
    for parameter, value in zip(list_parameters(stages), average, strict=True):
        parameter.copy_(torch.as_tensor(value))
    x, y = (torch.tensor(recipe.judged[name]).long().split(BATCH) for name in "xy")
    losses = []
    for tokens, targets in zip(x, y, strict=True):
        values = tokens
        for stage in stages:
            values = stage(values, tokens)
        losses.append(float(compute_loss(values, targets)))
    return sum(losses) / len(losses)


class _Crossing(torch.autograd.Function):
    """Rounds activations and their gradients as a link between two hosts would."""

    @staticmethod
    def forward(context: Any, x: torch.Tensor, model: str) -> torch.Tensor:
        codec, context.codec = CODECS[model]
        return codec.unpack(codec.pack(x))

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None]:
        return context.codec.unpack(context.codec.pack(gradient)), None


def train_in_one_process(
    recipe: Recipe, *, is_compiled: bool
) -> Iterator[list[torch.Tensor]]:
    """Trains all stages without a network, and yields the average after each step."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # As XLA does.
    torch.manual_seed(recipe.trial.seed)
    first, *others = stages = make_stages(recipe)
    if is_compiled:
        # Blocks of one shape share their compiled code, also between trials.
        for block in (block for stage in stages for block in stage.blocks):
            block.compile(dynamic=False)
    updater = Updater(stages, recipe.optimizer)
    for step in itertools.count():
        tokens, targets = recipe.read_batch(step)
        values = first(tokens, tokens)
        for stage in others:
            values = stage(_Crossing.apply(values, recipe.trial.model), tokens)
        compute_loss(values, targets).backward()
        updater.update(step)
        yield updater.average
