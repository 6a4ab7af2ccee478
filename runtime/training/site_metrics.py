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
from diamond.dsl.vocabulary.regime import find_regime
from diamond.runtime.data import Batch, Dataset
from diamond.runtime.data.sampling import Integers
from diamond.runtime.data.sites import SiteDataset
from diamond.runtime.failures import InvalidSchemeError
from diamond.runtime.processes import Peers
from diamond.runtime.sums.passes import PassDataset
from diamond.runtime.training.engine import Evaluation, as_misfit
from diamond.runtime.training.metrics import Metrics


class Sums(NamedTuple):
    """The totals of a site's metrics over its held-out examples."""

    totals: Metrics
    num_examples: int


ROWS_WITHOUT_BATCH = 4096
MeasureFn = Callable[[Any, Batch, Integers], Sums]  # `(params, examples, rows)`


def evaluate_by_site(
    evaluate_parts: Callable[[Sequence[Integers]], list[Metrics]],
    data: Dataset,
    task: Task,
) -> Evaluation:
    """Evaluates held-out examples that this process has all of.

    There are no metrics by site without sites, or for a joint (e.g. contrastive) loss,
    which couples the examples of a batch.

    Args:
        evaluate_parts: Returns the metrics of all, and then of each list of rows.
        data: Tells the rows of each site.
        task: The model with its loss and metrics.
    """
    site_rows: Sequence[Integers] = ()
    if isinstance(data, SiteDataset) and not task.is_joint:
        site_rows = data.held_out_by_site()
    parts = {site: rows for site, rows in enumerate(site_rows) if len(rows)}
    with as_misfit("the held-out examples"):
        overall, *results = evaluate_parts(list(parts.values()))
    by_site = dict(zip(parts, results, strict=True))
    return Evaluation(overall, [by_site.get(i, {}) for i in range(len(site_rows))])


def open_private_sites(
    program: Program, data: Dataset, peers: Peers
) -> Callable[[Any, Batch], Evaluation] | None:
    """Returns an evaluation of `(params, examples)` by sums, if the data needs one.

    Raises:
        InvalidSchemeError: As for `check_sums_suffice`.
    """
    # The batches of a pass have no examples, so its program cannot evaluate any.
    if not isinstance(data, SiteDataset) or (
        data.has_all_sites and not isinstance(data, PassDataset)
    ):
        return None
    if any(site.num_held_out for site in data.counts):
        check_sums_suffice(program.task)
    measure = make_site_measure(program)
    return partial(_evaluate_federated, program.task, data, measure, peers)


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
    measure = program.executables.measure_locally
    regime = find_regime(program.scheme.model)
    batch_size = (
        ROWS_WITHOUT_BATCH if regime.step_reads_all_rows else program.plan.batch
    )
    device = program.mesh.local_devices[0] if regime.is_on_host else None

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
    task: Task,
    data: SiteDataset,
    measure: MeasureFn,
    peers: Peers,
    params: Any,
    examples: Batch,
) -> Evaluation:
    """Evaluates the local sites, then combines the metric sums of all processes."""
    # A site's sums are empty if another process owns it.
    sums = [measure(params, examples, rows).totals for rows in data.held_out_by_site()]
    # Take each site from a single process, so that none is counted twice.
    for peer_sums in peers.all_gather(sums):
        sums = [local or remote for local, remote in zip(sums, peer_sums, strict=True)]
    counts = [site.num_held_out for site in data.counts]
    evaluation = average_sums(task, list(map(Sums, sums, counts)))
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
