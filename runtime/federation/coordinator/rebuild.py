"""Rebuilds a lost coordinator's persistent state, its *record*, from the sites.

`serve --rebuild` first opens its port only to collect each site's inventory: the list
of its checkpoints, and its copy of the record (`state/record_backup.py`). A site may be
empty, or have been away for days, so no record is written until all have answered. The
newest record backup then says which checkpoints count. After that, the run resumes like
any other.

The run directory may hold a pipeline's copy, as it was fetched from the lost
coordinator. That copy then makes up for sites that have lost their disks too.

A coordinator that is only behind its sites needs no such round of answers, and
`catch_up` takes one site's record backup at once.
"""

import contextlib
from collections import defaultdict
from collections.abc import Callable, Mapping
from copy import replace
from functools import partial
from typing import Any

from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.dsl.vocabulary.queries.roles import is_masked
from diamond.dsl.vocabulary.queries.site_grid import SiteGrid
from diamond.runtime.actors.event_loop import POLL_SECONDS
from diamond.runtime.actors.messages import Layouts, to_typed
from diamond.runtime.base.processes.peers import SEE_ITS_OUTPUT
from diamond.runtime.base.storage import presence
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.storage.sites import LIST_FILE, label_sites, write_presence
from diamond.runtime.base.storage.steps_at_risk import StepRange
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.base.system.stop_signals import record_stop_signals
from diamond.runtime.core.training.metrics import CONVERGED, MetricsLog
from diamond.runtime.extensions.external_models.pretrained.pins import write_pin
from diamond.runtime.failures import RunInterruptedError, SetupError
from diamond.runtime.federation import decoding
from diamond.runtime.federation.copies.fetched import FetchedCopy, read_fetched_copy
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.messages.checkpoint_id import (
    CheckpointId,
    have_histories,
)
from diamond.runtime.federation.messages.expectations import (
    EXPECT_INVENTORY,
    Expectations,
)
from diamond.runtime.federation.messages.protocol import SUMMARY, Inventory
from diamond.runtime.federation.messages.site_connection import EXPECT_HELLO
from diamond.runtime.federation.network.addresses import Address, parse_address
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.federation.network.certificates import KEYS_FOLDER
from diamond.runtime.federation.network.server import Event, SiteServer
from diamond.runtime.federation.state.accepted_losses import AcceptedLosses
from diamond.runtime.federation.state.record import (
    DamagedFileError,
    Record,
    read_record,
)
from diamond.runtime.federation.state.record_backup import (
    SCHEME_FILE,
    SHARED,
    RecordBackup,
    parse_backup,
)
from diamond.runtime.federation.state.saved_work import index_holders


class IncompleteError(Exception):
    """The sites' answers do not make a record yet. The text says what is missing."""


