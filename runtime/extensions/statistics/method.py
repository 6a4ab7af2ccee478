"""Adapts the training loop to statistical models, which are fitted from sums.

A `Method` tells the training loop how the steps of a run learn. `BySums` makes each
step one pass over all rows, by wrapping the engine that would otherwise run gradient
descent in a `PassEngine`. The wrapped engine then only adds up the devices' sums.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import jax

from diamond.compiler.plan import Plan
from diamond.dsl.vocabulary import Scheme, Table
from diamond.dsl.vocabulary.registry import term_name
from diamond.dsl.vocabulary.sums import Logistic, Regression
from diamond.runtime.base.processes.peers import Peers, gather_results
from diamond.runtime.base.storage.run_layout import COLUMNS, RunDirectory
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.checkpoints.identity import Meta
from diamond.runtime.core.data import Batch, Dataset
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.python.user_datasets import count_held_out
from diamond.runtime.core.training.engine import Backend, Outputs, Wrapper
from diamond.runtime.core.training.metrics import NOT_CONVERGED
from diamond.runtime.core.training.session import Method, Session
from diamond.runtime.extensions.statistics.build import make_sums
from diamond.runtime.extensions.statistics.columns import describe_columns
from diamond.runtime.extensions.statistics.explain import (
    describe_passes,
    describe_sums,
    rewrite_equations,
)
from diamond.runtime.extensions.statistics.passes import Passes
from diamond.runtime.failures import InvalidSchemeError


class PassEngine(Wrapper):
    """Makes a pass over the rows, has `engine` add up its sums, and updates."""

    logs_every_step = True

    def __init__(
        self, engine: Backend, passes: Passes, peers: Peers, note: LogFn
    ) -> None:
        super().__init__(engine)
        self.step_examples: int | None = passes.columns.num_rows
        self._passes, self._note = passes, note
        self._gather = partial(gather_results, peers)

    def is_compiled(self, state: Any) -> bool:
        # If this were False, the training loop would tell the user that it is
        # compiling. Compiling takes little time compared with a pass over the rows, so
        # that message is not wanted.
        return True

    def step(self, state: Any, batch: Batch) -> tuple[Any, Outputs]:
        return self._passes.step(state, batch, self.engine.step, self._gather)

    def is_done(self, state: Any) -> bool:
        return self._passes.is_done(state)

    def conclude(self, state: Any, run: RunDirectory, step: int) -> dict[str, Any]:
        if not self.is_done(state):
            self._note(NOT_CONVERGED)
        return self.engine.conclude(state, run, step)

    def plan_resharding(self, saved: Meta, meta: Meta) -> None:
        # Every device has the whole state, so a run can resume on a different mesh
        # without resharding its checkpoint.
        return None


@dataclass(frozen=True)
class BySums(Method):
    """Makes each step one pass over all rows. See `Method` for its functions."""

    passes: Passes

    def find_row_shapes(self, session: Session) -> Mapping[str, jax.ShapeDtypeStruct]:
        return self.passes.row_shapes

    def count_examples(self, session: Session) -> int:
        return self.passes.columns.num_rows

    def revise(self, plan: Plan) -> Plan:
        return rewrite_equations(plan)

    def wrap(self, session: Session, engine: Backend, note: LogFn) -> PassEngine:
        return PassEngine(engine, self.passes, session.peers, note)

    def explain(self, plan: Plan, transport: Any) -> str:
        return describe_passes(self.passes, plan)

    def describe_sent(self) -> list[str]:
        first, *rest = describe_sums(self.passes)
        return [f"in each pass until the model is done, {first}", *rest]


def open_session(scheme: Scheme, data: Dataset, options: ReadOptions) -> Session:
    """Builds a scheme's model for its data, and returns the session that fits it.

    A step is one pass over the rows. A model may state in `max_passes` the most passes
    that it can need. The returned session's scheme then has no more steps than that.
    """
    columns = describe_columns(scheme, data)
    if isinstance(scheme.model, Logistic) and not columns.classes:
        raise ValueError("`logistic` needs targets that are the indices of classes")
    num_devices = math.prod(axis.size for axis in scheme.mesh)
    model, seed = make_sums(scheme, columns), scheme.train.seed
    takes_views = isinstance(scheme.model, Regression)
    passes = Passes(model, columns, data, num_devices, seed, takes_views)
    if model.measure is None and count_held_out(data):
        warning = as_warning(
            "this model neither fits nor scores held-out rows: set `held_out = 0.0`"
        )
        options.log(warning)
    steps = min(scheme.train.steps, model.max_passes or scheme.train.steps)
    scheme = replace(scheme, train=replace(scheme.train, steps=steps))
    inputs, method = {COLUMNS: columns._asdict()}, BySums(passes)
    return Session(scheme, passes.data, passes.task, inputs=inputs, method=method)


def refuse_unused_rows(session: Session) -> None:
    """Raises if only the default of `held_out` keeps rows from a model's fit.

    Raises:
        InvalidSchemeError: If the model does not score those rows either.
    """
    table, method = session.scheme.data, session.method
    if not (isinstance(table, Table) and isinstance(method, BySums)):
        return
    is_default = table.held_out == Table.held_out and count_held_out(session.data)
    if is_default and method.passes.sums.measure is None:
        raise InvalidSchemeError(
            f"`{term_name(session.scheme.model)}` would neither fit nor score a tenth "
            "of the rows, which a table holds out by default: set `held_out = 0.0`"
        )
