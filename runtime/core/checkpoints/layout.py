"""Separates a run's device layout from the settings that determine its result.

Some mesh axes only distribute work: with ZeRO, tensor parallelism, a pipeline or plain
data parallelism, any number of devices computes the same update up to rounding. A run
may resume with a different layout of such axes, so `compatibility.py` removes them
before comparing a run with its checkpoint.

Two settings of a pipeline can change more than the rounding, and then remain. One is
its codec. The other is its microbatches, if the model computes something from all
examples of a microbatch, as experts and batch statistics do. A codec's errors also
depend on the layout, but they are a kind of rounding, which `compatibility.py` only
notes.

The functions operate on the `"fields"` of `identity.describe_run`, which map setting
names to source text. The saved scheme is not loaded instead, because one that another
version of Diamond wrote may no longer parse.
"""

import contextlib
import re
from collections.abc import Mapping

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.emit import parse_term
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary import NoCompression, Pipeline

# This key and value of a checkpoint's metadata say that a pipeline has no stacks.
BLOCKS_KEY, SEPARATE = "blocks", "separate"
MESH_FIELD = "mesh"
STRATEGY_PREFIX = "parallelism over "
# The `zero` of a shared axis has a field beside that of `sequence` or `expert`.
SHARING_PREFIX = "zero over "
CODEC_FIELD = "compression of the pipeline"
MICROBATCHES_FIELD = "microbatches of the pipeline"
RESHARDABLE_STRATEGIES = ("zero", "tensor", "sequence", "features")
# Settings of a replica axis that averages uncompressed gradients on every step.
PLAIN_DATA_PARALLEL = {
    "centralization": "allreduce",
    "consistency": "synchronous",
    "compression": "none",
    "redundancy": "nothing",
}


def find_pipeline(fields: Mapping[str, str]) -> tuple[str, Pipeline] | None:
    """Returns the name of a pipeline's axis and its settings, or None without one."""
    for name, text in fields.items():
        if name.startswith(STRATEGY_PREFIX) and text.partition("(")[0] == "pipeline":
            # A pipeline that cannot be read is compared as text, like any setting.
            with contextlib.suppress(SchemeError):
                return name.removeprefix(STRATEGY_PREFIX), parse_term("strategy", text)
    return None


def drop_layout(
    fields: Mapping[str, str], has_statistics: bool = False
) -> dict[str, str]:
    """Returns a copy of `fields` without the axes that only distribute work.

    Such axes are removed from the `"mesh"` entry, along with their per-axis settings.
    ZeRO's compression does affect the result, so under it the outermost axis that has
    only ZeRO loses just its size.
    `has_statistics` says whether the model has batch statistics.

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
    # Nothing can be dropped for the reference engine, which stores a state per replica.
    if fields.get("engine") != "mesh":
        return dict(fields)
    remaining = _drop_pipeline(fields, has_experts, has_statistics)
    # Along a shared axis, `zero` neither divides the batch nor compresses.
    remaining = {k: x for k, x in remaining.items() if not k.startswith(SHARING_PREFIX)}
    if has_experts:  # Their routing depends on the batch of each device.
        return remaining
    # Maps each axis name to its declaration, e.g. `"site"` to `"site = 2"`.
    axes = {
        text.partition(" = ")[0]: text
        for text in remaining.get(MESH_FIELD, "").split(", ")
    }
    zero_axes = [
        x for x in axes if fields.get(STRATEGY_PREFIX + x, "").startswith("zero")
    ]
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
        elif "compression" in strategy and axis in zero_axes[:1]:
            axes[axis] = axis  # Drop only the size.
            continue
        del axes[axis]
        remaining.pop(STRATEGY_PREFIX + axis, None)
        for name in PLAIN_DATA_PARALLEL:
            remaining.pop(f"replicas over {axis}: {name}", None)
    return {**remaining, MESH_FIELD: ", ".join(axes.values())}


def _drop_pipeline(
    fields: Mapping[str, str], has_experts: bool, has_statistics: bool
) -> dict[str, str]:
    """Replaces a pipeline and its axis by those of its settings that matter."""
    remaining = dict(fields)
    if (found := find_pipeline(fields)) is None:
        return remaining
    axis, pipeline = found
    del remaining[STRATEGY_PREFIX + axis]
    axes = fields.get(MESH_FIELD, "").split(", ")
    remaining[MESH_FIELD] = ", ".join(x for x in axes if not x.startswith(f"{axis} = "))
    if pipeline.compression != NoCompression():
        remaining[CODEC_FIELD] = format_term(pipeline.compression)
    # A single stage does not split the batch.
    is_split = pipeline.microbatches != 1 and f"{axis} = 1" not in axes
    if is_split and (has_experts or has_statistics):
        # Under `gpipe`, the running averages take the last microbatch first.
        is_reversed = has_statistics and pipeline.schedule == "gpipe"
        order = " in reverse order" if is_reversed else ""
        remaining[MICROBATCHES_FIELD] = f"{pipeline.microbatches}{order}"
    return remaining


def _is_plain_data_parallel(axis: str, fields: Mapping[str, str]) -> bool:
    """Returns whether the replicas along `axis` are equivalent to a single model."""
    if "train.statistics" in fields:  # Only present if batch statistics are not global.
        return False
    prefix = f"replicas over {axis}: "
    clauses = {name: fields.get(prefix + name, "") for name in PLAIN_DATA_PARALLEL}
    # Only one argument of `allreduce(...)` matters: `reduce` replaces the mean.
    clauses["centralization"], _, arguments = clauses["centralization"].partition("(")
    return clauses == PLAIN_DATA_PARALLEL and "reduce" not in arguments
