"""Takes part in a served pipeline as one stage, from consent to the final model.

The site's training loop is that of `actors/rounds/member.py`. It talks to the
coordinator through the layers of `links.py`.
"""

import dataclasses
from functools import partial
from typing import Any

from diamond.compiler.step.frozen import find_frozen_tensors
from diamond.compiler.step.state import State
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.vocabulary.queries.base_model import find_hub_model
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.runtime.actors.job import DivergedError
from diamond.runtime.actors.rounds.protocol import Rollback
from diamond.runtime.actors.stages.job import describe_stages
from diamond.runtime.actors.stages.member import make_stage_member, warm_up_stage
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.assembly.preflight import check_changed_inputs, check_hazards
from diamond.runtime.base.console.hazards import HazardLog, refuse_hazards
from diamond.runtime.base.storage.run_layout import DISCLOSURES, MAX_INPUTS_BYTES, STAGE
from diamond.runtime.base.storage.sites import FIRST_STEP
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.rules import Rules
from diamond.runtime.core.training.metrics import format_metrics
from diamond.runtime.failures import explain_out_of_memory
from diamond.runtime.federation.base_model.model_transfer import Fetcher
from diamond.runtime.federation.copies.adapters import AdapterStore
from diamond.runtime.federation.copies.protocol import MAX_PIECE_BYTES
from diamond.runtime.federation.disclosure.stages import (
    ANSWERS,
    COPIES,
    list_stage_disclosures,
)
from diamond.runtime.federation.disclosure.statement import Preview
from diamond.runtime.federation.generation.protocol import OfferDecoding, Stay
from diamond.runtime.federation.generation.responder import Responder
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.protocol import refuse, require
from diamond.runtime.federation.site.guard import FinishedError, receive_answer
from diamond.runtime.federation.site.meter import MeteredLink
from diamond.runtime.federation.site.model_files import check_with_hub, obtain_weights
from diamond.runtime.federation.site.stages.duties import SiteStageDuties
from diamond.runtime.federation.site.stages.links import StageLinks, stack_stage_links
from diamond.runtime.federation.site.stages.trial import try_stage
from diamond.runtime.federation.site.state import SiteState
from diamond.runtime.federation.spec.named_device import warn_at_site
from diamond.runtime.federation.spec.run_spec import count_bytes
from diamond.runtime.federation.stages.adapters import shares_adapters
from diamond.runtime.federation.stages.batches import (
    DataDescription,
    check_description,
    is_described,
)
from diamond.runtime.federation.stages.capacity import check_room
from diamond.runtime.federation.stages.readers import open_own_data
from diamond.runtime.federation.stages.spec import PipelineSpec, plan_stages
from diamond.runtime.federation.state.results import get_model_step, is_sound
from diamond.runtime.federation.state.site_store import SiteStore


