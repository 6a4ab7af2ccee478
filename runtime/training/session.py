"""A session: what a scheme needs to run, from devices and data to the program."""

import contextlib
import functools
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

from diamond.compiler.islands.server import describe_pushes
from diamond.compiler.passes.run_passes import verify_tensors
from diamond.compiler.passes.trace_task import list_tensors, plan_scheme
from diamond.compiler.plan import Plan
from diamond.compiler.program.build import build_program
from diamond.compiler.program.certify import Certificate, CertificateError
from diamond.compiler.program.estimates import add_activation_memory, add_flops
from diamond.compiler.program.explain import explain
from diamond.compiler.program.interruptions import describe_interruptions
from diamond.compiler.program.overlap_plan import (
    can_overlap,
    has_delayed_means,
    split_devices,
)
from diamond.compiler.program.program import Program
from diamond.compiler.step.task import Task
from diamond.dsl.legality.sites import find_site_axis
from diamond.dsl.vocabulary import Policy, Quorum, Scheme, Table
from diamond.dsl.vocabulary.scheme import student_of
from diamond.runtime import devices
from diamond.runtime.checkpoints.identity import (
    describe_settings,
)
from diamond.runtime.data import Dataset
from diamond.runtime.data.dataset import LogFn, no_log
from diamond.runtime.data.open import convert_epochs
from diamond.runtime.data.open_sites import open_scheme_data, sync_site_metadata
from diamond.runtime.data.sites import SiteDataset, describe_parties, describe_sites
from diamond.runtime.failures import (
    Failure,
    InvalidSchemeError,
    SetupError,
    UncertifiedError,
)
from diamond.runtime.processes import ALONE, Peers
from diamond.runtime.processes.layout import devices_per_process
from diamond.runtime.processes.peers import (
    check_same_settings,
    fail_together,
    gather_results,
)
from diamond.runtime.reference import ReferenceEngine
from diamond.runtime.tasks.task import make_task
from diamond.runtime.tasks.user_parts import NO_USER_PARTS, UserParts
from diamond.runtime.training.daily_limit import DailyLimit, make_daily_limit
from diamond.runtime.training.engine import Engine
from diamond.runtime.training.sent_bytes import check_sent_bytes
from diamond.runtime.weights.pretrained_files import encode_files
from diamond.runtime.weights.start import start_from_weights

NOTHING_OVERLAPS = (
    "--overlap, but nothing can: it is for `pipelined`, and `local` with a delay, over "
    "an all-reduce of several copies, on the mesh engine; leave it out"
)