def rebuild_record(
    scheme: Scheme,
    run: RunDirectory,
    *,
    listen: str,
    timeout: float,
    min_sites: int | None,
    accepted: AcceptedLosses,
    note: NoteFn,
    on_listening: Callable[[Address], None] = lambda address: None,
) -> None:
    """Gives `run` the record of the sites' run, unless it has a run by now.

    `min_sites` with checkpoints are enough, if it is given. `listen`, `timeout` and
    `on_listening` are as in `ServeOptions`.

    Raises:
        SetupError: If the scheme has masks, or fewer sites than the sites' run.
        RunInterruptedError: If a signal came before enough sites had answered.
    """
    if is_masked(scheme):
        raise SetupError(
            "a run with masked sums cannot be rebuilt, since its sites know each other "
            "by keys from the lost coordinator: restore its directory from a backup, "
            "or start anew, and in either case omit --rebuild"
        )
    with contextlib.suppress(DamagedFileError):
        record = read_record(run.path)
        if record.saved or record.num_restarts:
            return
    fetched = read_fetched_copy(run, note)
    has_keys = presence.exists(run.path / KEYS_FOLDER / LIST_FILE)
    if run.list_saved_steps() and not (fetched or has_keys):
        return  # These checkpoints are not a coordinator's, and `serve` refuses them.
    # Only the sites know the run's `--hosts`, so the larger number can be invited.
    hosted = find_hosted_pipeline(scheme)
    num_sites = hosted.num_hosts if hosted else scheme.mesh[0].size
    authority = Authority.create(
        run.path, name=scheme.name, num_sites=num_sites, address=listen
    )
    run.write_info(scheme.name, num_members=num_sites)
    write_presence(run.path, is_waiting=True)
    answers = Answers(
        num_sites,
        min_sites=min_sites,
        label=partial(label_sites, run.path),
        accepted=accepted,
        fetched=fetched,
        archive_every=scheme.train.archive,
    )
    owed: dict[int, Expectations] = defaultdict(partial(Expectations, EXPECT_HELLO))

    def check(
        connection: int, site: int, header: dict[str, Any], layouts: Layouts
    ) -> None:
        owed[connection].check(header, layouts)

    with (
        SiteServer(
            authority, listen, check=check, timeout=timeout, note=note
        ) as server,
        record_stop_signals() as signals,
    ):
        address = parse_address(listen)._replace(port=server.port)
        whom = "each site"
        if authority.list_admitted():
            whom = "any site that does not return by itself"
        note(
            f"listening on {address} to rebuild a run; invite {whom} under its old "
            f"number with `diamondc invite {run.path} --site N`, and have it join with "
            "its old directory as --out"
        )
        on_listening(address)
        while not signals:
            if (event := server.receive(POLL_SECONDS)) is None:
                continue
            try:
                if inventory := _hear(
                    event=event,
                    server=server,
                    authority=authority,
                    owed=owed,
                    note=note,
                ):
                    answers.add(event.site, inventory)
                    step = answers.write_record(run)
                    note(f"rebuilt the run at step {step:,}; the sites connect again")
                    return
            except IncompleteError as error:
                note(str(error))
            except ValueError as error:
                server.drop(event.connection, str(error))
    raise RunInterruptedError("stopped; the same command rebuilds the run", signals[0])


def _hear(
    event: Event,
    server: SiteServer,
    authority: Authority,
    owed: Mapping[int, Expectations],
    note: NoteFn,
) -> Inventory | None:
    """Handles an event, and returns any inventory. `ValueError` drops the site."""
    connection, site, content = event
    name = f"site {authority.label(site)}"
    if isinstance(content, str):
        note(f"{name} {content}")
        return None
    match to_typed(content, decoding.FROM_SITE):
        case protocol.Hello(version):
            protocol.check_site_version(version)
            owed[connection].expect([EXPECT_INVENTORY])
            server.send(connection, protocol.RequestInventory())
        case protocol.Fail(cause):
            # The user may have named the wrong directory, and can then try another.
            authority.mark_invitation(site, "returned")
            note(f"{name} {protocol.FAILURES[cause][1]}; {SEE_ITS_OUTPUT}")
        case Inventory(saved=saved) as inventory:
            authority.mark_invitation(site, "held")
            note(f"{name} has {'' if saved else 'no '}checkpoints")
            return inventory
    return None


def catch_up(backup: RecordBackup, run: RunDirectory, note: NoteFn) -> bool:
    """Replaces an outdated record by the later version that a site's record backup has.

    Returns:
        Whether that version has the scheme that the coordinator was serving.
    """
    outdated = read_record(run.path)
    record = _make_record(backup)
    record.history = backup.history
    # A record backup says nothing of the other sites' data, so what is known of that
    # stays.
    if record.num_restarts == outdated.num_restarts:
        record.scans |= outdated.scans
        record.marks = outdated.marks
        record.doubts = outdated.doubts
        record.changes = [x for x in outdated.changes if x["site"] != backup.site]
    _add_site(record, backup.site, backup)
    _store_record(record, backup, run)
    note(
        f"this directory ended at step {outdated.saved_step:,}, like an old backup, "
        f"and has caught up to step {record.saved_step:,} from site "
        f"{label_sites(run.path, backup.site)}; the sites connect again, and may "
        "have a later checkpoint"
    )
    if record.scheme != outdated.scheme:
        note(
            "the run was last served with another scheme, which each site has as "
            f"{SCHEME_FILE}; any --change counts only if you repeat this command"
        )
    return record.scheme == outdated.scheme


