"""Validation for the standalone optax transformations in `diamond.exchange`.

A standalone exchange averages over one mesh axis inside the user's training loop.
Unlike a compiled scheme (a full training configuration), it has no access to the
optimizer or the dataset, and cannot switch algorithms during training. The checks here
reject options that need any of these, and diagnose misuse of `jax.shard_map`.
"""

import jax

from diamond.compiler.backend.compat import get_varying_axes
from diamond.compiler.exchange.contract import Leaves, Rule, Tree
from diamond.compiler.plan.agreements import expand_codec_phases
from diamond.dsl import vocabulary
from diamond.dsl.diagnostics.wording import did_you_mean, join_words
from diamond.dsl.vocabulary.registry import term_name
from diamond.dsl.vocabulary.scheme import Centralization

_USE_SCHEME = "compile a scheme instead"
_VARIES = "varies during training, which a standalone exchange does not support"


def check_all_reduce(centralization: Centralization) -> None:
    """Checks that a centralization gives every replica the unweighted mean.

    Raises:
        ValueError: For a parameter server, gossip, or weighting by example count.
    """
    if isinstance(centralization, vocabulary.ParameterServer):
        raise ValueError(
            "a parameter server lays out the whole model in shards, and under most "
            "rules runs the optimizer itself, so it cannot be a transformation of "
            f"gradients: {_USE_SCHEME}"
        )
    if isinstance(centralization, vocabulary.Gossip):
        raise ValueError(
            "gossip mixes parameters and computes no global mean: use "
            "`exchange.gossip` after the optimizer"
        )
    if (
        isinstance(centralization, vocabulary.AllReduce)
        and centralization.weights != "equal"
    ):
        raise ValueError(
            "`weights = examples` needs data with a `partition`, which a standalone "
            f"exchange cannot access: {_USE_SCHEME}"
        )


def check_unscheduled(replicas: vocabulary.Replicas) -> None:
    """Rejects options that vary over training or that modify the optimizer.

    Args:
        replicas: The centralization, consistency and compression of one axis.

    Raises:
        ValueError: For a schedule, a codec with a warmup phase, or 1-bit Adam.

    Example:
        >>> codec = vocabulary.PowerSgd(start=10)
        >>> check_unscheduled(vocabulary.Replicas("site", compression=codec))
        Traceback (most recent call last):
        ValueError: `powersgd(start = 10)` varies during training, which ...
    """
    for config in (replicas.centralization, replicas.compression):
        if isinstance(config, vocabulary.Scheduled):
            raise ValueError(f"a schedule {_VARIES}: {_USE_SCHEME}")
    compression = replicas.compression
    if isinstance(compression, vocabulary.OneBit):
        raise ValueError(
            "`onebit` needs Adam's hyperparameters and freezes its second moment, "
            f"which a gradient transformation cannot do: {_USE_SCHEME}, or pass "
            "`compression=Sign()`"
        )
    # A codec with a warmup or a delayed start is an implicit schedule.
    if len(expand_codec_phases(compression)) > 1:
        option = "warmup" if isinstance(compression, vocabulary.Dgc) else "start"
        setting = (
            f"`{term_name(compression)}({option} = {getattr(compression, option)})`"
        )
        raise ValueError(f"{setting} {_VARIES}: {_USE_SCHEME}, or pass `{option}=0`")


def check_params(rule: Rule, params: Tree) -> None:
    """Rejects a `params` argument that the rule forbids, or needs but lacks."""
    if rule.subject == "parameters" and params is not None:
        raise ValueError(
            "this exchange takes and returns parameters, so it cannot be used in "
            "`optax.chain`: apply the updates, then call "
            "`params, state = exchange.update(params, state)`"
        )
    if rule.view is not None and params is None:
        raise ValueError(
            "this exchange requires `params` to track past parameters: call "
            "`gradients, state = exchange.update(gradients, state, params)`"
        )


def check_not_summed(gradients: Leaves, axis: str) -> None:
    """Rejects gradients that autodiff has already all-reduced under `check_vma`."""
    # `axis_index` is typed as varying if and only if `check_vma` is enabled.
    is_tracked = axis in get_varying_axes(jax.lax.axis_index(axis))
    if is_tracked and not any(axis in get_varying_axes(leaf) for leaf in gradients):
        raise ValueError(
            f"`jax.grad` has already summed these gradients over `{axis}`, without "
            "compression, because the parameters are replicated: pass "
            "`check_vma=False` to `shard_map`"
        )


def get_axis_size(axis: str) -> int:
    """Returns the size of a manual mesh axis, like `jax.lax.axis_size`.

    Raises:
        ValueError: If the axis is not bound. The message names the likely cause.

    Example:
        >>> get_axis_size("data")
        Traceback (most recent call last):
        ValueError: unbound axis `data`: call the exchange inside `jax.shard_map` ...
    """
    try:
        return jax.lax.axis_size(axis)
    except NameError:
        hint = _explain_missing_axis(axis)
        raise ValueError(f"unbound axis `{axis}`: {hint}") from None


def _explain_missing_axis(axis: str) -> str:
    """Distinguishes a non-manual axis, a wrong name, and a missing `shard_map`."""
    mesh = jax.sharding.get_abstract_mesh()
    manual_axes = list(mesh.manual_axes)
    if axis in mesh.axis_names:
        return (
            "the axis is in the mesh but is not manual; add it to the `axis_names` of "
            "`jax.shard_map`, or omit `axis_names`"
        )
    if manual_axes:
        hint = did_you_mean(axis, manual_axes)
        message = f"the manual axes are {join_words(manual_axes, 'and')}"
        return f"{message}; {hint}" if hint else message
    return (
        "call the exchange inside `jax.shard_map` (only `init` works outside, and "
        "requires `size`)"
    )
