"""Coordinates rounds under secure aggregation, where only the sums are revealed.

Random masks cancel only in a sum over all sites. So every site takes part in every
round, and all resume from a checkpoint that each of them has. Losses and metrics arrive
masked too, so only their totals can be read, once all sites have sent theirs.
"""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from diamond.compiler.actors.collectives import Contribution
from diamond.runtime.actors.messages import Array, Message
from diamond.runtime.actors.protocol import Measured
from diamond.runtime.actors.rounds.protocol import Done, Instruct, Instruction
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.python.user_datasets import count_held_out
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.core.training.evaluation.site_metrics import Sums, average_sums
from diamond.runtime.federation.coordinator.gateway import SiteGateway
from diamond.runtime.federation.coordinator.replicas.transport import (
    Replica,
    ReplicaTransport,
)
from diamond.runtime.federation.coordinator.transport import TransportSettings
from diamond.runtime.federation.messages.expectations import Expected
from diamond.runtime.federation.messages.protocol import (
    MaskedDone,
    MaskedSums,
    MetricSums,
)
from diamond.runtime.federation.replicas.expectations import RoundExpectations
from diamond.runtime.federation.replicas.masks.keys import list_met_minimums
from diamond.runtime.federation.replicas.masks.numbers import NUM_LIMBS, decode_numbers
from diamond.runtime.federation.replicas.masks.tags import TAG_LIMBS
from diamond.runtime.federation.replicas.spec import ReplicaSpec
from diamond.runtime.federation.state.record_backup import BackupSource


class MaskedExpectations(RoundExpectations):
    """Predicts the messages of a round as `MaskedLink` sends them."""

    def list_reports(self, instruction: Instruction) -> list[Expected]:
        """Returns a site's reports, with the sums of metrics as a masked array."""
        reports = super().list_reports(instruction)
        size = len(self._spec.sum_names)
        return [
            _move_to_array(x, "sums", size) if x.kind == MetricSums.kind else x
            for x in reports
        ]

    def expect_done(self, instruction: Instruction) -> Expected:
        """Returns the message that ends a round, with the loss as a masked array."""
        return _move_to_array(super().expect_done(instruction), "loss", 1)

    def _trace(self, step: int, group: tuple[int, ...]) -> list[list[Contribution]]:
        """Returns a step's batches of collectives, each with one more all-reduce.

        That all-reduce sums the tags, the checksums by which the sites verify the
        totals.
        """
        tag = Contribution("all-reduce", np.zeros((1, TAG_LIMBS), np.int32))
        return [[*batch, tag] for batch in super()._trace(step, group)]


def _move_to_array(plain: Expected, field: str, size: int) -> Expected:
    """Returns the masked form of the expected message `plain`.

    That form lacks `field`, whose `size` numbers travel masked as the first array.
    It has no `metrics` either, since a gradient's norm would tell of one site's data.
    """
    fields = {
        name: x for name, x in plain.fields.items() if name not in (field, "metrics")
    }
    return Expected(plain.kind, fields, [("int32", (size, NUM_LIMBS)), *plain.layouts])


