"""Restores the state that a run goes on from, or makes the first one."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import jax

from diamond.compiler.passes.trace_task import assign_dim_names, plan_scheme
from diamond.compiler.plan import Plan
from diamond.compiler.program.program import Program
from diamond.compiler.step.bound_exchanges import bind_exchanges
from diamond.compiler.step.state import State, StateArrays
from diamond.dsl.load import load_text
from diamond.runtime.checkpoints import CheckpointStore, abstract_state
from diamond.runtime.checkpoints.identity import (
    check_identity,
    find_resized_axis,
    is_resharded,
    migrate_digests,
    note_changes,
)
from diamond.runtime.checkpoints.leaves import name_leaves
from diamond.runtime.checkpoints.reader import BEGUN_ANEW
from diamond.runtime.data.dataset import Fingerprint
from diamond.runtime.failures import SetupError
from diamond.runtime.processes.arrays import FiniteCheck
from diamond.runtime.progress import Progress
from diamond.runtime.training.engine import Engine
from diamond.runtime.training.left_out import read_left_out


class Start(NamedTuple):
    """The state that a run goes on from.

    Attributes:
        state: The state.
        finite: The check that it stays finite.
        left_out: The batches that the run leaves out.
        changes: A line for each setting that has changed since it was saved.
    """

    state: Any
    finite: FiniteCheck
    left_out: tuple[int, ...] = ()
    changes: Sequence[str] = ()


def restore_or_init(
    engine: Engine,
    store: CheckpointStore,
    steps: int,
    seed: int,
    meta: dict[str, Any],
    fingerprint: Fingerprint,
    progress: Progress,
    *,
    may_resize: bool = False,
    may_change: bool = False,
) -> Start:
    """Returns the state to train from, and what is known of it.

    Args:
        engine: Takes the steps.
        store: The checkpoints of the run.
        steps: Steps to train.
        seed: Seed of the initial parameters.
        meta: What a checkpoint must share with this run; see `describe_run`.
        fingerprint: That of the data.
        progress: Reports to the user.
        may_resize: As for `train`.
        may_change: As for `train`.

    Raises:
        SetupError: If the newest checkpoint belongs to another scheme.
    """
    step, resized_axis, before = store.recover(), None, None
    changes: list[str] = []
    if step is not None:
        saved = migrate_digests(store.metadata(step), fingerprint)
        changes = check_identity(
            saved, meta, may_resize=may_resize, may_change=may_change
        )
        if changes:
            progress.note("\n  ".join(["the scheme has changed:", *changes]))
        if step > steps:
            raise SetupError(
                f"{store.folder.parent} is at step {step},"
                f" beyond the {steps} steps of the scheme"
            )
        note_changes(saved, meta, progress.note)
        resized_axis = find_resized_axis(saved, meta)
        if isinstance(engine, Program) and is_resharded(saved, meta) and not changes:
            before = _plan_saved(engine, saved)
    with progress.busy("initializing"):
        # An initial state is made even to resume: it has the shardings to restore to,
        # and tells which arrays start with infinities.
        state = engine.init(jax.random.key(seed))
        finite = FiniteCheck(state)
        if step is None:
            return Start(state, finite)
        abstract = abstract_state(state)
        leaves = name_leaves(state).items() if changes else ()
        fresh = {name: leaf for name, leaf in leaves if name.startswith(BEGUN_ANEW)}
        del leaves
        del state  # before restoring, since two states may not fit into memory
        if changes:
            state, begun = store.restore_changed(step, abstract, fresh)
            state = _begin_anew(engine, state, begun)
        elif resized_axis is not None:
            state = store.restore_resized(step, abstract, resized_axis)
        elif before is not None:
            assert isinstance(engine, Program)
            state = store.restore_resharded(step, abstract, before, engine.plan)
        else:
            state = store.restore(step, abstract)
    note = f"going on from the checkpoint of step {step}"
    if resized_axis is not None:
        note += f", with another number of copies over {resized_axis}"
    if step == steps:
        note += "; nothing is left to train"
    progress.note(note)
    return Start(state, finite, read_left_out(saved), changes)


def _begin_anew(engine: Engine, state: Any, keys: set[str]) -> Any:
    """Begins exchanges and the average of parameters at the restored parameters.

    Args:
        engine: Takes the steps.
        state: The restored state, with initial arrays for what begins.
        keys: What begins, as from `restore_changed`.

    Raises:
        SetupError: If copies differ, so that a rule cannot begin.
    """
    if not keys:
        return state
    if not isinstance(engine, Program):
        raise SetupError(
            "the reference engine cannot begin exchanges anew: go on with them as they "
            "were, or give another folder with --out"
        )
    exchanges = [
        bound
        for bound in bind_exchanges(engine.plan)
        if f"rules/{bound.rule_key}" in keys
    ]
    for bound in exchanges:
        if engine.plan.axis(bound.wire.axis).is_loose:
            raise SetupError(
                f"the copies over `{bound.wire.axis}` differ, and cannot begin with "
                "another `consistency`: go on with it as it was, or give another "
                "folder with --out"
            )
    names = frozenset(bound.exchange.name for bound in exchanges)
    arrays = engine.executables.start_agreements(StateArrays(*state[1:-1]), names)
    mean, average = state.average, engine.executables.average
    if average is not None and any(key.startswith("average/") for key in keys):
        mean = average.start(arrays.params)
    return State(state.step, *arrays, mean)


def restore_step(
    engine: Engine, store: CheckpointStore, step: int | None, seed: int, abstract: Any
) -> Any:
    """Returns the state of a checkpoint of this run, or the initial one for None."""
    if step is None:
        return engine.init(jax.random.key(seed))
    return store.restore(step, abstract)


def _plan_saved(program: Program, saved: Mapping[str, Any]) -> Plan:
    """Returns the plan of the mesh that a checkpoint was saved from."""
    old, _ = load_text(str(saved.get("scheme")))
    scheme = replace(
        program.scheme,
        mesh=old.mesh,
        parallelism=old.parallelism,
        replicas=old.replicas,
        hardware=(),
    )
    shapes = program.executables.batch_shapes
    return plan_scheme(scheme, assign_dim_names(scheme, program.task), shapes)
