"""Legality rules shared by the strategies that shard a model replica.

A *strategy* (`zero`, `tensor`, `pipeline`, ...) splits one replica across the devices
of a mesh axis. These rules cover the position of such axes in the mesh and their
compatibility with the model, the optimizer and asynchronous training.
"""

import math
from collections.abc import Iterator
from typing import NamedTuple

from diamond.dsl.legality import fixes
from diamond.dsl.legality.finding import (
    Finding,
    Fix,
    label_size,
    suggest_multiple,
)
from diamond.dsl.legality.timeline import (
    iter_phases,
    iter_strategies_once,
    sort_replicas,
)
from diamond.dsl.vocabulary.models import (
    Clicks,
    ConvNet,
    Mlp,
    Model,
    ResNet,
    Transformer,
)
from diamond.dsl.vocabulary.optax.traits import JOINS_SHARDS, NOT_ELEMENTWISE
from diamond.dsl.vocabulary.parallelism import (
    Expert,
    Features,
    Pipeline,
    Rows,
    SeparateModels,
    Tensor,
    Zero,
)
from diamond.dsl.vocabulary.queries.roles import (
    is_shared_axis,
    iter_strategies,
    list_zero_axes,
    updates_by_parts,
)
from diamond.dsl.vocabulary.queries.traits import VERSIONED_RULES
from diamond.dsl.vocabulary.registry import term_name
from diamond.dsl.vocabulary.scheme import Replicas, Scheme


def check_shards_outside_replicas(scheme: Scheme) -> Iterator[Finding]:
    """Requires all replica axes to precede all sharding axes in the mesh."""
    order = [axis.name for axis in scheme.mesh]
    own_axes = [x for x in list_zero_axes(scheme) if not is_shared_axis(scheme, x.name)]
    for axis, strategy in iter_strategies(scheme, object):
        # One finding is enough for all axes of `zero`, and for a shared axis.
        if isinstance(strategy, Zero) and axis not in own_axes[:1]:
            continue
        inner = [
            replicas
            for replicas in sort_replicas(scheme)
            if order.index(replicas.axis) > order.index(axis.name)
        ]
        # The members of an ensemble or a population are complete models.
        if inner and not isinstance(strategy, SeparateModels):
            inner_axis = inner[0].axis
            yield Finding(
                "D091",
                f"`{term_name(strategy)} over {axis.name}` shards a single replica, so "
                f"it cannot enclose the replica axis `{inner_axis}`",
                ("parallelism", axis.name),
                fixes=tuple(_iter_nesting_fixes(scheme, axis.name, inner)),
                labels=((("replicas", inner_axis), "replicas over the inner axis"),),
                depends_on=(("mesh",),),
            )


def _iter_nesting_fixes(
    scheme: Scheme, axis: str, blocks: list[Replicas]
) -> Iterator[Fix]:
    """Yields the ways out for replicas that lie inside a sharding axis."""
    names = [block.axis for block in blocks]
    move = fixes.move_axes(scheme, names, axis)
    # `zero` computes the same update as plain replicas, and leaves the gradients on the
    # faster, inner links.
    if all(block == Replicas(block.axis) for block in blocks):
        for stage in (1, 3):
            fix = fixes.use_zero(scheme, names, stage)
            yield Fix(f"remove the replicas, and {fix.text}", fix.edits)
        move = Fix(f"if the replicas have the slower links, {move.text}", move.edits)
    yield move


class SupportedModels(NamedTuple):
    """The built-in models that a strategy supports, and the error for all others.

    Attributes:
        strategy: Class of the strategy.
        models: Classes of the supported models.
        code: Diagnostic code of the error.
        reason: Message template, in which `{}` is the model's name.
        expected: Description of the supported models.
        applies_at_size_one: Whether the restriction also holds on an axis of size 1,
            because the strategy changes the model's layers.
        unbuilt: Classes of the models for which the strategy only lacks support.
    """

    strategy: type[object]
    models: tuple[type, ...]
    code: str
    reason: str
    expected: str
    applies_at_size_one: bool = False
    unbuilt: tuple[type, ...] = ()


SUPPORTED_MODELS = (
    SupportedModels(
        strategy=Tensor,
        models=(Transformer, Mlp),
        unbuilt=(ConvNet, ResNet, Clicks),
        code="D092",
        reason="shards layers, which `{}` does not support",
        expected="model `transformer` or `mlp`",
        applies_at_size_one=True,
    ),
    SupportedModels(
        strategy=Pipeline,
        models=(Transformer,),
        unbuilt=(Mlp, ConvNet, ResNet, Clicks),
        code="D100",
        reason="splits a model into equal blocks, but `{}` has none",
        expected="model `transformer`",
    ),
    SupportedModels(
        strategy=Expert,
        models=(Transformer,),
        code="D112",
        reason="replaces the feed-forward layers of blocks, but `{}` has none",
        expected="model `transformer`",
        applies_at_size_one=True,
    ),
    SupportedModels(
        strategy=Features,
        models=(Mlp,),
        unbuilt=(ConvNet, ResNet, Clicks),
        code="D115",
        reason="splits the columns of the data, which `{}` does not support",
        expected="model `mlp`, whose first layer takes all columns of an example",
    ),
    SupportedModels(
        strategy=Rows,
        models=(Clicks,),
        code="D127",
        reason="deals out the rows of tables, but `{}` has none that it only looks up",
        expected="model `clicks`, or a model of your own with an `nnx.Embed`",
        applies_at_size_one=True,
    ),
)


