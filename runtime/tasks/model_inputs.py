"""Records which parts of a batch a loss passes to the model, so `predict` can too."""

from typing import Any

import jax

from diamond.compiler.step.batch_tree import Template, name_nodes, unflatten_batch
from diamond.compiler.step.task import Batch, BatchShapes
from diamond.runtime.tasks.loss_probe import find_model_call
from diamond.runtime.tasks.losses import LossFn

CALL = "call"  # Key in a run's preprocessing.


def describe_call(
    loss: LossFn | None, template: Template, shapes: BatchShapes
) -> dict[str, Any] | None:
    """Returns the name of the subtree that each argument of the model is.

    Returns:
        `args` and `kwargs` for JSON, or None if the loss computes an argument or does
        not call the model itself.

    Example:
        >>> loss = lambda model, batch: model(batch["a"], mask=batch["b"])
        >>> shapes = dict.fromkeys("ab", jax.ShapeDtypeStruct((4,), "float32"))
        >>> describe_call(loss, {"a": "a", "b": "b"}, shapes)
        {'args': ['a'], 'kwargs': {'mask': 'b'}}
    """
    if loss is None:
        return {"args": ["x"], "kwargs": {}}
    description: dict[str, Any] = {}

    def trace(arrays: Batch) -> None:
        batch = unflatten_batch(template, arrays)
        nodes = name_nodes(batch) if template != "x" else {"x": batch}
        names = {id(node): name for name, node in nodes.items()}
        call = find_model_call(loss, batch)
        description["args"] = [names[id(x)] for x in call.args]
        description["kwargs"] = {key: names[id(x)] for key, x in call.kwargs.items()}

    try:
        jax.eval_shape(trace, dict(shapes))
    except Exception:  # The probe is no module, which a loss may notice in any way.
        return None
    return description
