"""Saves and restores one stage's share of a run's checkpoints.

A checkpoint names parameters and optimizer states as a model without a pipeline does,
so any cut and any engine can resume from it. The states of exchanges between replicas
are another matter, since a codec or a fragment spans the parameters of one stage. Their
names therefore include the stage and the cut. They begin anew under another cut, and
after an engine whose exchanges span all stages.
"""

import dataclasses
import warnings
from collections.abc import Callable
from functools import partial

import jax
import jax.numpy as jnp

from diamond.compiler.islands.stages.program import StageProgram
from diamond.compiler.step.frozen import find_frozen_tensors
from diamond.compiler.step.state import State
from diamond.runtime.actors.rounds.protocol import Instruction
from diamond.runtime.actors.stages.job import StageJob
from diamond.runtime.actors.stages.mailbox import Mailbox, PostedValues
from diamond.runtime.checkpoints import manifest
from diamond.runtime.checkpoints.layout import BLOCKS_KEY
from diamond.runtime.checkpoints.leaves import name_leaves
from diamond.runtime.checkpoints.parts import PartStore
from diamond.runtime.checkpoints.resize import find_per_replica_names
from diamond.runtime.failures import Failure
from diamond.runtime.processes.peers import CoordinatedPeers

_RESTART_WARNING = (
    "the checkpoint was saved {how}, so the replicas go on from their mean, and their "
    "exchanges begin anew"
)


class StageCheckpoints:
    """One host's access to the checkpoints, from one start of training to a rollback.

    Attributes:
        peers: All hosts.
    """

    def __init__(self, job: StageJob, program: StageProgram, mailbox: Mailbox) -> None:
        hosted, self._program = job.hosted, program.island.program
        self._replica, stage = divmod(mailbox.host, hosted.axis.size)
        self._job, self._mailbox = job, mailbox
        self._num_replicas = hosted.num_replicas
        cut = "-".join(str(len(part.blocks)) for part in job.parts)
        self._suffix = f".stage-{stage}-of-{cut}"
        values = PostedValues(mailbox, hosted.num_hosts)
        self.peers = CoordinatedPeers(values, mailbox.host, hosted.num_hosts)
        self._shapes = self._to_saved(self._program.abstract_state)
        self._store = dataclasses.replace(job.store, peers=self.peers)
        self._checkpoints = self._store.checkpoints = PartStore(
            job.store.run.checkpoints,
            self.peers,
            find_frozen_tensors(self._program.plan),
            hosted.num_replicas,
            find_per_replica_names(self._shapes, self._program.plan.axes[0].name),
        )

    def restore(self, step: int) -> State:
        """Returns the stage's state at a saved step, or the initial one for step 0."""
        program, checkpoints = self._program, self._checkpoints
        # Shapes alone do not tell which arrays start with an infinity, as those of some
        # optimizers do. So the initial state is made even if a saved one replaces it.
        state = program.init(jax.random.key(program.scheme.train.seed))
        self._store.allow_non_finite_of(self._to_saved(state))
        if step == 0:
            return state
        checkpoints.trust_frozen_of(step)
        saved = {x.name for x in manifest.read_manifest(checkpoints.path(step)).leaves}
        exchanges = {"rules": self._shapes.rules, "mixers": self._shapes.mixers}
        # All must agree, also a stage that exchanges nothing.
        if all(self.peers.all_gather(saved.issuperset(name_leaves(exchanges)))):
            del state  # Two states may not fit on the devices.
            state = checkpoints.restore_part(step, self._shapes, replica=self._replica)
            return _rename_exchanges(state, lambda key: key.removesuffix(self._suffix))
        rules, mixers = state.rules, state.mixers
        del state
        shapes = self._shapes._replace(rules={}, mixers={})
        state = checkpoints.restore_part(step, shapes, replica=self._replica)
        return self._restart_exchanges(state._replace(rules=rules, mixers=mixers))

    def save(self, state: State, instruction: Instruction) -> None:
        """Writes the checkpoint with all other hosts, unless it was just restored.

        Raises:
            NonFiniteError: If the state of any host has a NaN or an infinity.
            RunError: If the checkpoint cannot be written.
        """
        self._store.checkpoints.best_step = instruction.best_step
        try:
            if instruction.restores and instruction.step:
                # The checkpoint is there, but a loss may have come before its inputs.
                self._store.write_inputs()
            else:
                meta = self._job.make_meta(instruction.step, instruction.left_out)
                self._store.save(self._to_saved(state), **meta)
                self._store.wait()
        except Failure:
            # The store takes any interruption of its peers for a failure to write.
            self._mailbox.check_interruption()
            raise

    def _to_saved(self, state: State) -> State:
        return _rename_exchanges(state, lambda key: key + self._suffix)

    def _restart_exchanges(self, state: State) -> State:
        """Begins the exchanges anew, from the mean of the saved replicas."""
        program, step = self._program, int(state.step)
        executables, plan = program.executables, program.plan
        if self.peers.rank == 0:
            had_hosts = BLOCKS_KEY in self._store.checkpoints.metadata(step)
            how = "with other stages" if had_hosts else "without a host for each stage"
            warnings.warn(_RESTART_WARNING.format(how=how), stacklevel=1)
        trained, frozen = executables.frozen.split(state.params)
        shapes, _ = executables.frozen.split(self._shapes.params)
        read = partial(self._store.checkpoints.restore_part, step, {"params": shapes})
        if plan.axes[0].is_loose:
            trained = read(replica=0)["params"]
            for replica in range(1, self._num_replicas):
                trained = jax.tree.map(
                    jnp.add, trained, read(replica=replica)["params"]
                )
            trained = jax.tree.map(lambda x: x / self._num_replicas, trained)
        arrays = state.arrays._replace(params=executables.frozen.join(trained, frozen))
        names = frozenset(exchange.name for exchange in plan.exchanges)
        arrays = executables.start_agreements(arrays, names)
        return State(state.step, *arrays, state.average)


def _rename_exchanges(state: State, rename: Callable[[str], str]) -> State:
    return state._replace(
        rules={rename(key): value for key, value in state.rules.items()},
        mixers={rename(key): value for key, value in state.mixers.items()},
    )
