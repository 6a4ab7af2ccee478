"""Runs `diamondc serve`, the coordinator of sites that share no files.

The coordinator has no data, and leaves all training to the sites. It learns the shapes
of the data from the sites, and plans the scheme for those shapes as they do. The result
is its `RunSpec`. The coordinator then leads the sites through the rounds. What it
does differently if they are the stages of a pipeline is in `serving.py`.
docs/guides/connecting_sites.md describes this for users.
"""

import contextlib
import math
import sys
from collections.abc import Callable, Mapping, Sequence
from copy import replace
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from diamond.dsl.emit import emit_scheme
from diamond.dsl.support import check_branch_support
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.base_model import get_adapter_folder
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.dsl.vocabulary.queries.roles import is_masked
from diamond.dsl.vocabulary.queries.selection import keep_best_of_stop
from diamond.runtime.actors.event_loop import POLL_SECONDS, run_event_loop
from diamond.runtime.actors.journal import Journal
from diamond.runtime.actors.result import collect_result
from diamond.runtime.assembly.preflight import check_hazards, check_new_codecs
from diamond.runtime.base.console.progress import Progress
from diamond.runtime.base.storage.masks import mark_masked
from diamond.runtime.base.storage.run_layout import RunDirectory, split_checkpoint
from diamond.runtime.base.storage.steps_at_risk import StepRange
from diamond.runtime.base.system.stop_signals import (
    raise_on_stop_signals,
    record_stop_signals,
)
from diamond.runtime.core.checkpoints.manifest import FORMAT_VERSION
from diamond.runtime.core.data.dataset import no_log
from diamond.runtime.core.training.metrics import NOT_CONVERGED, MetricsCallback
from diamond.runtime.core.training.result import TrainingResult
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.core.training.saving.run_store import WAY_OUT
from diamond.runtime.core.training.saving.start import Start
from diamond.runtime.devices import return_large_blocks
from diamond.runtime.extensions.external_models.imported.open import open_imported
from diamond.runtime.extensions.external_models.pretrained.peft_folder import (
    list_peft_files,
    read_peft_folder,
)
from diamond.runtime.failures import Failure, RunInterruptedError, SetupError
from diamond.runtime.federation.base_model import model_transfer
from diamond.runtime.federation.base_model.digests import (
    BaseCopy,
    offer_base,
    prepare_base,
)
from diamond.runtime.federation.base_model.served_model import ServedModel
from diamond.runtime.federation.base_model.small_files import list_small_files
from diamond.runtime.federation.coordinator.best_step import warn_of_worse_result
from diamond.runtime.federation.coordinator.gateway import SiteGateway
from diamond.runtime.federation.coordinator.handover import Handover
from diamond.runtime.federation.coordinator.port import recall_port
from diamond.runtime.federation.coordinator.rebuild import catch_up, rebuild_record
from diamond.runtime.federation.coordinator.serving import (
    Serving,
    choose_serving,
    recall_hosts,
)
from diamond.runtime.federation.coordinator.stages.sampling import (
    CANNOT_STAY,
    offer_sampling,
)
from diamond.runtime.federation.coordinator.transport import TransportSettings
from diamond.runtime.federation.copies.fetched import has_copy
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.network.addresses import Address, parse_address
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.federation.network.server import SiteServer
from diamond.runtime.federation.spec.inputs import read_tokenizer
from diamond.runtime.federation.spec.run_spec import RunSpec
from diamond.runtime.federation.stages.new_data import report_new_data
from diamond.runtime.federation.state import branches
from diamond.runtime.federation.state.accepted_losses import AcceptedLosses
from diamond.runtime.federation.state.changes import RestartError
from diamond.runtime.federation.state.former_best import record_former_best
from diamond.runtime.federation.state.growth import (
    check_served_changes,
    plan_served_start,
    record_batch,
)
from diamond.runtime.federation.state.record import CHANGE, Record, read_record
from diamond.runtime.federation.state.record_backup import BackupSource
from diamond.runtime.federation.state.results import (
    decode_result,
    encode_result,
    explain_missing_model,
)
from diamond.runtime.federation.state.saved_work import BehindError, SavedWork
from diamond.runtime.upgrade.former_defaults import state_former_defaults
from diamond.runtime.upgrade.runs import find_served_origin

