"""Defines a `Session`, which joins a scheme with its data and its task.

A scheme is the user's training configuration, and its task is the model, loss and
optimizer as pure functions. A `Session` lazily derives the plan (the compiler's
schedule of communication) and the program (the compiled JAX step), so each command only
pays for what it uses. `assembly/session.py` makes one.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import jax

from diamond.compiler.passes.check_rules import has_traced_rules
from diamond.compiler.passes.run_passes import verify_tensors
from diamond.compiler.passes.trace_task import (
    check_random_codecs,
    list_tensors,
    plan_scheme,
)
from diamond.compiler.plan import Plan
from diamond.compiler.program.build import build_program
from diamond.compiler.program.certificate.certify import Certificate, CertificateError
from diamond.compiler.program.estimation.estimates import (
    add_activation_memory,
    describe_device,
)
from diamond.compiler.program.explanation.explain import explain
from diamond.compiler.program.overlap_plan import can_overlap, split_devices
from diamond.compiler.program.program import Program
from diamond.compiler.program.step_loop import StepLoop
from diamond.compiler.step.task import Task
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.base.entries import Regime
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.dsl.vocabulary.queries.roles import count_sites
from diamond.runtime import devices
from diamond.runtime.base import targets
from diamond.runtime.base.console.hazards import Hazard
from diamond.runtime.base.processes import ALONE, Peers, placement
from diamond.runtime.core.data import Dataset
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.core.data.place import Place
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.tasks.task_optimizer import make_rate_reader
from diamond.runtime.core.tasks.user_code.digests import (
    CodeDigests,
    Computation,
    add_probes,
    digest_code,
)
from diamond.runtime.core.tasks.user_code.own_code import list_own_code
from diamond.runtime.core.tasks.user_code.user_parts import NO_USER_PARTS, UserParts
from diamond.runtime.core.training.options import count_mesh_devices
from diamond.runtime.failures import UncertifiedError, wrap_value_errors

Shapes = Mapping[str, jax.ShapeDtypeStruct]


class Method:
    """How a step learns from the examples. This class is plain gradient descent.

    Differential privacy (`privacy/method.py`) and the statistical models
    (`statistics/method.py`) each have a subclass. A session may be copied with another
    scheme or other data, so each function gets the session.
    """

    def find_step_shapes(self, session: Session) -> Shapes:
        """Returns the shapes of a batch, as a step reads them."""
        return session.data.example_shapes()

    def find_row_shapes(self, session: Session) -> Shapes:
        """Returns the shapes of a batch of examples, as an evaluation reads them."""
        return session.data.example_shapes()

    def count_examples(self, session: Session) -> int:
        """Returns the number of examples that a step trains on."""
        return session.plan.batch

    def revise(self, plan: Plan) -> Plan:
        """Returns the plan of a whole step, given that of its compiled part."""
        return plan

    def wrap(self, session: Session, engine: Any, note: LogFn) -> Any:
        """Adds to a `Backend` what the method does on the host, around each step."""
        return engine

    def explain(self, plan: Plan, transport: Any) -> str:
        """Returns the first section of `diamondc explain`."""
        return explain(plan, transport)

    def describe_promise(self, session: Session) -> str:
        """Returns a section on what the method guarantees, if anything."""
        return ""

    def describe_sent(self) -> list[str]:
        """Describes what an exchange sends, unless that is the plan's tensors."""
        return []


GRADIENTS = Method()


class Shortcuts(NamedTuple):
    """How a trial saves time, as `shortcuts.py` decides. A run takes none of them.

    Attributes:
        loops_steps: Whether one call takes several steps.
        evaluated_batches: The most held-out batches that one call evaluates.
        optimization_level: The argument of `limit_optimization`.
        omits_norm: Whether no log needs the gradient's norm.
    """

    loops_steps: bool = False
    evaluated_batches: int = 1
    optimization_level: int | None = None
    omits_norm: bool = False


