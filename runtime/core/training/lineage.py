"""Reconstructs the hyperparameters with which a population's best model was trained.

In population-based training, several models, the *members*, train side by side. In each
*round*, the worst copy the weights of the best and perturb their hyperparameters. The
final weights have thus passed through several members. This module follows them
backwards through the rounds that the metrics log records.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core import checkpoints
from diamond.runtime.core.training.metrics import iter_records
from diamond.runtime.failures import SetupError

# The metrics log records a round under the first key, and a checkpoint's metadata names
# the best member under the second.
ROUND_KEY = "population"
MEMBER_KEY = "member"

Numbers = dict[str, float]


def read_best_member(meta: Mapping[str, Any], size: int) -> int:
    """Returns the best of `size` members, given the metadata of their checkpoint."""
    member = meta.get(MEMBER_KEY)
    if type(member) is not int or not 0 <= member < size:
        raise SetupError("the checkpoint does not say which member is the best")
    return member


def read_lineage(run: RunDirectory, step: int) -> tuple[int, list[dict[str, Any]]]:
    """Returns the best member in the checkpoint of `step`, and its `trace_schedule`."""
    reader = checkpoints.CheckpointReader(run.checkpoints)
    member = reader.metadata(step)[MEMBER_KEY]
    return member, trace_schedule(iter_records(run.metrics, [ROUND_KEY]), member, step)


def trace_schedule(
    records: Iterable[dict[str, Any]], member: int, last_step: int
) -> list[dict[str, Any]]:
    """Follows a member's weights back through the members that they came from.

    Returns:
        The stages in order, each with its `first_step` and `last_step`, counted from 1,
        the `member` that trained, and its `numbers` by path.

    Example:
        >>> numbers = [{"lr": 1.0}, {"lr": 2.0}]
        >>> rounds = [
        ...     {"step": 1, "population": {"numbers": [{"lr": 1.0}, {"lr": 9.0}]}},
        ...     {"step": 6, "population": {"numbers": numbers, "sources": [0, 0]}},
        ... ]
        >>> [tuple(stage.values()) for stage in trace_schedule(rounds, 1, 10)]
        [(1, 5, 0, {'lr': 1.0}), (6, 10, 1, {'lr': 2.0})]
    """
    stages: list[dict[str, Any]] = []
    for record in reversed([x for x in records if ROUND_KEY in x]):
        first_step = record["step"]
        try:
            numbers = dict(record[ROUND_KEY]["numbers"][member])
            source = record[ROUND_KEY]["sources"][member] if first_step > 1 else None
        except LookupError, TypeError, ValueError:
            break  # The log is damaged, so the earlier stages are unknown.
        if first_step <= last_step and source != member:
            steps = {"first_step": first_step, "last_step": last_step}
            stages.append(steps | {"member": member, "numbers": numbers})
            if source is None:
                break
            member, last_step = source, first_step - 1
    return stages[::-1]
