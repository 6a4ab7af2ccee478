"""Runs `diamondc join`, by which one site takes part in a served run.

The site dials the coordinator, and dials again whenever the connection breaks. It
agrees to the scheme and compiles its steps only once, and does not repeat either on a
new connection. It then trains as `replicas/replica.py` or `stages/stage.py` describes.
"""

import contextlib
import random
import time
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any

from diamond.dsl.support import check_branch_support
from diamond.dsl.vocabulary.queries.selection import keep_best_of_stop
from diamond.runtime.actors.messages import Layouts
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.assembly.run_storage import open_root
from diamond.runtime.base.console.progress import Progress
from diamond.runtime.base.storage.sites import write_presence
from diamond.runtime.base.system.background import repeat_in_background
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.place import Place, parse_sizes
from diamond.runtime.core.training.result import TrainingResult
from diamond.runtime.extensions.policy.daily_limit import collect_policies
from diamond.runtime.extensions.privacy.budget import check_budgets
from diamond.runtime.failures import DeviceError, RunError, SetupError
from diamond.runtime.federation.base_model import model_transfer
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.messages.protocol import refuse, require
from diamond.runtime.federation.network.errors import RefusedError
from diamond.runtime.federation.network.invitation import read_invitation
from diamond.runtime.federation.network.site import Connection, enroll
from diamond.runtime.federation.network.spool import Spool
from diamond.runtime.federation.site import failover, model_files
from diamond.runtime.federation.site.directory import follow_move, open_site_directory
from diamond.runtime.federation.site.meter import MeteredLink
from diamond.runtime.federation.site.replicas.replica import ReplicaSite
from diamond.runtime.federation.site.stages.stage import StageSite
from diamond.runtime.federation.site.state import JoinOptions, SiteState
from diamond.runtime.federation.spec.check import check_site_scheme
from diamond.runtime.federation.spec.run_spec import count_bytes
from diamond.runtime.federation.state.growth import may_change_batch
from diamond.runtime.federation.state.record import read_site_file
from diamond.runtime.federation.state.results import decode_result
from diamond.runtime.upgrade.runs import find_served_origin

REDIAL_SECONDS = 2.0  # the first pause before the site dials again
# Each pause is `BACKOFF` times the one before, up to `MAX_BACKOFF` times the first. The
# longest pause is thus well within the minute for which a restarted coordinator waits
# for its sites.
BACKOFF = 1.6
MAX_BACKOFF = 10.0
JITTER = 0.2
# A site whose run has ended dials again this often, which takes about a minute. It may
# have been started together with a `serve` that extends the run.
REDIALS_AFTER_END = 6
# A site that has been dropped gets at least this long to exit in order.
HANG_SECONDS = 60.0


def join_run(
    invitation: str, name: str, options: JoinOptions, progress: Progress
) -> tuple[TrainingResult, int]:
    """Trains as a site until the run has ended and this site has the model.

    Returns:
        The result, and the bytes that have left the site during the whole run.

    Raises:
        SetupError: If the coordinator refuses the site, or asks for too much.
        RunError: If the data is unusable, or a quota of bytes is used up.
    """
    with contextlib.ExitStack() as stack:
        run = stack.enter_context(
            open_site_directory(
                options.run_dir,
                name,
                read_invitation(invitation),
                root=options.root,
                note=progress.note,
            )
        )
        stack.callback(progress.stop)
        invitation = follow_move(invitation, run, options.coordinator, progress.note)
        site_file = read_site_file(run.path)
        write_presence(run.path, is_waiting=True)
        stack.callback(write_presence, run.path)
        try:
            # Until the site has agreed to the scheme, its invitation may be used from
            # another run directory, which voids this one's certificate. The site
            # therefore enrols again on each start until then.
            identity = enroll(invitation, run.path, renews=not site_file.accepted)
        except ConnectionError as error:
            raise SetupError(str(error)) from error
        progress.note(f"this is site {identity.site} of `{name}`")
        state = SiteState(
            identity=identity, run=run, options=options, progress=progress, stack=stack
        )
        spool = Spool(run.path)
        result = _Site(state, spool).attend_until_finished()
        spool.clear()
        return decode_result(result, run), state.meter.num_bytes


