"""Predicts what a stage contributes to the exchanges with its replicas.

If a pipeline has replicas, the sites that hold the same stage form a group. A step may
call for several batches of collectives, such as all-reduces, within each group. A site
sends its inputs to one batch, its *contribution*, and the coordinator answers with the
results once the whole group has done so. Only then does the site send the next.
"""

import json
from collections import Counter, deque
from collections.abc import Mapping
from typing import Any

from diamond.compiler.islands.stages.program import StageProgram
from diamond.compiler.plan.plan import find_due_exchanges
from diamond.runtime.actors.messages import Layouts
from diamond.runtime.actors.rounds.protocol import Contribute, encode_contributions
from diamond.runtime.federation.study import count_bytes


class StageExchanges:
    """The contributions of one stage, traced once for each kind of step in the run.

    Their arrays are zeros that take no memory.

    Attributes:
        sent_bytes: The size of all contributions in an undisturbed run.
        max_result_bytes: The size of the largest answer to one of them.
    """

    def __init__(self, program: StageProgram, num_steps: int) -> None:
        plan = self._plan = program.island.context.plan
        self._num_replicas = plan.axes[0].size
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

    def list_contributions(self, step: int) -> list[Contribute]:
        """Returns the contributions of a zero-based step, in their order."""
        return self._by_due[find_due_exchanges(self._plan, step)]

    def predict_results(self, contribution: Contribute) -> Layouts:
        """Returns the types and shapes of the answer to a contribution."""
        results, size = [], self._num_replicas
        pairs = zip(contribution.ops, contribution.layouts, strict=True)
        for (kind, *_), (dtype, shape) in pairs:
            shapes = {"all-gather": (size, *shape), "reduce-scatter": shape[1:]}
            results.append((dtype, shapes.get(kind, shape)))
        return results


class ExchangeAllowance:
    """The contributions that one site may still send, in one start of training.

    A delayed exchange goes on during later steps, but ends before the next one begins,
    so a site's contributions always come in the order of the steps.
    """

    def __init__(self, exchanges: StageExchanges) -> None:
        self._exchanges, self._left = exchanges, deque[Contribute]()
        self._unanswered: Contribute | None = None

    def grant(self, step: int) -> None:
        """Adds the contributions of a zero-based step."""
        self._left.extend(self._exchanges.list_contributions(step))

    def spend(self, header: Mapping[str, Any], layouts: Layouts) -> None:
        """Ticks off a contribution, or raises `ValueError` like `Allowance.spend`."""
        # A site that ran ahead would have its inputs combined with another batch's.
        if self._unanswered or not self._left:
            raise ValueError("sent an update that no step calls for")
        planned = self._unanswered = self._left.popleft()
        header = {**header, "attempt": planned.attempt}  # A pacer does not read it.
        # As JSON, the tuples of the plan equal the lists in which they arrive.
        sent, due = (json.dumps(x, sort_keys=True) for x in (header, planned.header))
        if sent != due or layouts != planned.layouts:
            raise ValueError("sent another update than the plan has")

    def answer(self) -> Layouts | None:
        """Notes that results have come, and returns the layouts due, if any are."""
        planned, self._unanswered = self._unanswered, None
        return self._exchanges.predict_results(planned) if planned else None