def _make_record(backup: RecordBackup) -> Record:
    return Record(**{name: getattr(backup, name) for name in SHARED})


def _add_site(record: Record, site: int, backup: RecordBackup) -> None:
    """Gives a record what only this site's record backup knows."""
    record.changes += backup.changes
    if backup.scan is not None:
        record.scans[str(site)] = backup.scan
    if backup.mark is not None:
        record.marks[str(site)] = backup.mark


def _store_record(record: Record, backup: RecordBackup, run: RunDirectory) -> None:
    """Writes a record, with the evaluations and the pin of its backup."""
    evaluations = dict(backup.evaluations)
    with MetricsLog(run.metrics, record.saved_step) as log:
        # An old log may have steps that the run has undone since, or measured by
        # another loss. None of those may count as the best.
        void = [x for x in log.evaluations if log.evaluations[x] != evaluations.get(x)]
        if void:
            log.rewind(min(void) - 1)
        for step, metrics in evaluations.items():
            log.write_evaluation(step, metrics)
        if backup.converged_step is not None:
            log.write({"step": backup.converged_step, CONVERGED: True})
    if backup.pin:
        write_pin(run.path, backup.pin)
    record.write(run.path)  # This comes last, as it marks the run as rebuilt.


class Answers:
    """Keeps each site's latest inventory, and decides what record they make.

    Args:
        max_sites: The most sites that the served scheme can have.
        min_sites: So many sites with checkpoints are enough. By default, all must
            answer, since the first may have been out of the run for days.
        label: Formats sites' numbers with their names.
        accepted: The losses of steps that the user has accepted.
        fetched: The copy of a pipeline that the run directory has, if any.
        archive_every: The scheme's `archive`.
    """

    def __init__(
        self,
        max_sites: int,
        min_sites: int | None,
        label: Callable[..., str],
        accepted: AcceptedLosses,
        fetched: FetchedCopy | None = None,
        archive_every: int | None = None,
    ) -> None:
        self._max_sites = max_sites
        self._label = label
        self._accepted = accepted
        self._fetched = fetched
        self._archive_every = archive_every
        self._min_sites = min_sites
        self._inventory: dict[int, Inventory] = {}
        self._backups: dict[int, RecordBackup] = {}

    def add(self, site: int, inventory: Inventory) -> None:
        """Replaces a site's answer, or raises `ValueError` if it is malformed."""
        if not have_histories(inventory.saved):
            raise ValueError("sent a malformed list of checkpoints")
        self._backups.pop(site, None)
        if inventory.memo:
            self._backups[site] = parse_backup(inventory.memo)
        self._inventory[site] = inventory

    def write_record(self, run: RunDirectory) -> int:
        """Stores the record and what goes with it, and returns its latest step.

        Raises:
            IncompleteError: If a further answer, or another one, is needed.
        """
        backup = self._choose_backup()
        record = _make_record(backup)
        complete = self._list_complete(backup)
        for step, history in complete:
            assert history is not None
            if step > record.saved_step:  # Such a step may be an archived one.
                record.add_saved(step, history, None, self._archive_every)
        record.saved = complete
        record.go_back(complete[-1])
        for site, own in self._backups.items():
            _add_site(record, site, own)
        _store_record(record, backup, run)
        return record.saved_step

    def _choose_backup(self) -> RecordBackup:
        """Returns the newest backup, once no site that may have a newer one is due."""
        runs = defaultdict(list)
        for site, inventory in sorted(self._inventory.items()):
            if inventory.saved:
                runs[inventory.run, inventory.restarts].append(site)
        if len(runs) > 1:
            groups = " and of site ".join(self._label(*x) for x in runs.values())
            raise IncompleteError(
                f"the checkpoints of site {groups} are from different runs: have those "
                "with the wrong one join with their directory of this run as --out"
            )
        backups = [x for x in self._backups.values() if (x.run, x.num_restarts) in runs]
        if self._fetched:
            if not all(map(self._fetched.belongs_to, backups)):
                raise IncompleteError(
                    "the copy in this directory and the sites' checkpoints are from "
                    "different runs: check --out here and at the sites"
                )
            backups += filter(None, [self._fetched.backup])
        backup = max(backups, key=lambda x: (x.revision, x.time), default=None)
        if backup is None:
            raise IncompleteError(
                "waiting for a site that has a checkpoint and a copy of the record; if "
                "none has, start anew without --rebuild"
            )
        if (num_sites := len(backup.gathered[SUMMARY])) > self._max_sites:
            raise SetupError(
                f"the sites' run has {num_sites} sites: serve its scheme, which each "
                f"of them has in {SCHEME_FILE} of its run directory"
            )
        missing = [site for site in range(num_sites) if site not in self._inventory]
        holders = [site for sites in runs.values() for site in sites]
        if missing and len(holders) < (self._min_sites or num_sites):
            raise IncompleteError(
                f"waiting for site {self._label(*missing)}, which may have a later "
                "checkpoint; for a lost one, any machine can join with a new --out"
            )
        return backup

    def _list_complete(self, backup: RecordBackup) -> list[CheckpointId]:
        """Returns the checkpoints for the record, or raises `IncompleteError`."""
        grid = SiteGrid(
            num_replicas=len(backup.gathered[SUMMARY]) // backup.num_stages,
            num_stages=backup.num_stages,
        )
        holders = index_holders({site: x.saved for site, x in self._inventory.items()})
        copied = self._fetched.copies if self._fetched else []
        found = {*holders, *copied}
        whole = {x for x in found if x in copied or grid.covers_stages(holders[x])}
        record = replace(_make_record(backup), history=backup.history)
        last = record.saved_step
        valid = [*record.saved, *record.list_unrecorded(found)]
        complete = sorted(whole.intersection(valid))
        archived = [x for x in record.archived if x in whole]
        fallbacks = [*archived[-1:], *copied]
        if fallbacks and (not complete or complete[-1].step < max(fallbacks).step):
            by_step = {x.step: x for x in (*complete, *fallbacks)}
            complete = sorted(by_step.values())
        # The sites' backups lack the checkpoint that was saved last.
        newest = max((x.step for x in valid or found), default=0)
        problem = (
            f"the sites lack a part of the checkpoint of step {newest:,}: have each "
            "join with its old directory as --out"
        )
        if not complete:
            if backup.num_stages > 1:
                problem += ", or serve with a copy of the lost directory as --out"
            raise IncompleteError(problem)
        start = complete[-1].step
        steps = StepRange(start + 1, newest)
        # A crash amid that save would have left each site an earlier checkpoint.
        num_holders = sum(bool(x.saved) for x in self._inventory.values())
        is_cut_short = start >= last and num_holders == len(backup.gathered[SUMMARY])
        if (
            start >= newest
            or is_cut_short
            or self._accepted.covers(steps, counts_change=False)
        ):
            return complete
        # Only the start finds out whether `--change` is meant for something else, so
        # the record keeps the steps for it to judge.
        if self._accepted.covers(steps):
            return [*complete, *(x for x in valid if x.step > start)]
        # Going on from an older one would delete the rest of this one.
        option = self._accepted.ask(steps)
        raise IncompleteError(
            f"{problem}, or add `{option}` to go on from step {start:,}"
        )
