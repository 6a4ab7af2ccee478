"""Replays with the reference engine a run of actors that average in rounds.

An actor is a process that holds one rank of the outermost replica axis. Actors can be
late, fail or join, so the result of a run depends on the round coordinator's decisions.
`diamondc replay` reads them from the event log and recomputes the run here:

    begun      All ranks start from the initial state.
    dealt      A round starts. Late and new ranks ("takers") adopt the state of the
               "giver", or the median of several "witnesses", and the listed ranks
               train up to the step of the next exchange.
    exchanged  The m ranks present take that step as a scheme with m replicas would.
    met        The round is complete, and its losses are compared with the log.

The log format calls ranks "places" and the ids of batch shards "lots".
"""

import functools
import operator
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import numpy as np

from diamond.compiler.step.task import Task
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.members import count_witnesses, resize_members
from diamond.dsl.vocabulary.queries.traits import VERSIONED_RULES
from diamond.runtime.core.reference.batches import Batch, add_example_indices
from diamond.runtime.core.reference.compression.blockwise import Residual
from diamond.runtime.core.reference.compression.dgc import DgcState
from diamond.runtime.core.reference.engine import ReferenceEngine
from diamond.runtime.core.reference.jax_ops import is_floating
from diamond.runtime.core.reference.phases import start_phases
from diamond.runtime.core.reference.state import ReferenceState, map_members
from diamond.runtime.core.reference.updates import set_schedule_step
from diamond.runtime.core.reference.vectors import Tree, average

Event = dict[str, Any]  # One line of `events.jsonl`.
Ranks = tuple[int, ...]

# State fields that a rank never adopts from another: SCAFFOLD's drift and residuals.
_PRIVATE_FIELDS = {"drift", "residual", "worker", "server"}


class RoundsReplay:
    """Recomputes a run from the decisions of its round coordinator.

    Args:
        scheme: Declaration of the run, with the outermost axis at full size.
        task: The model, loss and optimizer as pure functions.
        read_shard: Maps a batch shard id to one rank's examples for one step.

    Attributes:
        params: Mean parameters of the ranks that were on time in the last round.
        statistics: The same for the model's floating-point variables.
    """

    def __init__(self, scheme: Scheme, task: Task, read_shard: Callable[[int], Batch]):
        self._scheme, self._task, self._read_shard = scheme, task, read_shard
        self._all_ranks = tuple(range(scheme.mesh[0].size))
        self._get_engine = functools.cache(self._make_engine)
        self._get_initial = functools.cache(self._init_ranks)
        # The next three are keyed by rank. A rank's state covers all of its replicas
        # along inner axes. Shard ids and losses belong to the current round.
        self._states: dict[int, ReferenceState] = {}
        self._pending_shards: dict[int, list[int]] = {}
        self._losses: dict[int, list[float]] = {}
        self.params: Tree = {}
        self.statistics: Tree = {}

    def replay_events(self, events: Sequence[Event]) -> Iterator[list[list[float]]]:
        """Replays `events`, yielding each round's losses as `[participant][step]`."""
        for event in events:
            match event["event"]:
                case "begun":
                    self._states = dict(enumerate(self._get_initial(self._all_ranks)))
                case "dealt":
                    self._begin_round(event)
                case "exchanged":
                    self._exchange(tuple(event["places"]), event["clock"])
                case "met":
                    on_time = [r for r in event["places"] if r not in event["late"]]
                    state = _join_ranks([self._states[r] for r in on_time])
                    self.params = jax.tree.map(self._reduce, *state.params)
                    if state.variables:
                        self.statistics = jax.tree.map(self._reduce, *state.variables)
                    yield [self._losses[rank] for rank in event["places"]]

    def _reduce(self, *copies: Any) -> Any:
        """Joins the ranks' copies of a leaf, or returns None for a counter."""
        if not is_floating(copies[0]):
            return None
        is_robust = count_witnesses(self._scheme) > 1
        return _take_middle(copies) if is_robust else average(copies)

    def _begin_round(self, event: Event) -> None:
        """Transfers state to late and new ranks, then runs the round's local steps."""
        ranks = event["places"]
        states = self._states
        donor = states[event["giver"]]
        if len(witnesses := event.get("witnesses", ())) > 1:
            reports = (states[rank] for rank in witnesses)
            median = jax.tree.map(lambda *xs: _take_middle(xs), *reports)
            donor = median._replace(step=donor.step)
        initial = self._get_initial(self._all_ranks)[0]
        for rank, shard_ids in zip(ranks, event["lots"], strict=True):
            state = states[rank]
            if rank in event["takers"]:
                private = initial if rank in event["newcomers"] else state
                state = _copy_fields(donor, private, _PRIVATE_FIELDS)
            if event["newcomers"]:
                # Drifts must sum to zero, so all restart along with the newcomer's.
                state = _copy_fields(state, initial, {"drift"})
            # Schedules follow the examples consumed by the run, not a rank's updates.
            optimizer = set_schedule_step(state.optimizer, event["step"])
            states[rank] = state._replace(optimizer=optimizer)
            self._pending_shards[rank] = list(shard_ids)
            self._losses[rank] = []
        # If the round ends in an exchange, its last step waits for that event.
        num_steps = len(event["lots"][0])
        for _ in range(num_steps - 1 if event["meets"] else num_steps):
            self._step(self._all_ranks, active_ranks=ranks)

    def _exchange(self, group: Ranks, exchange_step: int) -> None:
        """Takes step `exchange_step`, in which the ranks in `group` exchange."""
        axes, states = self._get_engine(self._all_ranks).axes, self._states
        for rank in group:
            # A late rank keeps its old state, but skips ahead to the group's step and
            # starts any scheduled phase that it missed.
            for step in range(states[rank].step, exchange_step):
                states[rank] = start_phases(axes, states[rank])._replace(step=step + 1)
        if group == self._all_ranks:
            self._step(group, active_ranks=group)
            return
        # Residual shapes depend on the group size, so convert them there and back.
        reduced = self._get_initial(group)[0]
        full = self._get_initial(self._all_ranks)[0]
        for rank in group:
            states[rank] = _fold_residuals(states[rank], reduced, rank, len(group))
        self._step(group, active_ranks=group)
        for i, rank in enumerate(group):
            states[rank] = _fold_residuals(states[rank], full, i, len(group))

    def _step(self, group: Ranks, active_ranks: Sequence[int]) -> None:
        """Takes one step and records each active rank's new state and loss.

        Args:
            group: Ranks that make up the outermost axis in this step.
            active_ranks: The ranks of `group` that train. All of them in an exchange.
        """
        engine = self._get_engine(group)
        # Ranks do not communicate between exchanges, so any rank can fill an absent
        # slot. The filler's result is discarded.
        sources = [rank if rank in active_ranks else active_ranks[0] for rank in group]
        state = _join_ranks([self._states[rank] for rank in sources])
        shards = [self._read_shard(self._pending_shards[rank][0]) for rank in sources]
        rules = [rule for axis in engine.axes for rule in axis.rules]
        has_delays = any(isinstance(rule, VERSIONED_RULES) for rule in rules)
        if state.variables and engine.axes[0].is_loose and not has_delays:
            # These actors compute their gradient before the group is decided, so
            # dropout depends on their rank in the full mesh.
            shards = list(map(add_example_indices, shards, group))
        batch = {name: np.concatenate([s[name] for s in shards]) for name in shards[0]}
        state, metrics = engine.step(state, batch)
        new_states = _split_ranks(state, len(group))
        for i, rank in enumerate(group):
            if rank in active_ranks:
                self._states[rank] = new_states[i]
                self._losses[rank].append(float(np.mean(metrics["loss"][i])))
                del self._pending_shards[rank][0]

    def _make_engine(self, group: Ranks) -> ReferenceEngine:
        """Returns an engine for a mesh of just `group`."""
        task = self._task
        if task.site_examples:  # Empty unless data is partitioned.
            examples = tuple(task.site_examples[rank] for rank in group)
            task = task._replace(site_examples=examples)
        return ReferenceEngine(resize_members(self._scheme, len(group)), task)

    def _init_ranks(self, group: Ranks) -> list[ReferenceState]:
        """Returns each rank's initial state in a mesh of just `group`."""
        state = self._get_engine(group).init(jax.random.key(self._scheme.train.seed))
        return _split_ranks(state, len(group))


