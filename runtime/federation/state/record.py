"""Stores what a coordinator and a site must remember across restarts.

The checkpoints are at the sites. After a rollback, a site that was away may hold a step
that the others have since trained again. Whenever training starts or resumes, the
coordinator therefore draws a random name, the *history*, which the sites store in their
checkpoints. A checkpoint is used only if the coordinator has recorded the same history
for its step.
"""

import secrets
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, NotRequired, TypedDict

from msgspec import field
from msgspec.structs import asdict

from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.run_layout import MAX_TO_KEEP
from diamond.runtime.base.storage.sites import (
    FIRST_STEP,
    MAX_RECORD_BYTES,
    RECORD_FILE,
    VERSION,
    check_version,
)
from diamond.runtime.base.storage.untrusted_json import (
    Count,
    StoredRecord,
    from_json,
    parse_json,
    to_json,
)
from diamond.runtime.core.checkpoints.manifest import FORMAT_VERSION
from diamond.runtime.core.data.place import BatchSize
from diamond.runtime.core.training.schedule import is_archive_due
from diamond.runtime.failures import SetupError, format_reason, wrap_os_errors
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.protocol import SUMMARY, TrainingStart
from diamond.runtime.federation.state.cuts import find_blocks
from diamond.runtime.federation.state.timeline import MAX_STARTS, Timeline
from diamond.runtime.upgrade.metadata import upgrade_meta
from diamond.runtime.upgrade.served import upgrade_record

SITE_FILE = "site.json"
MAX_SITE_BYTES = 2**24
CHANGE = "site {site} {what}, which counts from step {step:,} on"


class DamagedFileError(SetupError):
    """A record or a site's file is there, but cannot be read."""


class FormerSettings(NamedTuple):
    """The description of a run before a `--change`, which held up to `last_step`."""

    last_step: Count
    meta: dict[str, Any]


class DataChange(TypedDict):
    """A site was added, or has changed its data.

    Attributes:
        site: The site's index.
        what: What has happened, in words that can follow "site 2".
        step: The step from which it has trained on the new data, if it has yet.
        mark: Its value in `Record.marks` before. A stored change may lack it.
    """

    site: Count
    what: str
    step: Count | None
    mark: NotRequired[str | None]


