"""The coordinator of training in rounds; see `protocol` for terms and messages.

It assigns ranks and batch shards to members, and evaluates the collectives of each
round's *group*. With a quorum, the group exchanges without its slow members. These
*late* members contribute to a later round instead. Afterwards they adopt the state of
an up-to-date member, the *leader*, as new members do.

A member is here a whole replica, since `teams.py` speaks for all hosts of one.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any

from diamond.runtime.actors.coordination import (
    STARTUP_GRACE_SECONDS,
    LogEventFn,
    Replies,
)
from diamond.runtime.actors.decisions import Decisions
from diamond.runtime.actors.messages import Array, Message
from diamond.runtime.actors.protocol import Measured, NonFinite, Ready
from diamond.runtime.actors.roster import Roster
from diamond.runtime.actors.rounds import protocol
from diamond.runtime.actors.rounds.protocol import Instruction
from diamond.runtime.actors.rounds.stragglers import StragglerPolicy
from diamond.runtime.actors.rounds.witnesses import StateTransfers
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.core.training.metrics import CONVERGED


class RoundCoordinator:
    """A `Coordinator` that leads members through rounds, despite failures.

    Args:
        config: Group size and quorum settings.
        controller: Has the run's options and history.
        ends_round: Whether a given optimizer step is the last of its round. Unless
            `config.is_paced`, these are the steps with collectives across members.
        find_start: Returns `(step, clock)` of the latest checkpoint, or `(0, 0)`.
        log_event: Receives every decision, in the on-disk format of `journal`.
        find_holders: Selects the ready members that have a step's checkpoint.
        can_catch_up: Whether a new member gets up to date without another's state.
        count_awaited: Returns for how many members a start waits, if not for all.
    """

    def __init__(
        self,
        config: protocol.RoundConfig,
        controller: RunController,
        ends_round: Callable[[int], bool],
        find_start: Callable[[], tuple[int, int]],
        log_event: LogEventFn,
        find_holders: Callable[[list[int], int], list[int]] = lambda ready, _: ready,
        can_catch_up: Callable[[int], bool] = lambda member: False,
        count_awaited: Callable[[], int] | None = None,
    ) -> None:
        self._config = config
        self._log_event = log_event
        self._is_stopping = False
        self._decisions = Decisions(controller, config.num_ranks, config.shows_start)
        self._ends_round = ends_round
        self._find_start = find_start
        self._find_holders = find_holders
        self._can_catch_up = can_catch_up
        self._count_awaited = count_awaited or (lambda: config.num_ranks)
        self._stragglers = StragglerPolicy(config.quorum, config.grace_seconds)
        self._blocked: set[int] = set()  # members that are waiting for a reply
        self._round = Instruction()  # fields common to this round's instructions
        self._round_length = 0  # in optimizer steps
        self._reset()

    def _reset(self) -> Replies:
        """Forgets all members, and tells the blocked ones to roll back."""
        self._spares: set[int] = set()  # ready members without a rank
        self._roster = Roster(
            self._config.num_ranks, has_sites=self._config.has_fixed_ranks
        )
        self._group: list[int] = []  # in rank order, and empty until training starts
        self._arrived: dict[int, Any] = {}  # the group's unanswered Contribute or Done
        self._is_exchange_due = False  # whether the round has collectives left
        self._deferred: list[int] = []  # late members waiting for the next round
        self._late: set[int] = set()  # group members with work from an earlier round
        self._missed_shards: dict[int, list[int]] = {}  # committed without each member
        self._transfers = StateTransfers()
        self._finishers: dict[int, Message] = {}  # candidates for the final checkpoint
        self._wait_start = math.inf  # time at which the pending timeout started
        return self._reply(
            (member, protocol.Rollback()) for member in sorted(self._blocked)
        )

    @property
    def step(self) -> int:
        """Number of global batches assigned before the current round."""
        return self._round.step

    @property
    def deadline(self) -> float:
        """Time at which the wait for stragglers, or for the initial members, ends."""
        timeout = self._stragglers.timeout if self._group else STARTUP_GRACE_SECONDS
        return self._wait_start + timeout

    @property
    def _exchange_clock(self) -> int:
        """The round's last optimizer step, in which its collectives run."""
        return self._round.clock + self._round_length - 1

    def receive(self, member: int, message: Message, now: float) -> Replies:
        """Handles a message, and returns the replies that it unblocks."""
        if isinstance(message, protocol.ShareState):
            states = self._transfers.add(member, message.arrays)
            return self._reply((m, protocol.AdoptState(x)) for m, x in states)
        if isinstance(message, Measured):
            stops = self._decisions.must_return(message, self.step)
            is_training = self._group and not self._finishers
            return self._reset() if stops and is_training else []
        self._blocked.add(member)
        if isinstance(message, Ready):
            self._spares.add(member)
            if self._group:
                return []
            self._wait_start = min(self._wait_start, now)
            return self._try_start(now)
        if member not in self._roster:  # it was busy when the others rolled back
            return self._reply([(member, protocol.Rollback())])
        if isinstance(message, NonFinite):
            self._decisions.must_return(message, self.step)
            return self._reset()
        self._stragglers.record_arrival(member, now)
        if member not in self._group:
            self._deferred.append(member)
            return []
        if (
            isinstance(message, protocol.Contribute)
            and message.attempt != self._round.attempt
        ):
            return self._regroup([member])
        self._arrived[member] = message
        # The grace period starts once a quorum of up-to-date members has arrived.
        num_on_time = len(self._arrived.keys() - self._late)
        if (
            isinstance(message, protocol.Contribute)
            and num_on_time == self._config.quorum
        ):
            self._wait_start = min(self._wait_start, now)
        return self._try_answer_group(now)

    def remove_member(self, member: int, now: float) -> Replies:
        """Continues without a lost member, or rolls back if too few remain."""
        self._blocked.discard(member)
        self._spares.discard(member)
        # A pipeline's end is repeated if it loses the first team, which evaluates, or
        # one that its quorum needs.
        is_needed = member in list(self._finishers)[: self._config.min_members]
        if self._finishers and not (self._config.is_paced and is_needed):
            # Sites all finish at once, so only the loss of the last one matters.
            others = self._finishers.keys() - {member}
            is_first = member == next(iter(self._finishers))
            was_finishing = not others if self._config.has_fixed_ranks else is_first
            self._finishers.pop(member, None)
            return self._instruct_finisher() if was_finishing else []
        if member not in self._roster:
            return []
        self._log_event("lost", place=self._roster[member], step=self.step)
        # Members that were waiting for its state rejoin after the next round.
        stranded = self._transfers.remove_member(member)
        self._spares.update(stranded)
        for removed in (member, *stranded):
            self._ledger.revoke(self._roster.pop(removed))
        self._deferred = [m for m in self._deferred if m in self._roster]
        if len(self._roster) < self._config.min_members or self._finishers:
            return self._reset()
        remaining = [m for m in self._group if m in self._roster]
        return [] if remaining == self._group else self._shrink_group(remaining, now)

    def tick(self, now: float) -> Replies:
        """Proceeds without the missing members if the deadline has passed."""
        if now < self.deadline:
            return []
        if not self._group:
            return self._try_start(now)
        for member in self._group:
            if member not in self._arrived:
                self._log_event("late", place=self._roster[member], step=self.step)
        return self._shrink_group([m for m in self._group if m in self._arrived], now)

    def request_save(self) -> None:
        """Saves at the next step that can have a checkpoint."""
        self._decisions.controller.request_save()

    def stop(self) -> None:
        """Saves and ends the run after the current round."""
        self._is_stopping = True

    def pauses_at(self, step: int) -> bool:
        """Returns whether members save or evaluate if the round ends at `step`."""
        is_due = any(self._decisions.controller.find_due(self.step, step))
        return is_due or self._is_stopping or step >= self._decisions.num_steps

    def end_round_at(self, step: int) -> None:
        """Takes back what was dealt from `step` on, which no stage has got yet."""
        self._ledger = self._config.make_ledger(self._decisions.num_steps, step)
        self._round_length = step - self.step

    def _try_start(self, now: float) -> Replies:
        """Starts from the latest checkpoint if enough members are ready."""
        config = self._config
        has_timed_out = now >= self.deadline
        num_required = config.min_members if has_timed_out else self._count_awaited()
        holders = []
        if len(self._spares) >= num_required:
            step, clock = self._find_start()
            holders = self._find_holders(sorted(self._spares), step)
        if len(holders) < config.num_witnesses:
            if has_timed_out:
                self._wait_start = now
            return []
        begun = self._decisions.begin(step)
        self._ledger = config.make_ledger(self._decisions.num_steps, step)
        members = self._roster.admit(holders)
        ranks = self._roster.get_ranks(members)
        self._log_event("begun", **begun, clock=clock, places=ranks)
        # All replicas start out equal, as if they had just been averaged.
        self._round = replace(self._round, clock=clock, step=step, sends_replica=True)
        self._round_length = 0
        self._wait_start = math.inf
        return self._start_round(members, (), now)

    def _try_answer_group(self, now: float) -> Replies:
        """Runs the collectives or ends the round, once the whole group has arrived."""
        if any(member not in self._arrived for member in self._group):
            return []
        arrived = self._arrived
        self._arrived = {}
        self._wait_start = math.inf
        if not self._is_exchange_due:
            return self._finish_round(arrived, now)
        contributions = [arrived[member] for member in self._group]
        if contributions[0].last:
            # After the last collective, a member's work survives the member's loss.
            self._commit_shards()
            self._is_exchange_due = False
            ranks = self._roster.get_ranks(self._group)
            self._log_event("exchanged", clock=self._exchange_clock, places=ranks)
        results = protocol.evaluate_contributions(contributions)
        return self._reply(zip(self._group, results, strict=True))

    def _commit_shards(self) -> None:
        """Marks the group's shards as trained, and as missed by all other members."""
        for rank in self._roster.get_ranks(self._group):
            shard_ids = self._ledger.commit(rank)
            for member in self._roster.keys() - self._group:
                self._missed_shards[member] += shard_ids

    def _finish_round(self, reports: dict[int, protocol.Done], now: float) -> Replies:
        """Logs the round, given each member's Done message, and starts the next."""
        # Late members have contributed their work, but their replicas are outdated.
        up_to_date = [m for m in self._group if m not in self._late]
        if len(up_to_date) < self._config.num_witnesses:
            return self._reset()
        # A round that ends with the data may have had no exchange. Its shards are not
        # committed, since a member that is lost now takes those steps with it.
        ranks = self._roster.get_ranks(self._group)
        late = self._roster.get_ranks(m for m in self._group if m in self._late)
        step = self._ledger.step
        fields = protocol.list_reports([reports[m] for m in self._group])
        self._log_event("met", step=step, places=ranks, late=late, **fields)
        if any(report.converged for report in reports.values()):
            self._decisions.converge(self._ledger.end_early())
            self._log_event(CONVERGED, step=step)
        mean = protocol.average_replicas([reports[m] for m in up_to_date], self._config)
        return self._start_round(up_to_date, mean, now)

    def _start_round(
        self, up_to_date: Sequence[int], mean: Sequence[Array], now: float
    ) -> Replies:
        """Instructs the members for the next round, or ends the run.

        The members `up_to_date`, in rank order, hold the current state. `mean` is that
        of their replicas, or empty if they did not send them.
        """
        previous = self._round
        roster = self._roster
        ledger = self._ledger
        decisions = self._decisions
        clock = previous.clock + self._round_length
        step = max(ledger.step, previous.step)  # `ledger.step` drops after a requeue
        base = Instruction(clock=clock, step=step, restores=not self._group)
        # Admit members only right after an exchange. Otherwise they would copy the
        # leader's local progress, which would then count twice. A pipeline accepts
        # that, since its round can take hours.
        has_exchanged = self._round_length > 0 and self._ends_round(clock - 1)
        admits = has_exchanged or base.restores or self._config.is_paced
        newcomers = roster.admit(sorted(self._spares)) if admits else []
        self._spares.difference_update(roster)
        receivers = [*(m for m in self._group if m in self._late), *newcomers]
        members = roster.sort_by_rank([*up_to_date, *receivers])
        receivers = [m for m in receivers if not self._can_catch_up(m)]
        max_length = 0 if self._is_stopping else ledger.count_steps_left(len(members))
        # The final checkpoint needs the mean. If it is missing, an empty round follows.
        # Sites send it after the last step, and save their own replicas at a stop.
        if (previous.sends_replica or self._config.has_fixed_ranks) and max_length == 0:
            if not self._is_stopping:
                step = max(step, decisions.num_steps)
            due = decisions.plan(previous.step, step, ends_run=True)
            final = replace(base, step=step, ends_run=True).with_due(due)
            self._finishers = dict.fromkeys(up_to_date, protocol.Train(final, mean))
            self._group = list(up_to_date)
            return self._instruct_finisher()

        # The round ends with the next exchange, or with the data.
        self._round_length = 0
        self._is_exchange_due = False
        while self._round_length < max_length and not self._is_exchange_due:
            self._is_exchange_due = self._ends_round(clock + self._round_length)
            self._round_length += 1
        if self._config.is_paced:  # The step scheduler sees to the exchange.
            self._is_exchange_due = False
        shard_ids = ledger.assign(roster.get_ranks(members), self._round_length)
        shard_ids = {r: decisions.skip_batches(ids) for r, ids in shard_ids.items()}
        self._choose_group(members, now)
        is_last = max_length == 0 or ledger.count_steps_left(len(members)) == 0
        needs_mean = any(decisions.controller.find_due(step, ledger.step))
        self._round = replace(
            base,
            attempt=previous.attempt + 1,
            group=tuple(roster.get_ranks(self._group)),
            newcomers=tuple(roster.get_ranks(newcomers)),
            sends_replica=is_last or needs_mean,
        )
        # Prefer a leader that is in the group, and so is not a known straggler.
        leader, *others = sorted(up_to_date, key=lambda m: m not in self._group)
        witnesses = [leader, *others][: self._config.num_witnesses] if receivers else []
        self._transfers.expect(receivers, witnesses)
        for rank in self._round.newcomers:
            self._log_event("joined", place=rank, step=step)
        self._log_event(
            "dealt",
            step=step,
            places=list(shard_ids),
            lots=list(shard_ids.values()),
            meets=self._is_exchange_due,
            giver=roster[leader],
            witnesses=roster.get_ranks(witnesses),
            takers=roster.get_ranks(receivers),
            newcomers=self._round.newcomers,
        )

        due = decisions.plan(
            previous.step, step, makes_up_evaluation=self._config.is_paced
        )
        duties = self._round.with_due(due)
        replies = {}
        for member in members:
            has_own_duties = self._config.has_fixed_ranks and member in up_to_date
            has_duties = has_own_duties or member == leader
            instruction = replace(
                duties if has_duties else self._round,
                # A straggler that is not awaited still needs a group that contains it.
                group=tuple(sorted({*self._round.group, roster[member]})),
                rank=roster[member],
                shard_ids=shard_ids[roster[member]],
                restores=base.restores and member not in receivers,
                receives_state=member in receivers,
                catches_up=member in newcomers and member not in receivers,
                sends_state=member in witnesses,
            )
            replies[member] = protocol.Train(instruction, mean if has_duties else ())
        # Late members that have already contributed must do so again for this group.
        contributors = [
            m for m in self._late & self._blocked if m not in self._transfers
        ]
        return self._reply(replies.items()) + self._regroup(sorted(contributors))

    def _choose_group(self, members: list[int], now: float) -> None:
        """Chooses the members to wait for in the round that `members` are starting."""
        self._stragglers.start_round(members, now)
        self._missed_shards |= {member: [] for member in members}
        self._late = set()
        self._group = members
        if self._is_exchange_due:
            self._late = set(self._deferred)
            self._deferred = []
            awaited = {*self._stragglers.select_awaited(members), *self._late}
            if len(awaited) < self._config.min_group_size:
                awaited = set(self._roster)
                self._late = self._roster.keys() - members
            self._group = self._roster.sort_by_rank(awaited)

    def _instruct_finisher(self) -> Replies:
        """Asks all sites to end the run, or else the first candidate."""
        candidates = list(self._finishers.items())
        instructed = candidates if self._config.has_fixed_ranks else candidates[:1]
        return self._reply(instructed) if candidates else self._reset()

    def _shrink_group(self, members: list[int], now: float) -> Replies:
        """Continues the current round with only `members`, if they are enough."""
        waiting = list(self._arrived)
        are_all_late = self._late.issuperset(members)
        if are_all_late and not self._is_exchange_due:
            return self._reset()  # no survivor holds the result of the exchange
        is_too_small = are_all_late or len(members) < self._config.min_group_size
        if self._is_exchange_due and is_too_small:
            # Wait for the stragglers after all.
            self._late |= self._roster.keys() - members
            members = self._roster.sort_by_rank(self._roster)
            waiting += self._deferred
            self._deferred = []
        if are_all_late:
            self._promote_newest(members)
        self._group = members
        self._wait_start = math.inf
        if not self._is_exchange_due:
            return self._try_answer_group(now)
        # Means, chunks and gossip partners depend on the group, so start over.
        group = tuple(self._roster.get_ranks(members))
        self._arrived = {}
        self._round = replace(self._round, attempt=self._round.attempt + 1, group=group)
        return self._regroup(m for m in members if m in waiting)

    def _promote_newest(self, late_members: list[int]) -> None:
        """Continues from the newest surviving state, retraining what it has missed."""
        missed = self._missed_shards
        newest = min(late_members, key=lambda member: len(missed[member]))
        requeued = set(missed[newest])
        self._late.remove(newest)
        self._ledger.requeue(sorted(requeued))
        for member in late_members:
            missed[member] = [i for i in missed[member] if i not in requeued]

    def _regroup(self, members: Iterable[int]) -> Replies:
        """Tells `members` to contribute again, for the current group and clock."""
        base = replace(self._round, clock=self._exchange_clock)
        return self._reply(
            (m, protocol.Regroup(replace(base, rank=self._roster[m]))) for m in members
        )

    def _reply(self, replies: Iterable[tuple[int, Message]]) -> Replies:
        """Returns `replies` as a list, and marks their recipients as unblocked."""
        outgoing = list(replies)
        for member, reply in outgoing:
            # After its instruction, a member may wait for a state, and a paced team for
            # another team. Neither would learn of a rollback unless told at once.
            is_paced = self._config.is_paced and isinstance(reply, protocol.Train)
            if not is_paced and member not in self._transfers:
                self._blocked.discard(member)
        return outgoing
