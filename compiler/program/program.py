"""A program: a scheme compiled for a mesh, ready to train."""

from collections import deque
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh

from diamond.compiler.exchange.redundancy.coded import repeat_rows
from diamond.compiler.parallelism.ensemble import find_ensemble_axis
from diamond.compiler.parallelism.sequence import zigzag_order
from diamond.compiler.plan import Plan
from diamond.compiler.plan.plan import (
    distinct_due_exchanges,
    due_exchanges,
    find_starting_exchanges,
)
from diamond.compiler.program.batches import find_local_rows, put_global_array
from diamond.compiler.program.certify import Certificate, certify
from diamond.compiler.program.estimates import add_activation_memory, add_flops
from diamond.compiler.program.executables import Executables, pad_examples
from diamond.compiler.program.explain import explain
from diamond.compiler.program.interruptions import describe_interruptions
from diamond.compiler.step.state import State, StateArrays
from diamond.compiler.step.task import PREDICTED, Params, Task
from diamond.dsl import vocabulary
from diamond.dsl.vocabulary import Scheme

MAX_STEPS_IN_FLIGHT = 2


class ShardedBatch(dict[str, jax.Array]):
    """A batch on the devices, as `Program.shard` put it there."""


class Program:
    """A compiled scheme, made by `diamond.compile`.

    `step` donates its state: the buffers are reused for the new state.

    Attributes:
        scheme: The compiled scheme.
        task: Model, loss and optimizer as pure functions.
        plan: The plan.
        mesh: The devices.
        executables: The compiled functions.
    """

    def __init__(
        self,
        scheme: Scheme,
        task: Task,
        plan: Plan,
        mesh: Mesh,
        executables: Executables,
    ) -> None:
        self.scheme = scheme
        self.task = task
        self.plan = plan
        self.mesh = mesh
        self.executables = executables
        self._steps_in_flight: deque[jax.Array] = deque()

    def init(self, key: jax.Array) -> State:
        """Returns the state before the first step.

        Args:
            key: A key of `jax.random`; equal keys give equal bits.
        """
        arrays, average = self.executables.init(key), self.executables.average
        mean = average and average.start(arrays.params)
        return State(np.asarray(0, np.int32), *arrays, mean)

    def step(
        self, state: State, batch: Mapping[str, Any]
    ) -> tuple[State, dict[str, jax.Array]]:
        """Takes one training step.

        Args:
            state: The state, which is donated.
            batch: Arrays with the global batch as their first dim; one of several
                processes may pass only its `rows`.

        Returns:
            The next state, and `loss`: one per shard of the batch, with a dim for each
            axis that splits it. The `aux` of your own loss is there too, in the same
            shape.

        Raises:
            ValueError: If the batch does not have the shapes and types that the program
                was compiled for, or the state was donated before.
        """
        done, arrays = int(state.step), StateArrays(*state[1:-1])
        _check_alive(arrays)
        placed = batch if isinstance(batch, ShardedBatch) else self.shard(batch)
        due = due_exchanges(self.plan, done)
        self._limit_steps_in_flight()
        begun = find_starting_exchanges(self.plan, done)
        if begun:
            arrays = self.executables.start_agreements(arrays, begun)
        arrays, metrics = self.executables.run(due, arrays, dict(placed))
        self._steps_in_flight.append(metrics["loss"])
        mean, average = state.average, self.executables.average
        if average is not None:
            mean = average.update(mean, arrays.params, done + 1)
        return State(np.asarray(done + 1, np.int32), *arrays, mean), metrics

    def _limit_steps_in_flight(self) -> None:
        """Waits until fewer than `MAX_STEPS_IN_FLIGHT` steps are in flight.

        Two keep a device busy. With many, XLA's CPU backend deadlocks: collectives
        block threads of a pool that has one for each device, and those of later steps
        may take all of them. XLA aborts the process after 40 s.
        """
        while len(self._steps_in_flight) >= MAX_STEPS_IN_FLIGHT:
            jax.block_until_ready(self._steps_in_flight.popleft())

    def shard(self, batch: Mapping[str, Any]) -> ShardedBatch:
        """Puts a global batch on the devices, each its own share, for `step`.

        Under `sequence` the tokens of a row are reordered, so that each device's tokens
        are contiguous. Under `coded` each member gets the shares of its whole group.

        Raises:
            ValueError: If an array is missing, unknown, or has another shape or a
                type that cannot be cast to the expected one without changing its kind.
        """
        _check_batch(batch, self.executables.batch_shapes, self.rows)
        for axis in self.plan.axes:
            if isinstance(axis.strategy, vocabulary.Sequence) and axis.size > 1:
                batch = _order_tokens(batch, axis.size, axis.strategy.method)
        if self.plan.repeats > 1:
            # On the host, since devices would send each other the examples.
            batch = {name: self._repeat_rows(array) for name, array in batch.items()}
        expected, shardings = self.executables.batch, self.executables.batch_shardings
        return ShardedBatch(_place(batch, expected, shardings))

    def _repeat_rows(self, array: Any) -> np.ndarray:
        first = 0 if len(array) == self.plan.batch else self.rows.start
        return np.take(np.asarray(array), self._row_indices - first, axis=0)

    @cached_property
    def _row_indices(self) -> np.ndarray:
        """For each row on the devices of this process, which of the batch it is."""
        spans = [
            find_local_rows(shape.shape, self.executables.batch_shardings[name])
            for name, shape in self.executables.batch.items()
        ]
        rows = repeat_rows(self.plan.axes, self.plan.batch)
        return rows[min(s.start for s in spans) : max(s.stop for s in spans)]

    @cached_property
    def rows(self) -> slice:
        """The rows of a batch that the devices of this process hold."""
        return slice(int(self._row_indices.min()), int(self._row_indices.max()) + 1)

    def is_compiled(self, state: State) -> bool:
        """Whether the next step runs without compiling first."""
        return self.executables.is_compiled(due_exchanges(self.plan, int(state.step)))

    def params(self, state: State) -> Params:
        """Returns the parameters: the mean of the copies where they differ.

        With `average` of `train`, they are the average over the steps.

        Returns a nested dict, which `nnx.update` accepts for a module of the same
        structure. It includes batch statistics and other variables of the module. An
        ensemble has a leading dim for its members.
        """
        params, export = self._consolidate(state), self.task.export
        is_ensemble = find_ensemble_axis(self.plan.axes) is not None
        return jax.vmap(export)(params) if is_ensemble else export(params)

    def _consolidate(self, state: State) -> Params:
        _check_alive(state.params)
        return self.executables.consolidate(state)

    def local_params(self, state: State) -> Params:
        """Returns the parameters on the host, from the devices of this process alone.

        They are the mean of the copies, with the model's other variables, as
        `Task.measure` takes them. Of several processes each must call this.

        Raises:
            ValueError: If this process has only a part of each copy.
        """
        return jax.tree.map(_read_local_parts, self._consolidate(state))

    def model(self, state: State, member: int | None = None) -> Any:
        """Returns the model with the state's parameters, such as an nnx module.

        Args:
            state: The state; it stays usable.
            member: The member of an ensemble.

        Raises:
            ValueError: If the task cannot build one, or there are several and `member`
                is None.
        """
        if self.task.module is None:
            raise ValueError("this task cannot build a model from parameters")
        params = self._consolidate(state)
        ensemble = find_ensemble_axis(self.plan.axes)
        if (ensemble is None) != (member is None):
            has = (
                f"{ensemble.size} models: name a `member`" if ensemble else "one model"
            )
            raise ValueError(f"`{self.plan.name}` has {has}")
        if member is not None:
            params = jax.tree.map(lambda leaf: leaf[member], params)
        return self.task.module(params)

    def member_params(self, state: State, member: int) -> Params:
        """Returns one member's copy of the parameters, on the host.

        Args:
            state: The state; it stays usable.
            member: Its index, row-major over the replica axes.
        """
        _check_alive(state.params)
        replicas = [axis for axis in self.plan.axes if axis.holds_replicas]
        ranks = np.unravel_index(member, [axis.size for axis in replicas])
        pairs = zip(ranks, replicas, strict=True)
        loose = tuple(int(index) for index, axis in pairs if axis.is_loose)
        return jax.tree.map(lambda leaf: np.asarray(leaf)[loose], state.params)

    def evaluate(self, state: State, data: Mapping[str, Any]) -> dict[str, float]:
        """Returns the task's metrics over data of any number of examples.

        Args:
            state: The state; it stays usable.
            data: Arrays with the examples as their first dim.

        Raises:
            ValueError: If there are no examples, or arrays have different numbers of
                them; or if the loss compares examples and they do not fill whole
                batches.
        """
        return self.evaluate_parts(state, data, ())[0]

    def evaluate_parts(
        self, state: State, data: Mapping[str, Any], parts: Sequence[Any]
    ) -> list[dict[str, float]]:
        """Returns the metrics over data, as `evaluate`, and then over parts of it.

        Args:
            state: The state; it stays usable.
            data: Arrays with the examples as their first dim.
            parts: Indices of examples, one at least. Of parts there are only metrics
                that are means over examples.
        """
        shapes = self.executables.batch_shapes
        _check_examples(data, shapes)
        params = self._consolidate(state)
        size, chunk = len(next(iter(data.values()))), self.plan.batch
        if self.task.is_joint and size % chunk:
            raise ValueError(
                "the loss of a batch is not the mean of its examples' losses, so "
                f"evaluation needs whole batches of {chunk}, not {size} examples: pass "
                f"{size - size % chunk or chunk}, or return `diamond.Mean(sum, weight)`"
            )
        chunks: dict[str, list[np.ndarray]] = {}
        for start in range(0, size, chunk):
            part = {name: array[start : start + chunk] for name, array in data.items()}
            batch = {name: pad_examples(array, chunk) for name, array in part.items()}
            _check_batch(batch, shapes, self.rows)
            placed = _place(batch, shapes, self.executables.examples_shardings)
            for name, value in self.executables.measure(params, placed).items():
                values = np.asarray(value)[: size - start]
                chunks.setdefault(name, []).append(values)
        measured = {name: np.concatenate(values) for name, values in chunks.items()}
        predicted = measured.pop(PREDICTED, None)
        whole, *others = (
            self.task.report(
                {n: float(v[part].mean(dtype=np.float64)) for n, v in measured.items()}
            )
            for part in (slice(None), *parts)
        )
        if self.task.score is not None:
            targets = np.asarray(data["y"])
            whole = whole | self.task.score(predicted, targets, whole["loss"])
        return [whole, *others]

    @property
    def abstract_state(self) -> State:
        """Shapes, element types and shardings of a state, to restore one with."""
        arrays, average = self.executables.arrays, self.executables.average
        mean = average and average.shapes(arrays.params)
        return State(np.asarray(0, np.int32), *arrays, mean)

    def explain(self) -> str:
        """Returns a readable description of the plan."""
        shapes = self.executables.batch_shapes
        plan = add_flops(self.plan, self.task, shapes)
        text = explain(add_activation_memory(plan, self.task, shapes))
        if self.scheme.interruptions is not None:
            text = f"{text}\n\n{describe_interruptions(self.scheme)}"
        return text

    def certify(self) -> Certificate:
        """Compiles every step of the run and compares it with the plan.

        Raises:
            CertificateError: If the collectives differ, naming the exchange.
        """
        patterns = distinct_due_exchanges(self.plan)
        return certify(
            self.plan, {due: self.executables.compiled_pieces(due) for due in patterns}
        )