class Record(StoredRecord):
    """The state of a served run at its coordinator.

    Attributes:
        run: Random name, by which a site tells this run's checkpoints from others.
        scheme: Text of the scheme that was last served.
        gathered: The sites' descriptions of their data, with one value per site under
            each key. "scan" has statistics of columns or names of classes, and
            "summary" has counts and shapes of examples.
        meta: A description of the planned run, against which a resumed run is checked.
        saved: The checkpoints at the sites, oldest first.
        result: The run's result as JSON, once `scheme` is trained to its end.
        has_model: Whether the coordinator has the model of `result`.
        served: The sites that have the model of `result`.
        format: The version of the run directory's format with which the run began. The
            sites keep reading their data by that version's rules.
        left_out: The batches that were skipped because they gave a NaN or an infinity,
            as the setting `non_finite` may allow.
        scans: Each site's latest "scan", by the site's index. Unlike `gathered`, this
            follows changes of a site's data. It is empty for a site that was absent at
            the start and has sent none since.
        marks: A salted digest of each site's files by the site's index, which shows
            when the files have changed.
        changes: The sites that were added, or have changed their data.
        num_restarts: How often the run has started anew from step 0, with new
            descriptions of the sites' data.
        doubts: The warnings about columns that differ between sites, from the latest
            comparison of all sites' tables, followed by the sites' own doubts.
        hosts: The number of sites, if each is one stage of a replica of a pipeline, as
            `--hosts` has asked for. It is None in all other runs.
        archived: The checkpoints that the sites keep for good.
        origin: Another run's checkpoint, if this run has branched from it.
        former: The settings before each `--change`, oldest first.
        sizes: `Place.sizes`, if the batch has changed. They tell each site, also one
            without a checkpoint, where in its data the run is.
        history: That of the latest start, under which the sites may have completed a
            checkpoint that `saved` lacks. It is empty if the settings have changed
            since.
        revision: Rises with each start, checkpoint and evaluation; see `timeline.py`.
        starts: The latest starts, oldest first.
        ordered_step: A step that the sites were told to save, until enough of them have
            reported it for a start. Otherwise it is 0.
        absentees: By step, the sites that took no part in saving its checkpoint, and so
            cannot have lost it. Of a step without an entry, that is not known.
    """

    run: str = field(default_factory=lambda: secrets.token_hex(8))
    scheme: str = ""
    gathered: dict[str, list[Any]] = field(default_factory=dict)
    meta: dict[str, Any] = field(default_factory=dict)
    saved: list[CheckpointId] = field(default_factory=list)
    result: dict[str, Any] | None = None
    has_model: bool = False
    served: list[int] = field(default_factory=list)
    format: int = FORMAT_VERSION
    left_out: list[int] = field(default_factory=list)
    scans: dict[str, Any] = field(default_factory=dict)
    marks: dict[str, str] = field(default_factory=dict)
    changes: list[DataChange] = field(default_factory=list)
    num_restarts: int = 0
    doubts: list[str] = field(default_factory=list)
    hosts: int | None = None
    archived: list[CheckpointId] = field(default_factory=list)
    origin: CheckpointId | None = None
    former: list[FormerSettings] = field(default_factory=list)
    sizes: list[BatchSize] = field(default_factory=list)
    history: str = ""
    revision: int = 0
    starts: list[TrainingStart] = field(default_factory=list)
    ordered_step: int = 0
    absentees: dict[str, list[int]] = field(default_factory=dict)

    @property
    def timeline(self) -> Timeline:
        """Tells this version of the record from earlier and later ones."""
        return Timeline(self.revision, tuple(self.starts))

    @property
    def saved_step(self) -> int:
        """The step of the latest checkpoint, or 0 if there is none."""
        return self.saved[-1].step if self.saved else 0

    @property
    def changed_step(self) -> int:
        """The last step that was trained before the latest `--change`, or 0."""
        return max((settings.last_step for settings in self.former), default=0)

    @property
    def data_step(self) -> int:
        """The step from which the stages of a pipeline have had their present data."""
        [description, *_] = self.gathered.get(SUMMARY) or [None]
        return int((description or {}).get(FIRST_STEP, 0))

    @property
    def has_stages(self) -> bool:
        """Whether training has begun with sites that are the stages of a pipeline."""
        return find_blocks(self.meta) is not None

    def add_start(self, history: str) -> None:
        """Records that training starts or resumes, before any site is told so."""
        self.history = history
        self.revision += 1
        start = TrainingStart(self.revision, history)
        self.starts = [*self.starts, start][-MAX_STARTS:]

    def restart(self) -> None:
        """Forgets the sites' descriptions, and all that was trained with them."""
        self.gathered = {}
        self.scans = {}
        self.marks = {}
        self.saved = []
        self.left_out = []
        self.result = None
        self.doubts = []
        self.archived = []
        self.origin = None
        self.former = []
        self.sizes = []
        self.history = ""
        self.ordered_step = 0
        self.num_restarts += 1

    def add_change(self, site: int, what: str) -> None:
        """Records a change, unless the site has not trained since its last one."""
        if not any(x["site"] == site and x["step"] is None for x in self.changes):
            mark = self.marks.get(str(site))
            self.changes.append(DataChange(site=site, what=what, step=None, mark=mark))

    def withdraw_change(self, site: int, mark: str) -> bool:
        """Forgets a change that a site has undone before it trained on the new data.

        `mark` is the present digest of the site's files. The result says whether there
        was such a change.
        """
        pending = [x for x in self.changes if x["site"] == site and x["step"] is None]
        if is_undone := bool(pending and pending[0].get("mark") == mark):
            self.changes = [x for x in self.changes if x not in pending]
        return is_undone

    def date_changes(self, sites: Sequence[int], step: int) -> list[DataChange]:
        """Records that `sites` train on their new data from `step` on.

        This returns the changes that had no step yet, or a later one.
        """
        changes = [x for x in self.changes if x["site"] in sites]
        # After a rollback, a change counts from an earlier step than before.
        changes = [x for x in changes if x["step"] is None or x["step"] > step]
        for change in changes:
            change["step"] = step
        return changes

    def add_saved(
        self,
        step: int,
        history: str,
        best_step: int | None,
        archive_every: int | None = None,
        absentees: Iterable[int] = (),
    ) -> None:
        """Records a checkpoint, and forgets those that the sites then delete.

        The sites keep only their newest checkpoints, and that of `best_step`. Those
        that they keep for good are recorded apart.
        """
        checkpoint = CheckpointId(step, history)
        saved = [*(x for x in self.saved if x.step < step), checkpoint]
        self.archived = [x for x in self.archived if x.step < step]
        # The run may have gone back to before a change, and keeps its new settings.
        self.former = [
            FormerSettings(min(x.last_step, step - 1), x.meta) for x in self.former
        ]
        if is_archive_due([x.step for x in saved], step, archive_every):
            self.archived.append(checkpoint)
        best = [x for x in saved[:-MAX_TO_KEEP] if x.step == best_step]
        self.saved = best + saved[-MAX_TO_KEEP:]
        by_step = self.absentees | {str(step): sorted(absentees)}
        kept = (str(x.step) for x in self.list_checkpoints())
        self.absentees = {key: by_step[key] for key in kept if by_step.get(key)}
        self.revision += 1

    def go_back(self, checkpoint: CheckpointId | None) -> None:
        """Makes a checkpoint the latest, or forgets all if training starts anew."""
        step = checkpoint.step if checkpoint else 0
        earlier = [x for x in self.saved if x.step < step]
        self.saved = [*earlier, checkpoint] if checkpoint else earlier
        self.archived = [x for x in self.archived if x.step <= step]
        self.ordered_step = 0

    def list_checkpoints(self) -> list[CheckpointId]:
        """Returns `saved` and `archived` together, oldest first."""
        return sorted([*self.saved, *(x for x in self.archived if x not in self.saved)])

    def list_unrecorded(self, found: Iterable[CheckpointId]) -> list[CheckpointId]:
        """Returns those checkpoints that were saved after this record ends, in order.

        The coordinator has ordered them, but has ended before it heard of them. A
        site's backup of the record also lacks the checkpoint with which a run stops.
        A later step of any other history has been undone by a rollback.
        """
        if not self.history:
            return []
        return sorted(
            x for x in found if x.history == self.history and x.step > self.saved_step
        )

    @property
    def is_new_branch(self) -> bool:
        """Whether the run has no checkpoint but the one that it has branched from."""
        return self.saved == [self.origin]

    def advise_on_missing(self, usual: str) -> str:
        """Returns the way out for sites that lack the latest checkpoint."""
        return "join with --branch-from" if self.is_new_branch else usual

    def find_meta(self, step: int) -> dict[str, Any]:
        """Returns the description under which the checkpoint of `step` was trained."""
        return next((x.meta for x in self.former if step <= x.last_step), self.meta)

    def find_history(self, step: int) -> str | None:
        """Returns the history of the recorded checkpoint of `step`, if there is one."""
        checkpoints = [*self.saved, *self.archived]
        return next((x.history for x in checkpoints if x.step == step), None)

    def write(self, run_dir: Path) -> None:
        """Saves the record, or raises `SetupError`."""
        _write(run_dir, RECORD_FILE, self)


