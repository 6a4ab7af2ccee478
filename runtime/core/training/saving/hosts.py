"""Prepares a run directory for launched hosts, which all restore from it."""

import dataclasses
import math
from collections.abc import Callable
from typing import Any

import jax

from diamond.dsl.vocabulary.queries import members
from diamond.runtime.base.storage.run_layout import ARCHIVED
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.core.checkpoints.copies import copy_checkpoint
from diamond.runtime.core.training.saving.fit import check_saved_names, trace_trained
from diamond.runtime.core.training.saving.run_store import RunStore
from diamond.runtime.core.training.saving.start import (
    Start,
    check_steps_left,
    find_start,
)
from diamond.runtime.core.training.schedule import TrainingSchedule
from diamond.runtime.core.training.session import Session
from diamond.runtime.failures import SetupError


def start_hosts(
    session: Session,
    store: RunStore,
    schedule: TrainingSchedule,
    note: NoteFn,
    pin: Callable[[], None],
) -> Start:
    """Like `find_start`, for a launcher whose hosts all read the run's directory.

    A new branch gets a copy of its checkpoint there, so that its hosts need not know
    of the other run. `pin` records the pretrained weights, and is called before that.
    """
    schedule = dataclasses.replace(
        schedule,
        counts_epochs=session.counts_epochs,
        epoch_examples=session.epoch_examples,
    )
    start, source = find_start(store, schedule, session.step_examples, note)
    check_steps_left(start, schedule.total_steps)
    # A change of settings must not drop or merge replicas on the side.
    for axis in session.plan.axes[:1] if start.changes else ():
        size = start.saved.get("mesh", {}).get(axis.name, axis.size)
        if axis.is_loose and size != axis.size:
            raise SetupError(
                f"the checkpoint has {size} replicas over `{axis.name}`, which "
                "--change cannot alter: resume with the same number"
            )
    if start.changes and start.step is not None:
        check_saved_names(source.checkpoints.open_separate(start.step).records, session)
    pin()
    if source is not store and start.step is not None:
        source.checkpoints.verify(start.step)
        store.write_inputs()
        # A branch does not archive its first state, which another run has.
        meta = start.origin | {ARCHIVED: False}
        copy_checkpoint(source.checkpoints.path(start.step), store.run, **meta)
        store.saved_steps.add(start.step)
    step, num_steps = start.step or 0, schedule.total_steps
    # A last round may go past the length, so only a shortened run is meant.
    if min(step, start.saved.get("steps", 0)) > num_steps:
        warning = as_warning(
            f"{store.run.path} is already at step {step:,}, beyond the "
            f"{num_steps:,} steps of the scheme"
        )
        note(warning)
    if step >= num_steps:
        note(f"evaluating step {step:,}; raise `train.steps` to continue")
        return start
    store.checkpoints.check_free_space(_estimate_state(session))
    if step > 0:
        note(f"resuming from step {step:,}")
    return start


def _estimate_state(session: Session) -> Any:
    """Returns the shapes of a checkpoint's parameters and optimizer state.

    The states of exchanges are left out, since only a member's program knows them.
    """
    state = trace_trained(session.task)
    axes = session.plan.axes
    has_server = members.needs_server(members.find_outer_replicas(session.scheme))
    copies = 1 if has_server else math.prod(a.size for a in axes if a.is_loose)
    if members.has_served_gossip(session.scheme):
        copies += axes[0].size
    return jax.tree.map(
        lambda x: jax.ShapeDtypeStruct((copies, *x.shape), x.dtype), state
    )
