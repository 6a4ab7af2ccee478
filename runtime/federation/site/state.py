"""Holds a site's identity, files and logs across reconnections to the coordinator.

`join.py` makes the connections, and trains either a replica or a stage over them. Both
kinds of training ask for consent and record their results through a `SiteState`.
"""

import contextlib
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from diamond.compiler.program.program import Program
from diamond.compiler.step.state import State
from diamond.dsl.vocabulary import Policy, Scheme
from diamond.dsl.vocabulary.site_data import Descriptions
from diamond.runtime.base.console.progress import Progress
from diamond.runtime.base.storage.run_layout import RunDirectory, split_checkpoint
from diamond.runtime.core.checkpoints.copies import copy_checkpoint
from diamond.runtime.core.training.metrics import MetricsLog
from diamond.runtime.core.training.profiler import Profiler
from diamond.runtime.core.training.saving.start import Start
from diamond.runtime.failures import Failure, SetupError, explain_out_of_memory
from diamond.runtime.federation.base_model.digests import BaseCopy
from diamond.runtime.federation.disclosure.statement import AnyPreview
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.protocol import (
    DeclinedError,
    Offer,
    check_plugins,
)
from diamond.runtime.federation.network.peers import Port
from diamond.runtime.federation.network.site import Identity
from diamond.runtime.federation.network.traffic import HANDSHAKE_BYTES
from diamond.runtime.federation.network.uplink import Uplink
from diamond.runtime.federation.site.audit import AuditLog
from diamond.runtime.federation.site.consent import AskConsent, covers_offer
from diamond.runtime.federation.site.dialog import ConsentDialog
from diamond.runtime.federation.site.meter import Meter
from diamond.runtime.federation.spec.inputs import check_tokenizer
from diamond.runtime.federation.spec.run_spec import RunSpec
from diamond.runtime.federation.stages.batches import DataDescription, is_same_data
from diamond.runtime.federation.state.branches import check_origin
from diamond.runtime.federation.state.record import read_site_file
from diamond.runtime.upgrade.served import is_recounted


@dataclass(frozen=True, kw_only=True)
class JoinOptions:
    """How a site takes part.

    Attributes:
        root: Directory of the site's data. No file outside it is opened.
        run_dir: Directory for its key, checkpoints and logs.
        load: Parses the coordinator's scheme, and checks it against the site's policy.
        ask_consent: Shows a text to the user, and returns how the site has agreed to
            it. It raises if the site does not agree.
        policies: The site's policies. The key of each is the path of its ledger, the
            file that counts the bytes sent under that policy.
        plugins: The digest of each plugin, from `digest_plugins`.
        timeout: Seconds of silence after which the site dials again.
        who: The person or account that agrees, for the log.
        descriptions: The site's own file that says how to read its table, if there is
            one.
        data_root: A directory or a bucket's folder that takes the place of `root`.
        branch_from: The site's checkpoint of another run, from which this one starts.
        profiles: Whether to write JAX's trace of a few steps to the run directory.
        port: Where a stage lets its neighbors connect. By default, it opens no port.
        is_relayed: Whether the user declines all direct routes.
        force_exit: Ends the process from any thread, if the training thread hangs.
        upload_limit: The most bits that the site sends in a second, on all routes.
        answers: Whether a stage answers prompts, or None to go by its consent so far.
        coordinator: An address that takes the place of the invitation's from now on.
        on_staying: Is called if a stage has its result, but stays to answer prompts.
    """

    root: Path
    run_dir: Path
    load: Callable[[str], Scheme]
    ask_consent: AskConsent
    policies: Mapping[Path, Policy] = field(default_factory=dict)
    plugins: Mapping[str, str] = field(default_factory=dict)
    timeout: float = 30.0
    who: str = ""
    descriptions: Descriptions | None = None
    data_root: str | None = None
    branch_from: Path | None = None
    profiles: bool = False
    port: Port | None = None
    is_relayed: bool = False
    force_exit: Callable[[Failure], None] = lambda failure: None
    upload_limit: float = math.inf
    answers: bool | None = None
    coordinator: str | None = None
    on_staying: Callable[[], None] = lambda: None


