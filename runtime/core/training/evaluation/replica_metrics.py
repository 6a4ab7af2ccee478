"""Adds to an evaluation what the mean of the replicas hides.

An evaluation judges the mean of all replicas. Where they may differ, it also reports

- `replica_distance`, the root of the replicas' mean squared distance from that mean;
- `own_loss`, `own_accuracy` and so on, the metrics of each replica's own model on its
  own site's held-out rows. The mean of personal models can be useless while each of
  them is good. If the replicas train for drawn clients, the models and the rows are
  those of all clients, and `own_spread_loss` and `own_worst_tenth_loss` take the place
  of a list of sites.

Both tell more about a site than the mean does. So neither is computed under `privacy`,
a policy or masks, nor by the actor engine and `serve`, whose replicas never meet.
"""

import itertools
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.compiler.passes.begin_plan import make_mesh_axes
from diamond.compiler.plan import MeshAxis
from diamond.compiler.plan.members import locate_replica
from diamond.compiler.program.batches import pad_examples
from diamond.compiler.program.consolidation import Reduction
from diamond.compiler.program.evaluation import count_site_rows, measure_examples
from diamond.compiler.program.program import Program
from diamond.compiler.step.stacker import separate_leaves
from diamond.compiler.step.state import State
from diamond.compiler.step.task import PREDICTED
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.evaluation import (
    OWN,
    OWN_SPREAD,
    OWN_WORST_TENTH,
    REPLICA_DISTANCE,
    Best,
    is_lower_better,
)
from diamond.dsl.vocabulary.queries.clients import count_data_holders
from diamond.dsl.vocabulary.queries.roles import (
    count_sites,
    find_site_axis,
    is_masked,
    replicas_agree_after,
)
from diamond.runtime.core.data import Batch
from diamond.runtime.core.data.python.user_datasets import count_held_out
from diamond.runtime.core.data.sampling import Integers
from diamond.runtime.core.data.sites.clients import ClientDataset
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.core.tasks.metrics import list_mean_metrics
from diamond.runtime.core.training.engine import Evaluation, as_misfit
from diamond.runtime.core.training.evaluation.site_metrics import Sums, average_sums
from diamond.runtime.core.training.metrics import Metrics
from diamond.runtime.core.training.session import Session

# Maps a replica's number and some examples to the metrics of each example. The result
# is None if the replica is in another process.
MeasureReplica = Callable[[int, Batch], dict[str, Any] | None]


class Assignment(NamedTuple):
    """A replica, by its number as a `member`, and the held-out rows that judge it."""

    member: int
    site: int
    rows: Integers


def assign_rows(session: Session) -> list[Assignment]:
    """Decides which replica evaluates which of the held-out rows.

    Each evaluates those of its site, or all rows if the data has no sites. One replica
    stands for all that always equal it. A site of another process may have no rows.
    Drawn clients take the place of both the replicas and the sites.
    """
    scheme, data = session.scheme, session.data
    if isinstance(data, ClientDataset) and _draws_clients(scheme):
        return [Assignment(i, i, x) for i, x in enumerate(data.held_out_by_client())]
    axes = [axis for axis in make_mesh_axes(scheme) if axis.holds_replicas]
    site_axis, site_dim = find_site_axis(scheme), None
    if isinstance(data, SiteDataset) and site_axis and session.has_sites:
        site_dim = [axis.name for axis in axes].index(site_axis.name)
        rows = data.held_out_by_site()
    else:
        rows = (np.arange(count_held_out(data)),)
    assignments = []
    for member, ranks in enumerate(np.ndindex(*(axis.size for axis in axes))):
        dims = (dim for dim, rank in enumerate(ranks) if rank and dim != site_dim)
        if all(axes[dim].is_loose for dim in dims):
            site = 0 if site_dim is None else ranks[site_dim]
            assignments.append(Assignment(member, site, rows[site]))
    return assignments


def _draws_clients(scheme: Scheme) -> bool:
    return count_data_holders(scheme) > count_sites(scheme)


def _list_loose_axes(scheme: Scheme) -> list[MeshAxis]:
    return [axis for axis in make_mesh_axes(scheme) if axis.is_loose and axis.size > 1]


