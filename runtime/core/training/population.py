"""Runs the selection of population-based training between the steps of an engine.

Several models, the *members*, train side by side with different hyperparameters, which
the code calls their *numbers*. In each *round*, all members are judged on held-out
examples. The worst then copy the weights of the best, and perturb their numbers.
`compiler/parallelism/population.py` states the algorithm.

Every decision is a function of the seed, the step and the state, so all processes and
both engines reach the same ones, and so does a resumed run. A round takes place just
before a step, so a checkpoint holds the members as they were judged.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.step.offload.turns import DEVICE, move
from diamond.compiler.step.varied_state import read_numbers
from diamond.dsl.vocabulary import Population, Range, Scheme
from diamond.dsl.vocabulary.evaluation import Best, is_lower_better
from diamond.dsl.vocabulary.optax.varied import OPTIMIZER_PATH
from diamond.dsl.vocabulary.queries.roles import iter_strategies
from diamond.runtime.base.processes import Peers
from diamond.runtime.base.processes.arrays import gather_to_host
from diamond.runtime.base.processes.peers import fail_together
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.data import Batch, Dataset
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.core.data.python.user_datasets import count_held_out
from diamond.runtime.core.training.engine import (
    Backend,
    Evaluation,
    Outputs,
    Pause,
    Wrapper,
)
from diamond.runtime.core.training.lineage import (
    MEMBER_KEY,
    ROUND_KEY,
    Numbers,
    read_lineage,
)
from diamond.runtime.core.training.metrics import Metrics, Record
from diamond.runtime.core.training.skipped_batches import NonFiniteError
from diamond.runtime.failures import InvalidSchemeError


def draw_numbers(ranges: Sequence[Range], size: int, seed: int) -> list[Numbers]:
    """Returns each member's first numbers, spread evenly over every range.

    Example:
        >>> members = draw_numbers([Range("train.optimizer.lr", 0.0, 4.0)], 4, seed=0)
        >>> sorted(int(numbers["train.optimizer.lr"]) for numbers in members)
        [0, 1, 2, 3]
    """
    rng = np.random.default_rng([seed, 0])
    shares = {x: (rng.permutation(size) + rng.random(size)) / size for x in ranges}
    return [{x.path: _locate(x, shares[x][i]) for x in ranges} for i in range(size)]


def perturb_number(domain: Range, value: float, distance: float) -> float:
    """Moves `value` by a share of its range, and away from an end that it is at.

    Example:
        >>> domain = Range("train.optimizer.lr", 1e-4, 1.0, is_log=True)
        >>> perturb_number(domain, 1e-2, 0.25), perturb_number(domain, 1.0, 0.25)
        (0.1, 0.1)
    """
    scale = math.log if domain.is_log else float
    low, high = scale(domain.low), scale(domain.high)
    if value == (domain.high if distance > 0 else domain.low):
        distance = -distance
    return _locate(domain, (scale(value) - low) / (high - low) + distance)


def _locate(domain: Range, share: float) -> float:
    """Returns the number that lies a `share`, from 0 to 1, along a range."""
    # An optimizer's number is real, even if both ends of its range are written whole.
    real = Range(domain.path, float(domain.low), float(domain.high), domain.is_log)
    return real.locate(float(share))


def pair_members(ranking: Sequence[int], size: int, count: int) -> dict[int, int]:
    """Maps each member to replace to the one that it takes over from.

    Args:
        ranking: The members that have not diverged, the best first.
        size: The number of all members.
        count: How many to replace, unless more have diverged.

    Example:
        >>> pair_members([2, 0, 3, 1], 4, 2), pair_members([2, 0], 4, 1)
        ({1: 2, 3: 0}, {1: 2, 3: 2})
    """
    diverged = [member for member in range(size) if member not in ranking]
    worst = [*diverged, *reversed(ranking)][: count and max(count, len(diverged))]
    best = ranking[:count]
    return {member: best[index % len(best)] for index, member in enumerate(worst)}


class Selection(Wrapper):
    """An engine that holds rounds, and whose model is the best member of a population.

    Args:
        engine: The backend that trains all members.
        scheme: A scheme with a population.
        data: The dataset, on whose held-out examples the members are judged.
        peers: The process group.
        note: Receives a line for each replaced member.

    Raises:
        InvalidSchemeError: If no examples are held out.
    """

    may_diverge = True  # Only the best member has to be finite.

    def __init__(
        self, engine: Backend, scheme: Scheme, data: Dataset, peers: Peers, note: LogFn
    ) -> None:
        super().__init__(engine)
        [(axis, self._config)] = iter_strategies(scheme, Population)
        if not count_held_out(data):
            raise InvalidSchemeError(
                f"`population over {axis.name}` judges its members on held-out "
                "examples, but the data has none: set `held_out`"
            )
        self._size, self._seed = axis.size, scheme.train.seed
        self._count = self._config.count_replaced(axis.size)
        self._ranges = [x for x in scheme.vary if isinstance(x, Range)]
        self._peers, self._note = peers, note
        # Every checkpoint names the best member, even one that is saved because the
        # data can no longer be read. So the held-out examples are read now.
        with fail_together(peers):
            self._held_out = data.held_out()
        self._num_held_out = len(next(iter(self._held_out.values())))
        # This caches the members' metrics by the step and the number of examples, since
        # a round, an evaluation and a save may all need them.
        self._judged: dict[tuple[int, int], list[Metrics]] = {}

    def begin_step(self, state: Any, pause: Pause) -> Any:
        """Returns the state to step from: with its first numbers, or after a round.

        Raises:
            NonFiniteError: If all members have diverged.
        """
        step = int(state.step)
        if step == 0 or self._config.count_copies(self._size, step):
            with pause() as log:
                record: Record = {}
                if step == 0:
                    numbers = draw_numbers(self._ranges, self._size, self._seed)
                else:
                    state, numbers, record = self._replace_worst(state)
                state = self.engine.write_numbers(state, numbers)
                # The record has the number of the first step that it is in force for.
                log({"step": step + 1, ROUND_KEY: record | {"numbers": numbers}})
        self._judged.clear()
        return self.engine.begin_step(state, pause)

    def describe_state(self, state: Any) -> dict[str, Any]:
        best = self._rank(state, self._num_held_out)[0]
        return self.engine.describe_state(state) | {MEMBER_KEY: best}

    def conclude(self, state: Any, run: RunDirectory, step: int) -> dict[str, Any]:
        member, stages = self._peers.run_on_first(lambda: read_lineage(run, step))
        lineage = {"member": member, "schedule": tuple(stages)}
        return self.engine.conclude(state, run, step) | lineage

    def evaluate(self, state: Any, examples: Batch) -> Evaluation:
        best = self._rank(state, self._num_held_out)[0]
        return Evaluation(self._judge(state, self._num_held_out)[best])

    @np.errstate(invalid="ignore")
    def read_outputs(
        self, pending: Mapping[int, Outputs], names: Sequence[str]
    ) -> dict[int, list[float]]:
        """Returns, for each step, the outputs of the member with the lowest loss."""
        sums = np.zeros((len(pending), self._size, len(names)))
        counts = np.zeros_like(sums)
        for row, outputs in enumerate(pending.values()):
            for column, name in enumerate(names):
                for members, values in _list_local_shards(outputs[name]):
                    values = values.reshape(len(values), -1)
                    sums[row, members, column] += values.sum(1, np.float64)
                    counts[row, members, column] += values.shape[1]
        # The processes combine their sums, since one may hold only diverged members.
        totals = self._peers.all_gather([sums.tolist(), counts.tolist()])
        means = np.divide(*np.sum(totals, 0))
        best = np.where(np.isfinite(means[..., 0]), means[..., 0], np.inf).argmin(1)
        return {step: means[i, best[i]].tolist() for i, step in enumerate(pending)}

    def _judge(self, state: Any, num_examples: int) -> list[Metrics]:
        """Returns each member's metrics. `metric` is NaN for one that has diverged."""
        key = int(state.step), num_examples
        if key not in self._judged:
            examples = self._held_out
            if num_examples < self._num_held_out:
                rows = np.arange(num_examples) * self._num_held_out // num_examples
                examples = {name: array[rows] for name, array in examples.items()}
            members = self.engine.core.evaluate_members(state, examples)
            # Moments can overflow before the weights do.
            finite = _are_finite(self.engine.stack_optimizers(state))
            for metrics, is_finite in zip(members, finite, strict=True):
                if not (is_finite and math.isfinite(metrics["loss"])):
                    metrics[self._config.metric] = math.nan
            self._judged[key] = members
        return self._judged[key]

    def _rank(self, state: Any, num_examples: int) -> list[int]:
        """Returns the members that have not diverged, the best first."""
        config, step = self._config, int(state.step)
        sign = 1 if is_lower_better(Best(config.metric, config.better)) else -1
        keys = {
            member: (sign * metrics[config.metric], metrics["loss"])
            for member, metrics in enumerate(self._judge(state, num_examples))
            if math.isfinite(metrics[config.metric])
        }
        if not keys:
            message = f"no member is finite after step {step}"
            raise NonFiniteError(message, step)
        return sorted(keys, key=keys.__getitem__)

    def _replace_worst(self, state: Any) -> tuple[Any, list[Numbers], Record]:
        """Holds a round, and returns the state, the numbers and the log's record."""
        step, num_examples = int(state.step), self._num_held_out
        num_examples = min(self._config.examples or num_examples, num_examples)
        ranking = self._rank(state, num_examples)
        judged = self._judge(state, num_examples)
        scores = [metrics[self._config.metric] for metrics in judged]
        sources = pair_members(ranking, self._size, self._count)
        numbers = self._read_numbers(state)
        # Even if few members are left to copy, a round sends what the plan says.
        for source in (ranking * self._count)[: self._count]:
            targets = [member for member in sources if sources[member] == source]
            state = self.engine.core.copy_member(state, source, targets)
        for member, source in sources.items():
            rng = np.random.default_rng([self._seed, step, member])
            old, distance = numbers[source], self._config.perturb
            numbers[member] = {
                x.path: perturb_number(x, old[x.path], distance * rng.choice((-1, 1)))
                for x in self._ranges
            }
            moves = [
                f"{path.removeprefix(OPTIMIZER_PATH)} {old[path]:g} -> {new:g}"
                for path, new in numbers[member].items()
            ]
            self._note(
                f"step {step:,}: member {member} ({self._config.metric} "
                f"{scores[member]:.4g}) copies member {source} "
                f"({scores[source]:.4g}), {', '.join(moves)}"
            )
        origins = [sources.get(member, member) for member in range(self._size)]
        return state, numbers, {"scores": scores, "sources": origins}

    def _read_numbers(self, state: Any) -> list[Numbers]:
        """Returns each member's hyperparameters, as its optimizer's state has them."""
        stacked = read_numbers(self.engine.stack_optimizers(state))
        # The shortest text of a float32 is the number that it was rounded from.
        return [
            {path: float(str(x[member].flat[0])) for path, x in stacked.items()}
            for member in range(self._size)
        ]


def _are_finite(stacked: Any) -> Any:
    """Returns whether each member's part of arrays `[members, ...]` is finite."""
    flags = []
    # Arrays in host memory may not fit the device together, so they come one by one.
    for x in jax.tree.leaves(stacked):
        near = move(x, DEVICE) if isinstance(x, jax.Array) else x
        flags.append(_reduce_finite(near).block_until_ready())
    return np.all(gather_to_host(flags), axis=0)


@jax.jit
def _reduce_finite(x: jax.Array) -> jax.Array:
    return jnp.isfinite(x).all(range(1, x.ndim))


def _list_local_shards(array: Any) -> list[tuple[slice, np.ndarray]]:
    """Returns this process's parts of `[members, ...]`, each with its members."""
    if not isinstance(array, jax.Array):
        return [(slice(None), np.asarray(array))]
    return [(x.index[0], np.asarray(x.data)) for x in array.addressable_shards]
