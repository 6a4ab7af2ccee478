"""Reads one host's state from a checkpoint, on every engine.

Hosts differ only in their *place*, which says what they hold of a checkpoint:

    Place          all of it: a mesh, or a parameter server
    MergedPlace    the mean of its replicas: a resized mesh, or a launched member
    ReplicaPlace   all of a checkpoint that has only this host's state: a site
    StagePlace     one stage of one replica: a launched stage
    RecutPlace     the same, of a checkpoint that was saved with other stages

After a change of settings, parameters and optimizer state must still fit, apart from
step counters. The state of a rule, a codec or a running average begins anew if it does
not fit.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.program.batches import put_global_array
from diamond.compiler.program.program import Program
from diamond.compiler.step.stacker import separate_leaves
from diamond.compiler.step.state import State
from diamond.dsl.vocabulary.queries.roles import replicas_agree_after
from diamond.runtime.core.checkpoints import leaves, manifest, mismatches, resize
from diamond.runtime.core.checkpoints.leaves import Arrays
from diamond.runtime.core.checkpoints.mismatches import Records
from diamond.runtime.core.checkpoints.reader import CheckpointReader
from diamond.runtime.core.checkpoints.reshard import get_state_prefix
from diamond.runtime.core.training.backends import (
    refuse_unequal_replicas,
    reset_exchanges,
)
from diamond.runtime.core.training.saving.start import Start

EXCHANGE_PREFIXES = ("rules/", "mixers/")
# These subtrees of a state may begin anew when the settings change.
RESETTABLE_PREFIXES = (*EXCHANGE_PREFIXES, "average/")


def restore(
    start: Start, store: CheckpointReader, place: Place, *, is_recut: bool = False
) -> Any:
    """Returns a host's state at the step of `start`, or its initial one without a step.

    With `is_recut`, the checkpoint was saved under another pipeline, so its exchanges
    need not fit although no setting has changed.

    Raises:
        SetupError: If the checkpoint's arrays cannot be fitted to the present settings.
    """
    if (step := start.step) is None:
        return place.init()
    if not (start.changes or is_recut):
        return place.read(store, step, {})
    saved = place.list_saved(store, step)
    misfits = mismatches.find_mismatches(saved, place.abstract)
    paths = find_restarted(misfits)
    # A counter comes or goes with an optax schedule, and a new one starts at this step.
    counters = {name for name in misfits if name.endswith("/count")}
    given: Arrays = dict.fromkeys(counters)
    for name, target in mismatches.select_targets(place.abstract, counters).items():
        count = np.full(target.shape, step, target.dtype)
        given[name] = put_global_array(count, count.shape, target.sharding)
    if not paths:
        return place.read(store, step, given)
    place.check_restart(start, paths)
    initial = leaves.to_arrays(separate_leaves(place.init()))
    names = mismatches.collect_names(saved, place.abstract)
    given |= {x: initial.get(x) for x in names if get_state_prefix(x) in paths}
    del initial  # Two full states may not fit in device memory.
    # An initial anchor or running average derives from the initial parameters, and
    # would pull the trained model back towards them. So it is computed again from the
    # restored parameters.
    return place.restart(place.read(store, step, given), paths)


def find_restarted(misfits: set[str]) -> set[str]:
    """Returns the subtrees of a state that begin anew if these arrays do not fit."""
    return {get_state_prefix(x) for x in misfits if x.startswith(RESETTABLE_PREFIXES)}


class Place:
    """A host that holds all of a checkpoint.

    Attributes:
        abstract: The shapes and shardings of its state.
        init: Returns its initial state.
        restart: Computes a state's subtrees with the given paths from its parameters.
    """

    def __init__(
        self,
        abstract: Any,
        init: Callable[[], Any],
        restart: Callable[[Any, set[str]], Any],
    ) -> None:
        self.abstract = abstract
        self.init = init
        self.restart = restart

    def list_saved(self, store: CheckpointReader, step: int) -> Records:
        """Describes the saved arrays that concern this host, as it would get them."""
        return store.read_records(step, self.abstract)

    def read(self, store: CheckpointReader, step: int, given: Arrays) -> Any:
        """Reads the state. `given` is as in `CheckpointReader.restore`."""
        return store.restore(step, self.abstract, given)

    def check_restart(self, start: Start, paths: set[str]) -> None:
        """Raises `SetupError` if other hosts keep `paths` from beginning anew."""


class ProgramPlace(Place):
    """A host with a program of its own, whose outermost axis leads to other hosts."""

    def __init__(self, program: Program) -> None:
        init = partial(program.init, jax.random.key(program.scheme.train.seed))
        super().__init__(
            program.abstract_state, init, partial(reset_exchanges, program)
        )
        self._program = program
        self._axis = program.plan.axes[0].name


class MergedPlace(Place):
    """A host that starts from the mean of a checkpoint's replicas, as all others do.

    It has the state of `place`, and the replicas are those along the outermost `axis`.
    """

    def __init__(self, place: Place, axis: str) -> None:
        super().__init__(place.abstract, place.init, place.restart)
        self._axis = axis

    def list_saved(self, store: CheckpointReader, step: int) -> Records:
        """Describes the saved arrays as those of one replica."""
        names = resize.find_per_replica_names(self.abstract, self._axis)
        saved = super().list_saved(store, step)
        saved = mismatches.resize_records(saved, self.abstract, names)
        # A residual's length depends on the replica count, and merging converts it.
        pairs = resize.find_residuals(self.abstract, self._axis)
        kept = {
            name for x in saved if x.name in pairs for name in (x.name, pairs[x.name])
        }
        own = leaves.record_leaves(self.abstract)
        return *(x for x in saved if x.name not in kept), *(
            x for x in own if x.name in kept
        )

    def read(self, store: CheckpointReader, step: int, given: Arrays) -> Any:
        """Reads all replicas, and merges them."""
        return store.restore_resized(step, self.abstract, self._axis, given)


class ReplicaPlace(ProgramPlace):
    """A host that goes on from its own replica, and cannot see the others."""

    def check_restart(self, start: Start, paths: set[str]) -> None:
        """Refuses to restart a rule unless the old scheme made the replicas equal."""
        if any(path.startswith(f"rules/{self._axis}.") for path in paths):
            old, step = start.saved_scheme, start.step or 0
            # Only the parameters have to be equal, and not their running averages.
            old = replace(old, train=replace(old.train, average=None))
            if not replicas_agree_after(old, step):
                refuse_unequal_replicas(step, self._axis)


class StagePlace(ReplicaPlace):
    """A host that holds one stage of one replica, of a checkpoint that has them all.

    A checkpoint names parameters and optimizer states as a model without a pipeline
    does, so any cut and any engine can resume from it. But a codec or a fragment spans
    the parameters of one stage, so an exchange's name includes the stage and the cut.

    Args:
        program: The stage's program.
        replica: The index of the host's replica.
        stage: The index of its stage.
        cut: The number of blocks in each stage.
    """

    def __init__(
        self, program: Program, replica: int, stage: int, cut: list[int]
    ) -> None:
        super().__init__(program)
        self._replica = replica
        self._suffix = format_stage(stage, cut)
        self._cut = self._suffix.removeprefix(f".stage-{stage}")
        init = self.init
        self.abstract = self.to_saved(self.abstract)
        self.init = lambda: self.to_saved(init())
        self.restart = self._restart

    def to_saved(self, state: State) -> State:
        """Gives the exchanges of a state the names that a checkpoint has for them."""
        return _rename_exchanges(state, lambda key: key + self._suffix)

    def from_saved(self, state: State) -> State:
        """Inverts `to_saved`."""
        return _rename_exchanges(state, lambda key: key.removesuffix(self._suffix))

    def list_saved(self, store: CheckpointReader, step: int) -> Records:
        """Describes this stage's saved arrays as those of one replica."""
        own = leaves.name_leaves(self.abstract)
        saved = tuple(
            leaf
            for leaf in store.open_separate(step, self.abstract).records
            if leaf.name in own or get_state_prefix(leaf.name).endswith(self._suffix)
        )
        names = resize.find_per_replica_names(self.abstract, self._axis)
        return mismatches.resize_records(saved, self.abstract, names)

    def read(self, store: CheckpointReader, step: int, given: Arrays) -> Any:
        """Reads only this stage's arrays, and only this replica's rows."""
        return store.restore_part(step, self.abstract, given, replica=self._replica)

    def is_recut(self, store: CheckpointReader, step: int) -> bool:
        """Returns whether a step has exchanges that span other stages than these."""
        return any(
            leaf.name.startswith(EXCHANGE_PREFIXES)
            and not get_state_prefix(leaf.name).endswith(self._cut)
            for leaf in manifest.read_manifest(store.path(step)).leaves
        )

    def _restart(self, state: State, paths: set[str]) -> State:
        paths = {path.removesuffix(self._suffix) for path in paths}
        return self.to_saved(
            reset_exchanges(self._program, self.from_saved(state), paths)
        )