_STOPPED_IN_PLANNING = "stopped while planning; the same command resumes"


@dataclass(frozen=True, kw_only=True)
class ServeOptions:
    """How a scheme is served.

    Attributes:
        root: Directory of the scheme, for its pretrained weights.
        run_dir: Directory for keys, logs and the final model.
        listen: `HOST:PORT` to listen on. Port 0 is the run's earlier one, or any.
        num_hosts: The number of sites, which says whether each replica of a pipeline
            or each of their stages is one. By default, it is that of the run so far,
            and at first the size of the outermost axis.
        min_sites: The fewest sites with which training starts and goes on. By default,
            all have to be there at the start, and a majority suffices afterwards.
        timeout: Seconds of silence after which a site is lost.
        patience: Seconds after which a site is dropped if it still sends heartbeats,
            but owes an answer and none of its messages makes progress.
        copy_every: The least seconds between the starts of two copies of the stages.
        plugins: The digest of each plugin, from `digest_plugins`.
        log: Receives the numbers of each record in the metrics log.
        refits: Whether a finished model that learns by sums is fitted again.
        branch_from: A checkpoint of another served run, from which this one starts.
        may_change: Whether to go on from checkpoints that had other settings.
        given_up: The saved steps whose loss the user accepts.
        rebuilds: Whether to recover the record from the sites, if there is none.
        run: The result of `open_run` for `run_dir`, if the caller holds it already.
        on_listening: Gets the address whenever the port has been opened.
        stays: Whether to keep the stages for `sample` after the end, until a signal.
    """

    root: Path
    run_dir: Path
    listen: str
    num_hosts: int | None = None
    min_sites: int | None = None
    timeout: float = 30.0
    patience: float = math.inf
    copy_every: float = 0.0
    plugins: Mapping[str, str] = field(default_factory=dict)
    log: MetricsCallback | None = None
    refits: bool = False
    branch_from: Path | None = None
    may_change: bool = False
    given_up: Sequence[StepRange] = ()
    rebuilds: bool = False
    run: RunDirectory | None = None
    on_listening: Callable[[Address], None] = lambda address: None
    stays: bool = False


class _PauseError(Exception):
    """All sites have saved, since `leaver` has to leave, and dial `port` again."""

    def __init__(self, leaver: str, port: int) -> None:
        super().__init__(f"site {leaver} was stopped")
        self.port = port


def serve_sites(
    scheme: Scheme, options: ServeOptions, progress: Progress
) -> tuple[RunSpec, TrainingResult]:
    """Coordinates a run to its end, resuming it if the sites have checkpoints.

    Raises:
        InvalidSchemeError: If sites cannot train the scheme.
        SetupError: If the directory has another run, or the port cannot be used.
        RunInterruptedError: If a signal stopped the run before the model was here.
        RunError: If training has ended, and no site has supplied the model.
    """
    accepted = AcceptedLosses(
        options.run_dir, options.given_up, may_change=options.may_change
    )
    if options.rebuilds:
        listen = recall_port(options.listen, options.run_dir, progress)
        with _hold_run(scheme, options) as run:
            rebuild_record(
                scheme,
                run,
                listen=listen,
                timeout=options.timeout,
                # A site that has not answered keeps any later steps, and is refused.
                min_sites=options.min_sites if options.may_change else None,
                accepted=accepted,
                note=progress.note,
                on_listening=options.on_listening,
            )
    serving = _choose_serving(scheme, options)
    if options.refits and not find_regime(scheme.model).step_reads_all_rows:
        raise SetupError(
            "--refit is for fitting from summary statistics: raise `steps` to train on"
        )
    if options.stays and serving.hosted is None:
        raise SetupError(CANNOT_STAY)
    may_change_data = options.may_change
    while True:
        try:
            return _serve(
                serving,
                options,
                progress,
                accepted,
                written=scheme,
                may_change_data=may_change_data,
            )
        except RestartError as error:
            port = error.port
            progress.note(str(error))
        except _PauseError as error:
            port = error.port
            progress.note(f"{error}; all have saved, and wait for it")
        except BehindError as error:
            port = error.port
            with _hold_run(scheme, options) as run:
                if not catch_up(error.backup, run, progress.note):
                    # The user has judged the change by the outdated record.
                    options = replace(options, may_change=False)
        serving = _choose_serving(scheme, options)
        # The run now has other steps than the user knew of.
        accepted.expire()
        may_change_data = False
        # Serving anew closes all connections, and the sites reconnect by themselves.
        # The port must therefore stay the same, even if the system had chosen it.
        address = parse_address(options.listen)._replace(port=port)
        options = replace(options, listen=str(address))


