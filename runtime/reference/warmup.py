"""Codecs with a warm-up, and the frozen second moment of 1-bit Adam.

`powersgd(start = n)`
    `none` for n steps, then `powersgd`
`dgc(density, warmup = W)`, in the stages s = 0, 1, 2, 3 of W/4 steps each
    `dgc` with the density 4^-(s + 1), or the final one where that is larger
    (Lin et al., "Deep gradient compression", arXiv 1712.01887, 2018)

The stages share the codec's state. `onebit` counts its own dense steps, since it
updates a momentum in them.

The second moment of 1-bit Adam is frozen once momenta are sent as signs. After the
update of a step from then on, with t Adam's count after it, the second moment nu of
every leaf is put back to

    nu (1 - b2^t) (1/(1 - b2^(t-1)))

with nu from before the update, so that the bias-corrected nu/(1 - b2^t) does not
change. After a reset of the optimizer it stays 0.

Tang et al., "1-bit Adam", arXiv 2102.02888, 2021.
"""

from dataclasses import replace
from typing import Any

import jax
import numpy as np
import optax

from diamond.dsl.vocabulary import Call, Dgc, NoCompression, OneBit, PowerSgd

STAGES = 4
OPTAX_BETAS = {"b1": 0.9, "b2": 0.999}


def get_active_codec(term: Any, steps: int) -> Any:
    """Returns the codec that is active after some steps of its phase.

    Example:
        >>> [
        ...     get_active_codec(Dgc(density=0.1, warmup=8), t).density
        ...     for t in (0, 2, 4, 8)
        ... ]
        [0.25, 0.1, 0.1, 0.1]
        >>> get_active_codec(PowerSgd(start=3), 2)
        NoCompression()
    """
    if isinstance(term, PowerSgd):
        return NoCompression() if steps < term.start else replace(term, start=0)
    if not isinstance(term, Dgc):
        return term
    ends = [term.warmup * (s + 1) // STAGES for s in range(STAGES)]
    stage = sum(end <= steps for end in ends)
    density = 0.25 ** (stage + 1) if stage < STAGES else 0.0
    return replace(term, density=max(density, term.density), warmup=0)


def is_variance_frozen(term: Any, count: int) -> bool:
    """Whether 1-bit Adam has frozen the second moment after some exchanges."""
    return isinstance(term, OneBit) and count >= term.start


def get_adam_betas(optimizer: Call) -> tuple[float | None, float | None]:
    """Returns b1 and b2 of an `adam` or `adamw`; None for another optimizer.

    Example:
        >>> get_adam_betas(Call("adam", (("b1", 0.5),))), get_adam_betas(Call("sgd"))
        ((0.5, 0.999), (None, None))
    """
    if optimizer.name not in ("adam", "adamw"):
        return None, None
    betas: dict[str, Any] = {**OPTAX_BETAS, **dict(optimizer.arguments)}
    return float(betas["b1"]), float(betas["b2"])


def restore_second_moment(b2: float | None, before: Any, after: Any) -> Any:
    """Returns the optimizer's state after an update, with the second moment restored.

    Example:
        >>> adam = optax.scale_by_adam()
        >>> before = adam.init(np.ones(1))._replace(count=1, nu=np.ones(1))
        >>> restore_second_moment(
        ...     0.5, before, before._replace(count=2, nu=np.zeros(1))
        ... ).nu
        array([1.5])
    """
    assert b2 is not None

    def attach(old: Any, new: Any) -> Any:
        if not _is_adam(new):
            return new
        t = int(new.count)
        factor = (1 - b2**t) / (1 - b2 ** (t - 1)) if t > 1 else 1.0
        nu = jax.tree.map(lambda leaf: np.asarray(leaf) * factor, old.nu)
        return new._replace(nu=nu)

    return jax.tree.map(attach, before, after, is_leaf=_is_adam)


def _is_adam(part: Any) -> bool:
    return isinstance(part, optax.ScaleByAdamState)
