"""PyTorch's optimizer for the settings of a scheme's."""

import math
from collections import defaultdict
from collections.abc import Iterable

import torch
from torch import nn

from benchmarks.thin_links.frontier import torch_recipe
from benchmarks.thin_links.frontier.torch_model import Model

NEWTON_SCHULZ = (3.4445, -4.7750, 2.0315)
# More steps on a Gram matrix would magnify the rounding of fp32.
MAX_RUN = 3


def build_optimizer(
    model: Model, settings: torch_recipe.Optimizer
) -> torch.optim.Optimizer:
    """Returns an optimizer whose `lr` is to be set before each step."""
    match settings:
        case torch_recipe.Muon():
            return Muon(model, settings)
        case torch_recipe.SignSgd():
            return SignSgd(model.parameters())
    return torch.optim.AdamW(
        model.parameters(),
        betas=(settings.b1, settings.b2),
        eps=settings.eps,
        weight_decay=settings.weight_decay,
        fused=True,  # a third of the time of the default on a CPU
    )


class SignSgd(torch.optim.Optimizer):
    """x <- x - lr sign(g)."""

    def __init__(self, parameters: Iterable[nn.Parameter]) -> None:
        super().__init__(parameters, {"lr": 0.0})

    @torch.no_grad()
    def step(self) -> None:
        """Takes a step."""
        (group,) = self.param_groups
        for parameter in group["params"]:
            parameter.sub_(parameter.grad.sign(), alpha=group["lr"])


class Muon(torch.optim.Optimizer):
    """`optax.contrib.muon`: Muon for the blocks' matrices, and Adam for all else.

    `torch.optim.Muon` would form other numbers, and slowly on a CPU: it iterates in
    bf16, matrix by matrix, and takes q, k and v for one. Here, all matrices of a shape
    are one batch.
    """

    def __init__(self, model: Model, settings: torch_recipe.Muon) -> None:
        super().__init__(model.parameters(), {"lr": 0.0})
        self._settings, self._count = settings, 0
        # By the shape of one matrix, `[outputs, inputs]`, of which `qkv` holds three.
        self._matrices = defaultdict[tuple[int, int], list[nn.Parameter]](list)
        self._others: list[nn.Parameter] = []
        for name, parameter in model.named_parameters():
            if name.startswith("blocks.") and parameter.ndim == 2:
                outputs, inputs = parameter.shape
                outputs //= 3 if ".qkv." in name else 1
                self._matrices[outputs, inputs].append(parameter)
            else:
                self._others.append(parameter)
        self._momenta = {
            shape: torch.zeros_like(torch.cat(parameters))
            for shape, parameters in self._matrices.items()
        }
        self._mean = torch.zeros_like(nn.utils.parameters_to_vector(self._others))
        self._square = torch.zeros_like(self._mean)

    @torch.no_grad()
    def step(self) -> None:
        """Takes a step."""
        self._count += 1
        lr = self.param_groups[0]["lr"]
        for shape in self._matrices:
            self._step_matrices(shape, lr)
        self._step_others(lr)

    def _step_matrices(self, shape: tuple[int, int], lr: float) -> None:
        settings, parameters = self._settings, self._matrices[shape]
        gradient = torch.cat([parameter.grad for parameter in parameters])
        direction = self._advance(self._momenta[shape], gradient, settings.beta)
        update = orthogonalize(
            direction.view(-1, *shape), settings.ns_steps, settings.eps
        )
        if settings.consistent_rms is None:
            scale = math.sqrt(max(1, shape[0] / shape[1]))
        else:
            scale = math.sqrt(max(shape)) * settings.consistent_rms
        _descend(parameters, update, lr * scale, lr * settings.weight_decay)

    def _step_others(self, lr: float) -> None:
        settings, b2 = self._settings, self._settings.adam_b2
        gradient = torch.cat([parameter.grad.flatten() for parameter in self._others])
        self._square.mul_(b2).addcmul_(gradient, gradient, value=1 - b2)
        root = (self._square / (1 - b2**self._count)).sqrt_().add_(settings.eps)
        update = self._advance(self._mean, gradient, settings.adam_b1).div_(root)
        _descend(self._others, update, lr, lr * settings.adam_weight_decay)

    def _advance(
        self, mean: torch.Tensor, gradient: torch.Tensor, beta: float
    ) -> torch.Tensor:
        """Updates a running mean and returns it unbiased. Uses up `gradient`."""
        mean.lerp_(gradient, 1 - beta)
        weight = 1 - beta**self._count
        if not self._settings.nesterov:
            return mean / weight
        next_weight = 1 - beta ** (self._count + 1)
        return gradient.mul_((1 - beta) / weight).add_(mean, alpha=beta / next_weight)


def orthogonalize(x: torch.Tensor, steps: int, eps: float) -> torch.Tensor:
    """Moves the singular values of `[matrices, rows, columns]` towards 1."""
    is_wide = x.shape[1] < x.shape[2]
    x = x / (torch.linalg.vector_norm(x, dim=(1, 2), keepdim=True) + eps)
    # As in Diamond, an oblong matrix takes several steps on its smaller Gram matrix.
    run = MAX_RUN if 2 * max(x.shape[1:]) > 3 * min(x.shape[1:]) else 1
    for start in range(0, steps, run):
        gram = x @ x.mT if is_wide else x.mT @ x
        product = factor = _evaluate_polynomial(gram)
        for _ in range(1, min(run, steps - start)):
            gram = factor @ gram @ factor
            factor = _evaluate_polynomial(gram)
            product = factor @ product if is_wide else product @ factor
        x = product @ x if is_wide else x @ product
    return x


def _evaluate_polynomial(gram: torch.Tensor) -> torch.Tensor:
    a, b, c = NEWTON_SCHULZ
    value = torch.baddbmm(gram, gram, gram, beta=b, alpha=c)
    value.diagonal(dim1=1, dim2=2).add_(a)
    return value


def _descend(
    parameters: list[nn.Parameter], update: torch.Tensor, rate: float, decay: float
) -> None:
    """Applies an update that holds the parameters' values one after the other."""
    parts = update.flatten().split([parameter.numel() for parameter in parameters])
    for parameter, part in zip(parameters, parts, strict=True):
        parameter.mul_(1 - decay).sub_(part.view_as(parameter), alpha=rate)
