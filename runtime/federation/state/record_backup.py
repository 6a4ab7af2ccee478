"""Backs up the coordinator's persistent state, its *record*, at every site.

That copy is the site's *record backup*. It has nothing about another site that the run
does not tell all sites anyway. It travels with the instructions to train, so it is on a
site's disk before any checkpoint that it describes. The first instruction of a
connection has all of it, and later ones only what has changed. `coordinator/rebuild.py`
collects them.

The coordinator signs each, so that it can trust one after its own directory was
restored from an old snapshot. A pipeline's coordinator also keeps one outside the
folder of its keys, so that whoever fetches its copy of the stages can rebuild the run
without any site's disk.
"""

import contextlib
import copy
import json
import time
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from diamond.runtime.actors.messages import (
    MAX_HEADER_BYTES,
    MAX_HEADER_WEIGHT,
    Message,
    RawMessage,
    index_kinds,
    to_typed,
    weigh_json,
)
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.untrusted_json import Count, check_type, parse_json
from diamond.runtime.core.data.place import BatchSize
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.extensions.external_models.pretrained.pins import read_pin
from diamond.runtime.failures import wrap_os_errors
from diamond.runtime.federation.messages.checkpoint_id import (
    CheckpointId,
    have_histories,
)
from diamond.runtime.federation.messages.protocol import (
    SUMMARY,
    Evaluation,
    TrainingStart,
    require,
)
from diamond.runtime.federation.state.record import DataChange, FormerSettings, Record
from diamond.runtime.federation.state.timeline import Timeline
from diamond.runtime.upgrade.served import upgrade_backup

BACKUP_FILE = "sites/memo.json"
SCHEME_FILE = "sites/served.diamond"
OWN_BACKUP_FILE = "memo.json"  # This is at the coordinator.
# A record backup has to fit into a message's header, beside that message's other
# fields.
MAX_BACKUP_BYTES = MAX_HEADER_BYTES - 2**20
MAX_BACKUP_WEIGHT = MAX_HEADER_WEIGHT - 2**17
# These fields of the record are the same in all record backups.
SHARED = (
    *("run", "scheme", "gathered", "meta", "saved", "format", "left_out"),
    *("num_restarts", "hosts", "archived", "origin", "former", "sizes"),
    *("revision", "starts"),
)
_TOO_LARGE = (
    "this run's record is too large for the sites to keep, so --rebuild cannot replace "
    "this coordinator: back up its directory"
)
_LATER = "later evaluations"  # In a delta, these are to be appended to those so far.


class RecordBackup(Message, kind="memo"):
    """The fields of a record backup. Those in `SHARED` are as in `Record`.

    Attributes:
        time: The coordinator's clock at the latest delta. It decides only between
            record backups of one revision, or without any.
        history: The history under which the site was last told to train.
        num_stages: The number of sites that together have one whole checkpoint.
        pin: The digests of the pretrained weights with which the run began, if any.
        evaluations: Those by which `keep` and `stop` decide.
        converged_step: The step at which a model that learns by sums was done, if any.
        site: The index of the site that has this record backup.
        scan: That site's entry in `Record.scans`, if it has one.
        mark: Its entry in `Record.marks`, if it has one.
        changes: Its entries in `Record.changes`.
        signature: The coordinator's signature of all other fields.
    """

    run: str
    scheme: str
    gathered: dict[str, list[Any]]
    meta: dict[str, Any]
    saved: list[CheckpointId]
    format: Count
    left_out: list[Count]
    num_restarts: Count
    hosts: Count | None
    archived: list[CheckpointId]
    origin: CheckpointId | None
    former: list[FormerSettings]
    sizes: list[BatchSize]
    time: float
    history: str
    num_stages: Count
    pin: dict[str, str]
    evaluations: list[Evaluation]
    converged_step: Count | None
    site: Count
    scan: list[Any] | None
    mark: str | None
    changes: list[DataChange]
    revision: Count
    starts: list[TrainingStart]
    signature: str

    @property
    def timeline(self) -> Timeline:
        """That of the record of which this is a copy."""
        return Timeline(self.revision, tuple(self.starts))