NO_SHORTCUTS = Shortcuts()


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
        counts_epochs: Whether the user gave the length of the run in epochs or tokens.
        epoch_examples: The examples of an epoch, if that length was in epochs.
        has_user_metrics: Whether evaluations call functions of the user.
        method: The way in which a step learns from its examples.
        model_files: The files that the run keeps of a PyTorch model, such as its graph.
        root: The directory that the scheme's paths are relative to.
        place: The place from which `data` goes on, if checkpoints are to record it.
        parts: The user's own parts of `task`, including those from plugins.
        hosted_code: The user's code in a pipeline that `scheme` leaves out, since its
            stages have hosts of their own.
        folded_onto: The number of devices, if that is less than the mesh has.
        shortcuts: What a trial does differently from a run, besides folding.
        hazards: Those of the user's code and data that the scheme does not allow.
    """

    scheme: Scheme
    data: Dataset
    task: Task
    peers: Peers = ALONE
    engine: str | None = None
    has_twins: bool = False
    student: Session | None = None
    user_parts: Mapping[str, str] = field(default_factory=dict)
    inputs: Mapping[str, Any] = field(default_factory=dict)
    counts_epochs: bool = False
    epoch_examples: int | None = None
    has_user_metrics: bool = False
    method: Method = GRADIENTS
    model_files: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    root: Path = Path()
    place: Place | None = None
    parts: UserParts = field(default=NO_USER_PARTS, repr=False)
    hosted_code: Mapping[str, Computation] = field(default_factory=dict, repr=False)
    folded_onto: int | None = None
    shortcuts: Shortcuts = NO_SHORTCUTS
    hazards: tuple[Hazard, ...] = ()

    @property
    def regime(self) -> Regime:
        """The traits of the way the model learns, such as having gradients."""
        return find_regime(self.scheme.model)

    @property
    def has_sites(self) -> bool:
        """Whether the data is divided among exactly the sites of the scheme."""
        data, count = self.data, count_sites(self.scheme)
        return isinstance(data, SiteDataset) and len(data.counts) == count

    @property
    def row_shapes(self) -> Shapes:
        """The shapes of a batch of examples, as an evaluation reads them."""
        return self.method.find_row_shapes(self)

    @property
    def step_shapes(self) -> Shapes:
        """The shapes of a batch, as a step reads them."""
        return self.method.find_step_shapes(self)

    @cached_property
    def plan(self) -> Plan:
        """The communication plan, derived from shapes without using the mesh."""
        with wrap_value_errors():
            plan = plan_scheme(self.scheme, self.task, self.step_shapes)
        return self.method.revise(plan)

    @cached_property
    def code_digests(self) -> CodeDigests:
        """The digests of the user's code, for which it is only traced."""
        return digest_code(self._own_code)

    @cached_property
    def probed_code_digests(self) -> CodeDigests:
        """Like `code_digests`, with the probes that hold under any release of JAX."""
        return add_probes(self.code_digests, self._own_code)

    @cached_property
    def _own_code(self) -> dict[str, Computation]:
        code = list_own_code(self.scheme, self.task, self.parts, self.row_shapes)
        return {**code, **self.hosted_code}

    def estimate_activations(self) -> Plan:
        """Returns the plan with an estimate of the memory of activations."""
        shapes = self.step_shapes
        is_on_cpu = self.scheme.accelerator is None
        with wrap_value_errors():
            return add_activation_memory(
                self.plan,
                self.task,
                shapes,
                is_on_cpu=is_on_cpu,
                device=describe_device(self.scheme.accelerator),
            )

    @property
    def step_examples(self) -> int:
        """The number of examples that a step trains on."""
        return self.method.count_examples(self)

    @cached_property
    def logged_task(self) -> Task:
        """The task, with steps that also measure the gradient's norm for the log."""
        # A private run must not release the norm.
        has_norm = self.regime.has_gradients and self.scheme.train.privacy is None
        has_norm = has_norm and not self.shortcuts.omits_norm
        return self.task._replace(measures_norm=has_norm)

    @cached_property
    def program(self) -> Program:
        """The compiled program. All processes must first read this together."""
        task = self.logged_task
        if self.engine is None and self.scheme.accelerator is not None:
            return targets.compile_for_target(
                self.scheme, task, self.step_shapes, self.folded_onto
            )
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
                task,
                self.step_shapes,
                mesh_devices,
                overlap=overlap,
                plan=self.plan,
                # A loop over steps takes and returns single arrays.
                stacks_blocks=not self.shortcuts.loops_steps,
            )
        program.executables.evaluated_batches = self.shortcuts.evaluated_batches
        placement.connect_devices(program.executables.meshes, self.peers)
        return program

    @cached_property
    def step_loop(self) -> StepLoop:
        """The program's steps in one executable, if the shortcuts call for that."""
        return StepLoop(self.program.executables)

    def list_devices(self, *, with_twins: bool = False) -> list[jax.Device]:
        """Returns the mesh's devices by rank. All processes must call this together."""
        mesh_devices = devices.prepare_devices(
            self.folded_onto or count_mesh_devices(self.scheme),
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
        is_for_target = self.engine is None and self.scheme.accelerator is not None
        # By itself, a folded program certifies the whole mesh only for CPUs.
        whole = replace(self, folded_onto=None)
        session = whole if self.folded_onto and is_for_target else self
        try:
            return session.program.certify()
        except CertificateError as error:
            raise UncertifiedError(str(error)) from error

    def make_rate_reader(self) -> Callable[[int], float] | None:
        """Returns a function from a zero-based step to its learning rate, if any."""
        has_rate = self.regime.has_gradients
        return make_rate_reader(self.scheme, self.task) if has_rate else None

    def make_reference_engine(self) -> ReferenceEngine:
        """Builds the NumPy implementation of the scheme."""
        verify_tensors(self.scheme, list_tensors(self.task))
        with wrap_value_errors():
            check_random_codecs(self.scheme)
            if has_traced_rules(self.scheme):  # Only planning checks those.
                plan_scheme(self.scheme, self.task, self.step_shapes)
            return ReferenceEngine(self.scheme, self.task)
