"""Members as threads, some of which are killed at a given simulated time."""

from diamond.runtime.islands.transports.threads import KILLED, ThreadTransport


class MortalThreads(ThreadTransport):
    """`kill_at` has times by member id. One that starts later is killed at once."""

    def __init__(self, run, *, kill_at=(), **options):
        super().__init__(run, **options)
        self._kill_at = dict(kill_at)

    def start(self, member):
        if member in self._kill_at:
            self._schedule(max(self._kill_at[member], self.now()), member, KILLED)
        super().start(member)