@dataclass(frozen=True)
class ReplicaMetrics:
    """The further metrics of a session's evaluations. See `choose_replica_metrics`.

    Attributes:
        session: What is trained.
        has_distance: Whether `replica_distance` is reported.
        has_own: Whether the own metrics are reported where the replicas may differ.
        repeats_own: Whether they are also reported where they repeat the others.
    """

    session: Session
    has_distance: bool
    has_own: bool
    repeats_own: bool

    @property
    def draws_clients(self) -> bool:
        """Whether the own models are those of clients, who outnumber the replicas."""
        return _draws_clients(self.session.scheme)

    def list_names(self) -> list[str]:
        """Lists the names that are added to an evaluation's overall metrics."""
        prefixes = [OWN, OWN_SPREAD, OWN_WORST_TENTH] if self.draws_clients else [OWN]
        own = [prefix + name for prefix in prefixes for name in self._mean_names]
        return own * self.has_own + [REPLICA_DISTANCE] * self.has_distance

    def needs_distance(self, step: int) -> bool:
        """Returns whether the backend has to measure `replica_distance` at a step."""
        return self.has_distance and not self._are_equal(step)

    def add(
        self,
        evaluation: Evaluation,
        step: int,
        examples: Batch,
        open_replicas: Callable[[], MeasureReplica],
        *,
        is_personal: bool,
    ) -> Evaluation:
        """Completes the evaluation of the mean. All processes call this together.

        Args:
            evaluation: It has the backend's `replica_distance`, if that is needed.
            step: The number of steps taken.
            examples: The held-out examples of this process.
            open_replicas: Is called only if the replicas have to be evaluated.
            is_personal: Whether drawn clients keep weights of their own.
        """
        overall, sites = evaluation
        own = Evaluation({})
        if self.has_distance and self._are_equal(step):
            overall = overall | {REPLICA_DISTANCE: 0.0}
        if self.draws_clients:
            if self.repeats_own or (self.has_own and is_personal):
                own = self._evaluate_own(examples, open_replicas())
                summary = _summarize_clients(own.per_site)
                overall = _join_own(overall, own.overall) | summary
            return Evaluation(overall, sites)
        if self._are_equal(step):
            if self.repeats_own:
                means = {name: overall[name] for name in self._mean_names}
                own = Evaluation(means, sites)
        elif self.has_own:
            own = self._evaluate_own(examples, open_replicas())
        by_site = itertools.chain(own.per_site, itertools.repeat({}))
        sites = list(map(_join_own, sites, by_site))
        return Evaluation(_join_own(overall, own.overall), sites)

    @cached_property
    def _mean_names(self) -> list[str]:
        return list_mean_metrics(self.session.task, self.session.row_shapes)

    def _are_equal(self, step: int) -> bool:
        """Returns whether the scheme makes all replicas equal after a step."""
        scheme, site_axis = self.session.scheme, find_site_axis(self.session.scheme)
        loose = {axis.name for axis in _list_loose_axes(scheme)}
        if not (loose and site_axis):
            return True
        # Equal replicas may have different optimizers, and so weights to evaluate.
        if self.session.task.optimizer_traits.has_eval_params:
            return False
        return loose == {site_axis.name} and replicas_agree_after(scheme, step)

    def _evaluate_own(self, examples: Batch, measure: MeasureReplica) -> Evaluation:
        assignments = assign_rows(self.session)
        local: list[tuple[Metrics, int] | None] = []
        for member, _, rows in assignments:
            own = {name: array[rows] for name, array in examples.items()}
            with as_misfit("the held-out examples"):
                values = measure(member, own) if len(rows) else None
            local.append(None if values is None else (_sum_values(values), len(rows)))
        totals = [Counter[str]() for _ in range(assignments[-1].site + 1)]
        counts = [0] * len(totals)
        gathered = self.session.peers.all_gather(local)
        for assignment, *results in zip(assignments, *gathered, strict=True):
            # Several processes may hold one replica, which must count only once.
            sums, count = next(filter(None, results), ({}, 0))
            totals[assignment.site].update(sums)
            counts[assignment.site] += count
        by_site = [Sums(dict(x), n) for x, n in zip(totals, counts, strict=True)]
        return average_sums(self.session.task, by_site)


def _sum_values(values: dict[str, Any]) -> Metrics:
    names = (name for name in values if name != PREDICTED)
    return {name: float(values[name].sum(dtype=np.float64)) for name in names}


def _summarize_clients(by_client: Iterable[Metrics]) -> Metrics:
    """Returns each metric's spread and worst tenth. Clients with rows count equally."""
    clients = [metrics for metrics in by_client if metrics]
    spreads, tails = {}, {}
    for name in clients[0] if clients else ():
        values = np.array([metrics[name] for metrics in clients])
        sign = 1 if is_lower_better(Best(metric=name)) else -1
        # NaN sorts last, and so counts as the worst.
        worst = np.sort(sign * values)[-math.ceil(len(values) / 10) :]
        with np.errstate(invalid="ignore", over="ignore"):
            spreads[OWN_SPREAD + name] = float(values.std())
            tails[OWN_WORST_TENTH + name] = float((sign * worst).mean())
    return spreads | tails