def _take_middle(arrays: Sequence[Any]) -> Any:
    """Returns the elementwise median, or the higher of the two values in the middle."""
    return np.sort(arrays, axis=0)[len(arrays) // 2]


def _split_ranks(state: ReferenceState, num_ranks: int) -> list[ReferenceState]:
    """Splits a state along the outermost axis, into one state per rank."""
    size = len(state.params) // num_ranks
    spans = [slice(i * size, (i + 1) * size) for i in range(num_ranks)]
    return [map_members(operator.itemgetter(span), state) for span in spans]


def _join_ranks(states: Sequence[ReferenceState]) -> ReferenceState:
    """Concatenates per-rank states, inverting `_split_ranks`."""
    return map_members(lambda *members: sum(members, ()), *states)


def _copy_fields(
    state: ReferenceState, source: ReferenceState, names: set[str]
) -> ReferenceState:
    """Returns `state` with the named rule and codec fields of axis 0 from `source`."""

    def choose(path: Any, value: Any, source_value: Any) -> Any:
        # Both of DGC's buffers hold unsent gradients, so they count as a residual.
        is_dgc = isinstance(value, DgcState)
        name = "residual" if is_dgc else getattr(path[-1], "name", "")
        return source_value if name in names else value

    rules, codecs = jax.tree.map_with_path(
        choose,
        (state.rules[0], state.codecs[0]),
        (source.rules[0], source.codecs[0]),
        is_leaf=lambda node: isinstance(node, DgcState),
    )
    return state._replace(
        rules=(rules, *state.rules[1:]), codecs=(codecs, *state.codecs[1:])
    )


def _fold_residuals(
    state: ReferenceState, template: ReferenceState, chunk_index: int, group_size: int
) -> ReferenceState:
    """Converts one rank's block-codec residuals for a group of a different size.

    The server residual s belongs to one chunk of the mean, and chunks change with the
    group size. So m s is added to that chunk of the worker residual, and s is cleared.
    The factor m cancels the 1/m of the mean.

    Args:
        state: State of one rank.
        template: A rank's initial state in the new group, with zero residuals.
        chunk_index: The chunk that the rank served in the old group.
        group_size: m, the number of ranks in the reduced group.
    """

    def fold(old: Any, zeros: Any) -> Any:
        if not isinstance(old, Residual) or old.worker is None:
            return old
        # Extend and then truncate, since the new padding may be longer or shorter.
        worker = np.concatenate([old.worker, zeros.worker])
        if old.server is not None:
            start = chunk_index * old.server.size
            worker[start : start + old.server.size] += group_size * old.server
        return Residual(worker[: zeros.worker.size], zeros.server)

    codecs = jax.tree.map(
        fold,
        state.codecs[0],
        template.codecs[0],
        is_leaf=lambda node: isinstance(node, Residual),
    )
    return state._replace(codecs=(codecs, *state.codecs[1:]))
