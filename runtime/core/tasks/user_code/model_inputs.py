"""Records which parts of a batch a loss passes to the model, so `predict` can too.

A user's loss may call the model with several arrays, in any structure. The run stores
that structure as JSON, with the name of a batch's array at each leaf.
"""

from typing import Any

import jax

from diamond.compiler.step.batch_tree import Template, name_nodes, unflatten_batch
from diamond.compiler.step.task import Batch, BatchShapes
from diamond.runtime.core.data.python.user_arrays import Padded
from diamond.runtime.core.models.modes import SWITCHES, evaluating, pass_mode
from diamond.runtime.core.tasks.loss_probe import find_model_call
from diamond.runtime.core.tasks.losses import LossFn

CALL = "call"  # Key in a run's preprocessing.
_CONTAINERS: dict[str, Any] = {"list": list, "tuple": tuple, "padded": Padded._make}


def describe_call(loss: LossFn | None, template: Template, shapes: BatchShapes) -> Any:
    """Returns JSON for the template of the model's `(args, kwargs)`.

    Returns:
        None if the loss computes an argument, passes a class of its own, or does not
        call the model itself.

    Example:
        >>> loss = lambda model, batch: model(batch["a"], mask=batch["b"])
        >>> shapes = dict.fromkeys("ab", jax.ShapeDtypeStruct((4,), "float32"))
        >>> read_call(describe_call(loss, {"a": "a", "b": "b"}, shapes))
        (('a',), {'mask': 'b'})
    """
    parts = name_nodes(template)
    calls: list[Any] = []

    @evaluating()
    def trace(arrays: Batch) -> None:
        if loss is None:
            calls.append(((parts["x"],), {}))
            return
        batch = unflatten_batch(template, arrays)
        found = {id(node): parts[name] for name, node in name_nodes(batch).items()}
        args, kwargs = find_model_call(pass_mode(loss), batch)
        # The model of `predict` sets its switches itself.
        keywords = {
            key: found[id(x)]
            for key, x in kwargs.items()
            if not (key in SWITCHES and isinstance(x, bool))
        }
        calls.append((tuple(found[id(x)] for x in args), keywords))

    try:
        jax.eval_shape(trace, dict(shapes))
        return _encode(calls[0])
    except Exception:  # The probe is no module, which a loss may notice in any way.
        return None


def _encode(template: Template) -> Any:
    if isinstance(template, str):
        return template
    if type(template) is dict and all(isinstance(k, str | int) for k in template):
        return ["dict", *([key, _encode(part)] for key, part in template.items())]
    kind = {list: "list", tuple: "tuple", Padded: "padded"}[type(template)]
    return [kind, *map(_encode, template)]


def read_call(data: Any) -> Template:
    """Returns the `(args, kwargs)` of `describe_call`, with a name for each array."""
    if data is None or isinstance(data, str):
        return data
    kind, *parts = data
    if kind == "dict":
        return {key: read_call(part) for key, part in parts}
    return _CONTAINERS[kind](map(read_call, parts))
