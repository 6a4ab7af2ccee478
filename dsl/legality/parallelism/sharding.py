"""Rules about axes over which one copy of the model is sharded."""

from collections.abc import Iterator
from typing import NamedTuple

from diamond.dsl.legality.finding import Finding, suggest_multiple
from diamond.dsl.legality.timeline import (
    all_strategies,
    iter_phases,
    iter_strategies,
    replicas_outermost_first,
)
from diamond.dsl.vocabulary.models import Mlp, Transformer
from diamond.dsl.vocabulary.optax.traits import NOT_ELEMENTWISE
from diamond.dsl.vocabulary.parallelism import (
    Ensemble,
    Expert,
    Features,
    Pipeline,
    Tensor,
    Zero,
)
from diamond.dsl.vocabulary.scheme import Axis, Scheme
from diamond.dsl.vocabulary.tables import term_name
from diamond.dsl.vocabulary.traits import VERSIONED_RULES


def check_repeated_strategies(scheme: Scheme) -> Iterator[Finding]:
    """Checks that no strategy is used over two axes."""
    first_axes: dict[str, str] = {}
    for axis, strategy in all_strategies(scheme):
        word = term_name(strategy)
        other = first_axes.setdefault(word, axis.name)
        if other != axis.name:
            yield Finding(
                "D090",
                f"`{word}` is used over two axes, `{other}` and `{axis.name}`",
                ("parallelism", axis.name),
                expected=f"`{word}` over one axis",
                help="merge them to one axis of `mesh`, or use another strategy for "
                "one",
                labels=((("parallelism", other), "the other one"),),
            )


def _iter_sharding_strategies(scheme: Scheme) -> Iterator[tuple[Axis, object]]:
    """Yields the strategies that shard one copy, with their axes."""
    for axis, strategy in all_strategies(scheme):
        if not isinstance(strategy, Ensemble):
            yield axis, strategy


def check_shards_outside_replicas(scheme: Scheme) -> Iterator[Finding]:
    """Checks that axes that shard a copy are inside those of replicas."""
    order = [axis.name for axis in scheme.mesh]
    for axis, strategy in _iter_sharding_strategies(scheme):
        inner_axes = [
            replicas.axis
            for replicas in replicas_outermost_first(scheme)
            if order.index(replicas.axis) > order.index(axis.name)
        ]
        if inner_axes:
            inner_axis = inner_axes[0]
            yield Finding(
                "D091",
                f"`{term_name(strategy)} over {axis.name}` shards one copy, but the "
                f"replicas over `{inner_axis}` are inside it",
                ("parallelism", axis.name),
                expected=f"`{inner_axis}` before `{axis.name}` in `mesh`",
                help="put the axes of replicas first in `mesh`",
                labels=((("replicas", inner_axis), "replicas over the inner axis"),),
                depends_on=(("mesh",),),
            )


class SupportedModels(NamedTuple):
    """The built-in models that a strategy supports.

    Attributes:
        strategy: The strategy.
        models: The models.
        code: The code of the error for any other model.
        reason: The message after the strategy; `{}` is the model's name.
        expected: What would be accepted.
        advice: What to do about it; `{}` is the axis.
        applies_at_size_one: Whether other models are also refused over a single device,
            since the strategy changes the model itself.
    """

    strategy: type
    models: tuple[type, ...]
    code: str
    reason: str
    expected: str
    advice: str
    applies_at_size_one: bool = False


USE_ZERO = "use `zero`, which shards the parameters of any model"
SUPPORTED_MODELS = (
    SupportedModels(
        Tensor,
        (Transformer, Mlp),
        "D092",
        "shards layers, which `{}` does not support",
        "model `transformer` or `mlp`",
        USE_ZERO,
        applies_at_size_one=True,
    ),
    SupportedModels(
        Pipeline,
        (Transformer,),
        "D100",
        "splits a model into blocks, but `{}` has none",
        "model `transformer`",
        USE_ZERO,
    ),
    SupportedModels(
        Expert,
        (Transformer,),
        "D112",
        "replaces the feed-forward layers of blocks, but `{}` has none",
        "model `transformer`",
        "use `zero` or replicas over `{}`, which support any model",
        applies_at_size_one=True,
    ),
    SupportedModels(
        Features,
        (Mlp,),
        "D115",
        "splits the columns of the data, which `{}` does not support",
        "model `mlp`, whose first layer takes all columns of an example",
        "use `zero` or replicas over `{}`, which split the batch",
    ),
)


