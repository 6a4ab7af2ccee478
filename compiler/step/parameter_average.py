"""An exponential moving average (EMA) of the parameters, for evaluation and export.

With x the parameters after step n = 1, 2, ... and d the configured decay:

    d_n = min(d, (1 + n)/(10 + n))
    a <- d_n a + (1 - d_n) x

The decay warms up so that the initial parameters do not dominate a run shorter than
1/(1 - d) steps. With d = 0, the average is simply x.

The update is compiled separately and runs after the training step. Each replica
averages its local parameters without communication, and each device stores one extra
copy of the shards that it updates. A frozen parameter is its own average.

References: B. Polyak and A. Juditsky, "Acceleration of stochastic approximation by
averaging", SIAM Journal on Control and Optimization 30 (4), 1992. The warm-up follows
TensorFlow's `tf.train.ExponentialMovingAverage`.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.parallelism.padding import NO_PADDING, Padding
from diamond.compiler.step.frozen import FrozenLeaves
from diamond.compiler.step.shared_arrays import copy_shared, mark_shared
from diamond.compiler.step.task import Params


class ParameterAverage:
    """Jitted functions that create and update an EMA. The caller holds the state.

    Args:
        decay: Weight of the previous average once the warm-up is over.
        shardings: Sharding of each leaf of the average, structured like the parameters.
            Programs shard the average like the optimizer state.
        frozen: The parameters that no step changes.
        jit: Compiles a function that treats each array by itself.
        padding: Gives the parameters the shapes of the optimizer state.

    Example:
        >>> sharding = jax.sharding.make_single_device_sharding(jax.devices()[0])
        >>> average = ParameterAverage(0.5, {"w": sharding})
        >>> a = average.init({"w": jnp.ones(1)})
        >>> average.update(a, {"w": jnp.zeros(1)}, 98)["w"]
        Array([0.5], dtype=float32)
    """

    def __init__(
        self,
        decay: float,
        shardings: Params,
        frozen: FrozenLeaves | None = None,
        jit: Callable[..., Any] = jax.jit,
        padding: Padding = NO_PADDING,
    ) -> None:
        self._decay, self._frozen = decay, frozen or FrozenLeaves()
        self._padding = padding
        shardings, _ = self._frozen.split(shardings)
        self._shardings = shardings
        self._copy = jit(
            lambda params: jax.tree.map(jnp.copy, padding.to_owned(params)),
            out_shardings=shardings,
        )
        self._update = jit(self.blend, out_shardings=shardings, donate_argnums=0)

    def init(self, params: Params) -> Params:
        """Returns the average before the first step: a copy, as `update` donates it."""
        trained, frozen = self._frozen.split(params)
        return self._frozen.join(self._copy(trained), mark_shared(frozen))

    def init_shapes(self, params: Params) -> Params:
        """Like `init`, for sharded `ShapeDtypeStruct`s."""
        trained, frozen = self._frozen.split(params)
        trained = self._padding.to_owned(trained)
        own = jax.tree.map(lambda x, s: x.update(sharding=s), trained, self._shardings)
        return self._frozen.join(own, frozen)

    def update(self, average: Params, params: Params, step: int) -> Params:
        """Returns the updated average.

        Args:
            average: Previous average. Its buffers are donated and must not be reused.
            params: Parameters after the step.
            step: Number of completed steps n, starting at 1.
        """
        average, _ = self._frozen.split(average)
        trained, frozen = self._frozen.split(params)
        average = self._update(copy_shared(average), trained, np.int32(step))
        return self._frozen.join(average, mark_shared(frozen))

    def blend(self, average: Params, params: Params, step: jax.Array) -> Params:
        """Like `update`, but not compiled, and for the trained parameters only."""

        def blend_leaf(old: jax.Array, new: jax.Array) -> jax.Array:
            n = step.astype(old.dtype)  # Stored parameters are fp32 or fp64.
            decay = jnp.minimum(self._decay, (1 + n) / (10 + n))
            return decay * old + (1 - decay) * new

        return jax.tree.map(blend_leaf, average, self._padding.to_owned(params))
