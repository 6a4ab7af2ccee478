"""Takes part in a served run as one whole replica, from consent to the final model.

A `ReplicaSite` is made once: it opens the data, asks for consent and compiles. For each
connection, `attend` then runs the training loop of `actors/rounds/member.py` over the
layers of `links.py`. If the connection breaks, the state stays in memory to catch up.
"""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.roles import has_noisy_metrics, is_masked
from diamond.runtime.actors.roles import warm_up_island
from diamond.runtime.actors.rounds.member import RoundMember
from diamond.runtime.actors.rounds.replica import ReplicaStepper
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.assembly.methods import open_batches
from diamond.runtime.base.storage.masks import mark_masked
from diamond.runtime.core.data.rules import Rules
from diamond.runtime.extensions.policy import describe_statistics
from diamond.runtime.extensions.privacy.promise import keeps_evaluations
from diamond.runtime.extensions.privacy.rare_values import check_rare_values
from diamond.runtime.failures import explain_out_of_memory
from diamond.runtime.federation.disclosure.statement import Preview, list_disclosures
from diamond.runtime.federation.messages.protocol import QuotaError
from diamond.runtime.federation.replicas.model_store import ModelStore
from diamond.runtime.federation.replicas.spec import ReplicaSpec
from diamond.runtime.federation.site.guard import FinishedError
from diamond.runtime.federation.site.meter import MeteredLink
from diamond.runtime.federation.site.replicas import final_model
from diamond.runtime.federation.site.replicas.duties import SiteDuties
from diamond.runtime.federation.site.replicas.guard import ReplicaGuard
from diamond.runtime.federation.site.replicas.links import stack_replica_links
from diamond.runtime.federation.site.replicas.masking import DescribingLink, SiteMasks
from diamond.runtime.federation.site.replicas.setup import SiteSetup
from diamond.runtime.federation.site.state import SiteState
from diamond.runtime.federation.spec.named_device import warn_at_site
from diamond.runtime.federation.spec.run_spec import count_bytes
from diamond.runtime.federation.state.results import get_model_step


@dataclass
class _CurrentGuard:
    """The guard of the latest connection, for the duties that outlast it.

    If they asked their `ReplicaSite`, that cycle would delay freeing its device memory.
    """

    guard: ReplicaGuard | None = None

    def get_history(self) -> str:
        assert self.guard is not None  # A site saves only when it is told to.
        return self.guard.history


