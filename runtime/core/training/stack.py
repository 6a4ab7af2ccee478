"""Builds the engine that takes a run's steps, from a backend and its wrappers.

The backend computes a step, with the compiled program or with the NumPy reference
(`backends.py`). Each feature that acts between two steps, such as replacing the worst
members of a population, is an engine that wraps the backend or another wrapper. The
training loop sees only the outermost wrapper.
"""

from collections.abc import Callable

from diamond.compiler.program.kernel_choices import describe_slow_kernel, list_kernels
from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.vocabulary.queries.roles import find_adaptive_period, has_population
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.base.targets import describe_mismatch
from diamond.runtime.core.data.dataset import LogFn, no_log
from diamond.runtime.core.training.backends import MeshEngine, NumpyEngine
from diamond.runtime.core.training.engine import Backend
from diamond.runtime.core.training.evaluation.replica_metrics import ReplicaMetrics
from diamond.runtime.core.training.period_log import PeriodLog
from diamond.runtime.core.training.population import Selection
from diamond.runtime.core.training.session import Session


def _open_mesh(
    session: Session, note: LogFn, replica_metrics: ReplicaMetrics | None = None
) -> Backend:
    program, kind = session.program, session.scheme.accelerator
    is_named = kind == session.scheme.device  # The sites of a list differ on purpose.
    devices = list(program.mesh.devices.flat)
    if kind and is_named and (other := describe_mismatch(kind, devices)):
        note(other)
    if program.executables.platform != "cpu":
        device = program.mesh.abstract_mesh.abstract_device
        choices = list_kernels(program.plan, program.task, session.step_shapes, device)
        if slow := describe_slow_kernel(choices):
            note(as_warning(slow))
    if axes := program.executables.overlapped:
        note(f"exchanges over {join_words(axes, 'and')} overlap with the next steps")
    return MeshEngine(program, session.data, session.peers, replica_metrics)


BACKENDS: dict[
    str | None, Callable[[Session, LogFn, ReplicaMetrics | None], Backend]
] = {
    "mesh": _open_mesh,
    "reference": lambda session, note, metrics: NumpyEngine(session, metrics),
}


def open_engine(
    session: Session,
    note: LogFn = no_log,
    replica_metrics: ReplicaMetrics | None = None,
) -> Backend:
    """Returns the backend that the session names, with its wrappers.

    All processes of the run must call this function. Without `replica_metrics`, the
    engine evaluates only the mean of the replicas.
    """
    backend = BACKENDS[session.engine](session, note, replica_metrics)
    engine = wrap_engine(session, backend, note)
    # A wrapper acts between any two steps.
    if session.shortcuts.loops_steps and engine is backend:
        backend.loop = session.step_loop
    return engine


def wrap_engine(session: Session, engine: Backend, note: LogFn = no_log) -> Backend:
    """Wraps a backend in each feature of the scheme that acts between steps."""
    scheme, peers = session.scheme, session.peers
    engine = session.method.wrap(session, engine, note)
    if adaptive := find_adaptive_period(scheme):
        engine = PeriodLog(engine, *adaptive, note)
    if has_population(scheme):
        engine = Selection(engine, scheme, session.data, peers, note)
    return engine
