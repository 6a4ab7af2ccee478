"""Per-site evaluation for federated training.

A site is a replica with its own examples, such as one hospital. An average can hide a
site on which the model does badly, so metrics are reported both overall and per site.
If every process can read all sites' data, the engine evaluates it directly. Otherwise
each process evaluates its own sites, and only sums of metrics leave the process.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.compiler.program.program import Program
from diamond.compiler.step.task import Task
from diamond.dsl.vocabulary.roles import find_site_axis, replicas_agree_after
from diamond.dsl.vocabulary.sums import learns_by_sums
from diamond.runtime.data import Batch, Dataset
from diamond.runtime.data.sampling import Integers
from diamond.runtime.data.sites import SiteDataset
from diamond.runtime.failures import InvalidSchemeError
from diamond.runtime.processes import Peers
from diamond.runtime.reference import ReferenceEngine
from diamond.runtime.sums.passes import PassDataset
from diamond.runtime.training.metrics import Metrics


class Evaluation(NamedTuple):
    """Held-out metrics. A site without held-out examples has an empty dict."""

    overall: Metrics
    per_site: Sequence[Metrics] = ()


class Sums(NamedTuple):
    """The totals of a site's metrics over its held-out examples."""

    totals: Metrics
    num_examples: int


ROWS_WITHOUT_BATCH = 4096
MeasureFn = Callable[[Any, Batch, Integers], Sums]  # `(params, examples, rows)`
EvaluateFn = Callable[[Any, Batch], Evaluation]  # Receives `(state, held_out)`.


def make_evaluate_fn(
    engine: Program | ReferenceEngine, data: Dataset, task: Task, peers: Peers
) -> EvaluateFn | None:
    """Builds the per-site evaluation function for the training loop.

    Args:
        engine: The engine whose state will be evaluated.
        data: The run's dataset.
        task: The model with its loss and metrics.
        peers: The process group. All ranks must call the result together.

    Returns:
        The function, or None to use the engine's ordinary evaluation. There are no
        per-site metrics without sites, or for a joint (e.g. contrastive) loss, which
        couples the examples of a batch.

    Raises:
        InvalidSchemeError: If the loss or a metric needs all examples in one process,
            but the sites' data is private.
    """

    def evaluate_parts(
        state: Any, examples: Batch, parts: Sequence[Integers]
    ) -> list[Metrics]:
        if isinstance(engine, ReferenceEngine) or peers.num_processes == 1:
            return engine.evaluate_parts(state, examples, parts)
        equal_axis = _find_equal_axis(engine, state)
        return engine.evaluate_parts(state, examples, parts, equal_axis=equal_axis)

    if not isinstance(data, SiteDataset) or (task.is_joint and data.has_all_sites):
        if peers.num_processes == 1:
            return None
        return lambda state, examples: Evaluation(
            evaluate_parts(state, examples, ())[0]
        )

    def evaluate_centrally(state: Any, examples: Batch) -> Evaluation:
        site_rows = data.held_out_by_site()
        parts = {site: rows for site, rows in enumerate(site_rows) if len(rows)}
        overall, *results = evaluate_parts(state, examples, list(parts.values()))
        by_site = dict(zip(parts, results, strict=True))
        return Evaluation(overall, [by_site.get(i, {}) for i in range(len(site_rows))])

    if data.has_all_sites and not isinstance(data, PassDataset):
        return evaluate_centrally
    if any(site.num_held_out for site in data.counts):
        check_sums_suffice(task)
    assert isinstance(engine, Program)
    return partial(_evaluate_federated, engine, data, make_site_measure(engine), peers)


def _find_equal_axis(program: Program, state: Any) -> str | None:
    """Returns the axis of the sites if their models need not be averaged now."""
    axis = find_site_axis(program.scheme)
    if axis is None or not replicas_agree_after(program.scheme, int(state.step)):
        return None
    return axis.name


def check_sums_suffice(task: Task) -> None:
    """Raises `InvalidSchemeError` unless the task's metrics are sums over sites."""
    if task.is_joint:
        raise InvalidSchemeError(
            "the loss compares examples across sites, but each site's data is private: "
            "set `held_out = 0`"
        )
    if task.score is not None:
        raise InvalidSchemeError(
            "`metrics` needs the examples of all sites, but each site's data is "
            "private: set `held_out = 0`, or remove `metrics`"
        )


def make_site_measure(program: Program) -> MeasureFn:
    """Returns a function that sums `Task.measure` over some rows of the examples."""
    measure, batch_size, device = (
        jax.jit(program.task.measure),
        program.plan.batch,
        None,
    )
    if learns_by_sums(program.scheme.model):  # Its batch has no examples.
        batch_size, device = ROWS_WITHOUT_BATCH, program.mesh.local_devices[0]

    def sum_metrics(params: Any, examples: Batch, rows: Integers) -> Sums:
        totals: Metrics = defaultdict(float)
        for start in range(0, len(rows), batch_size):
            chunk = rows[start : start + batch_size]
            batch = {name: array[chunk] for name, array in examples.items()}
            with jax.default_device(device):
                for name, values in measure(params, batch).items():
                    totals[name] += float(np.asarray(values).sum(dtype=np.float64))
        return Sums(dict(totals), len(rows))

    return sum_metrics


def average_sums(task: Task, by_site: Sequence[Sums]) -> Evaluation:
    """Returns the metrics over all sites and at each one."""

    def average(totals: Mapping[str, float], count: int) -> Metrics:
        return task.report({n: x / count for n, x in totals.items()}) if count else {}

    overall = Counter[str]()
    for sums in by_site:
        overall.update(sums.totals)
    count = sum(sums.num_examples for sums in by_site)
    return Evaluation(average(overall, count), [average(*sums) for sums in by_site])


def _evaluate_federated(
    program: Program,
    data: SiteDataset,
    measure: MeasureFn,
    peers: Peers,
    state: Any,
    examples: Batch,
) -> Evaluation:
    """Evaluates the local sites, then combines the metric sums of all processes."""
    params = program.local_params(state, equal_axis=_find_equal_axis(program, state))
    # A site's sums are empty if another process owns it.
    sums = [measure(params, examples, rows).totals for rows in data.held_out_by_site()]
    # Take each site from a single process, so that none is counted twice.
    for peer_sums in peers.all_gather(sums):
        sums = [local or remote for local, remote in zip(sums, peer_sums, strict=True)]
    counts = [site.num_held_out for site in data.counts]
    evaluation = average_sums(program.task, list(map(Sums, sums, counts)))
    return evaluation if len(counts) > 1 else Evaluation(evaluation.overall)


def find_worst_site(sites: Sequence[Metrics]) -> int | None:
    """Returns the index of the worst site, or None if no site has metrics.

    Sites are compared by accuracy if it is available, and otherwise by loss.

    Example:
        >>> find_worst_site([{"loss": 1.0}, {}, {"loss": 3.0}])
        2
    """

    def score(site: int) -> float:
        metrics = sites[site]
        return metrics["accuracy"] if "accuracy" in metrics else -metrics["loss"]

    evaluated = [site for site, metrics in enumerate(sites) if metrics]
    return min(evaluated, key=score, default=None)