@dataclass(frozen=True)
class Session:
    """A scheme with its data opened and its task made; it plans and compiles on demand.

    Attributes:
        scheme: The scheme.
        data: The data.
        task: Model, loss and optimizer.
        peers: The processes that train together.
        has_twins: Whether each device has a twin, on which exchanges can cross beside
            the next steps; see `compiler/program/wire_lane.py`.
        student: The session of the student, where an ensemble is distilled.
        own: Describes what the caller brought in place of what the scheme names.
        pretrained: The files beside the weights that it starts from; `encode_files`.
    """

    scheme: Scheme
    data: Dataset
    task: Task
    peers: Peers = ALONE
    has_twins: bool = False
    student: "Session | None" = None
    user_parts: Mapping[str, str] = field(default_factory=dict)
    pretrained: Mapping[str, str] = field(default_factory=dict)

    @property
    def inputs(self) -> dict[str, Any]:
        """What the run folder keeps for predictions, text and `export`."""
        inputs = dict(self.data.fingerprint.preprocessing)
        return inputs | ({"pretrained": self.pretrained} if self.pretrained else {})

    @cached_property
    def plan(self) -> Plan:
        """The plan, for which no device is needed."""
        with wrap_value_errors():
            return plan_scheme(self.scheme, self.task, self.data.example_shapes())

    def estimate_activations(self) -> Plan:
        """Returns the plan with an estimate of the memory of activations."""
        shapes = self.data.example_shapes()
        return add_activation_memory(self.plan, self.task, shapes)

    def explain(self) -> str:
        """Describes the plan in words and figures; no device is needed."""
        shapes = self.data.example_shapes()
        text = explain(add_flops(self.estimate_activations(), self.task, shapes))
        if self.scheme.interruptions is not None:
            text = f"{text}\n\n{describe_interruptions(self.scheme)}"
        if isinstance(self.scheme.data, Table) and self.scheme.data.key is not None:
            text = f"{text}\n\n{describe_parties(self.scheme.data)}"
        if pushes := describe_pushes(self.scheme, self.plan):
            text = f"{text}\n\n{pushes}"
        axis = find_site_axis(self.scheme)
        if axis is None or not isinstance(self.data, SiteDataset):
            return text
        sites = describe_sites(self.data.counts, axis.name, self.data.absent)
        return f"{text}\n\n{sites}"

    @cached_property
    def program(self) -> Program:
        """The compiled program, on the devices of all processes."""
        num_devices = mesh_size(self.scheme)
        mesh_devices = devices.prepare_devices(
            num_devices, processes=self.peers.num_processes, with_twins=self.has_twins
        )
        with wrap_value_errors():
            has_twins = len(mesh_devices) > num_devices
            overlap = has_twins and can_overlap(self.plan)
            if has_twins and not overlap:
                mesh_devices, _ = split_devices(mesh_devices)
            return build_program(
                self.scheme,
                self.task,
                self.data.example_shapes(),
                mesh_devices,
                overlap=overlap,
                plan=self.plan,
            )

    def certify(self) -> Certificate:
        """Checks that the compiled program sends what the plan says.

        Raises:
            UncertifiedError: If it does not, naming the exchange.
        """
        try:
            return self.program.certify()
        except CertificateError as error:
            raise UncertifiedError(str(error)) from error

    def enforce(self, policy: Policy, sent: Path) -> list[DailyLimit]:
        """Checks that a run keeps to the policy of a site, before its first step.

        Args:
            policy: The policy.
            sent: The file that counts what has left the site; see `DailyLimit`.

        Returns:
            What must be asked before each step, if anything.

        Raises:
            InvalidSchemeError: If it sends more bytes than the policy allows.
            UncertifiedError: If the compiled program sends something else than was
                counted.
        """
        num_processes = self.peers.num_processes
        check_sent_bytes(self.scheme, self.plan, policy, num_processes)
        self.certify()
        limit = make_daily_limit(self.scheme, self.plan, policy, sent)
        return [] if limit is None else [limit]

    def engine(self, name: str) -> Engine:
        """Returns the engine that takes the steps: `mesh` or `reference`."""
        if name == "mesh":
            return self.program
        verify_tensors(self.scheme, list_tensors(self.task))
        with wrap_value_errors():
            return ReferenceEngine(self.scheme, self.task)


