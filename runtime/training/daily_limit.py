"""The bytes that the policy of a site lets leave it in a day.

They are counted over all runs and processes with the same policy file, beside which
stands what was sent:

    site.diamond
    site.diamond.sent    [[seconds since 1970, bytes], ...] of the last 24 hours

Bytes are reserved before they are sent. So a process that is killed never makes the
site forget any, and the file is written once for about a hundredth of the limit.
"""

import contextlib
import json
import time
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path

from diamond.compiler.plan import Plan
from diamond.compiler.program.explain import format_quantity
from diamond.compiler.program.program import MAX_STEPS_IN_FLIGHT
from diamond.dsl.legality.policy import find_inter_site_axis
from diamond.dsl.vocabulary import Policy, Scheme
from diamond.runtime import files
from diamond.runtime.failures import SetupError, format_reason
from diamond.runtime.training.sent_bytes import make_byte_counter

DAY = 24 * 60 * 60
MAX_BYTES = 2**20  # of the file


class DailyLimit:
    """Decides before each step whether what it sends may still leave the site today.

    Args:
        file: What was sent.
        most: The bytes that may leave in 24 hours.
        count: Step, from 0 -> the bytes that leave the site in it.
        steps: Steps of the run.

    Example:
        >>> import tempfile
        >>> file = Path(tempfile.mkdtemp()) / "site.diamond.sent"
        >>> limit = DailyLimit(file, most=100, count=lambda step: 30, steps=9)
        >>> limit.reserve_bytes(0) is None, limit.reserve_bytes(2)
        (True, "this site's policy allows 100 B a day, and 90 B ... go on after ...")
    """

    def __init__(
        self, file: Path, most: float, count: Callable[[int], float], steps: int
    ) -> None:
        self._file, self._most, self._count, self._steps = file, most, count, steps
        self._last_step: int | None = None
        self._reserved = 0  # all steps before it are
        self._exchange = -1  # the next one, which is reserved with the one after it

    def reserve_bytes(self, step: int) -> str | None:
        """Returns why a run may not go on after some steps, or None if it may.

        Raises:
            SetupError: If the file cannot be read or written.
        """
        if self._last_step is None:
            self._reserved = step
        elif step <= self._last_step:
            # The run went back to a checkpoint, and has taken a step anew since.
            self._reserved, self._exchange = step - 1, -1
        self._last_step = step
        if step <= self._exchange:
            return None  # which was decided after the exchange before it
        # Processes can only stop together. When this one says that it must, others may
        # be in the next exchange, with another step in flight, and it has to follow
        # them. So that exchange is reserved already, and the one after it is refused.
        exchange = self._find_exchange(step)
        end = self._find_exchange(exchange + 1) + MAX_STEPS_IN_FLIGHT
        end = min(end, self._steps)
        if end > self._reserved:
            needed = sum(self._count(each) for each in range(self._reserved, end))
            # Some steps more, so that the file is not written at each.
            while end < self._steps and needed + self._count(end) <= self._most / 100:
                needed += self._count(end)
                end += 1
            refusal = self._reserve(needed)
            if refusal is not None:
                return refusal
            self._reserved = end
        self._exchange = exchange
        return None

    def _find_exchange(self, step: int) -> int:
        """Returns the first step from a certain one on in which something is sent."""
        while step < self._steps and not self._count(step):
            step += 1
        return step

    def _reserve(self, needed: float) -> str | None:
        most = format_quantity(self._most, "B")
        if needed > self._most:
            return (
                f"this site's policy allows {most} a day, and the next two exchanges "
                f"send {format_quantity(needed, 'B')}: choose a smaller codec"
            )
        with self._open() as entries:
            total = sum(size for _, size in entries) + needed
            if total <= self._most:
                entries.append([int(time.time()), needed])
                return None
        sent, until = format_quantity(total - needed, "B"), 0.0
        for when, size in entries:  # the oldest first
            total, until = total - size, when + DAY
            if total <= self._most:
                break
        moment = datetime.fromtimestamp(until).strftime("%Y-%m-%d %H:%M")
        return (
            f"this site's policy allows {most} a day, and {sent} have left it in the "
            f"last 24 hours: the same command can go on after {moment}"
        )

    @contextlib.contextmanager
    def _open(self) -> Iterator[list[list[float]]]:
        """Yields what was sent in the last 24 hours, and writes what is added."""
        folder, name = self._file.parent, self._file.name
        try:
            with files.lock_folder(folder):
                entries = []
                with contextlib.suppress(FileNotFoundError):
                    entries = files.parse_json(
                        files.read_regular(folder, name, MAX_BYTES)
                    )
                recent = [e for e in entries if e[0] > time.time() - DAY]
                yield recent
                files.write_atomic(folder, name, json.dumps(recent).encode())
        except (OSError, ValueError, TypeError, LookupError) as error:
            raise SetupError(
                f"{self._file}, which counts what has left this site, cannot be used: "
                f"{format_reason(error)}"
            ) from error


def make_daily_limit(
    scheme: Scheme, plan: Plan, policy: Policy, file: Path
) -> DailyLimit | None:
    """Returns the limit of a policy for a run; None if it has none.

    Args:
        scheme: The scheme.
        plan: Its plan.
        policy: The policy.
        file: Where is kept what was sent.
    """
    axis = find_inter_site_axis(scheme)
    if axis is None or policy.daily is None:
        return None
    devices, count = plan.num_devices // axis.size, make_byte_counter(plan)
    return DailyLimit(
        file, policy.daily, lambda step: devices * count(step)[axis.name], plan.steps
    )
