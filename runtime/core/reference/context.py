"""What a reference codec knows about an exchange, besides the values to send.

An exchange combines values over a group of members, the model replicas along one mesh
axis. Codecs are pure functions, so whatever seeds their noise or schedules their
warm-up is passed to them in an `ExchangeContext`.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from diamond.compiler.step.task import ArrayRole
from diamond.runtime.core.reference import noise
from diamond.runtime.core.reference.noise import Stream


@dataclass(frozen=True, slots=True)
class ExchangeContext:
    """Identifies one exchange within one group of members, mainly for seeding.

    Attributes:
        axis_name: Name of the mesh axis that the group spans.
        paths: Path of each exchanged leaf, matched against a codec's `exclude`.
        index: Number of exchanges since the codec's state was initialized.
        b1: Adam's first-moment decay, used by `onebit`. None for other optimizers.
        seed: The run's `train.seed`.
        outer_rank: Row-major index of the group over the axes outside `axis_name`.
        dims: Logical dim names by leaf path, where they are known.
        roles: The roles that a trace or a group has found, by leaf path.
        weights: The factor by which each member has multiplied its values, for a
            weighted mean. Empty if the members count equally.
        frozen: Paths that are not sent, and use no noise. Saved states include them.
        is_unsent_kept: Whether the rule is `local(unsent = keep)`.
        is_gathered: Whether an all-reduce leaves the mean of the messages unencoded.
    """

    axis_name: str
    paths: tuple[str, ...]
    index: int
    b1: float | None = None
    seed: int = 0
    outer_rank: int = 0
    dims: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    roles: Mapping[str, ArrayRole] = field(default_factory=dict)
    weights: tuple[float, ...] = ()
    frozen: tuple[str, ...] = ()
    is_unsent_kept: bool = False
    is_gathered: bool = False

    def count_sent(self, index: int) -> int:
        """Returns how many leaves are sent before one, which seeds its noise."""
        return sum(path not in self.frozen for path in self.paths[:index])

    def derive_seed(self, stream: Stream) -> int:
        """Returns this group's seed for a random stream."""
        return noise.derive_seed(stream, self.axis_name, self.seed, self.outer_rank)