def check_supported_models(scheme: Scheme) -> Iterator[Finding]:
    """Checks that the model supports the strategies."""
    if scheme.model is None:
        return
    for row in SUPPORTED_MODELS:
        for axis, strategy in all_strategies(scheme):
            has_effect = axis.size > 1 or row.applies_at_size_one
            if not (isinstance(strategy, row.strategy) and has_effect):
                continue
            if isinstance(scheme.model, row.models):
                continue
            reason = row.reason.format(term_name(scheme.model))
            yield Finding(
                row.code,
                f"`{term_name(strategy)} over {axis.name}` {reason}",
                ("parallelism", axis.name),
                expected=row.expected,
                help=row.advice.format(axis.name),
                labels=((("model",), "the model"),),
            )


def check_tensor_divisibility(scheme: Scheme) -> Iterator[Finding]:
    """Checks that the layers' sizes are divisible by that of a tensor axis."""
    model = scheme.model
    sizes: list[tuple[str, int, str]] = []
    if isinstance(model, Transformer):
        hidden = max(1, round(model.width * model.expansion))
        sizes = [
            ("heads", model.heads, f"the {model.heads} attention heads"),
            (
                "expansion",
                hidden,
                f"the {hidden} hidden units of a feed-forward layer",
            ),
        ]
        if model.kv_heads not in (None, model.heads):
            shared = f"the {model.kv_heads} heads of keys and values"
            sizes.append(("kv_heads", model.kv_heads, shared))
    elif isinstance(model, Mlp):
        sizes = [("width", model.width, f"the {model.width} hidden units of a layer")]
    for axis, _ in iter_strategies(scheme, Tensor):
        for name, number, units in sizes:
            if number % axis.size:
                yield Finding(
                    "D092",
                    f"`tensor over {axis.name}` splits {units} over {axis.size} "
                    f"devices, but {number} is not a multiple of {axis.size}",
                    ("parallelism", axis.name),
                    expected=suggest_multiple(number, axis.size),
                    help=f"change `{name}` of the model, or the size of `{axis.name}`",
                    labels=(
                        (("model", name), f"{number}"),
                        (("mesh", axis.name), f"{axis.size} devices"),
                    ),
                )


def check_sharded_optimizer(scheme: Scheme) -> Iterator[Finding]:
    """Checks that the optimizer is elementwise if parameters are sharded."""
    call = scheme.train.optimizer
    reason = NOT_ELEMENTWISE.get(call.name)
    for axis, strategy in _iter_sharding_strategies(scheme):
        if reason and axis.size > 1:
            word = term_name(strategy)
            yield Finding(
                "D080",
                f"`{call.name}` cannot be combined with `{word}` over `{axis.name}`: "
                f"each device updates its own shards, but {reason}",
                ("train", "optimizer"),
                expected="an elementwise optimizer, such as `adamw`",
                help="use another optimizer, or replicas instead of shards",
                labels=((("parallelism", axis.name), f"`{word}` here"),),
            )


def check_zero_with_staleness(scheme: Scheme) -> Iterator[Finding]:
    """Refuses `zero` below stage 3 with rules that read older parameters."""
    for axis, zero in iter_strategies(scheme, Zero):
        if axis.size == 1 or zero.stage == 3:
            continue
        alternative = f"`zero(stage = 3) over {axis.name}`"
        for phase, _ in iter_phases(scheme, *VERSIONED_RULES):
            yield Finding(
                "D093",
                f"`{term_name(phase.term)}` over `{phase.axis}` cannot be combined "
                f"with `zero` over `{axis.name}`: stage {zero.stage} would have to "
                "gather older versions of the parameters in each step",
                phase.path,
                expected=alternative,
                help=f"use {alternative}, or replicas over `{axis.name}`",
                labels=((("parallelism", axis.name), "one copy is sharded here"),),
            )
