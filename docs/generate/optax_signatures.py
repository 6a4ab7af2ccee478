"""The signatures of optax's optimizers and schedules, read off the installed optax.

They stand in `dsl/vocabulary/optax/signatures.json`, so that a scheme is checked
without importing optax; a test holds the file against them.
"""

import inspect
import json
from collections.abc import Callable
from types import ModuleType
from typing import Any

import jax.numpy as jnp
import optax
from optax import contrib

from diamond.dsl.vocabulary.optax.traits import LEFT_OUT

# Arguments that are no plain values. `lars` takes truth values for its masks.
NO_PLAIN_VALUES = {
    "weight_decay_mask": "a tree or a function",
    "weight_dimension_numbers": "a tree or a function",
    "muon_weight_dimension_numbers": "a tree or a function",
    "clip_value_fn": "a function",
    "base_optimizer": "an optimizer",
    "betas": "a pair of numbers",
    "ns_coeffs": "a tuple of numbers",
    "init_step": "a pair of a word and a number",
    "seed": "the old name of `key`",
}
# Optax's annotation allows a schedule here, and its code computes with a number.
NO_SCHEDULES = {
    ("novograd", "weight_decay"),
    ("optimistic_gradient_descent", "alpha"),
    ("optimistic_gradient_descent", "beta"),
}
# Optax has these before an argument that schemes may give by position, so they go last.
MOVED_TO_END = {("adabelief", "weight_decay")}


def optax_signatures() -> str:
    """Returns the signatures as JSON, a function a line.

    An argument is a list of what it takes and, where it has one, its default.

    Example:
        >>> json.loads(optax_signatures())["optimizers"]["optax.sign_sgd"]
        {'learning_rate': ['schedule']}
    """
    optimizers = {
        **_functions(optax, lambda module, _: module == "optax._src.alias"),
        **_functions(contrib, lambda _, name: not name.startswith("scale_by")),
    }
    schedules = _functions(
        optax,
        lambda module, _: (
            module.startswith("optax.schedules._") and "inject" not in module
        ),
    )
    tables = [
        f'"{title}": {{\n' + ",\n".join(map(_line, table, table.values())) + "\n}"
        for title, table in (("optimizers", optimizers), ("schedules", schedules))
    ]
    return "{\n" + ",\n".join(tables) + "\n}\n"


def _functions(
    module: ModuleType, is_wanted: Callable[[str, str], bool]
) -> dict[str, Callable[..., Any]]:
    """Returns what a scheme may name of a module; some of it is `functools.partial`."""
    functions = {}
    for name, function in inspect.getmembers(module):
        definition = getattr(function, "func", function)
        if not inspect.isfunction(definition) or name in LEFT_OUT:
            continue
        if is_wanted(definition.__module__, definition.__name__):
            functions[f"{module.__name__}.{name}"] = function
    return functions


def _line(path: str, function: Callable[..., Any]) -> str:
    name = path.rpartition(".")[2]
    arguments = {}
    parameters = inspect.signature(function).parameters.values()
    for one in sorted(parameters, key=lambda x: (name, x.name) in MOVED_TO_END):
        if one.name in NO_PLAIN_VALUES and not isinstance(one.default, bool):
            assert one.default is not inspect.Parameter.empty, (name, one.name)
            continue
        if one.name == "mask":  # a scheme names the parameters by patterns
            arguments[one.name] = ["string", None]
            continue
        kind = "number" if (name, one.name) in NO_SCHEDULES else _kind(one)
        default = "float32" if one.default is jnp.float32 else one.default
        is_required = default is inspect.Parameter.empty
        arguments[one.name] = [kind] if is_required else [kind, default]
    return f"{json.dumps(path)}: {json.dumps(arguments)}"


def _kind(parameter: inspect.Parameter) -> str:
    """Returns what an argument takes, by its annotation and its default."""
    text = str(parameter.annotation)
    if isinstance(parameter.default, bool):
        return "boolean"
    if "dtype" in parameter.name or "Literal" in text or "str" in text[:13]:
        return "string"
    if "Callable" in text:
        return "schedule"
    is_whole = isinstance(parameter.default, int) or parameter.annotation is int
    return "integer" if is_whole or parameter.name == "key" else "number"
