"""The server's arrays: the only parameters and optimizer of a run."""

from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from diamond.compiler.islands.server import Push, WireFormat, make_update
from diamond.compiler.step.model_variables import init_variables
from diamond.compiler.step.parameter_average import ParameterAverage
from diamond.compiler.step.state import State, StateArrays
from diamond.runtime.checkpoints.leaves import abstract_state
from diamond.runtime.islands.job import Job
from diamond.runtime.islands.messages import Array


class ServerModel:
    """The state of a step's checkpoint, or the initial one for 0, and its updates.

    Attributes:
        traffic: What members pull and push.
        leaves: Parameters and other variables as they are now. They are never changed.
    """

    def __init__(self, job: Job, start: int) -> None:
        self._job, session = job, job.session
        scheme, task = session.scheme, session.task
        self.wire_format = WireFormat(scheme, session.plan)
        self._update = jax.jit(
            make_update(scheme, task, session.plan, self.wire_format)
        )

        key = jax.random.key(scheme.train.seed)
        params, variables = jax.jit(task.init)(key), jax.jit(init_variables(task))(key)
        if task.start is not None:
            params, variables = task.start(params), task.start(variables or {}) or None
        self._average = mean = None
        if scheme.train.average is not None:
            shardings = jax.tree.map(lambda leaf: leaf.sharding, params)
            self._average = ParameterAverage(scheme.train.average.decay, shardings)
            mean = self._average.start(params)
        optimizer, zero = jax.jit(task.optimizer.init)(params), np.zeros((), np.int32)
        self._state = State(zero, params, optimizer, {}, {}, variables, mean)
        if start:
            self._state = job.store.restore(start, abstract_state(self._state))
        self.leaves = self._read(self._state.params)

    def update(self, pushes: Sequence[Push], step: int, ends_step: bool) -> None:
        """Applies pushes.

        Args:
            pushes: Those of one update.
            step: Whole steps before it.
            ends_step: Whether it is the last of its step.
        """
        arrays = self._update(StateArrays(*self._state[1:-1]), pushes, step)
        mean = self._state.average
        if self._average is not None and ends_step:
            mean = self._average.update(mean, arrays.params, step + 1)
        self._state = self._state._replace(**arrays._asdict(), average=mean)
        self.leaves = self._read(arrays.params)

    def read_result(self) -> list[Array]:
        """Returns the shards of the model to evaluate, one after another."""
        leaves = self._read(self._state.average or self._state.params)
        # Copied, since the next update of an average overwrites it.
        return [
            leaves[i].copy() for chunk in self.wire_format.pull_chunks for i in chunk
        ]

    def save(self, step: int) -> None:
        """Writes a checkpoint."""
        self._job.save(self._state, step, step)

    def _read(self, params: Any) -> list[Array]:
        return [np.asarray(x) for x in jax.tree.leaves((params, self._state.variables))]