def _hold_run(
    scheme: Scheme, options: ServeOptions
) -> contextlib.AbstractContextManager[RunDirectory]:
    """Locks the run directory, unless the caller holds it already."""
    if options.run:
        return contextlib.nullcontext(options.run)
    return open_run(options.run_dir, scheme.name)


def _choose_serving(scheme: Scheme, options: ServeOptions) -> Serving[Any]:
    """Calls `choose_serving` with the run's defaults, and its last `--hosts`."""
    record = read_record(options.run_dir)
    num_hosts = options.num_hosts or recall_hosts(scheme, options.run_dir)
    if options.branch_from:
        check_branch_support(scheme, "serve", SetupError)
        origin, _ = split_checkpoint(options.branch_from)
        num_hosts = num_hosts or recall_hosts(scheme, origin)
        record = record if record.scheme else read_record(origin)
    if record.saved:
        scheme = find_served_origin(record.format).restate(scheme, no_log)
    scheme = keep_best_of_stop(scheme)
    return choose_serving(scheme, num_hosts)


def _serve(
    serving: Serving[Any],
    options: ServeOptions,
    progress: Progress,
    accepted: AcceptedLosses,
    *,
    written: Scheme,
    may_change_data: bool,
) -> tuple[RunSpec, TrainingResult]:
    """Opens the port, and serves the run until it ends or has to be served anew."""
    scheme = serving.scheme
    num_sites = serving.num_sites
    wanted = options.min_sites
    if wanted is not None and wanted > num_sites:
        raise SetupError(f"--min-sites {wanted}, but the mesh has only {num_sites}")
    min_sites = serving.choose_min_sites(wanted)
    num_to_start = wanted or num_sites
    imported = open_imported(scheme, options.root)
    prepare_base(scheme, options.root, progress.note, is_cut=serving.hosted is not None)
    folder = imported.folder if imported else scheme.train.pretrained or ""
    listing = imported.listing if imported else {}
    if adapters := get_adapter_folder(scheme) or "":
        read_peft_folder(options.root, adapters)  # No site should fetch one in vain.
    # Sites have agreed to the text as it was written, and add former defaults
    # themselves.
    text = model_transfer.mark_scheme(emit_scheme(written), listing)
    with contextlib.ExitStack() as stack:
        run = stack.enter_context(_hold_run(scheme, options))
        record, spec = _open_record(
            serving=serving,
            text=text,
            run=run,
            options=options,
            progress=progress,
            accepted=accepted,
        )
        # Like a loss, other data is accepted only at the start that the user has made.
        asks_for_data = (
            may_change_data and spec and serving.may_change_data(spec, record)
        )
        start = None
        # Whether a finished run has steps left for a change depends on its new data.
        if spec and not (asks_for_data and record.saved_step >= spec.num_steps):
            start = _plan_start(serving, spec, record, options, progress)
        elif spec:
            check_served_changes(spec, record, run.path)
        resumed = branches.find_resumed_run(record, options.branch_from, run.path)
        may_lack = serving.hosted is not None
        base = offer_base(
            scheme, options.root, run.path, resumed, progress.note, may_lack=may_lack
        )
        listen = recall_port(options.listen, run.path, progress)
        authority = Authority.create(
            run.path, name=scheme.name, num_sites=num_sites, address=listen
        )
        record.write(run.path)
        mark_masked(run.path, is_masked(scheme))
        model = ServedModel(
            folder=options.root / folder,
            listing=listing,
            small_files=list_small_files(scheme, options.root),
            tokenizer=read_tokenizer(scheme, options.root),
            base=base,
            adapter_folder=options.root / adapters,
            adapters=list_peft_files(options.root, adapters) if adapters else {},
        )
        saved_work = SavedWork(
            record,
            authority,
            accepted=accepted,
            note=progress.note,
        )
        gateway = SiteGateway(
            scheme,
            record,
            run.path,
            model=model,
            plugins=options.plugins,
            num_sites=num_sites,
            num_to_start=num_to_start,
            min_sites=min_sites,
            authority=authority,
            saved_work=saved_work,
            make_server=partial(
                SiteServer,
                authority,
                listen,
                timeout=options.timeout,
                note=progress.note,
            ),
            note=progress.note,
            questions_class=serving.questions_class,
        )
        if start and serving.has_outdated_counts(record):
            spec = start = None  # Both follow from the counts that the sites now send.
            gateway.ask_for_data()
        elif asks_for_data:
            gateway.ask_for_data()
        stack.enter_context(gateway.listening())
        signals = stack.enter_context(record_stop_signals())
        stack.callback(_hang_up_if_hurried, gateway.server, signals)
        advice = "each joins with its invitation"
        if record.is_new_branch:
            advice += ", and with --branch-from"
        elif record.result is not None and asks_for_data:
            advice = "the run has ended, and goes on if they join with other data"
        elif record.result is not None and options.stays:
            advice = "each repeats its `diamondc join`, to answer `diamondc sample`"
        elif record.result is not None:
            advice = "only the model is left to hand over"
            if options.may_change:
                advice += ": to train on newer data, raise `train.steps`"
        elif record.saved and spec:
            advice = f"{min_sites} of them resume after a minute's wait for the others"
            if min_sites == num_sites:
                advice = "they resume once all are back"
        address = parse_address(listen)._replace(port=gateway.server.port)
        progress.note(f"listening on {address} for {num_sites} sites; {advice}")
        if not record.saved and (roles := serving.describe_roles()):
            progress.note(roles)
        options.on_listening(address)
        if not record.gathered:
            run.write_info(scheme.name, num_members=num_sites)
        described = record.gathered.get(protocol.SUMMARY)
        while not gateway.knows_data:
            if signals:
                raise RunInterruptedError("stopped before the first step", signals[0])
            gateway.receive(POLL_SECONDS)
        if asks_for_data and record.gathered[protocol.SUMMARY] != described:
            record.result = None
            spec = _plan(serving, record, options, progress)
            start = _plan_start(serving, spec, record, options, progress)
            report_new_data(spec.session, record.data_step, progress.note)
        elif asks_for_data and record.result is not None:
            progress.note("the data has not changed, so no step is left")
        spec = spec or _plan(serving, record, options, progress)
        stack.enter_context(
            offer_sampling(
                spec, gateway, stays=options.stays, patience=options.patience
            )
        )
        if record.result is None:
            start = start or _plan_start(serving, spec, record, options, progress)
            if start.changes:
                accepted.note_other_change()
                record_former_best(record, start, progress.note)
            record.meta = spec.meta
            result = _train(
                serving=serving,
                spec=spec,
                start=start,
                gateway=gateway,
                run=run,
                min_sites=min_sites,
                signals=signals,
                options=options,
                progress=progress,
            )
            record.result = result
            record.has_model = False
            record.served = []
            record.write(run.path)
            gateway.spool.clear()
        elif not record.has_model:
            # A site that could not send the model before may be able to now.
            record.served = []
        # The final model may take frozen weights from files that may have been
        # overwritten during the run.
        BaseCopy(
            scheme=scheme, root=options.root, run=run, offered=base, note=progress.note
        ).recheck(may_lack)
        handover = Handover(
            spec, gateway, lambda: bool(signals), options.patience, stays=options.stays
        )
        serving.hand_over(spec, handover, run)
        if not record.has_model:
            raise explain_missing_model(record.result, signals)
        gateway.spool.clear()
    warn_of_worse_result(record.result, scheme.train.keep, progress.note)
    return spec, decode_result(record.result, run)


