"""Extracts the weights to evaluate from an optimizer such as a schedule-free one.

A schedule-free optimizer keeps a sequence z, and its model is an average x of that
sequence. The parameters hold the point between them at which it takes gradients,
y = b1 x + (1 - b1) z, so

    x = (y - (1 - b1) z) / b1.

Any other optimizer can keep its model in a field `eval_params` of its state. Both are
found by the names of the state's arrays, which a checkpoint has too.

References: A. Defazio et al., "The Road Less Scheduled", arXiv:2405.15682, 2024.
"""

from collections.abc import Callable, Collection
from typing import Any, NamedTuple

import jax

from diamond.compiler.step.task import Params


class EvalSource(NamedTuple):
    """The names of the arrays from which one weight of the model follows.

    Attributes:
        weights: That of z, or that of the weight itself if there is no `b1`.
        b1: That of the coefficient b1, if the optimizer is schedule-free.
    """

    weights: str
    b1: str | None = None

    def compute(self, param: Any, read: Callable[[str], Any]) -> Any:
        """Returns the weight, given its parameter and a function that reads arrays."""
        weights = read(self.weights).astype(param.dtype)
        if self.b1 is None:
            return weights
        b1 = read(self.b1).astype(param.dtype)
        b1 = b1.reshape(b1.shape + (1,) * (param.ndim - b1.ndim))  # after replica dims
        return (param - (1 - b1) * weights) / b1


def find_eval_sources(names: Collection[str]) -> dict[str, EvalSource]:
    """Returns sources by their parameters' paths, given the names of a state's arrays.

    Example:
        >>> find_eval_sources({"optimizer/b1", "optimizer/weight_sum", "optimizer/z/w"})
        {'w': EvalSource(weights='optimizer/z/w', b1='optimizer/b1')}
    """
    sources = {}
    for name in (x for x in names if x.startswith("optimizer/")):
        state, _, path = name.partition("/z/")
        if f"{state}/b1" in names and f"{state}/weight_sum" in names:
            sources[path] = EvalSource(name, b1=f"{state}/b1")
        elif path := name.partition("/eval_params/")[2]:
            sources[path] = EvalSource(name)
    return sources


def name_optimizer_arrays(state: Any) -> dict[str, Any]:
    """Returns the arrays of an optimizer's state by their names in a checkpoint."""
    leaves = jax.tree.leaves_with_path({"optimizer": state})
    return {_format_path(path): array for path, array in leaves}


@jax.jit
def compute_eval_params(params: Params, optimizer_state: Any) -> Params:
    """Returns the optimizer's model. Both arguments may have the same replica dims."""
    arrays = name_optimizer_arrays(optimizer_state)
    sources = find_eval_sources(arrays)

    def compute(path: Any, param: jax.Array) -> Any:
        source = sources.get(_format_path(path))
        return source.compute(param, arrays.__getitem__) if source else param

    return jax.tree.map_with_path(compute, params)


def _format_path(path: Any) -> str:
    return jax.tree_util.keystr(path, simple=True, separator="/")
