"""The `Backend` of the reference engine. It only simulates traffic, and logs none."""

from collections.abc import Sequence
from functools import partial
from typing import Any

import jax
import numpy as np

from diamond.compiler.step.varied_state import replace_numbers
from diamond.runtime.data import Batch
from diamond.runtime.reference import ReferenceEngine
from diamond.runtime.reference.state import ReferenceState as State
from diamond.runtime.training.distillation import make_reference_student
from diamond.runtime.training.engine import Backend, Engine, Evaluation
from diamond.runtime.training.lineage import Numbers
from diamond.runtime.training.session import Session
from diamond.runtime.training.site_metrics import evaluate_by_site


class NumpyEngine(Backend):
    """Trains a session from its equations, in one process."""

    core: ReferenceEngine

    def __init__(self, session: Session) -> None:
        self.core, self._session = session.make_reference_engine(), session

    def evaluate(self, state: State, examples: Batch) -> Evaluation:
        evaluate = partial(self.core.evaluate_parts, state, examples)
        return evaluate_by_site(evaluate, self._session.data, self._session.task)

    def stack_optimizers(self, state: State) -> Any:
        shape = self.core.num_models, -1
        return jax.tree.map(lambda *x: np.stack(x).reshape(shape), *state.optimizer)

    def write_numbers(self, state: State, numbers: Sequence[Numbers]) -> State:
        stride = len(state.optimizer) // len(numbers)
        replicas = enumerate(state.optimizer)
        optimizers = (replace_numbers(x, numbers[i // stride]) for i, x in replicas)
        return state._replace(optimizer=tuple(optimizers))

    def distill(self, session: Session, state: State) -> Engine:
        members = jax.tree.map(lambda *x: np.stack(x), *self.core.models(state))
        return make_reference_student(
            session.scheme, session.task, members, session.data
        )