def _hang_up_if_hurried(server: SiteServer, signals: Sequence[int]) -> None:
    """Keeps the promise that a second Ctrl-C exits at once."""
    if len(signals) > 1:
        server.abandon_connections()


def _open_record(
    serving: Serving[Any],
    text: str,
    run: RunDirectory,
    options: ServeOptions,
    progress: Progress,
    accepted: AcceptedLosses,
) -> tuple[Record, RunSpec | None]:
    """Returns the run's record, and its spec if the data's shapes are known."""
    scheme = serving.scheme
    record = read_record(run.path)
    if not record.scheme and run.list_saved_steps():
        if has_copy(run):
            raise SetupError(
                f"{run.path} has a coordinator's copy, but not its record: if that "
                "coordinator is lost, add --rebuild to take its place"
            )
        raise SetupError(f"{run.path} has a run that was not served; {WAY_OUT}")
    if options.branch_from:
        record = branches.branch_record(record, options.branch_from, run.path)
    refits = options.refits and record.result is not None
    if record.saved:
        serving.adopt(record, run.path)
        record_batch(record, scheme, run.path)
    else:
        check_new_codecs(scheme, run)
        if state_former_defaults(scheme, record.format) != scheme:
            record.gathered = {}  # The sites have read their data otherwise.
    if (text, serving.recorded_hosts) != (record.scheme, record.hosts):
        record.scheme = text
        record.hosts = serving.recorded_hosts
        record.result = None
        if not record.saved:
            record.gathered = {}
            record.left_out = []
            record.history = ""
            record.meta = {}  # Without a checkpoint, a pipeline may be cut anew.
    # `left_out` lists the batches that this run has skipped because they gave a NaN or
    # an infinity. Under `non_finite = stop`, a site insists on training on every batch
    # in order, and would refuse the rounds in which later batches replace the skipped
    # ones.
    if record.left_out and scheme.train.non_finite == "stop":
        raise SetupError(f"{run.path} has skipped batches: keep `non_finite` as it was")
    if protocol.SUMMARY not in record.gathered:
        record.format = record.format if record.saved else FORMAT_VERSION
        return record, None
    spec = _plan(serving, record, options, progress)
    serving.recut(spec, record, accepted, progress.note)
    if refits:
        plan_served_start(
            spec=spec,
            record=record,
            run_dir=run.path,
            may_change=options.may_change,
            note=progress.note,
        )
        record.restart()
        return record, None
    return record, spec