def _read_local_parts(array: jax.Array) -> np.ndarray:
    whole, is_read = np.zeros(array.shape, array.dtype), np.zeros(array.shape, bool)
    for shard in array.addressable_shards:
        whole[shard.index], is_read[shard.index] = np.asarray(shard.data), True
    if not is_read.all():
        raise ValueError("each copy of the model lies on devices of several processes")
    return whole


def _order_tokens(
    batch: Mapping[str, Any], size: int, method: str
) -> Mapping[str, Any]:
    """Reorders the tokens of a batch so that each device's are contiguous."""
    if method == "all_to_all":
        return batch
    return {
        name: np.asarray(array)[:, zigzag_order(np.shape(array)[1], size)]
        for name, array in batch.items()
    }


def _check_alive(arrays: StateArrays | Params) -> None:
    if any(leaf.is_deleted() for leaf in jax.tree.leaves(arrays)):
        raise ValueError(
            "this state was donated to an earlier `step`: use the state that it "
            "returned"
        )


def _place(batch: Mapping[str, Any], shapes: Any, shardings: Any) -> dict[str, Any]:
    return {
        name: put_global_array(_cast(name, batch[name], x), x.shape, shardings[name])
        for name, x in shapes.items()
    }


def _cast(name: str, array: Any, expected: jax.ShapeDtypeStruct) -> Any:
    dtype = array.dtype if isinstance(array, jax.Array) else np.asarray(array).dtype
    if dtype == expected.dtype:
        return array
    if not jax.numpy.can_cast(dtype, expected.dtype, casting="same_kind"):
        raise ValueError(
            f"`{name}` of the batch has type {dtype}, but the program was compiled "
            f"for {expected.dtype}"
        )
    return np.asarray(array).astype(expected.dtype)


def _check_examples(data: Mapping[str, Any], expected: Mapping[str, Any]) -> None:
    _check_names(data, expected)
    sizes = {name: len(array) for name, array in data.items()}
    if len(set(sizes.values())) != 1 or 0 in sizes.values():
        raise ValueError(
            f"all arrays need the same number of examples, at least one: {sizes}"
        )


def _check_names(batch: Mapping[str, Any], expected: Mapping[str, Any]) -> None:
    if set(batch) != set(expected):
        raise ValueError(
            f"the batch has {sorted(batch)}, but the program expects {sorted(expected)}"
        )


def _check_batch(
    batch: Mapping[str, Any],
    expected: Mapping[str, jax.ShapeDtypeStruct],
    rows: slice,
) -> None:
    _check_names(batch, expected)
    for name, shape in expected.items():
        share = (rows.stop - rows.start, *shape.shape[1:])
        if np.shape(batch[name]) not in (shape.shape, share):
            raise ValueError(
                f"`{name}` of the batch has shape {np.shape(batch[name])}, but the "
                f"program was compiled for {shape.shape}"
            )