def open_session(
    scheme: Scheme,
    root: Path,
    *,
    engine: str | None = "mesh",
    num_devices: int | None = None,
    are_virtual: bool = False,
    peers: Peers = ALONE,
    overlap: bool | None = None,
    own: UserParts = NO_USER_PARTS,
    own_data: Dataset | None = None,
    note: LogFn = no_log,
) -> Session:
    """Prepares the devices, opens a scheme's data and makes its task.

    Args:
        scheme: The scheme, checked.
        root: The folder that paths in the scheme are relative to.
        engine: `mesh` needs a device a member. `reference` needs one device, and so
            does None, for a session that only plans.
        num_devices: The number of devices that the caller expects; None for any.
        are_virtual: Whether virtual devices do, since nothing is to run.
        peers: The processes that train together, having joined.
        overlap: Whether exchanges whose means are used late cross beside the next
            steps; None for yes where there are several processes.
        own: A model, a loss and an optimizer of the caller's own.
        own_data: Data of the caller's own.
        note: Reports what takes long before the first step, such as converting files.

    Raises:
        SetupError: If there are not enough devices, or if the processes do not
            divide the mesh, or were given different schemes or data.
        InvalidSchemeError: If model, data and loss do not fit together.
        DataError: If the data cannot be used.

    Example:
        >>> from diamond.dsl.vocabulary import Digits
        >>> from diamond.dsl.vocabulary import Mlp
        >>> scheme = Scheme("tiny", Mlp(width=8, layers=1), Digits(batch=32))
        >>> open_session(scheme, Path(".")).plan.num_parameters
        610
    """
    if engine not in ("mesh", "reference", None):
        raise SetupError(
            f"`engine` is `mesh` or `reference`, not `{engine}`; actors are started "
            "by `diamondc launch FILE.diamond --engine actors`"
        )
    num_members, num_processes = mesh_size(scheme), peers.num_processes
    if num_devices not in (None, num_members):
        raise SetupError(_explain_device_count(scheme, num_members, num_devices))
    if num_processes > 1:
        if engine != "mesh":
            raise SetupError(
                f"the {engine} engine runs in one process, not in {num_processes}"
            )
        devices_per_process(scheme.mesh, num_processes)  # raises if it is no integer
    has_twins = engine == "mesh" and has_delayed_means(scheme)
    has_twins &= num_processes > 1 if overlap is None else overlap
    prepare_devices = functools.partial(
        devices.prepare_devices,
        num_members if engine == "mesh" else 1,
        precision=scheme.train.precision,
        are_virtual=are_virtual,
        processes=num_processes,
    )
    has_quorum = any(isinstance(b.redundancy, Quorum) for b in scheme.replicas)
    if engine is not None and has_quorum:
        note(
            "in one program nobody is late, so all meet: a `quorum` goes on without "
            "some under `diamondc launch --engine actors`"
        )
    if scheme.data is None and own_data is None:
        raise InvalidSchemeError("the scheme has no `data` block, so it cannot be run")
    # The settings are compared before the devices are prepared: processes with
    # different meshes would fail there with messages that do not tell why.
    with fail_together(peers), wrap_value_errors():
        data = own_data
        if scheme.data is not None and own_data is None:
            gather = functools.partial(gather_results, peers)
            data = open_scheme_data(
                scheme, root, peers.rank, num_processes, note, gather
            )
        assert data is not None
    data = sync_site_metadata(data, peers.all_gather)
    with wrap_value_errors():
        scheme = convert_epochs(scheme, data)
    if num_processes > 1:
        settings = describe_settings(scheme, data.fingerprint)
        check_same_settings(peers, {**settings, "--overlap": str(has_twins)})
    try:
        prepare_devices(with_twins=has_twins)
    except SetupError:
        if overlap or not has_twins:
            raise
        # The user's XLA_FLAGS may ask for too few devices to have twins.
        has_twins = False
        prepare_devices()
    with wrap_value_errors():
        shapes = data.example_shapes()
        own = own.with_plugins(scheme)
        if scheme.distill is not None and own.model is not None:
            raise InvalidSchemeError(
                "`distill` trains models of the language: leave it out, or take one"
            )
        is_whole = not isinstance(data, SiteDataset) or data.has_all_sites
        read_batch = (lambda: data.batch_at(0)) if is_whole else None
        task = own.make_task(scheme, data, shapes, read_batch)
        task = start_from_weights(task, scheme, root)
        tokenizer = data.fingerprint.preprocessing.get("tokenizer")
        pretrained = encode_files(scheme, root, tokenizer)
        description, student = own.describe(task), None
        if description and num_processes > 1:
            check_same_settings(peers, description)
        if scheme.distill is not None:
            distilled = student_of(scheme)
            student = Session(distilled, data, make_task(distilled, data), peers)
        session = Session(
            scheme, data, task, peers, has_twins, student, description, pretrained
        )
        if overlap and not (has_twins and can_overlap(session.plan)):
            raise InvalidSchemeError(NOTHING_OVERLAPS)
        return session


def mesh_size(scheme: Scheme) -> int:
    """Returns the number of devices of a scheme's mesh."""
    return math.prod(axis.size for axis in scheme.mesh)


def _explain_device_count(scheme: Scheme, num_members: int, num_devices: int) -> str:
    """Says that `--devices` does not fit the mesh, with a mesh that would."""
    axes = ", ".join(f"{axis.name} = {axis.size}" for axis in scheme.mesh)
    mesh = f"the mesh ({axes}) has {num_members} members"
    examples = [
        f", with --set mesh.{axis.name}={num_devices * axis.size // num_members}"
        for axis in scheme.mesh
        if num_devices * axis.size % num_members == 0
    ]
    return (
        f"--devices {num_devices}, but {mesh}; change the mesh"
        f"{examples[0] if examples else ''}, or leave --devices out"
    )


@contextlib.contextmanager
def wrap_value_errors() -> Iterator[None]:
    """Turns the errors of task and compiler into a failure with an exit code."""
    try:
        yield
    except Failure:
        raise
    except ValueError as error:
        raise InvalidSchemeError(str(error)) from error