def _open_spec(
    state: SiteState, fetcher: Fetcher, hosted: HostedPipeline, rules: Rules
) -> PipelineSpec:
    """Returns the spec once the site has agreed to it, and has its weights.

    A site with data describes it only after its user has agreed. Any other site needs
    the run's description to know what it would send, so it asks for that first.
    """
    options = state.options
    note = state.progress.note
    base = state.open_base(hosted.scheme)
    site = state.identity.site
    own, is_new = None, not state.offer.saved_step
    base.check_settings(has_data=site in hosted.readers)
    if site in hosted.readers:
        log = HazardLog(note, hosted.scheme.train.allow)
        reading = ReadOptions(options.root, log=log, rules=rules)
        own = open_own_data(hosted, site, reading, options.descriptions)
        if is_new:
            refuse_hazards(log.found)

    def plan(description: DataDescription) -> PipelineSpec:
        with state.progress.show_activity("planning the stages"):
            spec = plan_stages(
                hosted._replace(saved_cut=state.offer.cut),
                options.root,
                state.run,
                description,
                note,
                own=own.data if own else None,
                rules=rules,
            )
        spec.known_tokenizer = state.tokenizer
        return spec

    def plan_and_agree(description: DataDescription) -> PipelineSpec:
        state.check_data(description)
        spec = plan(description)
        check_hazards(spec.session, note, is_new=is_new)
        if state.offer.asks_for_data:
            check_changed_inputs(spec.session, state.run)
        warn_at_site(spec, site, note)
        check_room(spec, spec.grid.locate(site).stage, note)
        for line in spec.describe_files(spec.grid.locate(site).stage):
            note(line)
        # The cut, and so the files that each site needs, follow from the data's shapes.
        # A site with data therefore describes it even while it lacks its own files.
        # At any site, they may yet come from the coordinator or the Hub.
        may_lack = bool(own or fetcher.listing or find_hub_model(hosted.scheme))
        unread = spec.list_unread(site)
        spec.base_digests = base.check_weights(
            unread, may_lack=may_lack, may_defer=True
        )
        state.agree(hosted.scheme, Preview(spec.session.data, spec), None)
        check_with_hub(state, hosted.scheme, unread)
        return spec

    def complete(spec: PipelineSpec) -> PipelineSpec:
        unread = spec.list_unread(site)
        stage = spec.grid.locate(site).stage
        program = spec.get_program(stage)
        can_fetch = fetcher.listing or find_hub_model(hosted.scheme)
        will_download = can_fetch and spec.shards.list_absent() - unread
        # On a CPU, a trial is worth its time only if it can spare a download.
        if will_download or program.island.program.executables.platform != "cpu":
            try_stage(program, spec.read_shard(0), state.progress)
        obtain_weights(state, fetcher, hosted.scheme, unread)
        if spec.shards.list_absent() - unread:
            spec.base_digests = base.check_weights(unread, may_defer=True)
            check_hazards(spec.reopen_weights(), note, is_new=is_new)
        return spec

    if own is None:
        note(
            "this site needs no data, but plans with its shapes; waiting for site 0, "
            "which sends them once it has planned the run and agreed to it"
        )
        return complete(plan_and_agree(_gather_description(fetcher.link, None)))
    # A run that has begun keeps its description, even if a new run would get another.
    replica = hosted.grid.locate(site).replica
    assumed = state.offer.description
    if not (assumed and is_described(own.description, _check(assumed), replica)):
        assumed = own.assume_alike(hosted)
        if state.offer.asks_for_data:
            assumed = assumed | {FIRST_STEP: state.offer.saved_step or 0}
    spec = plan_and_agree(assumed)
    # If the run has no digests, the user has not agreed to send any.
    told = {key: x for key, x in own.description.items() if key in assumed}
    settled = _gather_description(fetcher.link, told)
    require(is_described(own.description, settled, replica), "the use of other data")
    is_planned = settled in (assumed, spec.description)
    return complete(spec if is_planned else plan_and_agree(settled))


def _gather_description(link: Link, own: DataDescription | None) -> DataDescription:
    """Sends any description of this site's data, and returns that of the run."""
    link.send(protocol.Summary(own))
    return _check(next(iter(receive_answer(link).values), None))


def _check(description: Any) -> DataDescription:
    """Returns a description from the coordinator, unless it is malformed."""
    try:
        check_description(description)
    except ValueError:
        refuse("the use of malformed counts")
    return dict(description)


