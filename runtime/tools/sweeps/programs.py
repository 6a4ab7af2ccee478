"""Lets trials that differ only in optimizer hyperparameters share a compiled program.

A *trial* is one training run of a hyperparameter search. Numbers such as the learning
rate are kept in the optimizer's state instead of being compiled in, so trials can use
the same program one after the other. Unlike training them side by side, that needs no
more devices or memory than one run, and a trial that ends early leaves its time to the
next.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from diamond.dsl.vocabulary import Call, Scheme
from diamond.dsl.vocabulary.optax.varied import can_vary_in_state, find_number
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.runtime.core.tasks.varied import vary_task
from diamond.runtime.core.training.session import Session
from diamond.runtime.core.training.trial import share_program
from diamond.runtime.extensions.policy.daily_limit import allows_extra_evaluations

# Few sessions are kept, since each holds its data as well as its program.
MAX_KEPT = 4
NUM_EVALUATIONS = 10
# A checkpoint lists this among its settings, so that `diamondc run` refuses to resume
# an optimizer's state that has the extra numbers.
NUMBERS_FIELD = "numbers that a sweep keeps in the optimizer"


class Programs:
    """A cache of a search's latest sessions, each with its data and its program."""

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
        # Distillation follows the training, and does not affect the trial's score.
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
            except ValueError:  # The user's optimizer needs a number as a constant.
                task, key, numbers = shared.task, scheme, {}
            shared = replace(shared, task=task)
        self._sessions[key] = shared

        train = replace(shared.scheme.train, optimizer=optimizer)
        # Pruning needs evaluations, so a scheme without any gets some. There are none
        # to add if they would change what `keep` or `stop` does, if a policy forbids
        # them, or if the model is fitted in passes, which may end long before `steps`.
        is_unpaced = find_regime(scheme.model).step_reads_all_rows
        is_unpaced |= not allows_extra_evaluations(scheme)
        if not (train.evaluate or train.keep or train.stop or is_unpaced):
            train = replace(train, evaluate=-(-train.steps // NUM_EVALUATIONS))
        parts = {NUMBERS_FIELD: ", ".join(numbers)} if numbers else {}
        parts = {**shared.user_parts, **parts}
        scheme = replace(shared.scheme, train=train)
        return share_program(shared, numbers, scheme=scheme, user_parts=parts)


def _blank_number(call: Call, keywords: Sequence[str]) -> Call:
    """Returns an optimizer's call with "" for the nested argument at `keywords`."""
    first, *rest = keywords
    arguments = dict(call.arguments)
    inner = arguments.get(first)
    arguments[first] = _blank_number(inner, rest) if isinstance(inner, Call) else ""
    return Call(call.name, tuple(sorted(arguments.items())))