class SiteState:
    """A site's identity, files and logs.

    Attributes:
        stack: Closes what it is given when `join` ends, or prepares another spec.
        file: The content of the site's `site.json`.
        meter: Counts the bytes that leave, and has the policies that limit them.
        uplink: Limits their rate, and warns of lost packets.
        tokenizer: The digest of the coordinator's tokenizer, if it has one.
        offer: The latest one that `take_offer` has accepted. Its description of a
            pipeline's data has not been checked.
        description: That of the data for which this site has last planned a stage.
        log: The site's metrics, once `open_log` has been called.
        profiler: Traces a few steps from then on, if the user has asked for that.
    """

    log: MetricsLog
    offer: Offer

    def __init__(
        self,
        identity: Identity,
        run: RunDirectory,
        options: JoinOptions,
        progress: Progress,
        stack: contextlib.ExitStack,
    ) -> None:
        self.identity = identity
        self.run = run
        self.options = options
        self.progress = progress
        self.file = read_site_file(run.path)
        self.meter = Meter(self.file, run.path)
        self.meter.policies = options.policies
        stack.callback(self.meter.close)
        self.uplink = Uplink(options.upload_limit)
        stack.enter_context(self.uplink.watching(run.path, progress.note))
        # The enrolment used a separate connection, whose bytes nothing has counted, so
        # an estimate is added here.
        if not self.file.accepted:
            self.meter.reserve(self.meter.num_bytes + HANDSHAKE_BYTES)
        self.audit = AuditLog(run.path, identity.address, stack)
        self.dialog = ConsentDialog(
            identity,
            self.audit,
            options.ask_consent,
            options.who,
            options.port,
            is_relayed=options.is_relayed,
            answers=options.answers,
        )
        self.stack = stack.enter_context(contextlib.ExitStack())
        self.tokenizer: str | None = None
        self.description: DataDescription | None = None
        self._first_offer: Offer | None = None

    def take_offer(self, offer: Offer, spec: RunSpec | None) -> bool:
        """Takes in an offer, and returns whether the site's `spec` is still valid.

        Raises:
            SetupError: If the offer's plugins are not the expected ones, or the
                offer differs from the first one in more than a lower learning rate.
        """
        file = self.file
        dialog = self.dialog
        check_plugins(offer.plugins, self.options.plugins)
        self.follow_origin(offer.origin)
        check_tokenizer(spec, offer.tokenizer)
        # `--yes` stands for what was served when `join` began, and must not let the
        # coordinator put anything else in its place, even while the site has no spec.
        self._first_offer = self._first_offer or offer
        if not covers_offer(self._first_offer, offer):
            raise DeclinedError(
                "the coordinator now serves another scheme or pretrained model; join "
                "again to see it"
            )
        dialog.read_offer(offer)
        self.offer = offer
        self.tokenizer = offer.tokenizer
        file.run = offer.run
        if isinstance(offer.description, dict):
            self.check_data(offer.description)
        if (file.accepted, file.num_restarts) != (dialog.digest, offer.restarts):
            file.result = None
        elif not (
            offer.asks_for_data or is_recounted(self.description, offer.description)
        ):
            return True
        self.stack.close()  # This frees what was reserved of a privacy budget.
        return False

    def check_data(self, description: DataDescription) -> None:
        """Raises `DeclinedError` if the run has got other data during this `join`."""
        former = (
            self.description if self.offer.restarts == self.file.num_restarts else None
        )
        if former and self.offer.saved_step and not is_same_data(former, description):
            raise DeclinedError("the run now has other data; join again to see it")

    def open_base(self, scheme: Scheme) -> BaseCopy:
        """Returns the site's copy of any pretrained model, to be compared."""
        return BaseCopy(
            scheme=scheme,
            root=self.options.root,
            run=self.run,
            offered=self.offer.base,
            note=self.progress.note,
        )

    def start_up(
        self,
        program: Program,
        load: Callable[[], State],
        warm_up: Callable[[Callable[[], State]], None],
        *,
        is_stage: bool,
    ) -> None:
        """Names the site's devices, loads its initial state and compiles its steps.

        `warm_up` gets a function that hands the state over, so that it can free it.
        """
        devices = program.mesh.local_devices
        kind = devices[0].device_kind
        self.progress.note(f"this site computes on {len(devices)} x {kind}")
        activity = "loading weights" if program.task.load_weights else "initializing"
        with explain_out_of_memory(lambda: program, is_stage=is_stage):
            with self.progress.show_activity(activity):
                initial = [load()]
            with self.progress.show_activity("compiling"):
                warm_up(initial.pop)

    def _find_pending_branch(self) -> Path | None:
        """Returns the checkpoint to branch from, unless the site has its own by now."""
        return None if self.run.list_saved_steps() else self.options.branch_from

    def _take_salt(self, checkpoint: Path) -> None:
        """Gives the site the salt of the run that has `checkpoint`.

        The coordinator recognizes the site's data by a hash, into which the site mixes
        a secret salt. With another salt than in the run that this one branches from,
        the same data would seem to have changed.
        """
        origin_dir, _ = split_checkpoint(checkpoint)
        if (former := read_site_file(origin_dir)).run:
            self.file.salt = former.salt
            self.file.write(self.run.path)

    def follow_origin(self, origin: CheckpointId | None) -> None:
        """Checks `--branch-from` against the checkpoint that the coordinator has named.

        This happens before the site describes its data, so a mistake changes nothing
        at the coordinator. `origin` is None if the run is no branch.
        """
        if not (checkpoint := self._find_pending_branch()):
            return
        try:
            check_origin(checkpoint, origin)
        except SetupError:
            # A site that lacks the step is advised to join the branch without naming
            # the first run, but needs that run's salt all the same. A site that has
            # agreed to the spec may have described its data, and so keeps its salt.
            if origin is not None and not self.file.accepted:
                self._take_salt(checkpoint)
            raise
        self._take_salt(checkpoint)

    def agree(self, scheme: Scheme, preview: AnyPreview, scan: Any) -> None:
        """Obtains the consent to the spec, and notes it in the site's file."""
        self.dialog.agree_to_run(
            scheme,
            preview,
            scan,
            policies=self.meter.policies.values(),
            show_activity=self.progress.show_activity,
        )
        self.file.accepted = self.dialog.digest
        self.file.write(self.run.path)

    def prepare_checkpoints(self, discard: Callable[[], None]) -> None:
        """Discards the checkpoints of a run that starts anew, or copies a branch's."""
        if self.offer.restarts != self.file.num_restarts:
            self.progress.note(
                "the study starts anew, on the data that the sites have now"
            )
            discard()
            self.file.num_restarts = self.offer.restarts
            self.file.write(self.run.path)
        elif checkpoint := self._find_pending_branch():
            copy_checkpoint(checkpoint, self.run)
            self.progress.note(f"branching from {checkpoint}")

    def open_log(self, scheme: Scheme, num_steps: int, start: Start) -> None:
        """Opens the site's metrics, and records a change unless a policy forbids it."""
        # After step 50, a period of 51 in place of 50 would send one step's update.
        if self.meter.policies and start.may_move_exchanges:
            raise SetupError(
                "under a policy, neither `consistency` nor the rate that it adapts to "
                "may change, since a round could become too short: have the run served "
                "with the original setting"
            )
        self.run.write_info(scheme.name, num_steps, scheme.train.stop)
        log = MetricsLog(self.run.metrics, start.step or 0)
        self.log = self.stack.enter_context(log)
        start.log_changes(log)
        for change in start.changes:
            self.progress.note(f"the scheme has changed: {change}")
        traces = self.run.profile if self.options.profiles else None
        self.profiler = Profiler(traces, num_steps, self.progress.note)
        self.stack.callback(self.profiler.close)

    def log_evaluations(self, result: dict[str, Any]) -> None:
        """Adds the evaluations of the whole run to the site's own log.

        `predict` and `export` choose the best checkpoint by them.
        """
        for step, metrics in result["evaluations"]:
            self.log.write_evaluation(step, metrics)

    def keep_result(self, result: dict[str, Any] | None) -> None:
        """Stores the run's result, or None while the coordinator may need this site.

        A site that has a result does not wait for a coordinator that it cannot reach.
        """
        self.file.result = result
        self.file.write(self.run.path)
