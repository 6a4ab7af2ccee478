"""Lets a site stop without making the others repeat their steps.

Some runs need every site, such as those with masked sums. Losing a site then sends all
sites back to their last checkpoint. Every step that they repeat releases another noisy
update, and so uses up more of the `epsilon` that their policies allow, their *privacy
budget*. A site that gets a stop signal therefore finishes its round, and sends Leave.
The coordinator then has all sites save, and waits until they are back.

The stages of a pipeline do the same, since their steps can take minutes.
"""

import contextlib
import signal
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.roles import is_masked
from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.protocol import Ready
from diamond.runtime.actors.rounds.protocol import Train
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.base.system.stop_signals import list_stop_signals
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.failures import Failure
from diamond.runtime.federation.messages.protocol import Leave, MaskedDone, SiteDone


class LeavingLink:
    """A `Link` that puts off the first stop signal until all sites have saved.

    Args:
        link: Leads to the coordinator.
        note: Receives messages for the user.
        is_stage: Whether the site is a stage, which may ask to leave at any time.
        end_hold: Has `link` fail if the coordinator is away, who could not answer.
    """

    def __init__(
        self,
        link: Link,
        note: LogFn,
        *,
        is_stage: bool = False,
        end_hold: Callable[[], None] = lambda: None,
    ) -> None:
        self._is_stage = is_stage
        self._end_hold = end_hold
        self._link = link
        self._note = note
        self._is_training = False
        self._stop: Callable[[], Any] | None = None  # the handler that was put off

    @contextlib.contextmanager
    def defer_signals(self, scheme: Scheme) -> Iterator[None]:
        """Puts stop signals off during the `with` block, and acts on one at its end."""
        # With three or more sites and no masks, the others normally go on without this
        # site and repeat nothing, so the signal need not be put off.
        needs_all = is_masked(scheme) or scheme.mesh[0].size <= 2
        may_handle = threading.current_thread() is threading.main_thread()
        with contextlib.ExitStack() as stack:
            if (self._is_stage or (scheme.train.privacy and needs_all)) and may_handle:
                for number in list_stop_signals():
                    if callable(handler := signal.getsignal(number)):
                        signal.signal(number, partial(self._on_signal, handler))
                        stack.callback(signal.signal, number, handler)
            try:
                yield
            except ConnectionError:  # The coordinator hangs up once all have saved.
                self._stop_if_asked()
                raise
        self._stop_if_asked()

    def _on_signal(self, handler: Callable[..., Any], number: int, frame: Any) -> None:
        if self._stop or not self._is_training:
            handler(number, frame)
            return
        self._stop = partial(handler, number, None)
        when = "after this round, so that no site has to repeat private steps"
        if self._is_stage:
            when = "once the other stages have saved, or can train on without it"
            self._end_hold()
            # The signal may have come in the middle of another `send`.
            threading.Thread(target=self._ask_to_leave, daemon=True).start()
        self._note(f"stopping {when}; repeat the signal to exit immediately")

    def _ask_to_leave(self) -> None:
        # The training thread meets the same error, and reports it.
        with contextlib.suppress(ConnectionError, Failure):
            self._link.send(Leave())

    def _stop_if_asked(self) -> None:
        if self._stop:
            self._stop()

    def send(self, message: Message) -> None:
        """Forwards a message. If a stop is pending, Leave precedes a round's end."""
        # A site sends Ready after a rollback. Nothing is then left to save, so a stop
        # that was put off takes place at once.
        if isinstance(message, Ready):
            self._is_training = False
            self._stop_if_asked()
        elif (
            isinstance(message, SiteDone | MaskedDone)
            and self._stop
            and not self._is_stage
        ):
            # Leave has to come first, because the coordinator starts the next round as
            # soon as every site is done.
            self._link.send(Leave())
        self._link.send(message)

    def receive(self) -> Message:
        """Returns the coordinator's next message."""
        message = self._link.receive()
        self._is_training |= isinstance(message, Train)
        return message
