"""The metrics of each site's held-out examples, and the site with the worst ones."""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
import numpy as np

from diamond.compiler.program.program import Program
from diamond.compiler.step.task import Task
from diamond.runtime.data import Batch, Dataset
from diamond.runtime.data.sampling import Integers
from diamond.runtime.data.sites import SiteDataset
from diamond.runtime.failures import InvalidSchemeError
from diamond.runtime.processes import Peers
from diamond.runtime.training.engine import Engine
from diamond.runtime.training.metrics import Metrics, format_metrics

Evaluation = Callable[[Any, Batch], list[Metrics]]


def make_evaluation(
    engine: Engine, data: Dataset, task: Task, peers: Peers
) -> Evaluation | None:
    """Returns how a run is evaluated whose sites have examples of their own.

    Where each process has the examples of its own sites, it evaluates these, and only
    sums leave it.

    Args:
        engine: Takes the steps.
        data: The data.
        task: What is trained.
        peers: The processes that train together.

    Returns:
        (state, held-out examples) -> metrics of all examples, then those of each site;
        or None where there are no sites, or where the loss compares the examples of a
        batch, which says nothing of a single site.

    Raises:
        InvalidSchemeError: If a metric needs the examples of all sites in one place.
    """
    if not isinstance(data, SiteDataset) or (task.is_joint and data.has_all_sites):
        return None
    if data.has_all_sites:
        return partial(_evaluate_whole, engine, data.held_out_by_site())
    is_evaluated = any(site.held_out for site in data.counts)
    if is_evaluated and (task.is_joint or task.score is not None):
        raise InvalidSchemeError(
            "the examples of the sites are never in one place, but "
            + ("the loss compares them" if task.is_joint else "`metrics` needs them")
            + ": set `held_out = 0`"
            + ("" if task.is_joint else ", or leave `metrics` out")
        )
    assert isinstance(engine, Program)
    return partial(_evaluate_apart, engine, data, jax.jit(task.measure), peers)


def _evaluate_whole(
    engine: Engine, sites: Sequence[Integers], state: Any, examples: Batch
) -> list[Metrics]:
    with_examples = [indices for indices in sites if len(indices)]
    whole, *others = engine.evaluate_parts(state, examples, with_examples)
    of_sites = iter(others)
    return [whole, *(next(of_sites) if len(indices) else {} for indices in sites)]


def _evaluate_apart(
    program: Program,
    data: SiteDataset,
    measure: Callable[[Any, Batch], dict[str, Any]],
    peers: Peers,
    state: Any,
    examples: Batch,
) -> list[Metrics]:
    """Evaluates the sites of this process, and adds up the sums of all processes."""
    params = program.local_params(state)
    sums: list[Any] = []  # names and numbers, or None for a site of another process
    for part, rows in zip(data.parts, data.held_out_by_site(), strict=True):
        sums.append(None if part is None else Counter())
        for start in range(0, len(rows), program.plan.batch):
            chunk = rows[start : start + program.plan.batch]
            measured = measure(params, {n: a[chunk] for n, a in examples.items()})
            sums[-1].update(
                {
                    n: float(np.asarray(v).sum(dtype=np.float64))
                    for n, v in measured.items()
                }
            )
    for of_process in peers.all_gather(sums):
        sums = [mine or other for mine, other in zip(sums, of_process, strict=True)]
    numbers = [site.held_out for site in data.counts]
    totals = Counter[str]()
    for of_site in sums:
        totals.update(of_site or {})
    return [
        program.task.report({name: value / num for name, value in total.items()})
        if num
        else {}
        for total, num in zip([totals, *sums], [sum(numbers), *numbers], strict=True)
    ]


def find_worst_site(sites: Sequence[Metrics]) -> int | None:
    """Returns the site with the lowest accuracy, or else with the largest loss.

    Example:
        >>> find_worst_site([{"loss": 1.0}, {}, {"loss": 3.0}])
        2
    """

    def rank(site: int) -> float:
        metrics = sites[site]
        return metrics["accuracy"] if "accuracy" in metrics else -metrics["loss"]

    evaluated = [site for site, metrics in enumerate(sites) if metrics]
    return min(evaluated, key=rank, default=None)


def describe_metrics(metrics: Metrics, sites: Sequence[Metrics]) -> list[str]:
    """Returns a line with the metrics of all examples, and one with the worst site's.

    Example:
        >>> describe_metrics({"accuracy": 0.6}, [{"accuracy": 0.9}, {"accuracy": 0.25}])
        ['held out: accuracy 0.6', 'worst site, 1: accuracy 0.25']
    """
    lines = [f"held out: {format_metrics(metrics)}"]
    worst = find_worst_site(sites)
    if worst is not None:
        lines.append(f"worst site, {worst}: {format_metrics(sites[worst])}")
    return lines
