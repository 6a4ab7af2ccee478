"""Knows when a pipeline's checkpoint is complete, and from which one it can start.

Each site has its own stage of a checkpoint. A site that lacks one can get it from the
same stage of another replica, or from the coordinator's copy, so a start needs each
stage in only one of those places.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.federation.coordinator.gateway import SiteGateway
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.expectations import shorten_saved
from diamond.runtime.federation.messages.site_connection import (
    SiteConnection,
    list_holdings,
)
from diamond.runtime.federation.stages.spec import PipelineSpec
from diamond.runtime.federation.state.saved_work import Loss


class StartChoice(NamedTuple):
    """The checkpoint to start from, if any, and the absent sites that may have it."""

    checkpoint: CheckpointId | None
    awaited: list[int]


@dataclass
class PendingSave:
    """A checkpoint that the sites have been told to write.

    Attributes:
        checkpoint: Its name.
        is_restored: Whether training has started from it, so that it is recorded.
        savers: The sites that have reported it.
        seconds: The longest time that one of them has taken.
    """

    checkpoint: CheckpointId
    is_restored: bool
    savers: set[int] = field(default_factory=set)
    seconds: float = 0.0


class Saver(NamedTuple):
    """A site that trains, and the first step that it saves."""

    site: int
    first_step: float


class EndedSave(NamedTuple):
    """A save that no site still owes, and whether enough teams have written it."""

    save: PendingSave
    is_complete: bool


class StageCheckpoints:
    """Follows the starts and the saves of a pipeline's sites.

    Attributes:
        start: The checkpoint from which training has last started, if any.
        pending: The saves since then that have not ended, by step.
    """

    def __init__(self, spec: PipelineSpec, gateway: SiteGateway) -> None:
        self._spec = spec
        self._gateway = gateway
        self._stages = [spec.grid.list_holders(x) for x in range(spec.num_stages)]
        self.start: CheckpointId | None = None
        self.pending: dict[int, PendingSave] = {}
        self._awaited: list[int] = []  # The user knows that a start waits for these.

    def choose(
        self, connections: Iterable[SiteConnection], copied: Sequence[CheckpointId]
    ) -> StartChoice:
        """Returns the result of `choose_start` for what these sites have."""
        recorded = self._gateway.record.list_checkpoints()
        return choose_start(recorded, copied, list_holdings(connections), self._stages)

    def find_unaccepted_loss(
        self, connections: Iterable[SiteConnection], step: int
    ) -> Loss | None:
        """Returns a loss that forbids these sites to start from `step`, if any."""
        saved_work = self._gateway.saved_work
        return saved_work.find_unaccepted_loss(
            step, list_holdings(connections), self._stages
        )

    def note_awaited(self, sites: list[int], step: int) -> None:
        """Tells the user, once, which sites the start from `step` waits for."""
        if sites and sites != self._awaited:
            self._gateway.note(
                f"waiting for site {self._gateway.label(*sites)}, which may have "
                f"step {step:,}; if its disk is lost, invite another machine in its "
                "place"
            )
        self._awaited = sites

    def start_from(self, checkpoint: CheckpointId | None, step: int) -> None:
        """Records a start, and forgets all later checkpoints."""
        record = self._gateway.record
        if (last := record.saved_step) > step:
            lost = f"a stage of step {last:,} is lost, so all go back to step {step:,}"
            self._gateway.note(as_warning(lost))
        record.go_back(checkpoint)
        self._gateway.save_record()
        self.start = checkpoint
        self.pending = {}

    @property
    def unwritten(self) -> list[int]:
        """The steps whose checkpoints the sites are still writing."""
        return [step for step, save in self.pending.items() if not save.is_restored]

    def note_saved(
        self, connection: SiteConnection, checkpoint: CheckpointId, seconds: float
    ) -> None:
        """Notes that a site has written a checkpoint, unless the run has left it."""
        if (
            save := self.pending.get(checkpoint.step)
        ) and save.checkpoint == checkpoint:
            save.savers.add(connection.site)
            save.seconds = max(save.seconds, seconds)
            if not save.is_restored:
                connection.saved = shorten_saved(
                    [*(connection.saved or ()), checkpoint]
                )

    def pop_ended(self, training: Sequence[Saver]) -> Iterator[EndedSave]:
        """Yields each save that none of the `training` sites still owes."""
        spec = self._spec
        for step, save in sorted(self.pending.items()):
            if not {x.site for x in training if x.first_step <= step} <= save.savers:
                return
            num_whole = len(spec.grid.list_whole_teams(save.savers))
            is_complete = num_whole >= (1 if spec.quorum else spec.num_replicas)
            if not (is_complete or training):
                return  # A site that rolls back may still report it.
            yield EndedSave(self.pending.pop(step), is_complete)


def choose_start(
    recorded: Sequence[CheckpointId],
    copied: Sequence[CheckpointId],
    held: Mapping[int, Sequence[CheckpointId]],
    replicas: Sequence[Sequence[int]],
) -> StartChoice:
    """Returns the newest checkpoint that may still exist, and the sites to wait for.

    A site that is away may come back with its disk. An older checkpoint is therefore
    chosen only once all sites of some stage have said that they lack the newer one.

    Args:
        recorded: The checkpoints that the sites have completed.
        copied: Those of which the coordinator has a copy.
        held: The checkpoints of each site that is waiting for a start.
        replicas: The sites of each stage.

    Example:
        >>> old = CheckpointId(2, "a")
        >>> new = CheckpointId(4, "a")
        >>> choose_start([new], [old], {0: [new]}, [[0], [1]])
        StartChoice(checkpoint=CheckpointId(step=4, history='a'), awaited=[1])
        >>> choose_start([new], [old], {0: [new], 1: []}, [[0], [1]])
        StartChoice(checkpoint=CheckpointId(step=2, history='a'), awaited=[])
    """
    # Of two checkpoints of one step, the recorded one is the later.
    for checkpoint in sorted([*recorded, *copied], key=lambda x: -x.step):
        if checkpoint in copied:
            return StartChoice(checkpoint, awaited=[])
        lacking = (
            xs for xs in replicas if all(checkpoint not in held.get(x, ()) for x in xs)
        )
        away = [[site for site in sites if site not in held] for sites in lacking]
        if all(away):
            awaited = sorted(site for sites in away for site in sites)
            return StartChoice(checkpoint, awaited)
    return StartChoice(None, awaited=[])
