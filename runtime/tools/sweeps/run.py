"""Runs a hyperparameter sweep, until its time is used up or no trial is left.

A sweep has one *search* for each scheme, or training configuration, and a search
consists of *trials*, which are training runs with different values. The searches take
turns on the devices, each for a *slice* of time. If several processes train together,
the first one makes every decision and sends it to the others.
"""

import contextlib
import math
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from diamond.compiler.backend.compat import limit_optimization
from diamond.dsl.syntax.tree_builder import parse_number
from diamond.dsl.vocabulary import Choice
from diamond.dsl.vocabulary.vary import Range
from diamond.runtime.assembly.run import run_session
from diamond.runtime.base.console.progress import NoProgress
from diamond.runtime.base.storage.lock import hold_lock
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.core.training.result import TrainingResult
from diamond.runtime.devices import keep_precision, set_precision
from diamond.runtime.failures import SetupError, wrap_os_errors
from diamond.runtime.tools.sweeps.privacy import record_choice
from diamond.runtime.tools.sweeps.search import Search, Subject
from diamond.runtime.tools.sweeps.shares import History, choose_next
from diamond.runtime.tools.sweeps.slices import Slice
from diamond.runtime.tools.sweeps.trial import Trial

# A slice ends with a checkpoint, so a kill loses no more than this.
MAX_SLICE_SECONDS = 600.0
# If the time is limited, a search's equal share is cut into at least this many slices.
MIN_SLICES = 8

Choose = Callable[[Sequence[History], Sequence[float]], int]


def run_sweep(
    searches: Sequence[Search],
    seconds: float,
    note: LogFn,
    *,
    choose: Choose = choose_next,
    clock: Callable[[], float] = time.monotonic,
) -> None:
    """Trains until the searches have had `seconds` in all, earlier commands included.

    `note` receives the progress. A simulation can replace `choose`, which picks the
    search that trains next, and `clock`.

    Raises:
        SetupError: If a directory cannot be used, or another sweep is using it.
    """
    peers, longest = searches[0].options.peers, MAX_SLICE_SECONDS
    if len(searches) > 1:
        longest = min(longest, seconds / len(searches) / MIN_SLICES)

    def find_due() -> Search | None:
        due = [search for search in searches if search.has_work]
        histories = [search.history for search in due]
        return due[choose(histories, [x.seconds for x in due])] if due else None

    def find_slice() -> tuple[int, int, dict[str, str], float] | None:
        """Returns a search's index, a trial's number and values, and the time left."""
        left = seconds - sum(search.seconds for search in searches)
        while left > 0 and (due := find_due()):
            if trial := due.find_next():
                return searches.index(due), trial.number, trial.values, left
        return None

    def is_outbid() -> bool:
        return find_due() is not current

    with contextlib.ExitStack() as stack:
        for search in searches:
            peers.run_on_first(partial(_claim, search, searches, stack))
            if peers.rank == 0:
                # Even an interrupted sweep has a best trial, whose privacy guarantee
                # must mention the other trials.
                stack.callback(record_choice, search)
            ended = sum(trial.status != "paused" for trial in search.trials)
            more = f"{ended} have ended" if ended else "repeat the command to resume"
            note(f"{search.name}: trials are kept in {search.directory}; {more}")
        while order := peers.run_on_first(find_slice):
            index, number, values, left = order
            current = searches[index]
            trial = Trial(number, values) if peers.rank else current.trials[-1]
            Slice(current, trial, note, min(left, longest), is_outbid, clock).run()
            if trial.status != "paused":
                note(f"{current.name}: {_describe_end(current, trial)}")


def open_best(search: Search) -> TrainingResult | None:
    """Returns the result of the best trial, or None if no trial has finished.

    All processes must call this, and each receives the trials from the first. The best
    run is complete, so resuming it only loads its result.
    """
    peers = search.options.peers
    rows = peers.run_on_first(lambda: [trial.to_json() for trial in search.trials])
    fields: list[dict[str, Any]] = [x | {"points": dict(x["points"])} for x in rows]
    search.trials = [Trial(**own) for own in fields]
    if (best := search.best) is None:
        return None
    with keep_precision():
        session = search.programs.prepare(search.subject.load(best))
        set_precision(session.scheme.train.precision)
        out = search.find_run(best)
        with limit_optimization(session.shortcuts.optimization_level):
            result = run_session(session, out, NoProgress(), ledger_dir=out.parent)
    # Resuming has rewritten the run's privacy guarantee without the other trials.
    peers.run_on_first(partial(record_choice, search))
    return result


def _claim(
    search: Search, searches: Sequence[Search], stack: contextlib.ExitStack
) -> None:
    """Locks a search's directory until `stack` is closed, and reads its journal."""
    first = next(other for other in searches if other.directory == search.directory)
    if first is not search:
        names = (each.subject.source.name for each in (first, search))
        raise SetupError(f"{' and '.join(names)} are the same search: name one of them")
    with wrap_os_errors(f"{search.directory} cannot be used"):
        search.directory.mkdir(parents=True, exist_ok=True)
        stack.enter_context(hold_lock(search.directory))
    search.open_journal()


def _describe_end(search: Search, trial: Trial) -> str:
    values = f" ({', '.join(trial.overrides)})" if trial.values else ""
    text = f"trial {trial.number}{values} {trial.status}"
    if trial.value is None:
        return f"{text}: {trial.reason or f'the {search.metric} is not finite'}"
    mark = ", the best so far" if trial is search.best and trial.values else ""
    return f"{text}: {search.metric} {trial.value:.4g} at step {trial.step:,}{mark}"


def count_most_devices(subject: Subject) -> int:
    """Returns the size of the largest mesh that a trial may have."""
    sizes = {f"mesh.{axis.name}": axis.size for axis in subject.start.scheme.mesh}
    for domain in subject.domains:
        if isinstance(domain, Range) and domain.path in sizes:
            sizes[domain.path] = max(sizes[domain.path], int(domain.high))
        elif isinstance(domain, Choice) and domain.path in sizes:
            listed = (int(parse_number(text)) for text in domain.values)
            sizes[domain.path] = max(sizes[domain.path], *listed)
    return math.prod(sizes.values())
