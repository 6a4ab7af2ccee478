"""Decides how a member reports damaged frozen weights, or a value that is not finite.

Such a value may come from a bit that has flipped in the device of any member. So all
first repeat their steps since the latest checkpoint, with frozen weights that each has
checked. Only if the value comes again does `train.non_finite` apply.
"""

from diamond.dsl.vocabulary import Train
from diamond.runtime.actors.job import NonFiniteLossError, report_non_finite
from diamond.runtime.actors.protocol import NonFinite, Repeat
from diamond.runtime.base.processes.frozen_check import (
    DamagedWeightsError,
    limit_damages,
)
from diamond.runtime.core.training.skipped_batches import NonFiniteError
from diamond.runtime.failures import DeviceError


class FaultReporter:
    """Remembers a member's faults across rollbacks, so that none is repeated for ever.

    Its methods take `may_repeat` from the member's `Duties`.
    """

    def __init__(self, train: Train) -> None:
        self._train = train
        self._repeated_step = -1  # the latest step that has had a second attempt
        self._start_step = 0
        self._num_damages = 0  # in the attempts that have started from that step

    def note_start(self, step: int) -> None:
        """Notes that the member starts to train from the state of `step`."""
        if step != self._start_step:
            self._start_step = step
            self._num_damages = 0

    def report_damage(self, error: DamagedWeightsError, *, may_repeat: bool) -> Repeat:
        """Returns the message that voids the steps since the latest checkpoint.

        Raises:
            RunError: If the member may not send it, or its device keeps failing.
        """
        if not may_repeat:
            raise DeviceError(f"{error}: repeat the command to load it again") from None
        self._num_damages += 1
        limit_damages(error, self._num_damages)
        return Repeat(error.step, str(error), is_state=True, is_damaged=True)

    def report_non_finite(
        self, error: NonFiniteError, *, may_repeat: bool
    ) -> NonFinite:
        """Returns the message that has a step repeated, or else its batch skipped.

        Raises:
            DivergedError: If `train.non_finite` says to stop instead of skipping.
        """
        # Earlier steps count as repeated too, since a run that is not deterministic may
        # diverge at another step in each attempt.
        is_repeated = error.step <= self._repeated_step
        # A private step cannot be repeated: it would draw another batch and new noise.
        if is_repeated or self._train.privacy or not may_repeat:
            return report_non_finite(error, self._train)
        self._repeated_step = error.step
        is_state = not isinstance(error, NonFiniteLossError)
        return Repeat(error.step, str(error), is_state=is_state, is_damaged=False)
