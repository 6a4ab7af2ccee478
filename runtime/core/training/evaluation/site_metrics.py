"""Evaluates the model of a federated run, both overall and at each site.

A site is a replica with its own examples, such as one hospital. An average can hide a
site on which the model does badly, so metrics are reported both overall and per site.
If every process can read all sites' data, the engine evaluates it directly. Otherwise
each process evaluates its own sites, and only sums of metrics leave the process.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.compiler.program.evaluation import count_site_rows, measure_examples
from diamond.compiler.program.program import Program
from diamond.compiler.step.task import PREDICTED, Task
from diamond.dsl.vocabulary import Auroc, BinaryCrossEntropy, CrossEntropy
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.runtime.base.processes import Peers
from diamond.runtime.core.data import Batch, Dataset
from diamond.runtime.core.data.python.user_datasets import count_held_out
from diamond.runtime.core.data.sampling import Integers
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.core.tasks.tracing import trace_model_state
from diamond.runtime.core.training.engine import Evaluation, as_misfit
from diamond.runtime.core.training.evaluation.binned_auroc import (
    BinnedAuroc,
    report_auroc,
)
from diamond.runtime.core.training.metrics import NOISE, Metrics
from diamond.runtime.failures import InvalidSchemeError


class Sums(NamedTuple):
    """The totals of a site's metrics over its held-out examples."""

    totals: Metrics
    num_examples: int
    # These are the histograms of the site's scores, if the area under the ROC curve is
    # wanted.
    bins: Sequence[Any] = ()


# A model that learns by sums reads all rows in a step, and so has no batch size. It is
# evaluated in chunks of this many rows.
ROWS_WITHOUT_BATCH = 4096
# A `MeasureFn` maps the parameters, the examples and one site's rows to its sums.
MeasureFn = Callable[[Any, Batch, Integers], Sums]


def evaluate_by_site(
    evaluate_parts: Callable[[Sequence[Integers]], list[Metrics]],
    data: Dataset,
    task: Task,
) -> Evaluation:
    """Evaluates the held-out examples, if this process can read those of all sites.

    The result has no metrics by site if the data has no sites, or if the loss couples
    the examples of a batch, as a contrastive loss does. If a corpus has held-out texts
    with names, each adds its loss to the overall metrics, as in `web/loss`.

    Args:
        evaluate_parts: A function that takes lists of rows. It returns the metrics of
            all examples, followed by those of each list.
        data: The dataset, which knows the rows of each site.
        task: The model with its loss and metrics.
    """
    site_rows: Sequence[Integers] = ()
    if isinstance(data, SiteDataset) and not task.is_joint:
        site_rows = data.held_out_by_site()
    named = find_named_losses(data, task)
    parts: dict[Any, Integers] = {i: x for i, x in enumerate(site_rows) if len(x)}
    parts |= named
    with as_misfit("the held-out examples"):
        overall, *results = evaluate_parts(list(parts.values()))
    by_part = dict(zip(parts, results, strict=True))
    overall |= {name: by_part[name]["loss"] for name in named}
    return Evaluation(overall, [by_part.get(i, {}) for i in range(len(site_rows))])


def find_named_losses(data: Dataset, task: Task) -> dict[str, Integers]:
    """Returns the held-out rows of each named text, by a metric such as `web/loss`."""
    if task.is_joint or not hasattr(data, "held_out_by_name"):
        return {}
    return {f"{name}/loss": rows for name, rows in data.held_out_by_name().items()}


def open_private_sites(
    program: Program, data: Dataset, peers: Peers
) -> Callable[[Any, Batch], Evaluation] | None:
    """Returns a function that evaluates sites which cannot share their examples.

    The function takes the parameters and the local examples, and sends only sums to the
    other processes. The result is None if the examples need not stay at their sites,
    and `evaluate_by_site` then applies.

    Raises:
        InvalidSchemeError: If a metric needs the examples of all sites in one place.
    """
    if not (isinstance(data, SiteDataset) and data.evaluates_by_site):
        return None
    measure = make_site_measure(program, choose_bins(program, data))
    return partial(_evaluate_federated, program.task, data, measure, peers)


