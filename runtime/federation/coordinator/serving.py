"""Selects the coordinator's logic for data-parallel or for pipeline-parallel sites.

The sites of a run are either replicas of the whole model, or the stages of a pipeline.
`choose_serving` tells which, once. `serve.py` then takes its questions, its spec, its
transport and its handover from the result, and treats both kinds of run alike.
"""

import copy
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import Any

from diamond.compiler.program.program import Program
from diamond.dsl.needs import Option
from diamond.dsl.support import check_option_support
from diamond.dsl.vocabulary import Epochs, Scheme
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline, find_hosted_pipeline
from diamond.dsl.vocabulary.queries.roles import has_private_files, is_masked
from diamond.runtime.actors.check import find_group_problem, find_invalid_size
from diamond.runtime.actors.rounds.protocol import make_round_config
from diamond.runtime.actors.stages.job import describe_stages
from diamond.runtime.assembly.preflight import preflight
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.data.dataset import LogFn, no_log
from diamond.runtime.core.training.saving.fit import check_former_state
from diamond.runtime.core.training.saving.run_store import WAY_OUT
from diamond.runtime.core.training.saving.start import Start
from diamond.runtime.failures import InvalidSchemeError, SetupError
from diamond.runtime.federation.coordinator.handover import Handover
from diamond.runtime.federation.coordinator.questions import Questions
from diamond.runtime.federation.coordinator.replicas import final_model
from diamond.runtime.federation.coordinator.replicas.masked_transport import (
    MaskedTransport,
)
from diamond.runtime.federation.coordinator.replicas.transport import ReplicaTransport
from diamond.runtime.federation.coordinator.stages.final_model import hand_over_stages
from diamond.runtime.federation.coordinator.stages.questions import StageQuestions
from diamond.runtime.federation.coordinator.stages.transport import StageTransport
from diamond.runtime.federation.coordinator.transport import SiteTransport
from diamond.runtime.federation.copies.recut import plan_recut
from diamond.runtime.federation.messages.protocol import SUMMARY
from diamond.runtime.federation.replicas.spec import ReplicaSpec, plan_replicas
from diamond.runtime.federation.spec.check import check_site_scheme
from diamond.runtime.federation.spec.run_spec import RunSpec
from diamond.runtime.federation.spec.summaries import make_stand_in
from diamond.runtime.federation.stages.readers import describe_readers
from diamond.runtime.federation.stages.spec import PipelineSpec, plan_stages
from diamond.runtime.federation.state.accepted_losses import AcceptedLosses
from diamond.runtime.federation.state.cuts import find_blocks
from diamond.runtime.federation.state.growth import add_sites, record_batch
from diamond.runtime.federation.state.record import Record, read_record
from diamond.runtime.federation.state.row_length import resize_rows
from diamond.runtime.upgrade.runs import find_served_origin


def choose_serving(scheme: Scheme, num_hosts: int | None = None) -> Serving[Any]:
    """Returns how a scheme is served to `num_hosts` sites, or by default.

    Raises:
        InvalidSchemeError: If sites cannot train the scheme.
        SetupError: If `num_hosts` counts neither its replicas nor its stages.
    """
    hosted, _ = check_site_scheme(scheme, num_hosts)
    return StageServing(hosted) if hosted else ReplicaServing(scheme)


def recall_hosts(scheme: Scheme, run_dir: Path) -> int | None:
    """Returns the `--hosts` with which the replicas of a pipeline were last served."""
    return read_record(run_dir).hosts if _find_inner_pipeline(scheme) else None