# Planning may take minutes, and never looks at the signals that have been recorded.
@raise_on_stop_signals(_STOPPED_IN_PLANNING)
def _plan(
    serving: Serving[Any], record: Record, options: ServeOptions, progress: Progress
) -> RunSpec:
    """Plans the spec on made-up data with the shapes that the sites have described."""
    try:
        with progress.show_activity("planning the run"):
            spec: RunSpec = serving.plan(
                record, options.root, options.run_dir, progress.note
            )
    except RunInterruptedError:
        raise  # The sites go on with the descriptions that they have got.
    except Failure:
        # Unless training has saved a checkpoint, the stored statistics and shapes of
        # the sites' data are deleted, so that the sites can correct their data and send
        # new ones.
        if not record.saved:
            replace(record, gathered={}).write(options.run_dir)
        raise
    # Drawing the initial weights takes several times their size in memory. The memory
    # allocator would keep that memory for reuse, which pays off in training, but the
    # coordinator does not train. The allocator is therefore told to return large blocks
    # to the operating system.
    return_large_blocks(2**24)
    check_hazards(spec.session, progress.note, is_new=not record.saved)
    serving.review(spec, progress.note)
    return spec


@raise_on_stop_signals(_STOPPED_IN_PLANNING)
def _plan_start(
    serving: Serving[Any],
    spec: RunSpec,
    record: Record,
    options: ServeOptions,
    progress: Progress,
) -> Start:
    """Returns the start from the sites' checkpoints, if those fit any new settings."""
    start = plan_served_start(
        spec=spec,
        record=record,
        run_dir=options.run_dir.resolve(),
        may_change=options.may_change,
        note=progress.note,
    )
    if start.changes:
        serving.check_change(spec, start, record, options.root)
    return start


