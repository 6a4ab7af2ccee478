"""A step of one model in PyTorch, on a batch of Diamond's."""

from typing import Any

import numpy as np
import torch

from benchmarks.thin_links.frontier.torch_recipe import Batch


def train(
    model: Any, optimizer: torch.optim.Optimizer, rate: float, batch: Batch
) -> torch.Tensor:
    """Takes a step and returns its loss."""
    for group in optimizer.param_groups:
        group["lr"] = rate
    optimizer.zero_grad(set_to_none=True)
    loss = model(*tensors(batch))
    loss.backward()
    optimizer.step()
    return loss.detach()


def tensors(batch: Batch) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns tokens and targets."""
    x, y = (torch.from_numpy(batch[name].astype(np.int64)) for name in ("x", "y"))
    return x, y
