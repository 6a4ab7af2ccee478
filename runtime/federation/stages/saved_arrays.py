"""Lists the arrays that are sent when a stage's checkpoint is transferred."""

from collections.abc import Collection

from diamond.compiler.step.frozen import find_frozen_tensors
from diamond.runtime.base.processes import ALONE
from diamond.runtime.core.checkpoints import frozen, leaves, mismatches
from diamond.runtime.core.checkpoints.reshard import get_state_prefix
from diamond.runtime.core.training.saving.restore import (
    EXCHANGE_PREFIXES,
    RESETTABLE_PREFIXES,
)
from diamond.runtime.federation.spec.run_spec import count_bytes
from diamond.runtime.federation.stages.spec import NamedLayouts, PipelineSpec

DIGEST_BYTES = 32


class SavedArrays:
    """Says which arrays the packed checkpoints of one stage have.

    Attributes:
        trained: The whole state, apart from the step and the frozen weights.
        model: The stage's share of the final model.
    """

    def __init__(self, spec: PipelineSpec, stage: int) -> None:
        program = spec.get_program(stage).island.program
        base = frozen.FrozenWeights(find_frozen_tensors(program.plan), ALONE)
        state = program.executables.padding.to_true(program.abstract_state)
        self._records = leaves.record_leaves(state)
        self.trained: NamedLayouts = {
            name: (x.dtype.name, x.shape)
            for name, x in leaves.to_targets(state).items()
            if name != "step" and name not in base
        }
        self.model = spec.list_model(stage).trained

    def fit(self, saved: mismatches.Records) -> list[str]:
        """Returns the arrays for which a checkpoint has no values that fit.

        There are such arrays if it is from before a change of settings. They begin anew
        at the receiver, as they would at a site that restored this checkpoint itself.
        """
        old, new = (
            {(x.name, x.dtype, _squeeze(x.shape)) for x in records}
            for records in (saved, self._records)
        )
        # Only some checkpoints list their empty arrays, so these are not compared.
        misfits = {name for name, _, shape in old ^ new if 0 not in shape}
        # The state of a rule or a codec is of use only as a whole.
        paths = {
            get_state_prefix(x) for x in misfits if x.startswith(EXCHANGE_PREFIXES)
        }
        return [
            name
            for name in filter(_may_begin_anew, self.trained)
            if name in misfits or get_state_prefix(name) in paths
        ]

    def select(self, lacks: Collection[str]) -> NamedLayouts:
        """Returns `trained` without the result of `fit`, or raises `ValueError`."""
        lacks = set(lacks)
        if not all(x in self.trained and _may_begin_anew(x) for x in lacks):
            raise ValueError("sent a stage that lacks some of its arrays")
        return {name: x for name, x in self.trained.items() if name not in lacks}


def _may_begin_anew(name: str) -> bool:
    return name.startswith(RESETTABLE_PREFIXES) or name.endswith("/count")


def count_packed_bytes(layouts: NamedLayouts) -> int:
    """Returns the size of a packed checkpoint."""
    return count_bytes(list(layouts.values())) + DIGEST_BYTES * len(layouts)


def _squeeze(shape: tuple[int, ...]) -> tuple[int, ...]:
    """Drops the dims of size 1, such as the one that comes and goes with replicas."""
    return tuple(size for size in shape if size != 1)