def check_supported_models(scheme: Scheme) -> Iterator[Finding]:
    """Rejects built-in models that lack an implementation of a requested strategy."""
    # User-defined models are checked once they are built.
    if scheme.model is None:
        return
    for support in SUPPORTED_MODELS:
        if isinstance(scheme.model, support.models):
            continue
        for axis, strategy in iter_strategies(scheme, support.strategy):
            if axis.size == 1 and not support.applies_at_size_one:
                continue
            reason = support.reason.format(term_name(scheme.model))
            yield Finding(
                support.code,
                f"`{term_name(strategy)} over {axis.name}` {reason}",
                ("parallelism", axis.name),
                expected=support.expected,
                fixes=fixes.replace_strategy(scheme, axis.name),
                labels=((("model",), "the model"),),
                is_unbuilt=isinstance(scheme.model, support.unbuilt),
            )


# The units that `tensor` splits, by the model argument that sets their number.
SHARDED_UNITS = {
    "heads": "attention heads",
    "expansion": "hidden units of a feed-forward layer",
    "width": "hidden units of a layer",
}


def _count_sharded_units(model: Model | None) -> dict[str, int]:
    """Counts each kind of `SHARDED_UNITS` that a built-in model has."""
    if isinstance(model, Mlp):
        return {"width": model.width}
    if not isinstance(model, Transformer):
        return {}
    return {
        "heads": model.heads,
        "expansion": max(1, round(model.width * model.expansion)),
    }


def check_tensor_divisibility(scheme: Scheme) -> Iterator[Finding]:
    """Requires query heads and hidden widths to be divisible by the `tensor` axis."""
    for axis, _ in iter_strategies(scheme, Tensor):
        for name, count in _count_sharded_units(scheme.model).items():
            if count % axis.size:
                step = axis.size
                if isinstance(scheme.model, Transformer) and name == "expansion":
                    step //= math.gcd(step, scheme.model.width)
                number = round(getattr(scheme.model, name))
                yield Finding(
                    "D092",
                    f"`tensor over {axis.name}` splits the {count} "
                    f"{SHARDED_UNITS[name]} over {axis.size} devices, but {count} is "
                    f"not a multiple of {axis.size}",
                    ("parallelism", axis.name),
                    expected=suggest_multiple(count, axis.size),
                    fixes=(
                        *fixes.write_multiple(("model", name), number, step),
                        *fixes.resize(axis, fixes.list_divisors(count)),
                        *fixes.replace_strategy(scheme, axis.name),
                    ),
                    labels=((("model", name), f"{count}"), label_size(axis)),
                )


def check_sharded_optimizer(scheme: Scheme) -> Iterator[Finding]:
    """Requires an elementwise optimizer where each device updates its own parts.

    Per-tensor norms would be wrong there.
    """
    optimizer = scheme.train.optimizer
    if optimizer.name in JOINS_SHARDS:
        return
    reason = NOT_ELEMENTWISE.get(optimizer.name)
    for axis, strategy, path in iter_strategies_once(scheme, object):
        if reason and axis.size > 1 and updates_by_parts(scheme, strategy):
            name = term_name(strategy)
            is_offloaded = not isinstance(strategy, Pipeline | Rows)
            offload = fixes.remove(("train", "offload"), "none")
            yield Finding(
                "D080",
                f"`{optimizer.name}` cannot be combined with `{name}` over "
                f"`{axis.name}`{' and `offload`' * is_offloaded}: each device updates "
                f"its own shards, but {reason}",
                ("train", "optimizer"),
                expected="an elementwise optimizer, such as `adamw`",
                fixes=(
                    fixes.use_optimizer(("train", "optimizer"), "adamw"),
                    *[offload] * is_offloaded,
                    *fixes.replace_strategy(scheme, axis.name, strategy),
                ),
                labels=((path, f"`{name}` here"),),
                is_unbuilt=True,
            )


def check_zero_with_staleness(scheme: Scheme) -> Iterator[Finding]:
    """Rejects ZeRO stages 1 and 2 if gradients are taken at stale parameters."""
    for axis, zero, path in iter_strategies_once(scheme, Zero):
        # Stage 3 gathers parameters before each use anyway, whatever their version.
        if zero.stage == 3 or axis.size == 1:
            continue
        names = [each.name for each in list_zero_axes(scheme)]
        alternative = f"`zero(stage = 3) over {', '.join(names)}`"
        edits = tuple((("parallelism", name, "stage"), 3) for name in names)
        ways = [Fix(f"use {alternative}", edits)]
        if not any(is_shared_axis(scheme, name) for name in names):
            ways.append(fixes.use_replicas(scheme, names))
        for phase, _ in iter_phases(scheme, *VERSIONED_RULES):
            yield Finding(
                "D093",
                f"`{phase.name}` over `{phase.axis}` cannot be combined "
                f"with `zero` over `{axis.name}`: stage {zero.stage} would have to "
                "gather older versions of the parameters in each step",
                phase.path,
                expected=alternative,
                fixes=tuple(ways),
                labels=((path, "each replica is sharded here"),),
                is_unbuilt=True,
            )