class StageSite:
    """A site's stage and its checkpoints, which outlast any connection.

    Making one agrees on the spec over the link of `fetcher`, and compiles the stage.

    Attributes:
        spec: The planned run.
    """

    def __init__(
        self, state: SiteState, fetcher: Fetcher, hosted: HostedPipeline, rules: Rules
    ) -> None:
        spec = _open_spec(state, fetcher, hosted, rules)
        site = state.identity.site
        self._state = state
        self._progress = state.progress
        self.spec = spec
        self._site = site
        self._stage = spec.grid.locate(site).stage
        self._program = spec.get_program(self._stage)
        self._own = self._program.island.program
        sent = [*list_stage_disclosures(spec, site), *state.dialog.optional]
        sent += state.dialog.norms.values()
        about = {STAGE: self._stage, DISCLOSURES: sent}
        store = dataclasses.replace(
            spec.job.store,
            meta=spec.meta | about,
            frozen_tensors=find_frozen_tensors(self._own.plan),
        )
        self._store = SiteStore(store, self._own, spec.job.hosted.scheme)
        forms = spec.message_schedule.list_forms(site)
        posted = max(count_bytes(x) for form in forms for x in form.choices)
        self._max_bytes = max(posted, spec.count_result_bytes(self._stage))
        self._max_bytes = max(self._max_bytes, MAX_PIECE_BYTES)
        self._responder = None
        if ANSWERS in state.dialog.optional:
            self._responder = Responder(spec, self._stage, state.progress.note)
        state.prepare_checkpoints(self._store.discard)
        state.description = spec.description
        start = self._store.recover(may_have_other_data=FIRST_STEP in spec.description)
        if start.changes:  # Other data extends a run, even under the same scheme.
            state.keep_result(None)
        state.open_log(hosted.scheme, spec.num_steps, start)
        if self.spec.num_replicas > 1:
            place = self.spec.job.hosted.label(self._site)
            self._progress.note(f"this site is {place}")
        if COPIES not in state.dialog.optional:
            self._progress.note(
                "this site has not agreed to copies, so only its disk has its stage; "
                "it is asked once the scheme changes, as with another `checkpoint`"
            )
        self._progress.note(describe_stages(self.spec.job)[self._stage])
        state.stack.callback(self._store.unload)
        warm_up = partial(warm_up_stage, spec.job, self._program)
        state.start_up(self._own, self._load, warm_up, is_stage=True)

    def _load(self) -> State:
        """Returns the initial state, and completes the digests of its weights."""
        spec = self.spec
        base = self._state.open_base(spec.job.hosted.scheme)
        unread = spec.list_unread(self._site)
        if spec.base_digests is None:
            initial, spec.base_digests = base.load_and_check(self._store.load, unread)
        else:
            initial = self._store.load()
        if spec.base_digests and not self._state.offer.saved_step:
            spec.base_digests |= base.digest_spare_weights(unread)
        return initial

    @property
    def max_bytes(self) -> int:
        """The most that the arrays of a message to this site can have."""
        return max(self._max_bytes, self._responder.max_bytes if self._responder else 0)

    def attend(self, link: MeteredLink) -> dict[str, Any]:
        """Trains to the end, hands the stage in, and returns the run's result."""
        links = stack_stage_links(link, self.spec, self._state, self._store)
        with links.copies.serving(), links.routes.connecting():
            if self._responder:
                self._responder.reset()
                link.send(OfferDecoding())
            finish = self._train(links)
            self._state.keep_result(None)
            if shares_adapters(self.spec):
                self._obtain_adapters(links, finish)
            links.copies.send(protocol.HasModel(0))
            self._await_bye(links.copies, finish)
        self._store.checkpoints.finish_rotation()
        held = "all adapters" if shares_adapters(self.spec) else "only a stage"
        self._progress.note(f"the coordinator has the model, and this site {held}")
        self._state.log_evaluations(finish.result)
        self._state.keep_result(finish.result)
        return dict(finish.result)

    def _obtain_adapters(self, links: StageLinks, finish: protocol.Finish) -> None:
        """Fetches those of all stages, which come once each has handed its own in."""
        adapters = AdapterStore(self.spec, finish)
        if adapters.is_complete():
            return
        size = format_bytes(adapters.num_bytes)
        self._progress.note(f"training has ended; waiting for all adapters ({size})")
        usual_max_bytes = self._max_bytes
        self._max_bytes += adapters.num_bytes + MAX_INPUTS_BYTES
        try:
            links.metered.expect(protocol.Model.kind)
            links.copies.send(protocol.SendModel())
            answer = links.copies.receive()
        finally:
            self._max_bytes = usual_max_bytes
        adapters.save(answer)

    def _await_bye(self, link: Link, finish: protocol.Finish) -> None:
        """Returns once the site may leave, and answers any prompts until then."""
        message = link.receive()
        if not (self._responder and isinstance(message, Stay)):
            require(isinstance(message, protocol.Bye), "more after the last step")
            return
        # The user would otherwise learn the outcome only when the coordinator stops.
        if metrics := {k: x for k, x in finish.metrics.items() if x is not None}:
            shown = format_metrics(metrics)
            self._progress.note(f"step {finish.steps:,}: held-out {shown}")
        self._state.options.on_staying()
        step = get_model_step(finish.result)
        state = None
        if CheckpointId(step, finish.history) in self._store.list_histories():
            state = self._store.restore(step, skips_exchanges=True)
        self._responder.answer_until_bye(link, step, state)

    def _train(self, links: StageLinks) -> protocol.Finish:
        """Trains until the coordinator tells the run's result."""
        spec = self.spec
        site = self._site
        progress = self._progress
        duties = partial(
            SiteStageDuties,
            spec,
            self._store,
            lambda: links.guard.history,
            progress,
            responder=self._responder,
        )
        member = make_stage_member(spec.job, site, duties, self._state.profiler)
        # A new connection would send all stages back to a checkpoint. But a site that
        # has the result has nothing to lose, and its coordinator may be gone for good.
        if self._state.file.result is None:
            links.metered.hold()
        try:
            with (
                links.leaving.defer_signals(spec.session.scheme),
                progress.explain_long_steps(links.progress.describe_activity),
                explain_out_of_memory(lambda: self._own, is_stage=True),
            ):
                while True:
                    member.run(links.progress, links.routes.has_message)
                    # This site has ended. But if another is lost before it has too, all
                    # return to their last checkpoint.
                    while not isinstance(links.progress.receive(), Rollback):
                        pass
        except FinishedError as finished:
            finish = finished.finish
        except DivergedError as error:
            raise protocol.StageOverflowError(
                f"{error}; the cause may lie in another stage, so see the "
                "coordinator's output"
            ) from None
        links.metered.end_hold()
        progress.stop()
        require(is_sound(finish), "more after the last step")
        return finish
