"""Runs operators on large pretrained weights slice by slice, to save memory.

An import compares in fp32, in which a table of tokens or one block's experts may take
many gigabytes. So the three operators that read such weights have a second form here,
which reads a slice, uses it and forgets it. The methods have the names and the
arguments of those operators, but take a weight by its name.
"""

import math
from dataclasses import dataclass
from typing import Any

import numpy as np

from diamond.runtime.base.weights.lazy import Weights, release_pages

SLICED_OPERATORS = ("linear", "embedding", "expert_linear")
# A weight with more values than this is *large*, and a slice has about as many.
SLICE_VALUES = 2**22
MAX_LOGITS = 2**24


@dataclass(frozen=True)
class SlicedWeights:
    """A model's weights, which stay in their files.

    Attributes:
        tensors: The lazy tensors, by the graph's names.
        head: The name of a language model's output matrix.
    """

    tensors: Weights
    head: str | None = None

    def is_large(self, name: str) -> bool:
        """Returns whether a weight should be read in slices."""
        return bool(math.prod(self.tensors[name].shape) > SLICE_VALUES)

    def read(self, name: str, start: int | None = None, count: int = 1) -> Any:
        """Returns a copy in fp32 of a tensor, or of `count` rows from `start` on."""
        index = () if start is None else (slice(start, start + count),)
        values = np.array(self.tensors[name][index], np.float32)
        release_pages(self.tensors[name])
        return values

    def linear(self, x: Any, weight: str, bias: Any = None) -> Any:
        """Applies a linear layer. The head skips positions to meet `MAX_LOGITS`."""
        x = np.asarray(x)
        outputs, inputs = self.tensors[weight].shape
        if weight == self.head:
            # One row of 2,048 tokens may have 2 GB of logits. The positions that remain
            # are evenly spread, and each keeps the whole vocabulary.
            x = x[..., :: math.ceil(x.size // inputs * outputs / MAX_LOGITS), :]
        rows = x.reshape(-1, inputs)
        y = np.empty((len(rows), outputs), np.float32)
        count = math.ceil(SLICE_VALUES / inputs)
        for start in range(0, outputs, count):
            y[:, start : start + count] = rows @ self.read(weight, start, count).T
        y = y.reshape(*x.shape[:-1], outputs)
        return y if bias is None else y + np.asarray(bias)

    def embedding(self, indices: Any, weight: str, **_: Any) -> Any:
        """Looks up rows of a table. The other arguments concern only gradients."""
        rows = [self.read(weight, index)[0] for index in indices.ravel().tolist()]
        return np.reshape(rows, (*indices.shape, -1))

    def expert_linear(
        self, x: Any, experts: Any, weight: str, bias: Any, inputs_first: bool
    ) -> Any:
        """Applies to each row of `x` its expert's layer, one expert at a time."""
        x, experts = np.asarray(x), np.asarray(experts)
        outputs = self.tensors[weight].shape[2 if inputs_first else 1]
        y = np.empty((len(x), outputs), np.float32)
        for expert in np.unique(experts).tolist():
            [matrix] = self.read(weight, expert)
            is_own = experts == expert
            y[is_own] = x[is_own] @ (matrix if inputs_first else matrix.T)
        return y if bias is None else y + np.asarray(bias)[experts]
