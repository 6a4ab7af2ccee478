"""An exponential moving average (EMA) of the parameters, for evaluation and export.

With x the parameters after step n = 1, 2, ... and d the configured decay:

    d_n = min(d, (1 + n)/(10 + n))
    a <- d_n a + (1 - d_n) x

The decay warms up so that the initial parameters do not dominate a run shorter than
1/(1 - d) steps. With d = 0, the average is simply x.

The update is compiled separately and runs after the training step. Each replica
averages its local parameters without communication, and each device stores one extra
copy of the shards that it updates.

References: B. Polyak and A. Juditsky, "Acceleration of stochastic approximation by
averaging", SIAM Journal on Control and Optimization 30 (4), 1992. The warm-up follows
TensorFlow's `tf.train.ExponentialMovingAverage`.
"""

from typing import Any

import jax
import jax.numpy as jnp

Params = Any


class ParameterAverage:
    """Jitted functions that create and update an EMA. The caller holds the state.

    Args:
        decay: Weight of the previous average once the warm-up is over.
        shardings: Sharding of each leaf of the average, structured like the parameters.
            Programs shard the average like the optimizer state.

    Example:
        >>> sharding = jax.sharding.SingleDeviceSharding(jax.devices()[0])
        >>> average = ParameterAverage(0.5, {"w": sharding})
        >>> a = average.start({"w": jnp.ones(1)})
        >>> average.update(a, {"w": jnp.zeros(1)}, 98)["w"]
        Array([0.5], dtype=float32)
    """

    def __init__(self, decay: float, shardings: Params) -> None:
        def update(average: Params, params: Params, step: jax.Array) -> Params:
            def update_leaf(a: jax.Array, x: jax.Array) -> jax.Array:
                n = step.astype(a.dtype)
                d = jnp.minimum(decay, (1 + n) / (10 + n))
                return d * a + (1 - d) * x

            return jax.tree.map(update_leaf, average, params)

        def copy(params: Params) -> Params:
            # `update` donates the average, so it must not alias the parameters.
            return jax.tree.map(jnp.copy, params)

        self._shardings = shardings
        self._start = jax.jit(copy, out_shardings=shardings)
        self._update = jax.jit(update, out_shardings=shardings, donate_argnums=0)

    def shapes(self, params: Params) -> Params:
        """Returns the average as sharded `ShapeDtypeStruct` leaves."""
        return jax.tree.map(
            lambda leaf, sharding: jax.ShapeDtypeStruct(
                leaf.shape, leaf.dtype, sharding=sharding
            ),
            params,
            self._shardings,
        )

    def start(self, params: Params) -> Params:
        """Returns the average before the first step: a copy of the parameters."""
        return self._start(params)

    def update(self, average: Params, params: Params, step: int) -> Params:
        """Returns the updated average.

        Args:
            average: Previous average. Its buffers are donated and must not be reused.
            params: Parameters after the step.
            step: Number of completed steps n, starting at 1.
        """
        return self._update(average, params, jnp.int32(step))
