"""Predicts what a whole replica may send in a round; see `messages/expectations.py`."""

from typing import Any

from diamond.compiler.actors.collectives import Contribution
from diamond.compiler.plan.plan import find_due_exchanges
from diamond.runtime.actors.protocol import End, Saved
from diamond.runtime.actors.rounds.protocol import Instruction, ShareState
from diamond.runtime.core.training.metrics import CONVERGED
from diamond.runtime.federation.messages.expectations import (
    Expected,
    accept_any,
    expect_done,
    is_float,
    is_sketch,
)
from diamond.runtime.federation.messages.protocol import MetricSums, SiteDone
from diamond.runtime.federation.replicas.drift import compares_replicas
from diamond.runtime.federation.replicas.pieces import Pieces
from diamond.runtime.federation.replicas.spec import ReplicaSpec


class RoundExpectations:
    """Derives the messages of a round from its instruction, by tracing its step."""

    def __init__(self, spec: ReplicaSpec) -> None:
        self._spec = spec
        self._batches: dict[Any, list[Pieces]] = {}

    def list_reports(self, instruction: Instruction) -> list[Expected]:
        """Returns the messages that an instruction calls for before the training."""
        spec = self._spec
        step = {"step": instruction.step}

        def has_sums(sums: Any) -> bool:
            has_names = type(sums) is dict and sorted(sums) in ([], spec.sum_names)
            return has_names and all(map(is_float, sums.values()))

        reports = []
        if instruction.sends_state:
            layouts = spec.list_common_layouts(instruction.step)
            reports.append(Expected(ShareState.kind, {}, layouts))
        if instruction.saves:
            reports.append(Expected(Saved.kind, step))
        if instruction.evaluates:
            fields = {**step, "count": accept_any, "sums": has_sums}
            if compares_replicas(spec, instruction.step):
                fields["sketch"] = is_sketch
            reports.append(Expected(MetricSums.kind, fields, spec.bin_layouts))
        return [*reports, Expected(End.kind)] if instruction.ends_run else reports

    def expect_done(self, instruction: Instruction) -> Expected:
        """Returns the message with which a site ends its round."""
        layouts = self._spec.replica_layouts if instruction.sends_replica else []
        # A site that has just caught up may not have trained in its first round, in
        # which case its loss is None.
        fields = {**expect_done(True).fields}
        if instruction.catches_up:
            fields["loss"] = accept_any
        if self._spec.session.regime.may_converge:
            fields[CONVERGED] = lambda value: type(value) is bool
        return Expected(SiteDone.kind, fields, layouts)

    def list_batches(self, step: int | None, group: tuple[int, ...]) -> list[Pieces]:
        """Returns what the sites exchange in the zero-based `step`, in batches.

        A batch is here a set of collective operations, such as all-reduces, whose
        inputs a site uploads together. A step without an exchange has none.
        """
        if step is None or not self._spec.ends_round(step):
            return []
        island = self._spec.island
        key = group, find_due_exchanges(island.get_group_plan(group), step)
        if key not in self._batches:
            self._batches[key] = [
                Pieces(
                    [(c.kind, c.is_max, c.pairs) for c in batch],
                    [(c.operand.dtype.name, c.operand.shape) for c in batch],
                    len(group),
                )
                for batch in self._trace(step, group)
            ]
        return self._batches[key]

    def _trace(self, step: int, group: tuple[int, ...]) -> list[list[Contribution]]:
        return self._spec.island.trace_collectives(step, group)