class MaskedTransport(ReplicaTransport):
    """A `ReplicaTransport` for a run with masked sums.

    Each site resumes from its own checkpoint, since passing one site's state to another
    would show it unmasked to the coordinator.
    """

    _shares_states = False

    def __init__(
        self,
        *,
        spec: ReplicaSpec,
        gateway: SiteGateway,
        controller: RunController,
        backups: BackupSource,
        settings: TransportSettings,
    ) -> None:
        super().__init__(
            spec=spec,
            gateway=gateway,
            controller=controller,
            backups=backups,
            settings=settings,
        )
        self._expectations = MaskedExpectations(self._spec)
        self._reports: dict[int, list[MaskedSums]] = {}  # the sites' sums, by step
        self._dones: list[MaskedDone] = []
        self._losses: list[float] = []
        self._gets_metrics = True

    def find_start(self) -> tuple[int, int]:
        """Returns the newest recorded step that every site has."""
        steps = [x.step for x in self._list_held()]
        return max(steps, default=0), max(steps, default=0)

    def find_holders(self, ready: list[int], step: int) -> list[int]:
        """Returns the members that can restore `step`, and forgets pending reports.

        The sites use new masks whenever training resumes, so the masks of earlier
        losses and metrics would never cancel.
        """
        self._reports = {}
        self._dones = []
        self._losses = []
        self._warn_of_withheld_metrics()
        return super().find_holders(ready, step)

    def _warn_of_withheld_metrics(self) -> None:
        """Warns if no site gives its metrics although the scheme depends on them.

        The setting `keep` needs them to choose the best checkpoint, and `stop` to end
        training early.
        """
        session = self._spec.session
        offers = [m.connection.offer for m in self._members.values()]
        had_metrics = self._gets_metrics
        self._gets_metrics = bool(list_met_minimums(offers))
        if self._gets_metrics or not had_metrics:
            return
        for name in ("keep", "stop"):
            is_set = getattr(session.scheme.train, name) is not None
            # If no site has held-out rows, the user got a warning about that when the
            # run was planned.
            if is_set and count_held_out(session.data):
                warning = as_warning(
                    f"`{name}` has no effect, because fewer sites hold out "
                    "rows than the `sites` of their policies, so none gives its "
                    f"metrics: hold out rows at more sites, or remove `{name}`"
                )
                self._note(warning)

    def can_catch_up(self, member: int) -> bool:
        """Returns False, since no round takes place without every site."""
        return False

    def _instruct(self, member: int, site: Replica, message: Instruct) -> Instruct:
        """Adds all sites' keys to the instruction that starts or resumes a run."""
        message = super()._instruct(member, site, message)
        if not site.instruction.restores:
            return message
        offers = {m.connection.site: m.connection.offer for m in self._members.values()}
        return replace(message, keys=[offers[rank] for rank in sorted(offers)])

    def _translate(
        self, member: int, site: Replica, message: Message
    ) -> Message | None:
        if isinstance(message, MaskedSums):
            site.evaluates_at = None
            self._add_report(member, message)
        elif isinstance(message, MaskedDone):
            self._add_done(member, message)
        else:
            return super()._translate(member, site, message)
        return None

    def _add_done(self, member: int, message: MaskedDone) -> None:
        """Passes the end of a site's round on, with the mean loss of all sites."""
        site = self._members[member]
        losses = self._losses
        site.asked_at = float("inf")
        self._dones.append(message)
        if len(self._dones) == self._spec.num_sites:
            [total] = decode_numbers(_add_arrays(self._dones)[0])
            mean = float(total / len(self._dones))
            losses += [mean] * len(site.instruction.shard_ids)
            self._dones = []
            self._losses = []
        # The mean is known only once the last site has reported. The `Done` messages of
        # all sites therefore share one list, which is filled in then. The
        # `RoundCoordinator` does not read it before it has all those messages.
        self._deliveries.append((member, Done(losses, message.converged)))

    def _add_report(self, member: int, message: MaskedSums) -> None:
        """Keeps a site's masked sums, and reports the metrics once all have come."""
        spec = self._spec
        step = message.step
        reports = self._reports.setdefault(step, [])
        reports.append(message)
        if len(reports) < spec.num_sites:
            return
        numbers, *bins = _add_arrays(self._reports.pop(step))
        values = map(float, decode_numbers(numbers))
        totals = dict(zip(spec.sum_names, values, strict=True))
        count = sum(report.count for report in reports)
        try:
            metrics = average_sums(spec.session.task, [Sums(totals, count, bins)])
        except ArithmeticError, ValueError:
            self._note(as_warning(f"no examples can have the metrics of step {step:,}"))
            return
        self._deliveries.append((member, Measured(step, metrics.overall, [])))

    def _follow_up(self, member: int) -> None:
        count = len(self._deliveries)
        super()._follow_up(member)
        if self._reports and len(self._deliveries) > count:
            warning = as_warning(
                "a site was lost in the last evaluation, whose masks do not "
                "cancel without it, so any metrics below are from an earlier step"
            )
            self._note(warning)


def _add_arrays(messages: Sequence[Message]) -> list[Array]:
    by_array = zip(*(message.arrays for message in messages), strict=True)
    return [np.sum(arrays, axis=0, dtype=arrays[0].dtype) for arrays in by_array]
