"""Piggybacks the run's latest metrics on the coordinator's messages to the sites.

A site gets the held-out metrics of all sites together, which its backup of the record
and the final result have anyway. Only stages get the training loss, since they share
their text. From the mean loss and its own, a replica could work out that of another.
"""

import math
from collections.abc import Mapping
from dataclasses import replace
from statistics import fmean
from typing import Any

from diamond.runtime.actors.rounds.protocol import Train


class MetricsFeed:
    """Follows the coordinator's events, and tells each site of an evaluation once.

    Args:
        shares_loss: Whether the sites may learn the training loss.
    """

    def __init__(self, *, shares_loss: bool) -> None:
        self._shares_loss = shares_loss
        self._loss: float | None = None
        self._loss_step = 0
        self._evaluation: dict[str, float] = {}
        self._evaluated_step = 0
        self._told: set[int] = set()  # These connections have that evaluation.

    def note_event(self, event: str, fields: Mapping[str, Any]) -> None:
        """Takes in an event, as `actors/journal.py` lists them."""
        if event == "begun":  # A rollback may have undone what was measured.
            self._loss = None
            self._told.clear()
            if self._evaluated_step > fields["step"]:
                self._evaluation = {}
        elif event == "met" and self._shares_loss:
            losses = [loss for each in fields["losses"] for loss in each]
            # No more digits are shown, and this travels with every step.
            self._loss = float(f"{fmean(losses):.4g}") if losses else None
            self._loss_step = fields["step"]
        elif event == "measured" and fields["metrics"]:
            metrics = fields["metrics"].items()
            self._evaluation = {name: x for name, x in metrics if math.isfinite(x)}
            self._evaluated_step = fields["step"]
            self._told.clear()

    def annotate(self, message: Train, connection: int) -> Train:
        """Returns an instruction with the metrics that a connection's site may show."""
        if self._loss is not None:
            message = replace(message, loss=self._loss, loss_step=self._loss_step)
        if not self._evaluation or connection in self._told:
            return message
        self._told.add(connection)
        return replace(
            message, evaluation=self._evaluation, evaluated_step=self._evaluated_step
        )
