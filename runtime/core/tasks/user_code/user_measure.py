"""Evaluates a user-defined loss, and the values that it logs, on held-out examples.

Evaluation averages one number per example. A mean over examples is computed on each
example alone. A `Mean` contributes its sums and its weights, which `report_values`
divides after they have been averaged. Any other value belongs to a whole batch, and is
repeated for each of its examples.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from diamond.compiler.kernels.precision import widen_to_fp32
from diamond.compiler.step.mean import Mean
from diamond.compiler.step.task import Metrics, split_aux

# Between a value's name and the number of a term, in the keys of its sum and weight.
_SUM, _WEIGHT = ".diamond.sum.", ".diamond.weight."


def name_values(output: Any) -> dict[str, Any]:
    """Converts `loss` or `(loss, aux)` to a dict of floats and `Mean`s."""
    loss, aux = split_aux(output)
    values = {"loss": loss, **aux}
    converted: dict[str, Any] = jax.tree.map(
        lambda x: widen_to_fp32(jnp.asarray(x)), values
    )
    return converted


def measure_values(
    loss: Callable[[Any], Any],
    batch: Any,
    by_example: Collection[str],
    by_batch: Collection[str] = (),
) -> Metrics:
    """Returns arrays of shape `[examples]`, whose means `report_values` needs.

    Args:
        loss: Maps a batch to `loss` or `(loss, aux)`.
        batch: Any tree of arrays with a leading dim of examples.
        by_example: The values to compute on each example alone.
        by_batch: The values to compute on the whole batch.
    """

    def compute(batch: Any, names: Collection[str], num_examples: int) -> Metrics:
        metrics = {}
        for name, value in name_values(loss(batch)).items():
            if name in names and isinstance(value, Mean):
                terms = zip(value.sum.ravel(), value.weight.ravel(), strict=True)
                for index, (total, weight) in enumerate(terms):
                    metrics[f"{name}{_SUM}{index}"] = total / num_examples
                    metrics[f"{name}{_WEIGHT}{index}"] = weight / num_examples
            elif name in names:
                metrics[name] = value
        return metrics

    metrics: Metrics = {}
    if by_example:
        # The loss reduces over a batch, so it is given batches of one example.
        singles = jax.tree.map(lambda array: array[:, None], batch)
        metrics |= jax.vmap(lambda single: compute(single, by_example, 1))(singles)
    if by_batch:
        size = len(jax.tree.leaves(batch)[0])
        values = compute(batch, by_batch, size)
        metrics |= {name: jnp.full(size, value) for name, value in values.items()}
    return metrics


def report_values(means: Mapping[str, float]) -> dict[str, float]:
    """Converts the means of `measure_values` to one number per name, the loss first."""
    metrics = {"loss": 0.0}
    for key, value in means.items():
        name, separator, index = key.rpartition(_SUM)
        if separator:
            weight = means[f"{name}{_WEIGHT}{index}"]
            metrics[name] = metrics.get(name, 0.0) + value / (weight or 1.0)
        elif _WEIGHT not in key:
            metrics[key] = value
    return metrics


def select_terms(metrics: Mapping[str, Any], name: str) -> list[Any]:
    """Returns the entries of `measure_values` that add up to one value."""
    return [x for key, x in metrics.items() if name in (key, key.rpartition(_SUM)[0])]