def choose_bins(program: Program, data: Dataset) -> BinnedAuroc | None:
    """Returns how sites count their scores for `auroc`, or None if no metric needs it.

    The area under the ROC curve is not a sum over examples, so sites send histograms
    for it. The loss and the accuracy need only sums.

    Raises:
        InvalidSchemeError: If a metric needs the examples of all sites in one place.
    """
    task, train = program.task, program.scheme.train
    if not count_held_out(data):
        return None
    if task.is_joint:
        raise InvalidSchemeError(
            "the loss compares examples across sites, but each site's data is private: "
            "set `held_out = 0`"
        )
    if task.score is None:
        return None
    outputs = jax.eval_shape(
        task.measure, trace_model_state(task), data.example_shapes()
    )
    if (
        isinstance(data, SiteDataset)
        and isinstance(train.loss, CrossEntropy | BinaryCrossEntropy)
        and task.predictions is not None  # The loss is built in, and not the user's.
        and Auroc() in train.metrics
        and set(task.scored_names) <= {"auroc", "accuracy"}
        and getattr(logits := outputs[PREDICTED], "ndim", 0) in (1, 2)
    ):
        return BinnedAuroc(train.loss, logits.size // len(logits), data.min_rows)
    raise InvalidSchemeError(
        "`metrics` needs the examples of all sites, but each site's data is private: "
        "set `held_out = 0`, or remove `metrics`; only `auroc` works from counts, for "
        "a classifier with a built-in loss and a `partition`"
    )


def measure_rows(
    program: Program, params: Any, examples: Batch, rows: Integers
) -> Iterator[dict[str, Any]]:
    """Yields the per-example metrics of some rows, for one chunk of them at a time.

    `params` is the result of `Executables.consolidate`, and stays on the devices.
    """
    executables = program.executables
    # A sharded model may not fit one device, so all devices evaluate it. They cannot if
    # some belong to other sites, which must not see these examples.
    is_sharded = not all(x.is_fully_replicated for x in jax.tree.leaves(params))
    if is_sharded and len(rows) and not program.mesh.is_multi_process:
        own = {name: array[rows] for name, array in examples.items()}
        yield measure_examples(program.task, executables, params, own)
        return
    regime = find_regime(program.scheme.model)
    batch_size = count_site_rows(program.plan, program.task)
    if regime.step_reads_all_rows:
        batch_size = ROWS_WITHOUT_BATCH
    device = program.mesh.local_devices[0] if regime.is_on_host else None
    params = executables.place_locally(params) if len(rows) else None
    for start in range(0, len(rows), batch_size):
        chunk = rows[start : start + batch_size]
        batch = {name: array[chunk] for name, array in examples.items()}
        with jax.default_device(device):
            measured = jax.device_get(executables.measure_locally(params, batch))
        yield measured


def make_site_measure(program: Program, binned: BinnedAuroc | None) -> MeasureFn:
    """Returns a function that sums the per-example metrics over some rows."""

    def sum_metrics(params: Any, examples: Batch, rows: Integers) -> Sums:
        totals: Metrics = defaultdict(float)
        logits = []
        for measured in measure_rows(program, params, examples, rows):
            logits.append(measured.pop(PREDICTED, None))
            for name, values in measured.items():
                totals[name] += float(values.sum(dtype=np.float64))
        if binned is None:
            return Sums(dict(totals), len(rows))
        counts = binned.tally(np.concatenate(logits or [[]]), examples["y"][rows])
        return Sums(dict(totals), len(rows), [counts])

    return sum_metrics


def average_sums(task: Task, by_site: Sequence[Sums]) -> Evaluation:
    """Returns the metrics over all sites and at each one."""

    def average(
        totals: Mapping[str, float], count: int, bins: Sequence[Any]
    ) -> Metrics:
        if not count:
            return {}
        means = task.report({name: x / count for name, x in totals.items()})
        for name in (name for name in totals if name.endswith(NOISE)):
            means[name] = math.sqrt(totals[name]) / count
        # Scores that are not finite would all fall into one bin, and give an area of
        # 0.5 as if the model guessed. So no area is reported if any total is not
        # finite.
        return means | report_auroc(bins if math.isfinite(sum(totals.values())) else ())

    overall = Counter[str]()
    for sums in by_site:
        overall.update(sums.totals)
    count = sum(sums.num_examples for sums in by_site)
    bins = [counts for sums in by_site for counts in sums.bins]
    return Evaluation(
        average(overall, count, bins), [average(*sums) for sums in by_site]
    )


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
    measured = [measure(params, examples, rows) for rows in data.held_out_by_site()]

    def gather(values: list[Any]) -> list[Any]:
        # Several processes may have evaluated the same site. Only the first result that
        # is not empty is kept, so that no site is counted twice.
        for remote in peers.all_gather(values):
            values = [x or y for x, y in zip(values, remote, strict=True)]
        return values

    sums = gather([each.totals for each in measured])
    bins = [[x.tolist() for x in each.bins if each.totals] for each in measured]
    bins = gather(bins) if task.score else bins
    counts = [site.num_held_out for site in data.counts]
    evaluation = average_sums(task, list(map(Sums, sums, counts, bins)))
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
