"""Surrounds each step of a backend with the host's work of learning by sums."""

from collections.abc import Callable
from functools import partial
from typing import Any

from diamond.runtime.checkpoints.identity import Meta
from diamond.runtime.data import Batch
from diamond.runtime.processes.peers import Peers, gather_results
from diamond.runtime.storage.run_layout import RunDirectory
from diamond.runtime.sums.passes import Passes
from diamond.runtime.training.engine import Backend, Outputs, Wrapper
from diamond.runtime.training.metrics import NOT_CONVERGED


class PassEngine(Wrapper):
    """Makes a pass over the rows, has `engine` add up its sums, and updates."""

    logs_every_step = True

    def __init__(
        self, engine: Backend, passes: Passes, peers: Peers, note: Callable[[str], None]
    ) -> None:
        super().__init__(engine)
        self.step_examples: int | None = passes.columns.num_rows
        self._passes, self._note = passes, note
        self._gather = partial(gather_results, peers)

    def is_compiled(self, state: Any) -> bool:
        return True  # Compiling takes no time beside a pass, which is no pause.

    def step(self, state: Any, batch: Batch) -> tuple[Any, Outputs]:
        return self._passes.step(state, batch, self.engine.step, self._gather)

    def is_done(self, state: Any) -> bool:
        return self._passes.is_done(state)

    def conclude(self, state: Any, run: RunDirectory, step: int) -> dict[str, Any]:
        if not self.is_done(state):
            self._note(NOT_CONVERGED)
        return self.engine.conclude(state, run, step)

    def plan_resharding(self, saved: Meta, meta: Meta) -> None:
        return None  # Every device has the whole state.
