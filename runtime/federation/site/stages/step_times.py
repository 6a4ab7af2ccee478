"""Reports a stage's compute and wait times to the coordinator, for `diamondc status`.

A stage *waits* while its training loop is blocked on a message, and otherwise counts as
computing. Only that loop's messages pass this link, so what travels in the background
does not make the site's network look like the limit of the steps.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import fmean, median_low

from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.protocol import Ready
from diamond.runtime.actors.rounds.protocol import Done, Results
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.federation.messages.protocol import StepTimes

REPORT_SECONDS = 5.0  # Two reports are at least this far apart.
MIN_STEPS = 10  # A report covers the fewest whole rounds that have this many steps.
# A step that takes this many times as long as usual has had an outage or an evaluation.
OUTLIER_FACTOR = 3


@dataclass
class _Step:
    seconds: float = 0.0
    waiting_seconds: float = 0.0
    sent_bytes: int = 0
    received_bytes: int = 0
    num_results: int = 0  # of exchanges with the other replicas


class StepTimesLink:
    """A `Link` that times the steps, and follows the report of some with a `StepTimes`.

    Args:
        link: The way to the coordinator.
        devices: The kind of each of the stage's devices.
        round_length: The number of steps in a round.
        measure_rate: Returns the rate of the site's download, if it is known.
    """

    def __init__(
        self,
        link: Link,
        devices: Sequence[str],
        round_length: int,
        measure_rate: Callable[[], float | None],
    ) -> None:
        self._link = link
        self._device = devices[0]
        if len(devices) > 1:
            self._device = f"{len(devices)} x {devices[0]}"
        self._measure_rate = measure_rate
        num_rounds = math.ceil(MIN_STEPS / round_length)
        self._steps = deque[_Step](maxlen=num_rounds * round_length)
        self._step = _Step()
        # This is None during the first step of a start, which also loads the state.
        self._began_at: float | None = None
        self._reported_at = -math.inf

    def send(self, message: Message) -> None:
        """Forwards a message."""
        self._link.send(message)
        self._step.sent_bytes += message.num_bytes
        if isinstance(message, Ready):
            self._began_at = None
        elif isinstance(message, Done):
            self._end_step(time.monotonic())

    def receive(self) -> Message:
        """Returns the next message."""
        start = time.monotonic()
        message = self._link.receive()
        self._step.waiting_seconds += time.monotonic() - start
        self._step.received_bytes += message.num_bytes
        self._step.num_results += isinstance(message, Results)
        return message

    def _end_step(self, now: float) -> None:
        if self._began_at is not None:
            self._step.seconds = now - self._began_at
            self._steps.append(self._step)
            if now - self._reported_at >= REPORT_SECONDS:
                self._reported_at = now
                self._link.send(self._summarize())
        self._step = _Step()
        self._began_at = now

    def _summarize(self) -> StepTimes:
        """Returns the means over the recent steps, without those that were held up."""
        usual = []
        # A step with an exchange may always be long, so it is compared with its like.
        for count in {x.num_results for x in self._steps}:
            alike = [x for x in self._steps if x.num_results == count]
            limit = OUTLIER_FACTOR * median_low(x.seconds for x in alike)
            usual += [x for x in alike if x.seconds <= limit]
        return StepTimes(
            device=self._device,
            step_seconds=fmean(x.seconds for x in usual),
            waiting_seconds=fmean(x.waiting_seconds for x in usual),
            sent_bytes=fmean(x.sent_bytes for x in usual),
            received_bytes=fmean(x.received_bytes for x in usual),
            down=self._measure_rate(),
        )