class RecutPlace(StagePlace):
    """A stage whose exchanges all begin anew, from the mean of the saved replicas."""

    def check_restart(self, start: Start, paths: set[str]) -> None:
        """Accepts replicas that differ, since `read` makes them equal."""

    def read(self, store: CheckpointReader, step: int, given: Arrays) -> Any:
        """Reads this stage, with the mean of all its replicas as its parameters."""
        state = super().read(store, step, given)
        executables, plan = self._program.executables, self._program.plan
        trained, frozen = executables.frozen.split(state.params)
        if plan.axes[0].is_loose:
            shapes, _ = executables.frozen.split(self.abstract.params)
            read = partial(store.restore_part, step, {"params": shapes})
            count = store.metadata(step)["mesh"][self._axis]
            trained = read(replica=0)["params"]
            for replica in range(1, count):
                trained = jax.tree.map(
                    jnp.add, trained, read(replica=replica)["params"]
                )
            trained = jax.tree.map(lambda x: x / count, trained)
        return state._replace(params=executables.frozen.join(trained, frozen))

    def _restart(self, state: State, paths: set[str]) -> State:
        """Also restarts the codecs of those exchanges whose rules have no state."""
        state = super()._restart(state, {x for x in paths if x.startswith("average/")})
        names = frozenset(exchange.name for exchange in self._program.plan.exchanges)
        arrays = self.from_saved(state).arrays
        arrays = self._program.executables.start_agreements(arrays, names)
        return self.to_saved(State(state.step, *arrays, state.average))


def format_stage(stage: int, cut: list[int]) -> str:
    """Returns what a checkpoint appends to the names of a stage's exchanges."""
    return f".stage-{stage}-of-{'-'.join(map(str, cut))}"


def _rename_exchanges(state: State, rename: Callable[[str], str]) -> State:
    return state._replace(
        rules={rename(key): value for key, value in state.rules.items()},
        mixers={rename(key): value for key, value in state.mixers.items()},
    )
