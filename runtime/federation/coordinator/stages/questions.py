"""Collects dataset descriptions from those sites of a pipeline that read data.

The other sites send a summary without a value. The answer, which is the same for all,
has the run's description of the data, and then None for each other site. Under
`--change`, a run with checkpoints asks again, and may so get other data.
"""

import time
from typing import Any

from diamond.dsl.vocabulary.queries.hosted import HostedPipeline, find_hosted_pipeline
from diamond.dsl.vocabulary.queries.roles import has_private_files
from diamond.runtime.actors.coordination import STARTUP_GRACE_SECONDS
from diamond.runtime.base.storage.sites import FIRST_STEP
from diamond.runtime.federation.coordinator.questions import Questions
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.stages import batches
from diamond.runtime.federation.stages.batches import DataDescription
from diamond.runtime.federation.state import changes
from diamond.runtime.upgrade.served import recount_text


class StageQuestions(Questions):
    """`Questions` that are answered as soon as all distinct data has been described."""

    may_ask_for_scans = False  # The readers must encode their examples alike already.

    @property
    def _hosted(self) -> HostedPipeline:
        hosted = find_hosted_pipeline(self._scheme)
        assert hosted is not None
        return hosted

    @property
    def _readers(self) -> range:
        return self._hosted.readers

    @property
    def _sources(self) -> range:
        """The readers whose data defines the run. Any others have copies."""
        return self._readers if has_private_files(self._scheme) else range(1)

    def _take_value(
        self, connection: SiteConnection, kind: str, value: Any, mark: str, port: int
    ) -> None:
        if connection.site not in self._readers:
            if value is not None:
                raise ValueError("described data, which its stage does not read")
            return
        batches.check_description(value)
        if len(self._sources) > 1 and "files" not in value:
            raise ValueError("sent no digest of its data")
        if FIRST_STEP in value:
            raise ValueError("sent a malformed description of the data")
        [settled, *_] = self._record.gathered.get(kind, [value])
        if batches.is_described(value, settled, self._readers.index(connection.site)):
            return
        if not self.are_settled:
            has_new_class = (value["classes"] or 0) > (settled["classes"] or 0)
            if has_new_class or not batches.is_compatible(value, settled):
                raise ValueError(
                    "has data with another tokenizer, template, shape or class than "
                    "the run began with: restore that, or have the coordinator start "
                    "anew in another directory with --out"
                )
            return
        record = self._record
        if recounted := recount_text(settled, value, self._scheme, record.format):
            record.gathered[kind][0] = recounted
            self._save_record()
            cause = "the text has other windows by today's reading"
            raise changes.RestartError(cause, port, "the run is planned for those")
        if record.saved:
            raise ValueError(
                "has other data than the run began with: restore it, or have the "
                "coordinator serve again with --change to go on with this data"
            )
        if connection.site and (reason := self._find_misfit(value, settled)):
            raise ValueError(reason)
        record.restart()
        self._save_record()
        cause = f"site {self._label(connection.site)} {changes.CHANGED}"
        raise changes.RestartError(cause, port)

    def _find_misfit(
        self, value: DataDescription, first: DataDescription
    ) -> str | None:
        """Returns why a reader cannot train with site 0, as a phrase, or None."""
        if len(self._sources) == 1 and not batches.is_described(value, first, 0):
            return (
                "has other data or another tokenizer than site 0: give it a copy of "
                "those files, or serve with `partition = files`"
            )
        if not batches.is_compatible(value, first):
            return (
                "differs from site 0 in its tokenizer, its use of the `separator`, its "
                "classes or the shapes of its examples: prepare all files alike"
            )
        return None

    def _note_missing(self, kind: str) -> None:
        # Only the first site to answer causes the notes, so that they stand once.
        answered = self._values[kind]
        if kind not in self._answers and len(answered) == 1:
            for site in (x for x in self._sources if x not in answered):
                self._note(f"waiting for site {self._label(site)}, which has the data")

    def _close_question(self, kind: str) -> bool:
        values = self._values[kind]
        for connection in list(self._connections.values()):
            value = connection.awaits and 0 in values and values.get(connection.site)
            if value and (reason := self._find_misfit(value, values[0])):
                self.withdraw(connection)
                connection.awaits = None
                self._drop(connection, reason)
        if kind in self._record.gathered:
            return self._close_again(kind)
        if any(site not in values for site in self._sources):
            return False
        merged = batches.merge_descriptions([values[x] for x in self._sources])
        self._answers[kind] = [merged, *[None] * (self._num_sites - 1)]
        self._record.gathered = self._answers
        self._save_record()
        return True

    def _close_again(self, kind: str) -> bool:
        """Settles whether a run with checkpoints goes on with other data."""
        values = self._values[kind]
        [description, *others] = self._record.gathered[kind]
        if any(site not in values for site in self._sources):
            # Under a quorum, a reader may be gone for good. The data then stays.
            if not (values and self._hosted.quorum):
                return False
            now = time.monotonic()
            if now < self._deadlines.setdefault(kind, now + STARTUP_GRACE_SECONDS):
                return False
        elif not all(
            batches.is_described(values[site], description, replica)
            for replica, site in enumerate(self._sources)
        ):
            description = batches.merge_descriptions([values[x] for x in self._sources])
            description = description | {FIRST_STEP: self._record.saved_step}
        self._answers[kind] = [description, *others]
        # The record is saved only once the run has been planned for this data.
        self._record.gathered = self._answers
        return True
