"""Reads a run's checkpoints as states of a program that the user has compiled."""

from pathlib import Path
from typing import cast

import jax

from diamond.compiler.passes.trace_task import plan_scheme
from diamond.compiler.program.program import Program
from diamond.compiler.step.state import State
from diamond.runtime.base.processes import ALONE, Peers
from diamond.runtime.base.storage.run_layout import PADDED, ROLES
from diamond.runtime.core.checkpoints import CheckpointReader
from diamond.runtime.core.checkpoints.leaves import Arrays, name_leaves
from diamond.runtime.core.checkpoints.mismatches import find_mismatches
from diamond.runtime.core.checkpoints.reshard import ReshardError
from diamond.runtime.core.checkpoints.stacks import find_stacking


class ProgramReader(CheckpointReader):
    """Restores states with the stacks and the padding of `program`."""

    def __init__(self, directory: Path, program: Program, peers: Peers = ALONE) -> None:
        stacking = find_stacking(program.scheme, path=program.task.block_use.path)
        padding = program.executables.padding
        super().__init__(directory, peers=peers, stacking=stacking, padding=padding)
        self._program = program

    def restore(self, step: int, abstract: State, given: Arrays | None = None) -> State:
        """Also converts the exchanges' state of a run that pads no parameter.

        The program was compiled without a look at the run, and so may pad some. It has
        also read its roles from a trace, where the run may have guessed them.
        """
        if self._program.task.roles and ROLES not in self.metadata(step):
            given = {**self._restart_exchanges(step, abstract), **(given or {})}
        is_unpadded = self._padding.shapes and PADDED not in self.metadata(step)
        if not is_unpadded or self.matches(step, abstract):
            state: State = super().restore(step, abstract, given)
            return state
        program = self._program
        task = program.task._replace(is_unpadded=True)
        saved_plan = plan_scheme(program.scheme, task, program.executables.batch_shapes)
        try:
            state = self.restore_resharded(step, abstract, saved_plan, program.plan)
        except ReshardError:
            self._warn(
                "resetting the codec's state, which an earlier release stored for "
                "other shards; `diamond.run` would go on with it"
            )
            others = abstract._replace(mixers={})
            state = self.restore_resharded(step, others, saved_plan, program.plan)
            initial = program.init(jax.random.key(program.scheme.train.seed))
            state = state._replace(mixers=initial.mixers)
        return cast(State, state)

    def _restart_exchanges(self, step: int, abstract: State) -> Arrays:
        """Returns first values for the exchanges' state that other roles have shaped.

        None drops a saved array, such as that of a buffer, which is no longer sent.
        """
        misfits = find_mismatches(self.verify_collectively(step, abstract), abstract)
        names = [name for name in misfits if name.startswith(("mixers/", "rules/"))]
        if not names:
            return {}
        self._warn(
            "resetting a part of the exchanges' state, which an earlier release stored "
            "for other roles of the arrays; `diamond.run` would go on with it"
        )
        program = self._program
        initial = dict(
            name_leaves(program.init(jax.random.key(program.scheme.train.seed)))
        )
        return {name: initial.get(name) for name in names}
