"""Lets trials that differ only in the optimizer's numbers share one compiled program.

Those numbers are kept in the optimizer's state, so trials take turns in the program.
Unlike members side by side, that needs no more devices or memory than one run, and a
trial that ends early leaves its time to the next.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from diamond.dsl.vocabulary import Call, Scheme
from diamond.dsl.vocabulary.optax.varied import can_vary_in_state, find_number
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.runtime.policy.daily_limit import allows_extra_evaluations
from diamond.runtime.tasks.varied import vary_task
from diamond.runtime.training.session import Session
from diamond.runtime.training.trial import share_program

# A session holds its data as well as its program.
MAX_KEPT = 4
NUM_EVALUATIONS = 10
# Among a checkpoint's settings. It keeps `diamondc run` from resuming such a state.
NUMBERS_FIELD = "numbers that a sweep keeps in the optimizer"


class Programs:
    """The latest sessions of one search."""

    def __init__(
        self, open_scheme: Callable[..., Session], paths: Sequence[str]
    ) -> None:
        self._open, self._paths = open_scheme, paths
        self._sessions: dict[Scheme, Session] = {}

    def prepare(self, scheme: Scheme) -> Session:
        """Opens a trial's session, unless one that differs only in numbers is open."""
        optimizer = blank = scheme.train.optimizer
        numbers = {}
        for path in self._paths:
            found = find_number(optimizer, path)
            if found and can_vary_in_state(scheme, path):
                keywords, numbers[path] = found
                blank = _blank_number(blank, keywords)
        # A student is trained from the result, and has no part in the score.
        scheme = replace(scheme, distill=None)
        key = replace(scheme, train=replace(scheme.train, optimizer=blank))
        if scheme in self._sessions:
            key, numbers = scheme, {}
        shared = self._sessions.pop(key, None)
        if shared is None:
            if len(self._sessions) >= MAX_KEPT:
                del self._sessions[next(iter(self._sessions))]
            shared = self._open(scheme)
            try:
                task = vary_task(shared.task, optimizer, numbers)
            except ValueError:  # An own optimizer needs one of them as a constant.
                task, key, numbers = shared.task, scheme, {}
            shared = replace(shared, task=task)
        self._sessions[key] = shared

        train = replace(shared.scheme.train, optimizer=optimizer)
        # `keep` and `stop` depend on the evaluations, so theirs stay as they are.
        # Passes end when the model has converged, which may be long before `steps`.
        is_unpaced = find_regime(scheme.model).step_reads_all_rows
        is_unpaced |= not allows_extra_evaluations(scheme)
        if not (train.evaluate or train.keep or train.stop or is_unpaced):
            train = replace(train, evaluate=-(-train.steps // NUM_EVALUATIONS))
        parts = {NUMBERS_FIELD: ", ".join(numbers)} if numbers else {}
        parts = {**shared.user_parts, **parts}
        scheme = replace(shared.scheme, train=train)
        return share_program(shared, numbers, scheme=scheme, user_parts=parts)


def _blank_number(call: Call, keywords: Sequence[str]) -> Call:
    first, *rest = keywords
    arguments = dict(call.arguments)
    inner = arguments.get(first)
    arguments[first] = _blank_number(inner, rest) if isinstance(inner, Call) else ""
    return Call(call.name, tuple(sorted(arguments.items())))
