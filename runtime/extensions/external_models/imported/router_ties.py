"""Keeps a near tie in a router from failing the import's comparison with PyTorch.

A router selects a token's experts with `topk`. If two experts have almost the same
score, rounding decides between them, and JAX may decide otherwise than PyTorch. Both
are right, but the logits then differ by far more than rounding. A large mixture makes
tens of thousands of such selections in the comparison, so this is likely to happen.
PyTorch's selections are therefore recorded, and the graph follows them where they are
as good as its own.
"""

import contextlib
import functools
from collections.abc import Iterator
from typing import Any
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import torch

from diamond.runtime.extensions.external_models.graphs.operators.table import OPERATORS


class Selections(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """A context that records the scores and the indices of PyTorch's `topk` calls."""

    def __init__(self) -> None:
        self.calls: list[tuple[Any, Any]] = []

    def __torch_function__(
        self, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        result = function(*args, **kwargs or {})
        if args and getattr(function, "__name__", "") == "topk":
            self.calls.append((args[0].numpy().copy(), result[1].numpy().copy()))
        return result

    @contextlib.contextmanager
    def follow(self) -> Iterator[None]:
        """Makes a graph that is traced in this context break its ties as recorded."""
        topk = OPERATORS["topk"]

        def select(x: Any, k: int, dim: int, largest: bool, sorted: bool) -> Any:
            own = topk(x, k, dim, largest, sorted)[1]
            index = jax.pure_callback(functools.partial(self._choose, dim), own, x, own)
            return [jnp.take_along_axis(x, index, dim), index]

        with mock.patch.dict(OPERATORS, topk=select):
            yield

    def _choose(self, dim: int, scores: Any, own: Any) -> Any:
        """Returns PyTorch's indices where they select the same scores, else `own`."""
        scores, own = np.asarray(scores), np.asarray(own)
        # The graph may omit or reorder calls, so a call is recognized by its scores.
        calls = (
            x
            for x in self.calls
            if (x[0].shape, x[1].shape) == (scores.shape, own.shape)
        )
        _, theirs = max(
            calls,
            key=lambda call: _are_close(call[0], scores).sum(),
            default=(scores, own),
        )
        values = (
            np.sort(np.take_along_axis(scores, x, dim), dim) for x in (own, theirs)
        )
        is_tie = _are_close(*values).all(dim, keepdims=True)
        return np.where(is_tie, theirs, own).astype(own.dtype)


def _are_close(first: Any, second: Any) -> Any:
    return np.isclose(first, second, rtol=1e-4, atol=1e-4)