def parse_backup(fields: dict[str, Any]) -> RecordBackup:
    """Returns a backup, or raises `ValueError` with a reason to drop its site."""
    fields = upgrade_backup(fields)
    with contextlib.suppress(ValueError):
        backup = to_typed(
            RawMessage(fields | {"kind": RecordBackup.kind}), index_kinds(RecordBackup)
        )
        if (
            isinstance(backup, RecordBackup)
            and 0 < backup.num_stages <= len(backup.gathered.get(SUMMARY, ()))
            and have_histories(backup.saved + backup.archived)
            and all(
                name.isprintable() and isinstance(value, float | None)
                for evaluation in backup.evaluations
                for name, value in evaluation.metrics.items()
            )
        ):
            return backup
    raise ValueError(f"has a damaged {BACKUP_FILE}: delete that file, and join again")


def encode_for_signature(backup: dict[str, Any]) -> bytes:
    """Returns the signed bytes of a backup, in whatever order its deltas came."""
    fields = {name: value for name, value in backup.items() if name != "signature"}
    return json.dumps(fields, sort_keys=True).encode()


@dataclass(frozen=True)
class BackupSource:
    """Has all that a coordinator puts into backups, while it leads the rounds."""

    record: Record
    controller: RunController
    num_stages: int
    run_dir: Path
    sign: Callable[[bytes], str]

    def tell(
        self, site: int, history: str | None, told: dict[str, Any]
    ) -> dict[str, Any] | None:
        """Returns the delta for a site, if any, and adds it to what it was `told`."""
        record = self.record
        is_same_start = told and told["history"] == history
        evaluations = sorted(self.controller.evaluations.items())
        backup = {name: getattr(record, name) for name in SHARED} | {
            "history": history,
            "num_stages": self.num_stages,
            "pin": told["pin"] if is_same_start else read_pin(self.run_dir),
            "evaluations": evaluations,
            "converged_step": self.controller.converged_step,
            "site": site,
            "scan": record.scans.get(str(site)),
            "mark": record.marks.get(str(site)),
            "changes": [dict(x) for x in record.changes if x["site"] == site],
        }
        delta = {
            key: x for key, x in backup.items() if key not in told or told[key] != x
        }
        earlier = told.get("evaluations")
        # A shallow copy shares its items, which makes the next comparison cheap.
        told |= {key: copy.copy(x) for key, x in delta.items()}
        if (
            earlier
            and "evaluations" in delta
            and evaluations[: len(earlier)] == earlier
        ):
            later: Any = delta.pop("evaluations")
            delta[_LATER] = later[len(earlier) :]
        if not delta:
            return None
        backup["time"] = delta["time"] = time.time()
        content = encode_for_signature(backup)
        # Only huge statistics of columns make it so large. Python warns once.
        if len(content) > MAX_BACKUP_BYTES or weigh_json(content) > MAX_BACKUP_WEIGHT:
            warnings.warn(_TOO_LARGE, stacklevel=1)
            return None
        return delta | {"signature": self.sign(content)}

    def write_own(self) -> None:
        """Stores site 0's record backup at the coordinator, or raises `SetupError`."""
        backup = self.tell(0, self.record.history, told={})
        with wrap_os_errors(f"{self.run_dir / OWN_BACKUP_FILE} cannot be written"):
            files.write_atomic(
                self.run_dir, OWN_BACKUP_FILE, json.dumps(backup).encode()
            )


def store_backup_delta(
    run_dir: Path, backup: dict[str, Any], delta: dict[str, Any]
) -> None:
    """Adds a delta to a site's `backup` from this connection, and stores it.

    Raises:
        SetupError: If the delta is malformed, or the files cannot be written.
    """
    backup |= delta
    earlier = backup.get("evaluations")
    later = backup.pop(_LATER, [])
    require(type(earlier) is type(later) is list, "the storing of a malformed record")
    backup["evaluations"] = earlier + later
    contents = {BACKUP_FILE: json.dumps(backup)}
    require(
        len(contents[BACKUP_FILE]) < MAX_HEADER_BYTES, "the storing of a huge record"
    )
    if "scheme" in delta:  # The coordinator's user may lose that file too.
        contents[SCHEME_FILE] = str(delta["scheme"])
    for name, text in contents.items():
        path = run_dir / name
        with wrap_os_errors(f"{path} cannot be written"):
            files.write_atomic(path.parent, path.name, text.encode(errors="replace"))


def read_backup(run_dir: Path, name: str = BACKUP_FILE) -> dict[str, Any]:
    """Returns a stored backup, which is empty if the file is missing or damaged."""
    # This may be the only one that is left, so a failed read is repeated.
    for _ in range(2):
        with contextlib.suppress(OSError, ValueError, TypeError):
            content = files.read_regular(run_dir, name, MAX_HEADER_BYTES)
            return check_type(dict, parse_json(content))
    return {}
