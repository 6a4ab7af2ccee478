"""What is judged of a PyTorch contender: the moving average of its first host."""

import functools
import itertools
from collections.abc import Iterable, Iterator

import torch

from benchmarks.thin_links.frontier.clock import Snapshot
from benchmarks.thin_links.frontier.contenders import AVERAGE_DECAY
from benchmarks.thin_links.frontier.torch_model import Model, loaded
from benchmarks.thin_links.frontier.torch_recipe import Recipe
from benchmarks.thin_links.frontier.torch_training import tensors

EVALUATED_AT_ONCE = 32


def keep_average(models: Iterable[Model], recipe: Recipe) -> Iterator[Snapshot]:
    """Follows a model from step to step, and gives what copies its moving average."""
    judged = loaded(recipe.model, recipe.weights).requires_grad_(False)
    average = [parameter.clone() for parameter in judged.parameters()]

    def judge(copies: list[torch.Tensor]) -> float:
        torch._foreach_copy_(list(judged.parameters()), copies)
        return evaluate(judged, recipe)

    def follow(step: int, model: Model) -> Snapshot:
        decay = min(AVERAGE_DECAY, (1 + step) / (10 + step))  # As in Diamond's `ema`.
        torch._foreach_lerp_(average, [x.data for x in model.parameters()], 1 - decay)
        return lambda: functools.partial(judge, [x.clone() for x in average])

    # A generator would load the weights only once the clock runs.
    return map(follow, itertools.count(1), models)


@torch.no_grad()
def evaluate(model: Model, recipe: Recipe) -> float:
    """Returns the mean loss of the held-out windows."""
    x, y = (each.split(EVALUATED_AT_ONCE) for each in tensors(recipe.judged))
    # `forward` is not compiled, which would take longer than all evaluations.
    losses = (float(model.forward(a, b)) * len(a) for a, b in zip(x, y, strict=True))
    return sum(losses) / len(recipe.judged["x"])
