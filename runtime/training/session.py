"""Turns a checked scheme into everything needed to plan, compile or train it.

A scheme is the user's training configuration. `open_session` loads its data, sets up
the devices and builds its task: the model, loss and optimizer as pure functions. The
resulting `Session` lazily derives the plan (the compiler's schedule of communication)
and the program (the compiled JAX step), so each command only pays for what it uses.
"""

import functools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import jax

from diamond.compiler.passes.run_passes import verify_tensors
from diamond.compiler.passes.trace_task import list_tensors, plan_scheme
from diamond.compiler.plan import Plan
from diamond.compiler.program.build import build_program
from diamond.compiler.program.certify import Certificate, CertificateError
from diamond.compiler.program.estimates import add_activation_memory
from diamond.compiler.program.overlap_plan import (
    can_overlap,
    has_delayed_means,
    split_devices,
)
from diamond.compiler.program.program import Program
from diamond.compiler.step.task import Task
from diamond.dsl.vocabulary import Epochs, Policy, Quorum, Scheme
from diamond.dsl.vocabulary.entries import Regime
from diamond.dsl.vocabulary.regime import find_regime
from diamond.dsl.vocabulary.scheme import student_of
from diamond.dsl.vocabulary.tables import term_name
from diamond.runtime import devices, targets
from diamond.runtime.checkpoints.identity import describe_settings
from diamond.runtime.data import Dataset
from diamond.runtime.data.dataset import LogFn, no_log
from diamond.runtime.data.open import convert_epochs
from diamond.runtime.data.user_arrays import FORMS
from diamond.runtime.failures import (
    InvalidSchemeError,
    SetupError,
    UncertifiedError,
    wrap_value_errors,
)
from diamond.runtime.policy.enforcement import limit_passes
from diamond.runtime.privacy.budget import open_batches
from diamond.runtime.privacy.sampling import Sampling, plan_sampling
from diamond.runtime.processes import ALONE, Peers, placement
from diamond.runtime.processes.peers import (
    check_same_settings,
    fail_together,
    share_links,
)
from diamond.runtime.reference import ReferenceEngine
from diamond.runtime.storage.run_layout import RunDirectory
from diamond.runtime.sums.build import make_passes
from diamond.runtime.sums.columns import COLUMNS
from diamond.runtime.sums.explain import rewrite_equations
from diamond.runtime.sums.passes import Passes
from diamond.runtime.tasks.front_ends import collect_model_files, describe_weights
from diamond.runtime.tasks.model_inputs import CALL, describe_call
from diamond.runtime.tasks.task import make_task
from diamond.runtime.tasks.user_parts import NO_USER_PARTS, UserParts
from diamond.runtime.training import loading
from diamond.runtime.training.options import check_options, count_mesh_devices
from diamond.runtime.weights.imported import open_imported
from diamond.runtime.weights.pretrained_files import describe_pretrained

_NO_OVERLAP_MESSAGE = (
    "--overlap has no effect here: it needs `pipelined`, or `local` with a delay, over "
    "an all-reduce of several replicas, on the mesh engine"
)


