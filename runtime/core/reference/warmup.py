"""Warm-up behaviour of the reference codecs `powersgd`, `dgc` and `onebit`.

These codecs compress less, or not at all, early in training:

    powersgd(start = n)  uncompressed for n steps
    dgc(warmup = W)      four stages of W/4 steps, where stage s = 1, ..., 4 uses the
                         density max(4^-s, final density)
    onebit(start = n)    uncompressed for n exchanges, then Adam's variance is frozen

`get_active_codec` resolves the first two to a plain codec for each step, and all stages
share one codec state. `onebit` handles its uncompressed exchanges itself, because it
tracks momentum during them, but relies on this module to freeze the variance.

References:
    Lin et al., "Deep gradient compression", arXiv 1712.01887, 2018.
    Tang et al., "1-bit Adam", arXiv 2102.02888, 2021.
"""

from dataclasses import replace
from typing import Any, Literal

import jax
import numpy as np
import optax

from diamond.dsl.vocabulary import Call, Dgc, NoCompression, PowerSgd, Term

NUM_DGC_STAGES = 4
DEFAULT_ADAM_BETAS = {"b1": 0.9, "b2": 0.999}  # The defaults of `optax.adam`.


def get_active_codec(codec: Term, age: int) -> Term:
    """Returns the warm-up-free codec that `codec` amounts to after `age` steps.

    Example:
        >>> dgc = Dgc(density=0.1, warmup=8)
        >>> [get_active_codec(dgc, age).density for age in (0, 2, 4, 8)]
        [0.25, 0.1, 0.1, 0.1]
        >>> get_active_codec(PowerSgd(start=3), 2)
        NoCompression()
    """
    if isinstance(codec, PowerSgd):
        return NoCompression() if age < codec.start else replace(codec, start=0)
    if not isinstance(codec, Dgc):
        return codec
    for stage in range(1, NUM_DGC_STAGES + 1):
        if age < codec.warmup * stage // NUM_DGC_STAGES:
            return replace(codec, density=max(0.25**stage, codec.density), warmup=0)
    return replace(codec, warmup=0)


def get_adam_beta(optimizer: Call, name: Literal["b1", "b2"]) -> float | None:
    """Returns a decay rate of `adam` or `adamw`, or None for other optimizers.

    Example:
        >>> adam = Call("adam", (("b1", 0.5),))
        >>> get_adam_beta(adam, "b1"), get_adam_beta(adam, "b2")
        (0.5, 0.999)
    """
    if optimizer.name not in ("adam", "adamw"):
        return None
    arguments: dict[str, Any] = dict(optimizer.arguments)
    return float(arguments.get(name, DEFAULT_ADAM_BETAS[name]))


def restore_second_moment(b2: float, before: Any, after: Any) -> Any:
    """Undoes an optimizer update's effect on Adam's bias-corrected second moment.

    Optax divides nu by 1 - b2^t, where t is its count after the update. To keep that
    quotient constant, nu is set to its old value times (1 - b2^t) / (1 - b2^(t-1)).

    Args:
        b2: Adam's second-moment decay.
        before: Pytree of optax states before the update.
        after: The same pytree after the update.

    Returns:
        `after` with nu replaced in every `ScaleByAdamState`.

    Example:
        >>> adam = optax.scale_by_adam()
        >>> before = adam.init(np.ones(1))._replace(count=1, nu=np.ones(1))
        >>> after = before._replace(count=2, nu=np.zeros(1))
        >>> restore_second_moment(0.5, before, after).nu
        array([1.5])
    """

    def restore(old: Any, new: Any) -> Any:
        if not _is_adam(new):
            return new
        t = int(new.count)
        # Just after an optimizer reset, t is 1 and the denominator vanishes. The old nu
        # is 0 then, and stays 0.
        factor = (1 - b2**t) / (1 - b2 ** (t - 1)) if t > 1 else 1.0
        nu = jax.tree.map(lambda leaf: np.asarray(leaf) * factor, old.nu)
        return new._replace(nu=nu)

    return jax.tree.map(restore, before, after, is_leaf=_is_adam)


def _is_adam(node: Any) -> bool:
    return isinstance(node, optax.ScaleByAdamState)
