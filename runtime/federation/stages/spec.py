"""Derives all that the coordinator and the stages of a pipeline must agree on.

All machines plan with the same description of the data, whether or not they have any.
They get the same cut of the model, the same messages, and the same parts in which the
model is handed over. Planning only traces the stages, and allocates none of them.
"""

import hashlib
import json
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache, cached_property, partial
from pathlib import Path
from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.actors.stages.cut import find_holders
from diamond.compiler.backend.collector import pause_collector
from diamond.compiler.passes.count_memory import count_bytes as count_tree_bytes
from diamond.compiler.step.frozen import find_frozen_tensors
from diamond.compiler.step.task import Params, resize_batch
from diamond.dsl.emit import emit_scheme
from diamond.dsl.vocabulary.phases import Epochs, Tokens
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.dsl.vocabulary.queries.roles import has_private_files
from diamond.runtime.actors.stages.job import StageJob
from diamond.runtime.assembly.preflight import list_evaluated, preflight
from diamond.runtime.assembly.session import open_joined_session
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.storage.sites import BLOCKS_FIELD, FIRST_STEP
from diamond.runtime.core.checkpoints import identity, leaves
from diamond.runtime.core.data import Batch, Dataset
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.python.user_datasets import count_held_out
from diamond.runtime.core.data.rules import CURRENT, Rules
from diamond.runtime.core.training.schedule import crosses_multiple
from diamond.runtime.core.training.session import Session
from diamond.runtime.devices import prepare_devices
from diamond.runtime.extensions.external_models.pretrained.shards import Shards
from diamond.runtime.failures import wrap_value_errors
from diamond.runtime.federation.spec.run_spec import RunSpec, sketch_arrays
from diamond.runtime.federation.stages import batches
from diamond.runtime.federation.stages.batches import DataDescription
from diamond.runtime.federation.stages.budget import EvaluationBudget
from diamond.runtime.federation.stages.exchanges import StageExchanges
from diamond.runtime.federation.stages.message_schedule import (
    Allowance,
    MessageSchedule,
    plan_messages,
)
from diamond.runtime.federation.stages.new_data import begin_epoch_at, count_epochs_from

NamedLayouts = dict[str, tuple[str, tuple[int, ...]]]


class StageModel(NamedTuple):
    """The arrays that a stage contributes to the final model, by their saved names.

    Attributes:
        trained: Those that its site sends.
        frozen: Those that no step changes, which the coordinator makes by itself.
    """

    trained: NamedLayouts
    frozen: NamedLayouts


class _WeightLoader:
    """A task's `load_weights`, which can take in files that arrive after planning."""

    def __init__(self, session: Session, open_session: Callable[[], Session]) -> None:
        self._load = session.task.load_weights
        self._open_session = open_session

    def __call__(self, params: Params) -> Params:
        assert self._load is not None
        return self._load(params)

    def reopen(self) -> Session:
        """Opens the files anew, and returns the session that has checked them."""
        session = self._open_session()
        self._load = session.task.load_weights
        return session


@pause_collector()
def plan_stages(
    hosted: HostedPipeline,
    root: Path,
    run: RunDirectory,
    description: DataDescription,
    note: LogFn,
    *,
    own: Dataset | None = None,
    is_traced: bool = False,
    rules: Rules = CURRENT,
) -> PipelineSpec:
    """Plans a pipeline for the described data, and returns the spec.

    Args:
        hosted: The result of `find_served_pipeline`.
        root: The directory of the pretrained weights.
        run: This machine's run directory.
        description: The run's description of the data; see `batches.py`.
        note: Receives messages for the user.
        own: This site's data, if it has any.
        is_traced: Whether this is the coordinator, for which virtual devices suffice.
        rules: How the release that began the run read its data.
    """
    scheme = hosted.scheme
    devices = prepare_devices(
        hosted.num_host_devices,
        precision=scheme.train.precision,
        force_virtual=is_traced,
    )
    first_step = description.get(FIRST_STEP, 0)
    if first_step and own is not None:
        own = begin_epoch_at(first_step, own, rules.place)
    data = batches.open_planned_data(scheme, description, own)
    hosted = hosted._replace(scheme=count_epochs_from(first_step, scheme, data))
    # One replica's files do not tell the length of an epoch, or all classes.
    has_files = has_private_files(scheme)
    open_session = partial(
        open_joined_session,
        hosted,
        root,
        user_data=data if own is None or has_files else own,
        force_virtual=is_traced,
        note=note,
        reading=ReadOptions(rules=rules, may_lack_shards=True),
    )
    session = open_session()
    if session.task.load_weights:
        loader = _WeightLoader(session, open_session)
        session = replace(session, task=session.task._replace(load_weights=loader))
    session = replace(
        session, counts_epochs=isinstance(scheme.train.steps, Epochs | Tokens)
    )
    if has_files:
        # The description keeps the files of replicas that a new cut has left out.
        sizes = tuple(x for x, _ in description["files"][: hosted.num_replicas])
        session = replace(session, task=session.task._replace(site_examples=sizes))
    if own is not None:
        preflight(session, note)
    job = StageJob(hosted, replace(session, data=data), run, note)
    if description.get("evaluated", 0) is None:
        description = description | {"evaluated": count_held_out(data)}
    return PipelineSpec(job, devices, description)


