"""Averages the reports of several steps into one record of `metrics.jsonl`."""

import math
import time
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.runtime.base.console.progress import Progress, round_rate
from diamond.runtime.core.training.loss_tracker import report_means
from diamond.runtime.core.training.metrics import MetricsLog

LOG_INTERVAL_STEPS = 10


class LossWindow:
    """Has the losses since the last record, of all replicas or of one site.

    Attributes:
        losses: One for each batch shard that was trained on.
        interval: The steps between two records. A pass over all rows gets its own.
        has_loss: Whether the losses mean anything. A private run releases none.
    """

    def __init__(self, scheme: Scheme, log: MetricsLog, progress: Progress) -> None:
        self._log = log
        self._progress = progress
        is_pass = find_regime(scheme.model).step_reads_all_rows
        self.interval = 1 if is_pass else LOG_INTERVAL_STEPS
        self.has_loss = scheme.train.privacy is None
        self.restart()

    def restart(self) -> None:
        """Forgets all reports, and times the steps from now on."""
        self.losses: list[float] = []
        self._metrics: dict[str, list[float]] = {}
        self._start = time.monotonic()

    def add_metrics(self, metrics: Mapping[str, Sequence[float]]) -> None:
        """Keeps the values of `Done.metrics`, which go with as many losses."""
        for name, values in metrics.items():
            self._metrics.setdefault(name, []).extend(values)

    def flush(self, step: int, batch_size: int, num_shards: int, **fields: Any) -> None:
        """Logs and shows the means, if a step has `num_shards` losses."""
        if count := len(self.losses):
            loss = fmean(self.losses) if self.has_loss else None
            rate = count / num_shards * batch_size / (time.monotonic() - self._start)
            # If one site withholds its norm, those of the others are not the run's.
            means = {n: fmean(x) for n, x in self._metrics.items() if len(x) == count}
            num_steps = math.ceil(count / num_shards)
            fields |= report_means(means, step, num_steps, self._progress)
            record = {
                "step": step,
                "loss": loss,
                "examples_per_second": round_rate(rate),
            }
            self._log.write(record | fields)
            self._progress.report_metrics(loss, rate)
            self.restart()
