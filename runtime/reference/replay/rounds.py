"""Members that meet in rounds, with losses, latecomers and newcomers.

    dealt      takers get the giver's state, but keep their own residuals and drift;
               with newcomers, whose residuals are 0, all drifts are 0 again; schedules
               go to the step that the examples so far make; each member takes its steps
               up to the one with the meeting
    exchanged  those present take that step as the scheme with so many members does; a
               late one from its old state, under the number of the others' step

Before and after a meeting of m < N members, m s_j is added to chunk j of e_j, and s_j
is 0 (see `blockwise`).
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import numpy as np

from diamond.compiler.step.task import EXAMPLE_INDICES, Task
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.members import resize_members
from diamond.dsl.vocabulary.traits import VERSIONED_RULES, is_loose
from diamond.runtime.reference.batches import Batch
from diamond.runtime.reference.compression.blockwise import Residual
from diamond.runtime.reference.compression.dgc import DgcState
from diamond.runtime.reference.compute import set_schedule_step
from diamond.runtime.reference.engine import ReferenceEngine
from diamond.runtime.reference.phases import start_phases
from diamond.runtime.reference.state import ReferenceState
from diamond.runtime.reference.vectors import Tree, average

# How deep in each field of a state its tuples of members lie; 0 in the others.
_DEPTHS = {"rules": 2, "codecs": 3, "push_sums": 2}


class RoundsReplay:
    """Follows a table.

    Args:
        scheme: The scheme.
        task: Model, loss and optimizer.
        read_lot: Number -> the examples of one member for one step.

    Attributes:
        params: The mean of the members that were on time at the last meeting.
    """

    def __init__(self, scheme: Scheme, task: Task, read_lot: Callable[[int], Batch]):
        self._scheme, self._task, self._read_lot = scheme, task, read_lot
        self._all = tuple(range(scheme.mesh[0].size))
        self._engines: dict[
            tuple[int, ...], tuple[ReferenceEngine, ReferenceState]
        ] = {}
        self._states: dict[int, ReferenceState] = {}  # of each place, with its copies
        self._lots: dict[int, list[int]] = {}
        self._losses: dict[int, list[float]] = {}
        self.params: Tree = {}

    def follow(self, events: Sequence[dict[str, Any]]) -> Iterator[list[list[float]]]:
        """Yields for each event `met` the losses of its places, step by step."""
        for event in events:
            if event["event"] == "begun":
                _, initial = self._make_engine(self._all)
                self._states = dict(enumerate(_split(initial, len(self._all))))
            if event["event"] == "dealt":
                self._begin_round(event)
            if event["event"] == "exchanged":
                self._meet(tuple(event["places"]), event["clock"])
            if event["event"] == "met":
                on_time = [p for p in event["places"] if p not in event["late"]]
                copies = [x for place in on_time for x in self._states[place].params]
                self.params = jax.tree.map(lambda *leaves: average(leaves), *copies)
                yield [self._losses[place] for place in event["places"]]

    def _begin_round(self, event: dict[str, Any]) -> None:
        places, states = event["places"], self._states
        given = states[event["giver"]]
        [fresh, *_] = _split(self._make_engine(self._all)[1], len(self._all))
        for place, lots in zip(places, event["lots"], strict=True):
            state = states[place]
            if place in event["takers"]:
                own = fresh if place in event["newcomers"] else state
                state = _take_own(given, own, {"drift", "error", "worker", "server"})
            if event["newcomers"]:
                state = _take_own(state, fresh, {"drift"})
            optimizer = set_schedule_step(state.optimizer, event["step"])
            states[place] = state._replace(optimizer=optimizer)
            self._lots[place], self._losses[place] = list(lots), []
        # Nothing crosses in these steps, so anybody can stand in for the absent.
        stand_ins = [place if place in places else places[0] for place in self._all]
        for _ in range(len(event["lots"][0]) - event["meets"]):
            state = _join([states[place] for place in stand_ins])
            self._step(self._all, state, stand_ins)

    def _meet(self, group: tuple[int, ...], clock: int) -> None:
        (engine, whole), size = self._make_engine(self._all), len(self._all)
        members = []
        for place in group:
            state = _join([self._states[place]] * size)
            for step in range(state.step, clock):  # that a late member has missed
                state = start_phases(engine.axes, state)._replace(step=step + 1)
            members.append(_split(state, size)[place])
        if group == self._all:
            self._step(group, _join(members), group)
            return
        num, smaller = len(group), self._make_engine(group)[1]
        like = _split(smaller, num)[0]
        folded = [_fold(s, like, p, num) for s, p in zip(members, group, strict=True)]
        self._step(group, _join(folded), group)
        like = _split(whole, size)[0]
        for rank, place in enumerate(group):
            self._states[place] = _fold(self._states[place], like, rank, num)

    def _step(
        self, group: tuple[int, ...], state: ReferenceState, members: Sequence[int]
    ) -> None:
        """Takes a step of a group, for each of whose places some member stands."""
        engine, _ = self._make_engine(group)
        shares = [self._read_lot(self._lots[member][0]) for member in members]
        batch = {name: np.concatenate([s[name] for s in shares]) for name in shares[0]}
        agreements = engine.axes[0].agreements
        are_apart = any(is_loose(a.centralization, a.consistency) for a in agreements)
        rules = [rule for axis in engine.axes for rule in axis.rules]
        has_delays = any(isinstance(rule, VERSIONED_RULES) for rule in rules)
        if state.variables and are_apart and not has_delays:
            # Such members have drawn their dropout before they know whom they meet.
            rows = np.arange(len(next(iter(shares[0].values()))), dtype=np.uint32)
            batch[EXAMPLE_INDICES] = np.concatenate(
                [p * len(rows) + rows for p in group]
            )
        state, metrics = engine.step(state, batch)
        results = zip(
            group, members, _split(state, len(group)), metrics["loss"], strict=True
        )
        for place, member, own, loss in results:
            if place == member:
                self._states[place] = own
                self._losses[place].append(float(np.mean(loss)))
                del self._lots[place][0]

    def _make_engine(
        self, group: tuple[int, ...]
    ) -> tuple[ReferenceEngine, ReferenceState]:
        """Returns the engine of a group, and its initial state."""
        if group not in self._engines:
            examples = self._task.site_examples
            task = self._task._replace(
                site_examples=examples and tuple(examples[place] for place in group)
            )
            engine = ReferenceEngine(resize_members(self._scheme, len(group)), task)
            key = jax.random.key(self._scheme.train.seed)
            self._engines[group] = engine, engine.init(key)
        return self._engines[group]


def _map_members(
    function: Callable[..., Any], *states: ReferenceState
) -> ReferenceState:
    """Applies a function to the tuples of members in like places of some states."""

    def descend(depth: int, *parts: Any) -> Any:
        if depth == 0:
            return function(*parts)
        return tuple(descend(depth - 1, *each) for each in zip(*parts, strict=True))

    return states[0]._replace(
        **{
            name: descend(_DEPTHS.get(name, 0), *(getattr(s, name) for s in states))
            for name in ReferenceState._fields[1:]
        }
    )


def _split(state: ReferenceState, num: int) -> list[ReferenceState]:
    size = len(state.params) // num
    spans = [slice(i * size, (i + 1) * size) for i in range(num)]
    return [_map_members(lambda members, s=span: members[s], state) for span in spans]


def _join(states: Sequence[ReferenceState]) -> ReferenceState:
    return _map_members(lambda *parts: sum(parts, ()), *states)


def _take_own(
    state: ReferenceState, own: ReferenceState, names: set[str]
) -> ReferenceState:
    """Returns a state with another's values of some names, over the outermost axis."""

    def choose(path: Any, value: Any, other: Any) -> Any:
        # All that `dgc` keeps is error that it has not sent yet.
        name = "error" if isinstance(value, DgcState) else getattr(path[-1], "name", "")
        return other if name in names else value

    rules, codecs = jax.tree.map_with_path(
        choose,
        (state.rules[0], state.codecs[0]),
        (own.rules[0], own.codecs[0]),
        is_leaf=lambda node: isinstance(node, DgcState),
    )
    return state._replace(
        rules=(rules, *state.rules[1:]), codecs=(codecs, *state.codecs[1:])
    )


def _fold(
    state: ReferenceState, like: ReferenceState, chunk: int, num: int
) -> ReferenceState:
    """Returns a place's state with residuals of the lengths that another group has."""

    def fold(old: Any, zeros: Any) -> Any:
        if not isinstance(old, Residual) or old.worker is None:
            return old
        e = np.concatenate([old.worker, zeros.worker])
        if old.server is not None:
            e[chunk * old.server.size :][: old.server.size] += num * old.server
        return Residual(e[: zeros.worker.size], zeros.server)

    codecs = jax.tree.map(
        fold, state.codecs[0], like.codecs[0], is_leaf=lambda n: isinstance(n, Residual)
    )
    return state._replace(codecs=(codecs, *state.codecs[1:]))