class Serving[SpecT: RunSpec](ABC):
    """The parts of a coordinator that depend on what its sites are.

    Attributes:
        scheme: The user's scheme, with the defaults under which the run began.
        num_sites: The number of sites.
        hosted: The pipeline whose stages the sites are, if they are stages.
        recorded_hosts: The value of `Record.hosts`.
        questions_class: Gathers the descriptions of the sites' data.
        transport_class: Carries the messages of training between the sites.
        hand_over: Obtains the final model, once training has ended.
    """

    scheme: Scheme
    num_sites: int
    hosted: HostedPipeline | None = None
    recorded_hosts: int | None = None
    questions_class: type[Questions] = Questions
    transport_class: type[SiteTransport[SpecT, Any]]
    hand_over: Callable[[SpecT, Handover, RunDirectory], None]

    @abstractmethod
    def describe_roles(self) -> str | None:
        """Returns a note on what each site holds, if the scheme leaves that open."""

    @abstractmethod
    def choose_min_sites(self, wanted: int | None) -> int:
        """Returns the fewest sites with which training may go on.

        Raises:
            SetupError: If the scheme cannot run with the `wanted` number.
        """

    @abstractmethod
    def adopt(self, record: Record, run_dir: Path) -> None:
        """Fits the record of a run with checkpoints to the sites of the scheme.

        Raises:
            SetupError: If these sites cannot go on from those checkpoints.
        """

    @abstractmethod
    def plan(self, record: Record, root: Path, run_dir: Path, note: LogFn) -> SpecT:
        """Plans the spec on made-up data, with the shapes that the record has."""

    def recut(  # noqa: B027
        self, spec: SpecT, record: Record, accepted: AcceptedLosses, note: LogFn
    ) -> None:
        """Chooses the start of a run whose sites now hold other parts of the model."""

    def may_change_data(self, spec: SpecT, record: Record) -> bool:
        """Returns whether `--change` has the sites describe their data again."""
        return False  # Whole replicas tell of other data whenever they join.

    def has_outdated_counts(self, record: Record) -> bool:
        """Returns whether the sites have described rows of another `context`."""
        return False  # To stages, such rows are other data.

    @abstractmethod
    def review(self, spec: SpecT, note: LogFn) -> None:
        """Tells the user what there is to know of a spec before it is trained."""

    @abstractmethod
    def list_programs(self, spec: SpecT) -> list[Program]:
        """Returns the program of each site of one replica."""

    def check_change(
        self, spec: SpecT, start: Start, record: Record, root: Path
    ) -> None:
        """Raises `SetupError` if the sites' states would not fit changed settings."""
        old = start.saved_scheme
        new = start.current_scheme
        # Under another layout, arrays are converted, and only the sites can judge that.
        if (old.mesh, old.parallelism) != (new.mesh, new.parallelism):
            return
        serving = choose_serving(old, self.num_sites)
        record_batch(record := copy.deepcopy(record), old, start.run_dir)
        former = serving.plan(record, root, start.run_dir, no_log)
        for before, after in zip(
            self.list_programs(former), self.list_programs(spec), strict=True
        ):
            check_former_state(start, before, after)