class PipelineSpec(RunSpec):
    """A pipeline as planned for the described data, with one stage for each site.

    Attributes:
        job: The model without its pipeline, and where it is cut.
        description: The run's description of the data.
        readers: The sites that have data.
        shard_shapes: The shapes of one replica's share of a batch.
        batch_bytes: The size of a whole batch, before it is packed.
        get_program: Returns the program of a stage, which is compiled on first use.
        list_unread: Returns the parameters that a site's stage does not hold.
        message_schedule: The messages between the stages.
    """

    def __init__(
        self, job: StageJob, devices: Sequence[jax.Device], description: DataDescription
    ) -> None:
        self.job = job
        self.description = description
        session = self.session = job.session
        hosted = job.hosted
        self.num_steps = session.scheme.train.steps
        self.num_stages = hosted.axis.size
        self.num_replicas = hosted.num_replicas
        self.num_sites = hosted.num_hosts
        self.quorum = hosted.quorum
        self.readers = hosted.readers
        self.step_examples = session.step_examples // self.num_replicas
        self.shard_shapes = resize_batch(session.step_shapes, self.num_replicas, 1)
        self.batch_bytes = count_tree_bytes(session.step_shapes)
        self.make_round_config = job.make_round_config
        self.list_unread = job.list_unread
        get_program = cache(partial(job.make_program, devices))

        @cache
        def get_exchanges(stage: int, size: int) -> StageExchanges:
            with wrap_value_errors():
                program = get_program(stage).resize(tuple(range(size)))
                return StageExchanges(program, self.num_steps)

        self.get_program = get_program
        self._get_exchanges = get_exchanges
        with wrap_value_errors():
            self.message_schedule: MessageSchedule = plan_messages(
                job, get_program, self.has_own_data
            )

    @property
    def budget(self) -> EvaluationBudget:
        """What the evaluations cost, beside the training."""
        return EvaluationBudget(
            job=self.job,
            description=self.description,
            message_schedule=self.message_schedule,
            get_exchanges=self.get_exchanges,
            is_evaluated=self.is_evaluated,
        )

    @property
    def has_own_data(self) -> bool:
        """Whether the first site of each replica reads data, and not only site 0."""
        return len(self.readers) > 1

    def read_shard(self, shard_id: int) -> Batch:
        """Reads a replica's share of a batch, at a site that has data."""
        return self.job.read_shard(shard_id)

    def read_held_out(self) -> Batch:
        """Reads the held-out examples to evaluate, at a site that has data."""
        return self.session.data.held_out()

    def ends_round(self, step: int) -> bool:
        """Also ends a round whose batches would take too much of a site's memory."""
        max_length = max(batches.MAX_BYTES // self.batch_bytes, 1)
        return self.job.ends_round(step) or (step + 1) % max_length == 0

    def get_exchanges(self, stage: int, size: int | None = None) -> StageExchanges:
        """Returns what a stage exchanges in a group of `size` replicas, or of all."""
        return self._get_exchanges(stage, size or self.num_replicas)

    def count_result_bytes(self, stage: int) -> int:
        """Returns the size of the largest result of an exchange, in any group."""
        least = self.quorum.members if self.quorum else self.num_replicas
        sizes = range(max(least, 2), self.num_replicas + 1)
        plans = (self.get_exchanges(stage, size) for size in sizes)
        return max((plan.max_result_bytes for plan in plans), default=0)

    def make_allowance(self, site: int) -> Allowance:
        """Returns what a site may send and get before its first instruction."""
        exchanges = partial(self.get_exchanges, self.grid.locate(site).stage)
        return Allowance(self.message_schedule, site, exchanges, self.num_replicas)

    def is_evaluated(self, step: int, ends_run: bool = False) -> bool:
        """Returns whether the scheme calls for an evaluation after `step` steps."""
        if step == 0:
            return self.job.shows_start
        every = self.session.scheme.train.evaluate
        return step >= self.num_steps or crosses_multiple(step - 1, step, every)

    @property
    def copies_last_step(self) -> bool:
        """Whether a stage of the last step would otherwise be on one disk alone."""
        return self.num_replicas == 1 or bool(self.quorum)

    def count_suppliers(self) -> int:
        """Returns the number of replicas whose mean is the final model.

        One suffices if the scheme keeps them equal. Under a quorum, the model is that
        of one replica, as the metrics are.
        """
        takes_mean = self.session.plan.axes[0].is_loose and not self.quorum
        return self.num_replicas if takes_mean else 1

    @cached_property
    def shards(self) -> Shards:
        """The files of any pretrained weights."""
        return Shards(self.session.scheme, self.session.root)

    def reopen_weights(self) -> Session:
        """Lets the stages load files that were missing when they were planned.

        Returns:
            A session with any hazards that these files show.
        """
        loader = self.session.task.load_weights
        assert isinstance(loader, _WeightLoader)
        vars(self).pop("shards", None)
        return loader.reopen()

    def describe_files(self, stage: int) -> list[str]:
        """Returns a line with a stage's files of weights, if the model has several."""
        if len(self.shards.list_files()) < 2:
            return []
        files = self.shards.name_files(self.list_unread(stage))
        return [f"of the pretrained weights, stage {stage} reads only {files}"]

    def list_model(self, stage: int) -> StageModel:
        """Returns a stage's share of the final model, without its optimizer."""
        program = self.get_program(stage).island.program
        frozen = {tensor.path for tensor in find_frozen_tensors(program.plan)}
        holders = find_holders(self.job.parts)
        model = StageModel({}, {})
        state = program.executables.padding.to_true(program.abstract_state)
        for name, x in leaves.to_targets(state).items():
            field, _, path = name.partition("/")
            # All stages hold the model's variables, and several may hold a parameter.
            # The first of them supplies it.
            owner = 0 if field == "variables" else holders.get(path, [stage])[0]
            # A packed parameter has bytes, whereas a variable of integers is a counter.
            is_statistic = field == "variables" and jnp.issubdtype(
                x.dtype, jnp.floating
            )
            if not (field in ("params", "average") or is_statistic) or owner != stage:
                continue
            group = model.frozen if path in frozen else model.trained
            group[name] = x.dtype.name, x.shape
        return model

    def count_wire_bytes(self) -> dict[str, float]:
        """Returns the most bytes that a device sends in a step, by axis."""
        return self.job.count_wire_bytes()

    @cached_property
    def metric_names(self) -> list[str]:
        """The metrics that the last stage reports, in alphabetical order."""
        return sorted(list_evaluated(self.session, self.session.row_shapes))

    @property
    def meta(self) -> identity.Meta:
        """The settings against which a resumed run is checked, with the model's cut.

        A site has the checkpoints of its own blocks only, so they fit no other cut.
        """
        meta = self.job.store.meta
        cut = ", ".join(str(len(part.blocks)) for part in self.job.parts)
        return meta | {"fields": meta["fields"] | {BLOCKS_FIELD: cut}}

    @cached_property
    def digest(self) -> str:
        """A digest of the planned scheme, the data's shapes, the cut and any graph.

        A site is admitted only if its digest equals the coordinator's.
        """
        session = self.session
        facts = [
            emit_scheme(self.job.hosted.scheme),
            self.description,
            [sorted(part.paths) for part in self.job.parts],
            [tensor.shape for tensor in session.plan.tensors],
            # Devices may round the rates that an adaptive period follows differently.
            [agreement.course for agreement in session.plan.agreements],
        ]
        text = json.dumps(facts, sort_keys=True).encode()
        return hashlib.sha256(text + b"".join(session.model_files.values())).hexdigest()

    @cached_property
    def start_sketch(self) -> list[float]:
        """Two numbers that identify the random numbers of the initial weights.

        Nobody has all the weights to compare, and `BaseCopy` checks pretrained ones.
        """
        key = jax.random.key(self.session.scheme.train.seed)
        return sketch_arrays([jax.random.normal(key, (64,), jnp.float32)])
