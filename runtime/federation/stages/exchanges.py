"""Predicts what a stage contributes to the exchanges with its replicas.

If a pipeline has replicas, the sites that hold the same stage form a group. A step may
call for several batches of collectives, such as all-reduces, within each group. A site
sends its inputs to one batch, its *contribution*, and the coordinator answers with the
results once the whole group has done so. Only then does the site send the next.

The batches belong to up to three *calls* of the stage's program, each of which ends
with a contribution that is marked `last`. If the group shrinks, a call begins anew.
"""

from collections import Counter
from dataclasses import replace
from typing import NamedTuple

from diamond.compiler.actors.stages.program import StageProgram
from diamond.compiler.plan.plan import find_due_exchanges
from diamond.runtime.actors.messages import Layouts
from diamond.runtime.actors.rounds.protocol import Contribute, encode_contributions
from diamond.runtime.federation.spec.run_spec import count_bytes


class Update(NamedTuple):
    """A contribution that is due, with its step, its call and its answer's layouts."""

    step: int
    call: int
    message: Contribute
    results: Layouts


class StageExchanges:
    """A stage's contributions in one size of group, traced for each kind of step.

    Their arrays are zeros that take no memory.

    Attributes:
        sent_bytes: The size of all contributions in an undisturbed run.
        max_result_bytes: The size of the largest answer to one of them.
    """

    def __init__(self, program: StageProgram, num_steps: int) -> None:
        plan = self._plan = program.island.context.plan
        self.num_replicas = plan.axes[0].size
        counts = Counter(find_due_exchanges(plan, step) for step in range(num_steps))
        self._by_due = {
            due: [
                encode_contributions(batch, 0, is_last)
                for is_last, batch in program.trace_collectives(due)
            ]
            for due in counts
        }
        planned = [(x, counts[due]) for due, xs in self._by_due.items() for x in xs]
        self.sent_bytes = sum(count * x.num_bytes for x, count in planned)
        sizes = (count_bytes(self.predict_results(x)) for x, _ in planned)
        self.max_result_bytes = max(sizes, default=0)

    def list_updates(self, step: int, attempt: int) -> list[Update]:
        """Returns the contributions of a zero-based step, in their order."""
        updates = []
        call = 0
        for planned in self._by_due[find_due_exchanges(self._plan, step)]:
            message = replace(planned, attempt=attempt)
            updates.append(Update(step, call, message, self.predict_results(message)))
            call += message.last
        return updates

    def predict_results(self, contribution: Contribute) -> Layouts:
        """Returns the types and shapes of the answer to a contribution."""
        results = []
        size = self.num_replicas
        pairs = zip(contribution.ops, contribution.layouts, strict=True)
        for (kind, *_), (dtype, shape) in pairs:
            shapes = {"all-gather": (size, *shape), "reduce-scatter": shape[1:]}
            results.append((dtype, shapes.get(kind, shape)))
        return results
