"""1-bit Adam: after a warm-up, Adam's second moment is frozen and only signs are sent.

For `start` steps it is plain Adam, with a momentum u in addition to the optimizer's
own:

    y   = (1/N) sum_i v_i
    u  <- b1 u + (1 - b1) y

From then on each member's momentum is averaged in the form of `sign` with feedback:

    u'  = mean of C(b1 u + (1 - b1) v_i + e_i), 0 where u is 0
    y   = (u' - b1 u) / (1 - b1)
    u  <- u'

so that Adam, when it is given y as the gradient, computes u' as its momentum. Adam's
second moment n keeps its old value after each update, up to the correction of its bias:

    n  <- n_before (1 - b2^t) / (1 - b2^(t-1))          t = Adam's count

Cost: a dense mean for `start` steps; then as `sign` in blocks of 1024, gathered or in
two phases: 1 bit per value and 4 bytes per block, the last block of each tensor in
full; vectors and tensors of fewer than 1024 values are never compressed. Memory: one
copy of the values for u; the residuals of `sign`, n values at the worker and n/N at the
server.
Pitfalls: a parameter whose gradient was 0 throughout the warm-up has a second moment of
0, and its sign divided by Adam's epsilon would be a huge step: it is not updated. A
warm-up that is too short leaves second moments too small: of 1000 steps on the digits
250 were enough, and 200 were not. An `eps` of 1e-6 is less sensitive to this than
Adam's 1e-8.
Special cases: with `start` past the end of the run it is Adam.

References: H. Tang et al., 1-bit Adam: Communication Efficient Large-Scale Training
with Adam's Convergence Speed, arXiv 2102.02888, 2021. We keep Adam's correction of the
bias; an update uses the second moment with its own y in it, which is removed only
afterwards; and the scale of a block is the mean size of its values, whose error is
smaller than that of their root mean square.
"""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from diamond.compiler.exchange.compression.sign import sign
from diamond.compiler.exchange.contract import (
    AdamBetas,
    Compressor,
    Leaves,
    Tree,
    format_sum,
    is_sum,
    skip_smaller_than,
)
from diamond.compiler.exchange.payloads.compressed_mean import (
    FeedbackState,
    compressed_mean,
)
from diamond.compiler.exchange.payloads.per_tensor import (
    mean_in_one_message,
    zeros_like,
)
from diamond.compiler.exchange.wire import Wire

BLOCK = 1024


class OneBitState(NamedTuple):
    """What one device keeps.

    Attributes:
        momentum: Like the values; equal along the axis.
        lost: The residuals of the signs, this member's own; zeros during the warm-up.
    """

    momentum: Leaves
    lost: FeedbackState


def onebit(*, warm: bool, adam: AdamBetas | None, size: int) -> Compressor:
    """Returns the mean of one of the two stages of 1-bit Adam.

    Args:
        warm: Whether this is the warm-up.
        adam: The optimizer's constants.
        size: Members along the axis.

    Raises:
        ValueError: If the optimizer is not Adam.

    Example:
        >>> onebit(warm=True, adam=AdamBetas(0.9, 0.999), size=8).route
        'sum'
        >>> onebit(warm=False, adam=AdamBetas(0.9, 0.999), size=8).route
        'two_phase'
    """
    if adam is None:
        raise ValueError(
            "`onebit` is a variant of Adam, but the optimizer is another one: train "
            "with `adam(...)` or `adamw(...)`, or compress with `sign(...)`"
        )
    signs = compressed_mean(sign(block=BLOCK, feedback=True), size)

    # Both stages have the same state, so that the second continues from the first.
    def init(values: Leaves) -> OneBitState:
        return OneBitState(zeros_like(values), signs.init(values))

    if warm:
        return _warm_up_stage(init, adam.b1)
    return _sign_stage(init, signs, adam)


def _warm_up_stage(init: Callable[[Leaves], OneBitState], b1: float) -> Compressor:
    def mean(
        values: Leaves, state: OneBitState, wire: Wire, pattern: int
    ) -> tuple[Leaves, OneBitState]:
        del pattern
        means = mean_in_one_message(values, wire)
        momentum = _update_momentum(state.momentum, means, b1)
        return means, OneBitState(momentum, state.lost)

    return Compressor(
        init=init,
        mean=mean,
        equations=(
            "{y} = mean of {x}",
            f"u <- {format_sum((b1, 'u'), (1 - b1, '{y}'))}",
        ),
        route="sum",
        reason="an all-reduce sums the values while Adam warms up",
        skip_reason=skip_smaller_than(BLOCK),
    )


