"""Muon for PyTorch, compiled, with the matrices of one shape in one batch.

`torch.optim.Muon` takes one matrix at a time, and none of the parts of a fused kernel.
"""

from collections import defaultdict
from collections.abc import Sequence

import torch
from torch import Tensor

from benchmarks.gpu.torch_transformer import Linear

BETA, NUM_STEPS, COEFFICIENTS = 0.95, 5, (3.4445, -4.775, 2.0315)


class Muon:
    """Updates the kernels of linear layers, as `muon(nesterov = false)` does."""

    def __init__(
        self, layers: Sequence[Linear], rate: float, dtype: torch.dtype
    ) -> None:
        self._rate, self._dtype = rate, dtype
        self._groups: dict[tuple[int, ...], list[Tensor]] = defaultdict(list)
        for layer in layers:
            self._groups[layer.num_parts, *layer.kernel.shape].append(layer.kernel)
        self._momenta = [torch.stack(x).detach().zero_() for x in self._groups.values()]
        is_on_gpu = layers[0].kernel.is_cuda
        self._update = torch.compile(_update, dynamic=False, disable=not is_on_gpu)

    @torch.no_grad()
    def step(self) -> None:
        """Applies the gradients, and drops them."""
        for ((num_parts, *_), kernels), momentum in zip(
            self._groups.items(), self._momenta, strict=True
        ):
            grads = torch.stack([kernel.grad for kernel in kernels])
            updates = self._update(grads, momentum, num_parts, self._dtype)
            torch._foreach_add_(kernels, updates.unbind(), alpha=-self._rate)
            for kernel in kernels:
                kernel.grad = None


def _update(
    grads: Tensor, momentum: Tensor, num_parts: int, dtype: torch.dtype
) -> Tensor:
    """Advances the momentum of `[layers, inputs, outputs]`, and returns the updates."""
    momentum.lerp_(grads, 1 - BETA)
    x = momentum.unflatten(2, (num_parts, -1)).transpose(1, 2)
    x = (x / (x.norm(dim=(2, 3), keepdim=True) + 1e-8)).to(dtype)
    num_inputs, num_outputs = x.shape[2:]
    x = x.mT if num_inputs > num_outputs else x
    a, b, c = COEFFICIENTS
    for _ in range(NUM_STEPS):
        gram = x @ x.mT
        x = a * x + (b * gram + c * gram @ gram) @ x
    x = x.mT if num_inputs > num_outputs else x
    scale = max(1, num_outputs / num_inputs) ** 0.5
    return scale * x.transpose(1, 2).flatten(2).float()