class ReplicaSite:
    """A site's replica of the model and its checkpoints, which outlast any connection.

    Making one agrees on the spec over `link`, and compiles it.

    Attributes:
        spec: The planned run.
        max_bytes: The most that the arrays of a message to this site can have.
    """

    def __init__(
        self, state: SiteState, link: Link, scheme: Scheme, rules: Rules
    ) -> None:
        self._state = state
        options = state.options
        note = state.progress.note
        site = state.identity.site
        policies = state.meter.policies
        setup = SiteSetup(
            scheme,
            site,
            options.root,
            policies,
            has_own_policy=bool(options.policies),
            note=note,
            known_tokenizer=state.tokenizer,
            check_base=state.open_base(scheme).check,
            descriptions=options.descriptions,
            rules=rules,
            is_new=not state.run.list_saved_steps(),
            has_run_begun=bool(state.offer.saved_step),
        )
        if scheme.train.privacy:
            # The names leave with the description of the data, before any step.
            check_rare_values(scheme, state.run.path, setup.open_own_data)
        mark_masked(state.run.path, is_masked(scheme))
        self._masks: SiteMasks | None = None
        if is_masked(scheme):
            confirm = state.dialog.confirm
            self._masks = SiteMasks(
                identity=state.identity,
                scheme=scheme,
                run=state.file.run,
                run_dir=state.run.path,
                policies=options.policies.values(),
                agree=confirm,
                note=note,
            )
            link = DescribingLink(link, self._masks)
        agree = partial(self._agree, scheme)
        spec, has_changed = setup.open_spec(link, agree, state.file.salt)
        self.spec = spec
        statistics = describe_statistics(scheme, spec.session.data, has_digests=False)
        disclosures = list_disclosures(spec, statistics, policies.values())
        disclosures += state.dialog.norms.values()
        self._models = ModelStore(spec, state.run, note, disclosures)
        state.prepare_checkpoints(self._models.discard)
        start = self._models.recover(has_changed)
        state.open_log(scheme, spec.num_steps, start)
        batches = open_batches(spec.session, state.run, policies, note, is_served=True)
        keeps = keeps_evaluations(policies.values()) or has_noisy_metrics(scheme)
        keep = state.log.write_evaluation if keeps else None
        self._current = _CurrentGuard()
        self._duties = SiteDuties(
            spec=spec,
            site=site,
            models=self._models,
            progress=state.progress,
            batches=batches,
            get_history=self._current.get_history,
            keep_metrics=keep,
        )
        state.stack.callback(self._duties.close)
        state.stack.callback(self._models.unload)

        def warm_up(take_state: Callable[[], object]) -> None:
            take_state()  # An island makes its own, and two states may not fit.
            warm_up_island(spec.island, self._duties.trial_batch)

        warn_at_site(spec, site, note)
        state.start_up(spec.island.program, self._models.load, warm_up, is_stage=False)
        if not start.step:
            with explain_out_of_memory(lambda: spec.session):
                self._duties.show_start()
        # This limits the size of incoming messages. The largest is the result of an
        # exchange with a sparse codec, such as top-k, which has indices and values from
        # every site. The bound can be generous, since it only keeps a coordinator from
        # exhausting the site's memory.
        shapes = spec.session.data.example_shapes().values()
        batch = [(x.dtype.name, x.shape) for x in shapes]
        own_bytes = count_bytes([*spec.list_common_layouts(0), *batch])
        self.max_bytes = 4 * spec.num_sites * own_bytes + 2**24

    def _agree(
        self, scheme: Scheme, preview: Preview[ReplicaSpec] | None, scan: Any
    ) -> None:
        """Obtains the consent to a spec whose final model the policies let leave."""
        state = self._state
        note = self._state.progress.note
        if preview:
            final_model.check_room(preview.spec, state.meter.policies.values(), note)
        state.agree(scheme, preview, scan)
        note("waiting for the other sites to describe their data")

    def attend(self, link: MeteredLink) -> dict[str, Any]:
        """Trains to the end, obtains the model, and returns the run's result."""
        state = self._state
        spec = self.spec
        links = stack_replica_links(
            link,
            spec,
            state,
            models=self._models,
            idle=self._duties.idle,
            masks=self._masks,
        )
        self._current.guard = links.guard
        stepper = partial(ReplicaStepper, self._duties, spec.island, spec.session)
        member = RoundMember(stepper, spec.session.scheme.train, state.profiler)
        try:
            with links.leaving.defer_signals(spec.session.scheme):
                with (
                    explain_out_of_memory(lambda: spec.session),
                    state.progress.explain_long_steps(links.progress.describe_activity),
                ):
                    member.run(links.progress)
                finish = link.receive()
        except FinishedError as finished:
            finish = finished.finish
        except ConnectionError:
            if current := member.get_current_state():
                self._duties.idle.hold(current, links.guard.history)
            raise
        del member  # This frees the member's state on the device.
        state.progress.stop()
        result, was_fetched = final_model.obtain_model(link, finish, spec, self._models)
        state.log_evaluations(result)
        state.keep_result(result if was_fetched else None)
        step = get_model_step(result)
        note = state.progress.note
        try:
            with contextlib.suppress(QuotaError):
                final_model.offer_model(
                    link=link, step=step, spec=spec, models=self._models, note=note
                )
        except ConnectionError:
            if not was_fetched:
                note(f"{state.run.path} has the model, but the coordinator may lack it")
            raise
        state.keep_result(result)
        return result