def _parse_record(stored: dict[str, Any]) -> Record:
    """Returns the record that has some fields of JSON, or raises `ValueError`."""
    record: Record = from_json(upgrade_record(stored), Record)
    record.meta = upgrade_meta(record.meta, record.format)
    record.former = [
        FormerSettings(x.last_step, upgrade_meta(x.meta, record.format))
        for x in record.former
    ]
    return record


def read_record(run_dir: Path) -> Record:
    """Returns a run's record, or a new one if it has none.

    Raises:
        SetupError: If the file is damaged.
    """
    remedy = "serve with --rebuild, or restore it from a backup"
    return _read(
        run_dir=run_dir,
        name=RECORD_FILE,
        parse=_parse_record,
        max_bytes=MAX_RECORD_BYTES,
        remedy=remedy,
    )


class SiteFile(StoredRecord):
    """The state of one site in one run.

    Attributes:
        run: The coordinator's name for the run, or empty before the first contact.
        bytes: The bytes that have left the site in this run, over all its starts.
        accepted: Digest of the scheme that the site has agreed to.
        result: The run's result as JSON, once the site has the model.
        salt: A secret that is mixed into the digest of the site's files before that is
            sent, so that nobody can use the digest to confirm a guess of their
            contents.
        num_restarts: The value of `Record.num_restarts` under which the site's
            checkpoints were trained.
        coordinator: Stands for the key of the coordinator that the site follows. A
            stored file may lack it.
        redirect: After `join --coordinator`, a digest of the invitation, and the
            address that takes the place of the one in it.
    """

    run: str = ""
    bytes: Count = 0
    accepted: str = ""
    result: dict[str, Any] | None = None
    salt: str = field(default_factory=secrets.token_hex)
    num_restarts: int = 0
    coordinator: str = ""
    redirect: list[str] = field(default_factory=list)

    def write(self, run_dir: Path) -> None:
        """Saves the file, or raises `SetupError`."""
        _write(run_dir, SITE_FILE, self)


def read_site_file(run_dir: Path) -> SiteFile:
    """Returns the content of the file, or that of a new one if there is none.

    Raises:
        SetupError: If the file is damaged. It is not replaced silently, because a count
            of bytes that began again at 0 would let the site exceed its policy's limit.
    """
    remedy = "restore it, or delete it to count this run's bytes from 0"
    site_file: SiteFile = _read(
        run_dir=run_dir,
        name=SITE_FILE,
        parse=partial(from_json, hint=SiteFile),
        max_bytes=MAX_SITE_BYTES,
        remedy=remedy,
    )
    return site_file


def _write(run_dir: Path, name: str, state: Record | SiteFile) -> None:
    """Replaces the file `name` atomically, or raises `SetupError`."""
    path = run_dir / name
    content = {"version": VERSION, **asdict(state)}
    with wrap_os_errors(f"{path} cannot be written"):
        files.write_atomic(path.parent, path.name, to_json(content).encode())


def _read[T](
    run_dir: Path, name: str, parse: Callable[[Any], T], max_bytes: int, remedy: str
) -> T:
    """Parses the fields of the file `name`, or no fields if it is absent.

    Raises:
        SetupError: If the file is damaged. The message ends with `remedy`.
    """
    try:
        content = parse_json(files.read_regular(run_dir, name, max_bytes))
        return parse(check_version(content, run_dir / name))
    except FileNotFoundError:
        return parse({})
    except (OSError, ValueError, TypeError) as error:
        raise DamagedFileError(
            f"{run_dir / name} cannot be read: {format_reason(error)}; {remedy}"
        ) from error
