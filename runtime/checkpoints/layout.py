"""Separates a run's device layout from the settings that determine its result.

Some mesh axes only distribute work: with ZeRO, tensor parallelism or plain data
parallelism, any number of devices computes the same update up to rounding. A run may
resume with a different layout of such axes, so `identity.py` removes them before
comparing a run with its checkpoint.

The functions operate on the `"fields"` of `identity.describe_run`, which map setting
names to source text. The saved scheme is not loaded instead, because one that another
version of Diamond wrote may no longer parse.
"""

import re
from collections.abc import Mapping

MESH_FIELD = "mesh"
STRATEGY_PREFIX = "parallelism over "
RESHARDABLE_STRATEGIES = ("zero", "tensor", "sequence", "features")
# Settings of a replica axis that averages uncompressed gradients on every step.
PLAIN_DATA_PARALLEL = {
    "centralization": "allreduce",
    "consistency": "synchronous",
    "compression": "none",
    "redundancy": "nothing",
}


def drop_layout(fields: Mapping[str, str]) -> dict[str, str]:
    """Returns a copy of `fields` without the axes that only distribute work.

    Such axes are removed from the `"mesh"` entry, along with their per-axis settings. A
    ZeRO axis with compression does affect the result, so it only loses its size.

    Example:
        >>> drop_layout(
        ...     {
        ...         "mesh": "site = 2, host = 4",
        ...         "replicas over site: consistency": "local(every = 5)",
        ...         "parallelism over host": "zero(stage = 1)",
        ...         "engine": "mesh",
        ...     }
        ... )["mesh"]
        'site = 2'
    """
    has_experts = any(
        name.startswith(STRATEGY_PREFIX) and text.startswith("expert")
        for name, text in fields.items()
    )
    # Nothing can be dropped for the reference engine, which stores a state per replica,
    # or for a mixture of experts, whose routing depends on the per-device batch.
    if fields.get("engine") != "mesh" or has_experts:
        return dict(fields)
    remaining = dict(fields)
    # Maps each axis name to its declaration, e.g. `"site"` to `"site = 2"`.
    axes = {
        text.partition(" = ")[0]: text
        for text in fields.get(MESH_FIELD, "").split(", ")
    }
    for axis in reversed(list(axes)):  # Innermost first.
        strategy = fields.get(STRATEGY_PREFIX + axis)
        if strategy is None:  # The axis holds replicas.
            if not _is_plain_data_parallel(axis, fields):
                # These replicas are not interchangeable, and every axis from here
                # outwards determines which examples each of them receives.
                break
        elif strategy.startswith("rows"):
            # Adam is lazy for the tables that go by rows, so it matters which do.
            exact = fields.get("train.optimizer", "").startswith(("sgd(", "adagrad("))
            if not exact or "train.groups" in fields:
                excluded = re.findall(r"exclude = .*\]", strategy)
                remaining["parallelism"] = f"rows({''.join(excluded)})"
        elif strategy.partition("(")[0] not in RESHARDABLE_STRATEGIES:
            continue
        elif "compression" in strategy:
            axes[axis] = axis  # Drop only the size.
            continue
        del axes[axis]
        remaining.pop(STRATEGY_PREFIX + axis, None)
        for name in PLAIN_DATA_PARALLEL:
            remaining.pop(f"replicas over {axis}: {name}", None)
    return {**remaining, MESH_FIELD: ", ".join(axes.values())}


def _is_plain_data_parallel(axis: str, fields: Mapping[str, str]) -> bool:
    """Returns whether the replicas along `axis` are equivalent to a single model."""
    if "train.statistics" in fields:  # Only present if batch statistics are not global.
        return False
    prefix = f"replicas over {axis}: "
    clauses = {name: fields.get(prefix + name, "") for name in PLAIN_DATA_PARALLEL}
    # Only one argument of `allreduce(...)` matters: `reduce` replaces the mean.
    clauses["centralization"], _, arguments = clauses["centralization"].partition("(")
    return clauses == PLAIN_DATA_PARALLEL and "reduce" not in arguments