@dataclass(frozen=True)
class Session:
    """A scheme with its dataset and task. Create one with `open_session`.

    Attributes:
        scheme: The configuration, with epoch counts converted to steps.
        data: The training and held-out examples.
        task: The model, loss and optimizer.
        peers: The process group.
        engine: `"mesh"` or `"reference"`, or None if the session is only planned, or
            compiled for the scheme's `device`.
        has_twins: Whether each CPU device has a second, "twin" device that runs
            collectives concurrently with later steps.
        student: Session of the student model if an ensemble is distilled, or None.
        user_parts: Descriptions of a user-defined model, loss or optimizer, keyed by
            the scheme field that each replaces.
        inputs: Preprocessing and pretrained-model files, for inference and export.
        counts_epochs: Whether the user gave the length of the run in epochs.
        has_user_metrics: Whether evaluations call functions of the user.
        passes: The host's part of each step, if the model learns by sums.
        model_files: What the run keeps of a model that is a graph.
    """

    scheme: Scheme
    data: Dataset
    task: Task
    peers: Peers = ALONE
    engine: str | None = None
    has_twins: bool = False
    student: "Session | None" = None
    user_parts: Mapping[str, str] = field(default_factory=dict)
    inputs: Mapping[str, Any] = field(default_factory=dict)
    counts_epochs: bool = False
    has_user_metrics: bool = False
    passes: Passes | None = None
    model_files: Mapping[str, bytes] = field(default_factory=dict, repr=False)

    @property
    def regime(self) -> Regime:
        """What the model's way of learning needs."""
        return find_regime(self.scheme.model)

    @property
    def row_shapes(self) -> Mapping[str, jax.ShapeDtypeStruct]:
        """The shapes of a batch of examples, as an evaluation reads them."""
        return self.passes.row_shapes if self.passes else self.data.example_shapes()

    @cached_property
    def sampling(self) -> Sampling | None:
        """How a private run fills its batches."""
        return plan_sampling(self.scheme, self.data, self.peers.num_processes)

    @property
    def step_shapes(self) -> Mapping[str, jax.ShapeDtypeStruct]:
        """The shapes of a batch, as a step reads them."""
        data, sampling = self.data, self.sampling
        return sampling.pad_shapes(data) if sampling else data.example_shapes()

    @cached_property
    def plan(self) -> Plan:
        """The communication plan, derived from shapes without using the mesh."""
        with wrap_value_errors():
            plan = plan_scheme(self.scheme, self.task, self.step_shapes)
        return rewrite_equations(plan) if self.passes else plan

    def estimate_activations(self) -> Plan:
        """Returns the plan with an estimate of the memory of activations."""
        shapes = self.step_shapes
        is_on_cpu = self.scheme.accelerator is None
        with wrap_value_errors():
            return add_activation_memory(
                self.plan, self.task, shapes, is_on_cpu=is_on_cpu
            )

    @property
    def step_examples(self) -> int:
        """The number of examples that a step trains on."""
        if self.passes:
            return self.passes.columns.num_rows
        return (self.sampling or self.plan).batch

    def open_batches(
        self,
        run: RunDirectory,
        policies: Mapping[Path, Policy],
        note: LogFn,
        *,
        is_served: bool = False,
    ) -> Dataset:
        """Returns what the steps of a run read. See `budget.open_batches`."""
        data, count = self.data, self.peers.num_processes
        return open_batches(
            self.scheme,
            data,
            self.sampling,
            run,
            policies,
            note,
            count,
            is_served=is_served,
        )

    @cached_property
    def program(self) -> Program:
        """The compiled program. All processes must first read this together."""
        if self.engine is None and self.scheme.accelerator is not None:
            shapes = self.step_shapes
            return targets.compile_for_target(self.scheme, self.task, shapes)
        mesh_devices = self.list_devices(with_twins=self.has_twins)
        with wrap_value_errors():
            # Twins are requested before planning and only granted on CPU. Discard them
            # if the plan turns out to have nothing to overlap.
            has_twins = len(mesh_devices) > count_mesh_devices(self.scheme)
            overlap = has_twins and can_overlap(self.plan)
            if has_twins and not overlap:
                mesh_devices, _ = split_devices(mesh_devices)
            program = build_program(
                self.scheme,
                self.task,
                self.step_shapes,
                mesh_devices,
                overlap=overlap,
                plan=self.plan,
            )
        placement.connect_devices(program.executables.meshes, self.peers)
        return program

    def list_devices(self, *, with_twins: bool = False) -> list[jax.Device]:
        """Returns the mesh's devices by rank. All processes must call this together."""
        mesh_devices = devices.prepare_devices(
            count_mesh_devices(self.scheme),
            precision=self.scheme.train.precision,
            num_processes=self.peers.num_processes,
            with_twins=with_twins,
            on_cpu=self.regime.is_on_host,
        )
        return placement.sort_by_rank(mesh_devices, self.peers)

    def certify(self) -> Certificate:
        """Verifies that the collectives in the compiled HLO match the plan.

        Raises:
            UncertifiedError: On a mismatch, which is a compiler bug.
        """
        try:
            return self.program.certify()
        except CertificateError as error:
            raise UncertifiedError(str(error)) from error

    def make_reference_engine(self) -> ReferenceEngine:
        """Builds the NumPy implementation of the scheme."""
        verify_tensors(self.scheme, list_tensors(self.task))
        with wrap_value_errors():
            return ReferenceEngine(self.scheme, self.task)


