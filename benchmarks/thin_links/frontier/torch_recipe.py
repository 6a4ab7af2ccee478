"""All that PyTorch's side knows of a scheme, as plain data that needs no JAX."""

from typing import Any, NamedTuple

import numpy as np

from diamond.dsl.vocabulary.models import Transformer

METHODS = ("ddp", "torchft", "sparseloco", "demo")

Batch = dict[str, np.ndarray]


class AdamW(NamedTuple):
    """The settings of `adamw`, with the learning rate of every step."""

    rates: tuple[float, ...]
    b1: float = 0.9
    b2: float = 0.999
    eps: float = 1e-8
    weight_decay: float = 1e-4


class Muon(NamedTuple):
    """The settings of `muon`, with the learning rate of every step."""

    rates: tuple[float, ...]
    ns_steps: int = 5
    beta: float = 0.95
    eps: float = 1e-8
    weight_decay: float = 0.0
    nesterov: bool = True
    adam_b1: float = 0.9
    adam_b2: float = 0.999
    adam_weight_decay: float = 0.0
    consistent_rms: float | None = None


class SignSgd(NamedTuple):
    """The learning rate of `sign_sgd` at every step."""

    rates: tuple[float, ...]


Optimizer = AdamW | Muon | SignSgd


class Rounds(NamedTuple):
    """The settings of `local`.

    Attributes:
        every: Steps of a period.
        fragments: For each fragment, the paths of its parameters in Diamond's model.
        delay: Steps between sending a fragment and merging it.
        merge: Weight of a host's own parameters in the merge.
        lr: The outer learning rate.
        momentum: The outer momentum, which is Nesterov's.
    """

    every: int
    fragments: tuple[tuple[str, ...], ...]
    delay: int
    merge: float
    lr: float
    momentum: float


class Sparsity(NamedTuple):
    """The settings of `tile_topk`, with the mean over senders.

    Attributes:
        density: The share of a tile's values that is sent.
        at_least: The fewest values that a tile sends.
        tile: The longest side of a tile.
        bits: Of a value: 2 or 16.
        decay: What a round keeps of the values that were not sent.
        has_dct: Whether values are selected among a tile's cosine coefficients.
    """

    density: float
    at_least: int
    tile: int
    bits: int
    decay: float
    has_dct: bool


class Recipe(NamedTuple):
    """A training.

    Attributes:
        method: One of `METHODS`.
        num_hosts: Host r trains on the r-th of so many equal parts of each batch.
        model: The model.
        weights: Diamond's initial parameters, in the type to compute in.
        batches: The batches of all steps, each array `[steps, examples, tokens]`.
        judged: The held-out windows.
        optimizer: The inner optimizer.
        rounds: None if the hosts exchange at every step.
        sparsity: None without compression.
    """

    method: str
    num_hosts: int
    model: Transformer
    weights: dict[str, Any]
    batches: Batch
    judged: Batch
    optimizer: Optimizer
    rounds: Rounds | None
    sparsity: Sparsity | None

    def get_batch(self, step: int, rank: int) -> Batch:
        """Returns a host's part of a step's batch."""
        return {
            name: np.split(batches[step], self.num_hosts)[rank]
            for name, batches in self.batches.items()
        }