def _train(
    serving: Serving[Any],
    spec: RunSpec,
    start: Start,
    gateway: SiteGateway,
    run: RunDirectory,
    min_sites: int,
    signals: Sequence[int],
    options: ServeOptions,
    progress: Progress,
) -> dict[str, Any]:
    """Leads the rounds to the end of the run, and returns its result as JSON."""
    scheme = spec.session.scheme
    record = gateway.record
    # This can fail, and so comes before the journal cuts the run's logs back.
    serving.transport_class.trace_exchanges(spec, min_sites)
    saved_steps = [x.step for x in record.saved]
    resume_step = max(saved_steps, default=0)

    is_stopping = False

    def should_stop() -> bool:
        nonlocal is_stopping
        if len(signals) > 1 or (signals and not transport.is_training):
            raise _make_interruption(record, signals[0])
        if signals and not is_stopping:
            is_stopping = True
            if gateway.text_relay:
                gateway.text_relay.fail("`diamondc serve` is being stopped")
            progress.note(
                "stopping once all sites have saved; a second Ctrl-C exits at once, "
                "and loses the steps since the last checkpoint"
            )
        return bool(signals) or transport.leaver is not None

    with (
        # The transport closes after the journal, as its last copy may take hours.
        contextlib.ExitStack() as after_journal,
        Journal(
            run,
            scheme,
            spec.session.step_examples,
            progress,
            resume_step=resume_step,
            callback=options.log,
            rate_at=spec.session.make_rate_reader(),
            hosted=serving.hosted,
        ) as journal,
    ):

        def log_event(event: str, **fields: Any) -> None:
            nonlocal start
            if event == "gone":
                fields["site"] = fields["member"] % spec.num_sites
            if fields.get("left_out"):
                record.left_out = list(controller.skipped.batches)
                gateway.save_record()
            journal.log_event(event, **fields)
            gateway.metrics.note_event(event, fields)
            if event == "begun" and fields["step"] < (start.step or 0):
                # The sites lack the latest checkpoint, so a change counts from earlier.
                start = replace(start, step=fields["step"])
                start.log_changes(journal.metrics_log)
                controller.restart_step = journal.metrics_log.restart_step
            if event in ("begun", "joined"):
                sites = fields.get("places") or [fields["place"]]
                for change in record.date_changes(sites, fields["step"]):
                    gateway.save_record()
                    label = gateway.label(change["site"])
                    progress.note(CHANGE.format_map({**change, "site": label}))
            if event == "gone" and (shortage := transport.describe_shortage()):
                progress.stop()
                progress.note(shortage)

        start.log_changes(journal.metrics_log)
        controller = journal.make_controller(saved_steps, {"left_out": record.left_out})
        backups = BackupSource(
            record=record,
            controller=controller,
            num_stages=spec.num_stages,
            run_dir=run.path,
            sign=Authority.open(run.path).sign_backup,
        )
        settings = TransportSettings(
            min_sites=min_sites,
            patience=options.patience,
            copy_every=options.copy_every,
        )
        transport = serving.transport_class(
            spec=spec,
            gateway=gateway,
            controller=controller,
            backups=backups,
            settings=settings,
        )
        after_journal.enter_context(transport.closing(lambda: len(signals) > 1))
        log_event("started", sites=spec.num_sites, least=min_sites, step=resume_step)
        run_event_loop(
            transport.make_coordinator(log_event),
            transport,
            spec.num_sites,
            log_event,
            should_stop=should_stop,
            max_restarts=sys.maxsize,
        )
        if transport.leaver is not None:
            transport.prepare_pause(lambda: bool(signals))
        if signals and journal.saved_step < journal.num_steps:
            raise _make_interruption(record, signals[0])
        if transport.leaver is not None and journal.saved_step < journal.num_steps:
            raise _PauseError(gateway.label(transport.leaver), gateway.server.port)
        if spec.session.regime.may_converge and controller.converged_step is None:
            progress.note(NOT_CONVERGED)
        saved_steps = transport.list_final_steps()
        result, _ = collect_result(journal, run, scheme.train, saved_steps)
        return encode_result(result, journal.metrics_log.evaluations)


def _make_interruption(record: Record, signal_number: int) -> RunInterruptedError:
    step = record.saved_step
    return RunInterruptedError(
        f"stopped; the sites wait, and the same command resumes from step {step:,}",
        signal_number,
    )