def _join_own(metrics: Metrics, own: Metrics) -> Metrics:
    """Adds the own metrics, without replacing a user's metric of such a name."""
    return metrics | {OWN + k: x for k, x in own.items() if OWN + k not in metrics}


def may_report_replicas(scheme: Scheme) -> bool:
    """Returns whether a scheme lets evaluations tell about single replicas."""
    return not (scheme.train.privacy or scheme.policy or is_masked(scheme))


def choose_replica_metrics(
    session: Session, asked: Iterable[str] = (), *, has_policy: bool = False
) -> ReplicaMetrics | None:
    """Returns what a session's evaluations report about its replicas, if anything.

    Args:
        session: What is trained.
        asked: Metrics that the caller needs, besides those of `keep` and `stop`. They
            are reported even if they are costly, or say nothing new.
        has_policy: Whether any process has a policy besides that of the scheme.
    """
    scheme = session.scheme
    is_allowed = may_report_replicas(scheme) and not has_policy
    has_replicas = find_site_axis(scheme) and session.regime.has_gradients
    if not (is_allowed and has_replicas and session.engine):
        return None
    criteria = (each for each in (scheme.train.keep, scheme.train.stop) if each)
    names = {*asked, *(criterion.metric for criterion in criteria)}
    is_own_asked = any(name.startswith(OWN) for name in names)
    may_differ = bool(_list_loose_axes(scheme))
    is_asked = is_own_asked or REPLICA_DISTANCE in names
    if not (may_differ or is_asked or _draws_clients(scheme)):
        return None
    # If no two replicas share their rows, the own metrics only double the work.
    sites = [each.site for each in assign_rows(session)]
    is_cheap = len(set(sites)) == len(sites)
    # A loss that couples the examples of a batch has no value for a site's rows alone.
    has_own = (is_own_asked or is_cheap) and not session.task.is_joint
    # Such an optimizer would complete a client's weights with another client's state.
    if _draws_clients(scheme) and session.task.optimizer_traits.has_eval_params:
        has_own = False
    return ReplicaMetrics(
        session,
        has_distance=may_differ or REPLICA_DISTANCE in names,
        has_own=has_own,
        repeats_own=has_own and is_own_asked,
    )


def open_compiled_replicas(
    program: Program, state: State, *, is_private: bool
) -> MeasureReplica:
    """Returns the function that evaluates single replicas of a program's state.

    With `is_private`, neither examples nor weights leave a process.
    """
    plan, task, executables = program.plan, program.task, program.executables
    if executables.clients.is_drawn:
        return partial(_measure_client, program, separate_leaves(state))

    def measure_on_mesh(member: int, examples: Batch) -> dict[str, Any]:
        how = Reduction(keeps_dims=True, replica=locate_replica(plan.axes, member))
        params = executables.reduce_replicas(state, how).model
        return measure_examples(task, executables, params, examples)

    # A sharded model may not fit one device. Any other is evaluated on one, since all
    # devices would otherwise take part in as many calls as there are replicas.
    if (plan.shard_axes or plan.tables) and not is_private:
        return measure_on_mesh
    read = executables.open_local_replicas(state)
    size = count_site_rows(plan, task)
    if not task.measures_batches:
        size *= executables.evaluated_batches

    def measure_locally(member: int, examples: Batch) -> dict[str, Any] | None:
        if (params := read(locate_replica(plan.axes, member))) is None:
            return None
        batches = _split_rows(examples, size, pads=not task.measures_batches)
        chunks = [executables.measure_locally(params, batch) for batch in batches]
        num_rows = len(next(iter(examples.values())))
        values: dict[str, Any] = jax.tree.map(
            lambda *parts: np.concatenate(parts)[:num_rows], *chunks
        )
        return values

    return measure_locally


def _measure_client(
    program: Program, state: State, client: int, examples: Batch
) -> dict[str, Any]:
    executables = program.executables
    focused = executables.clients.focus(state, client)
    params = executables.reduce_replicas(focused, Reduction(keeps_dims=True)).model
    return measure_examples(program.task, executables, params, examples)


def _split_rows(examples: Batch, size: int, *, pads: bool) -> Iterator[Batch]:
    """Yields batches. With padding, one compiled function serves sites of all sizes."""
    for start in range(0, len(next(iter(examples.values()))), size):
        batch = {name: x[start : start + size] for name, x in examples.items()}
        yield {n: pad_examples(x, size) for n, x in batch.items()} if pads else batch