class _Site:
    """Connects a site to its coordinator, as often as it takes."""

    def __init__(self, state: SiteState, spool: Spool) -> None:
        self._state = state
        self._spool = spool
        self._backoff = 1.0
        self._training: ReplicaSite | StageSite | None = None
        self._max_bytes = 0  # This limits the arrays of a message before training.

    def attend_until_finished(self) -> dict[str, Any]:
        """Returns the run's result, after as many connections as it takes."""
        state = self._state
        last_cause = ""
        redials_left = REDIALS_AFTER_END
        while True:
            try:
                return self._attend_once()
            except ConnectionError as error:
                state.progress.stop()
                if state.file.result is not None:
                    if self._training is not None:
                        return state.file.result
                    if redials_left == REDIALS_AFTER_END:
                        state.progress.note(
                            "the run has ended; waiting a minute in case it is being "
                            "served again"
                        )
                    if not redials_left:
                        state.progress.note(
                            "the run has ended, and its coordinator cannot be reached; "
                            "to train longer, join once it serves again, and with "
                            "--coordinator if it has another address"
                        )
                        return state.file.result
                    redials_left -= 1
                elif str(error) != last_cause:
                    last_cause = str(error)
                    state.progress.note(f"{error}; trying again until Ctrl-C")
            write_presence(state.run.path, is_waiting=True)
            jitter = random.uniform(1 - JITTER, 1 + JITTER)
            time.sleep(REDIAL_SECONDS * self._backoff * jitter)
            self._backoff = min(self._backoff * BACKOFF, MAX_BACKOFF)

    def _attend_once(self) -> dict[str, Any]:
        """Attends over one connection, and tells the coordinator if the site fails."""
        state = self._state
        timeout = self._state.options.timeout
        connection = Connection(
            state.identity,
            timeout=timeout,
            check=self._check_size,
            spool=self._spool,
            uplink=state.uplink,
            note=state.progress.note,
        )
        link = MeteredLink(connection, state.meter, state.audit)
        try:
            with connection, self._exit_if_hung(connection):
                try:
                    return self._attend(link)
                except ConnectionError:
                    raise
                except BaseException as error:
                    # A transfer may have hours left, and goes on after a restart.
                    connection.abandon_transfer()
                    # Sending fails if the policy's bytes are used up or the audit log
                    # cannot be written. The site then exits without telling the
                    # coordinator why.
                    with contextlib.suppress(RunError):
                        link.send(protocol.Fail(protocol.classify_failure(error)))
                    raise
        finally:
            link.settle()

    def _exit_if_hung(self, connection: Connection) -> AbstractContextManager[None]:
        """Ends the process if the site is dropped, and the block does not notice.

        A call to a device that hangs never returns, and cannot be interrupted. Without
        an exit, no service manager would start the site again.
        """
        refusal: RefusedError | None = None

        def check() -> None:
            nonlocal refusal
            if refusal:
                advice = "if this site's device or disk hangs, repeat the command"
                self._state.progress.stop()
                self._state.options.force_exit(DeviceError(f"{refusal}; {advice}"))
            refusal = connection.find_refusal()

        return repeat_in_background(check, HANG_SECONDS, ignore=OSError)

    def _check_size(self, header: dict[str, Any], layouts: Layouts) -> None:
        training = self._training
        if count_bytes(layouts) > (training.max_bytes if training else self._max_bytes):
            raise ValueError("sent larger arrays than the plan has")

    def _attend(self, link: MeteredLink) -> dict[str, Any]:
        """Greets the coordinator, trains to the end, and returns the run's result."""
        link.send(protocol.Hello(protocol.read_version()))
        if isinstance(offer := link.receive(), protocol.RequestInventory):
            self._backoff = 1.0
            failover.answer_inventory_request(self._state, link)
        if not isinstance(offer, protocol.Offer):
            refuse("work before it had sent a scheme")
        self._check_offer(offer, link)
        self._backoff = 1.0
        self._training = self._training or self._prepare(link)
        return self._training.attend(link)

    def _check_offer(self, offer: protocol.Offer, link: Link) -> None:
        """Checks an offer, and drops what the site has compiled for another one."""
        failover.check_coordinator(self._state, offer)
        failover.report_later_steps(self._state, offer, link)
        spec = self._training.spec if self._training else None
        if not self._state.take_offer(offer, spec):
            self._training = None

    def _prepare(self, link: Link) -> ReplicaSite | StageSite:
        """Agrees on the spec, and compiles the site's part in it."""
        state = self._state
        site = self._state.identity.site
        scheme = state.options.load(state.dialog.text)
        origin = find_served_origin(state.offer.format)
        scheme = keep_best_of_stop(origin.restate(scheme, state.progress.note))
        rules = origin.choose_rules(scheme)
        num_hosts = state.dialog.hosts
        has_policy = bool(state.options.policies)
        hosted, num_sites = check_site_scheme(scheme, num_hosts, has_policy=has_policy)
        require(site < num_sites, f"a scheme that has no site {site}")
        try:
            sizes = parse_sizes(state.offer.sizes or [])
        except TypeError, ValueError:
            refuse("batches of malformed sizes")
        # A coordinator that could move a site's batches by a row could compare updates
        # that differ in that row, which a policy is there to prevent.
        if may_change_batch(scheme) and not has_policy:
            rules = rules._replace(place=Place(sizes))
        elif len(sizes) > 1:
            warning = as_warning(
                "the run's `batch` or `context` has changed, and a site with a policy "
                "does not keep its place in the data, so this one repeats or skips "
                "some examples"
            )
            state.progress.note(warning)
        if state.options.port and not hosted:
            raise SetupError("only the stages of a pipeline can --listen: omit it")
        if state.options.branch_from:
            check_branch_support(scheme, "serve", SetupError, has_policy)
        if state.options.data_root:
            # A later stage has no use for the data, which may be a terabyte.
            has_data = not hosted or site in hosted.readers
            needed = scheme if has_data else replace(scheme, data=None)
            root = open_root(state.options.data_root, needed, state.progress.note)
            state.options = replace(state.options, root=root)
        policies = collect_policies(scheme, state.run.path, state.options.policies)
        state.meter.policies = policies
        check_budgets(scheme, state.run.path, policies, state.progress.note)
        has_files = (
            state.dialog.listing or state.offer.small_files or state.offer.adapters
        )
        self._max_bytes = model_transfer.PIECE_BYTES if has_files else 0
        fetcher = model_files.obtain_graph(state, link, scheme)
        model_files.obtain_small_files(state, fetcher, scheme)
        model_files.obtain_adapters(state, fetcher, scheme)
        # A stage knows its files only once the model is cut.
        if not hosted or model_files.is_fetched_whole(scheme, state.options.root):
            model_files.obtain_weights(state, fetcher, scheme)
        if hosted:
            return StageSite(state, fetcher, hosted, rules)
        return ReplicaSite(state, link, scheme, rules)