class ReplicaServing(Serving[ReplicaSpec]):
    """Serves sites that each train the whole model, and meet in rounds."""

    def __init__(self, scheme: Scheme) -> None:
        self.scheme = scheme
        self.num_sites = scheme.mesh[0].size
        self.transport_class = (
            MaskedTransport if is_masked(scheme) else ReplicaTransport
        )
        self.hand_over = final_model.hand_over_replica

    def describe_roles(self) -> str | None:
        """Says how to get a site for each stage, if the scheme would allow that."""
        if (inner := _find_inner_pipeline(self.scheme)) is None:
            return None
        try:
            check_site_scheme(self.scheme, inner.num_hosts)
        except InvalidSchemeError, SetupError:
            return None
        return (
            "each site holds a whole pipeline on its own devices; to give each stage "
            f"a site of its own, serve with --hosts {inner.num_hosts}"
        )

    def choose_min_sites(self, wanted: int | None) -> int:
        """Returns `wanted`, or by default a majority.

        Some schemes cannot run with every number of sites. Learning by sums, for
        example, needs them all. The scheme must work with the returned number and with
        every larger one. To ensure that, the default is increased, whereas a `wanted`
        number or a quorum that is too low raises `SetupError`.
        """
        scheme = self.scheme
        num_sites = self.num_sites
        if is_masked(scheme):
            if (wanted or num_sites) < num_sites:
                raise SetupError(
                    "masked sums need all sites, since sums over different groups "
                    "differ by a site's values: omit --min-sites"
                )
            return num_sites
        config = make_round_config(scheme, wanted or num_sites // 2 + 1)
        if (invalid := find_invalid_size(scheme, config)) is None:
            return config.min_members
        size, problem = invalid
        if wanted is None and config.quorum is None:
            return size + 1
        raise SetupError(
            f"{size} of {num_sites} sites cannot exchange: {problem}; change the "
            f"scheme, or raise --min-sites and any `quorum` to {size + 1}"
        )

    def adopt(self, record: Record, run_dir: Path) -> None:
        """Adds any new sites to the record."""
        described = record.gathered.get(SUMMARY, ())
        if record.has_stages:
            raise _refuse_other_roles(run_dir)
        if len(described) != self.num_sites:
            add_sites(record, self.scheme, run_dir)

    def plan(
        self, record: Record, root: Path, run_dir: Path, note: LogFn
    ) -> ReplicaSpec:
        """Plans for the data of all sites together."""
        origin = find_served_origin(record.format)
        # Sites keep a run's origin once they have described their data to it.
        scheme = origin.restate(self.scheme, no_log)
        data = make_stand_in(scheme, self._resize_summaries(record))
        rules = origin.choose_rules(scheme)
        return plan_replicas(scheme, root, data, note, is_traced=True, rules=rules)

    def has_outdated_counts(self, record: Record) -> bool:
        """Compares the rows of the recorded summaries with those of the scheme."""
        return self._resize_summaries(record) != record.gathered.get(SUMMARY, [])

    def _resize_summaries(self, record: Record) -> list[Any]:
        summaries = record.gathered.get(SUMMARY, [])
        return [resize_rows(summary, self.scheme) for summary in summaries]

    def list_programs(self, spec: ReplicaSpec) -> list[Program]:
        """Returns the one program that all sites run."""
        return [spec.island.program]

    def review(self, spec: ReplicaSpec, note: LogFn) -> None:
        """Makes the checks that precede any run."""
        preflight(spec.session, note, spec.num_sites)


class StageServing(Serving[PipelineSpec]):
    """Serves sites that each train one stage of a pipeline."""

    questions_class = StageQuestions

    def __init__(self, hosted: HostedPipeline) -> None:
        self.hosted: HostedPipeline = hosted
        self.scheme = hosted.scheme
        self.num_sites = hosted.num_hosts
        self.transport_class = StageTransport
        self.hand_over = hand_over_stages
        self.recorded_hosts = hosted.num_hosts if len(hosted.axes) > 1 else None

    def describe_roles(self) -> str | None:
        """Says which sites form each replica, if there are several."""
        count = self.hosted.num_replicas
        teams = self.hosted.grid.list_teams()
        spans = ", ".join(f"{team[0]} to {team[-1]}" for team in teams)
        note = f"the stages of the {count} replicas are the sites {spans}"
        return f"{note}; {describe_readers(self.hosted)}" if count > 1 else None

    def choose_min_sites(self, wanted: int | None) -> int:
        """Returns the sites of the fewest whole replicas with which a run goes on."""
        size = self.hosted.axis.size
        quorum = self.hosted.quorum
        least = size * quorum.members if quorum else self.num_sites
        if (wanted or least) < least:
            if not quorum:
                check_option_support([Option.MIN_SITES], "served_stages", SetupError)
            raise SetupError(
                f"--min-sites {wanted}, but the replicas of the `quorum` have {least} "
                "sites: pass at least that, or omit it"
            )
        num_replicas = -(-(wanted or least) // size)
        for count in reversed(range(num_replicas, self.hosted.num_replicas)):
            if problem := find_group_problem(self.scheme, count):
                raise SetupError(
                    f"{count} of the replicas cannot exchange: {problem}; change the "
                    f"scheme, or raise its `quorum` to {count + 1}"
                )
        return num_replicas * size

    def adopt(self, record: Record, run_dir: Path) -> None:
        """Gives the record another number of stages, but refuses whole replicas."""
        described = record.gathered.get(SUMMARY, [])
        if not (record.has_stages and described):
            raise _refuse_other_roles(run_dir)
        count = len((described[0] or {}).get("files", ()))
        if has_private_files(self.scheme) and 0 < count < self.hosted.num_replicas:
            raise SetupError(
                f"{run_dir} began with the files of {count} replicas, and under "
                f"`partition = files` no others can be added; {WAY_OUT}"
            )
        record.gathered[SUMMARY][1:] = [None] * (self.num_sites - 1)

    def recut(
        self, spec: PipelineSpec, record: Record, accepted: AcceptedLosses, note: LogFn
    ) -> None:
        """Starts from the coordinator's copy."""
        plan_recut(spec, record, accepted, note)

    def may_change_data(self, spec: PipelineSpec, record: Record) -> bool:
        """Returns whether other data would be trained on. Epochs then count anew."""
        if not record.saved or (record.result is not None and not record.has_model):
            return False
        counts_epochs = isinstance(self.scheme.train.steps, Epochs)
        return counts_epochs or record.saved_step < spec.num_steps

    def plan(
        self, record: Record, root: Path, run_dir: Path, note: LogFn
    ) -> PipelineSpec:
        """Plans for the described data, and records how much of it is evaluated."""
        rules = find_served_origin(record.format).choose_rules(self.scheme)
        description = resize_rows(record.gathered[SUMMARY][0], self.scheme)
        run = RunDirectory(run_dir.resolve())
        hosted = self.hosted._replace(saved_cut=find_blocks(record.meta))
        spec = plan_stages(
            hosted, root, run, description, note, is_traced=True, rules=rules
        )
        record.gathered[SUMMARY][0] = spec.description
        return spec

    def list_programs(self, spec: PipelineSpec) -> list[Program]:
        """Returns the program of each stage."""
        return [spec.get_program(x).island.program for x in range(spec.num_stages)]

    def review(self, spec: PipelineSpec, note: LogFn) -> None:
        """Says how the model is cut and evaluated. Sites with data make the checks."""
        for line in (*describe_stages(spec.job), *spec.budget.describe()):
            note(line)
        for stage in range(spec.num_stages):
            for line in spec.describe_files(stage):
                note(line)


def _find_inner_pipeline(scheme: Scheme) -> HostedPipeline | None:
    """Returns the pipeline that lies just inside an outermost axis of replicas."""
    hosted = find_hosted_pipeline(scheme)
    return hosted if hosted and len(hosted.axes) > 1 else None


def _refuse_other_roles(run_dir: Path) -> SetupError:
    return SetupError(
        f"the sites of {run_dir} have had other roles, under another mesh or --hosts; "
        f"{WAY_OUT}"
    )