def _sign_stage(
    init: Callable[[Leaves], OneBitState], signs: Compressor, adam: AdamBetas
) -> Compressor:
    b1 = adam.b1

    def mean(
        values: Leaves, state: OneBitState, wire: Wire, pattern: int
    ) -> tuple[Leaves, OneBitState]:
        own = _update_momentum(state.momentum, values, b1)
        momentum, residual = signs.mean(
            _zero_without_gradients(own, state.momentum), state.lost, wire, pattern
        )
        # Again, since a decoded sign is never 0.
        momentum = _zero_without_gradients(momentum, state.momentum)
        # The optimizer is Adam, which applies its own momentum: this is the gradient
        # for which the result is `momentum`.
        gradients = jax.tree.map(
            lambda new, old: (new - b1 * old) * (1 / (1 - b1)), momentum, state.momentum
        )
        return gradients, OneBitState(momentum, residual)

    own_momentum = format_sum((b1, "u"), (1 - b1, "{x}"))
    if is_sum(own_momentum):
        own_momentum = f"({own_momentum})"
    gradient = format_sum((1, "u'"), (-b1, "u"))
    gradient = f"({gradient}) / {1 - b1:g}" if b1 else gradient
    lines = [
        line.replace("{y}", "u'").replace("{x}", own_momentum)
        for line in signs.equations
    ]
    return Compressor(
        init=init,
        mean=mean,
        equations=(*lines, f"{{y}} = {gradient}", "u <- u'"),
        route=signs.route,
        reason=signs.reason,
        skip_reason=skip_smaller_than(BLOCK),
        fix_optimizer_state=lambda before, after: freeze_second_moment(
            before, after, adam.b2
        ),
    )


def _zero_without_gradients(values: Leaves, momentum: Leaves) -> Leaves:
    """Returns values, with 0 where all gradients were 0 so far: see "Pitfalls" above.

    It is `0 * v`, so that NaN stays NaN and a diverged run does not go unnoticed.
    """
    masked: Leaves = jax.tree.map(
        lambda v, u: jnp.where(u == 0, 0 * v, v), values, momentum
    )
    return masked


def freeze_second_moment(before: Tree, after: Tree, b2: float) -> Tree:
    """Undoes an update of Adam's second moment, except for its bias correction.

    Adam divides the second moment by 1 - b2^t, and its count t still increases. So the
    old moment is multiplied by the growth of the divisor.

    Args:
        before: The optimizer's state before the update.
        after: The same after it.
        b2: Decay rate of the second moment.

    Raises:
        ValueError: If the optimizer's state has no Adam state.
    """
    # Uses expm1, since 1 - b2^t would lose digits for b2 close to 1.
    log_b2 = math.log(b2) if b2 > 0 else -math.inf

    def is_adam(node: Any) -> bool:
        return isinstance(node, optax.ScaleByAdamState)

    def freeze(old: Any, new: Any) -> Any:
        if not is_adam(new):
            return new

        def rescale(nu: jax.Array) -> jax.Array:
            new_divisor, old_divisor = (
                jnp.expm1(t.astype(nu.dtype) * log_b2) for t in (new.count, old.count)
            )
            return nu * (new_divisor / old_divisor)

        return new._replace(nu=jax.tree.map(rescale, old.nu))

    if not any(map(is_adam, jax.tree.leaves(after, is_leaf=is_adam))):
        raise ValueError(
            "`onebit` freezes Adam's second moment, but the optimizer's state has no "
            "`optax.ScaleByAdamState`: train with `optax.adam` or `optax.adamw`"
        )
    return jax.tree.map(freeze, before, after, is_leaf=is_adam)


def _update_momentum(momentum: Leaves, values: Leaves, b1: float) -> Leaves:
    updated: Leaves = jax.tree.map(lambda m, v: b1 * m + (1 - b1) * v, momentum, values)
    return updated