def open_session(
    scheme: Scheme,
    root: Path,
    *,
    engine: str | None = "mesh",
    num_devices: int | None = None,
    force_virtual: bool = False,
    peers: Peers = ALONE,
    overlap: bool | None = None,
    user_parts: UserParts = NO_USER_PARTS,
    user_data: Dataset | None = None,
    note: LogFn = no_log,
    run_dir: Path | None = None,
    policies: Sequence[Policy] = (),
) -> Session:
    """Loads a scheme's data, initializes the devices and builds the task.

    Call this before anything else uses a JAX device, and on all processes together.

    Args:
        scheme: A scheme that has passed the static checks.
        root: Directory against which paths in the scheme are resolved.
        engine: `"mesh"` to set up all devices of the mesh. `"reference"` needs only one
            device, as does None, for a session that is only planned.
        num_devices: Mesh size that the caller expects, or None to accept any.
        force_virtual: Whether to force virtual CPU devices, to compile without running.
        peers: The connected process group.
        overlap: Whether collectives whose results are applied with a delay run
            concurrently with later steps. None enables this for multi-process runs if
            possible.
        user_parts: A user-defined model, loss or optimizer that overrides the scheme's.
        user_data: A dataset that overrides the scheme's, or None.
        note: Receives messages about slow preparation, such as converting data files.
        run_dir: The run that may be resumed, whose format decides how data is read.
        policies: Limits on the local sites' data, besides the scheme's own.

    Raises:
        SetupError: If devices are missing, or the processes cannot divide the mesh or
            have different settings.
        InvalidSchemeError: If the model, data and loss are incompatible.
        DataError: If the data cannot be loaded.

    Example:
        >>> from diamond.dsl.vocabulary import Digits, Mlp
        >>> scheme = Scheme("tiny", Mlp(width=8, layers=1), Digits(batch=32))
        >>> open_session(scheme, Path(".")).plan.num_parameters
        610
    """
    num_processes = peers.num_processes
    check_options(scheme, engine, num_devices, num_processes)
    regime = find_regime(scheme.model)
    if precision := regime.precision:
        scheme = replace(scheme, train=replace(scheme.train, precision=precision))
    wants_overlap = num_processes > 1 if overlap is None else overlap
    has_twins = wants_overlap and engine == "mesh" and has_delayed_means(scheme)
    has_quorum = any(isinstance(b.redundancy, Quorum) for b in scheme.replicas)
    if engine is not None and has_quorum:
        note(
            "`quorum` has no effect in a single program, where no replica can be late: "
            "it applies under `diamondc launch --engine actors`"
        )
    with fail_together(peers):
        imported = open_imported(scheme, root)
    old_format = loading.find_old_format(run_dir, peers)
    with loading.keep_readings(old_format):
        scheme = loading.keep_old_scheme(scheme, root, note)
        data, template = loading.load_data(
            scheme, root, user_data, peers, note, policies, user_parts
        )
    counts_epochs = isinstance(scheme.train.steps, Epochs)
    with wrap_value_errors():
        scheme = convert_epochs(scheme, data)
    if num_processes > 1:
        # Compare before setting up devices, where a mismatch would fail obscurely.
        settings = describe_settings(scheme, data.fingerprint)
        check_same_settings(peers, {**settings, "--overlap": str(has_twins)})
        scheme = replace(scheme, hardware=share_links(peers, scheme.hardware))
        if not regime.is_on_host:
            placement.share_gpus(peers, count_mesh_devices(scheme) // num_processes)

    # Initialize the backend before building the model creates any array.
    prepare_devices = functools.partial(
        devices.prepare_devices,
        count_mesh_devices(scheme) if engine == "mesh" else 1,
        precision=scheme.train.precision,
        force_virtual=force_virtual,
        num_processes=num_processes,
        on_cpu=regime.is_on_host,
    )
    try:
        prepare_devices(with_twins=has_twins)
    except SetupError:
        if overlap or not has_twins:
            raise
        # The user's XLA_FLAGS may allow too few devices for twins. Overlap was only a
        # default, so do without it.
        has_twins = False
        prepare_devices()

    with wrap_value_errors(), loading.keep_readings(old_format):
        inputs, passes = loading.collect_inputs(scheme, data), None
        user_parts = user_parts.with_plugins(scheme, imported, FORMS in inputs)
        if regime.has_gradients:
            task = loading.build_task(scheme, root, data, template, user_parts, note)
            if FORMS in inputs:
                shapes = data.example_shapes()
                inputs[CALL] = describe_call(user_parts.loss, template, shapes)
        elif user_parts != NO_USER_PARTS:
            raise InvalidSchemeError(
                f"`{term_name(scheme.model)}` learns by sums, and takes no model, "
                "loss, optimizer or metrics from Python: omit them"
            )
        else:
            scheme, passes = make_passes(scheme, data, note)
            with fail_together(peers):
                limit_passes(passes, scheme, root, policies)
            data, task = passes.data, passes.task
            inputs[COLUMNS] = passes.columns._asdict()
        inputs |= describe_pretrained(scheme, root, inputs.get("tokenizer"), note)
        description = user_parts.describe(task)
        if description and num_processes > 1:
            check_same_settings(peers, description | describe_weights(user_parts.model))
        student = None
        if scheme.distill is not None:
            student_scheme = student_of(scheme)
            student_task = make_task(student_scheme, data)
            student = Session(student_scheme, data, student_task, peers)
        session = Session(
            scheme,
            data,
            task,
            peers,
            engine=engine,
            has_twins=has_twins,
            student=student,
            user_parts=description,
            inputs=inputs,
            counts_epochs=counts_epochs,
            has_user_metrics=bool(user_parts.metrics),
            passes=passes,
            model_files=collect_model_files(user_parts.model),
        )
        if overlap and not (has_twins and can_overlap(session.plan)):
            raise InvalidSchemeError(_NO_OVERLAP_MESSAGE)
        return session
