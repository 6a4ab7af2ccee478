"""Configuration and messages of training in rounds.

A *member* is a process that trains one model replica. In a *round*, every member takes
local steps up to and including the next step with collectives across members. The
members that take part in these collectives are the round's *group*.

    member sends    coordinator replies
    Ready           Train with an `Instruction`, once the member has a rank
    Contribute      Results of the collectives, once the whole group has contributed,
                    or Regroup if the group has changed and must contribute again
    Done            Train for the next round, once the whole group is done
    ShareState      nothing, but late and new members get the arrays as AdoptState
    Measured        nothing
    NonFinite       Rollback

Any reply may be Rollback instead. The member then discards its state and sends Ready.
`actors/protocol.py` declares the messages that the members of a server send too. The
kinds are stored in event logs, so a change would break the replay of existing runs.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from diamond.compiler.islands.collectives import Contribution, evaluate_collective
from diamond.dsl.vocabulary import Quorum, Scheme
from diamond.dsl.vocabulary.queries.members import count_witnesses, find_outer_replicas
from diamond.dsl.vocabulary.queries.roles import get_partition
from diamond.runtime.actors.ledger import LockstepLedger, ShardLedger
from diamond.runtime.actors.messages import Array, Message, index_kinds
from diamond.runtime.actors.rounds.witnesses import take_medians


@dataclass(frozen=True, slots=True)
class RoundConfig:
    """Membership settings of a `RoundCoordinator`.

    Attributes:
        num_ranks: Size of the outermost mesh axis, and so of a complete group.
        min_members: With fewer live members, the run rolls back to a checkpoint.
        quorum: Number of members that may exchange without the others. None waits
            for all live members.
        grace_seconds: Longest time that a quorum waits for the others.
        is_partitioned: Whether each rank has private training data.
        has_sites: Whether members share no files. Each then has a fixed rank, and
            saves and evaluates by itself.
        num_witnesses: Members that must vouch for a state; see `witnesses`.
    """

    num_ranks: int
    min_members: int = 1
    quorum: int | None = None
    grace_seconds: float = 0.0
    is_partitioned: bool = False
    has_sites: bool = False
    num_witnesses: int = 1

    @property
    def min_group_size(self) -> int:
        """Smallest number of members that may exchange."""
        return min(self.min_members, self.quorum or self.num_ranks)

    def make_ledger(self, num_steps: int, start_step: int) -> ShardLedger:
        """Returns the ledger of a run that starts or resumes at `start_step`."""
        cls = LockstepLedger if self.has_sites else ShardLedger
        return cls(
            self.num_ranks, num_steps, start_step, is_partitioned=self.is_partitioned
        )


def make_round_config(scheme: Scheme, min_members: int) -> RoundConfig:
    """Reads the round settings from the outermost axis of `scheme`."""
    redundancy = find_outer_replicas(scheme).redundancy
    return RoundConfig(
        scheme.mesh[0].size,
        min_members,
        quorum=redundancy.members if isinstance(redundancy, Quorum) else None,
        grace_seconds=redundancy.grace if isinstance(redundancy, Quorum) else 0.0,
        is_partitioned=get_partition(scheme) is not None,
        num_witnesses=count_witnesses(scheme),
    )


@dataclass(frozen=True, slots=True)
class Instruction:
    """One member's work for a round.

    The flags from `restores` to `ends_run` are handled before training, in that order.

    Attributes:
        attempt: Counter that increases with every round and every change of group. It
            lets the coordinator detect outdated contributions.
        group: Ranks expected to exchange, ascending and including `rank`.
        rank: The recipient's index along the outermost mesh axis.
        clock: Optimizer steps taken so far, which determine the collectives due.
        step: Global batches consumed so far. It lags `clock` once members were missing.
        shard_ids: Batch shards to train on, one per step.
        newcomers: Ranks that a new member has taken over in this round.
        restores: Whether to load the checkpoint of `step` (the initial state for 0).
        receives_state: Whether to wait for another member's state and adopt it.
        sends_state: Whether to send the state for other members to adopt.
        saves: Whether to write a checkpoint on behalf of all members.
        evaluates: Whether to evaluate on behalf of all members.
        ends_run: Whether to exit instead of training.
        sends_replica: Whether to attach the model to Done if replicas can differ, so
            that their mean can be saved or evaluated.
        best_step: A checkpoint that the save must not rotate out.
        left_out: Batches skipped after rollbacks, to be saved with the state.
        catches_up: Whether to restore the state that a site has derived from the means
            that it missed.
    """

    attempt: int = 0
    group: tuple[int, ...] = ()
    rank: int = 0
    clock: int = 0
    step: int = 0
    shard_ids: tuple[int, ...] = ()
    newcomers: tuple[int, ...] = ()
    restores: bool = False
    receives_state: bool = False
    sends_state: bool = False
    saves: bool = False
    evaluates: bool = False
    ends_run: bool = False
    sends_replica: bool = False
    best_step: int | None = None
    left_out: tuple[int, ...] = ()
    catches_up: bool = False


class Instruct(Message):
    """The base of the two messages that carry an instruction.

    Attributes:
        instruction: What the recipient has to do.
        arrays: The mean of the replicas, for a recipient that saves or evaluates.
        history: In a served run, the name of the current start of training; see
            `federation/record.py`.
        keys: Under masks, the offers of all sites, in the first round of a history.
            `federation/masks/keys.py` checks them.
    """

    instruction: Instruction
    arrays: Sequence[Array] = ()
    history: str | None = None
    keys: Any = None


class Train(Instruct, kind="train"):
    """The coordinator starts a new round."""


class Regroup(Instruct, kind="regroup"):
    """The group has changed, so the member must repeat the collectives of its step."""


class Contribute(Message, kind="meet"):
    """The member sends its inputs to a batch of collectives.

    Attributes:
        attempt: The `Instruction.attempt` of the group that they were computed for.
        last: Whether this is the step's last batch of collectives.
        ops: The `(kind, is_max, pairs)` of each collective, as in a `Contribution`.
        arrays: The operand of each collective.
    """

    attempt: int
    last: bool
    ops: tuple[Any, ...] = ()
    arrays: Sequence[Array] = ()


class Results(Message, kind="results"):
    """The coordinator answers a contribution with the result of each collective."""

    arrays: Sequence[Array] = ()


class Done(Message, kind="done"):
    """The member has finished its round.

    Attributes:
        losses: The loss of each of its steps.
        converged: Whether a model that learns by sums is done. Other models have None.
        arrays: The member's replica, if the instruction has asked for it.
    """

    losses: list[float]
    converged: bool | None = None
    arrays: Sequence[Array] = ()


class ShareState(Message, kind="give"):
    """An up-to-date member sends its state, for the late and the new members."""

    arrays: Sequence[Array] = ()


class AdoptState(Message, kind="state"):
    """The coordinator passes a shared state on to a late or a new member."""

    arrays: Sequence[Array] = ()


class Rollback(Message, kind="rollback"):
    """The run goes back to its latest checkpoint."""


FROM_MEMBER = index_kinds(Contribute, Done, ShareState)
TO_MEMBER = index_kinds(Train, Regroup, Results, AdoptState, Rollback)


def encode_contributions(
    contributions: Sequence[Contribution], attempt: int, is_last: bool
) -> Contribute:
    """Packs a member's inputs to a batch of collectives into a message."""
    ops = tuple((c.kind, c.is_max, c.pairs) for c in contributions)
    return Contribute(attempt, is_last, ops, [c.operand for c in contributions])


def evaluate_contributions(messages: Sequence[Contribute]) -> list[Results]:
    """Returns the results for each member of a group. Both lists are in rank order."""
    results: list[list[Array]] = [[] for _ in messages]  # [member][collective]
    # All members run the same step, so any of the messages describes the collectives.
    ops = messages[0].ops
    operands_by_op = zip(*(message.arrays for message in messages), strict=True)
    for (kind, is_max, json_pairs), operands in zip(ops, operands_by_op, strict=True):
        pairs = tuple((source, target) for source, target in json_pairs)
        contributions = [Contribution(kind, x, is_max, pairs) for x in operands]
        for member_index, result in enumerate(evaluate_collective(contributions)):
            results[member_index].append(result)
    return [Results(arrays) for arrays in results]


def average_replicas(messages: Sequence[Message], config: RoundConfig) -> list[Array]:
    """Averages the models of Done messages in float64, or takes their medians."""
    if config.num_witnesses > 1:
        return take_medians([message.arrays for message in messages])
    return [
        np.mean(replicas, axis=0, dtype=np.float64).astype(replicas[0].dtype)
        for replicas in zip(*(message.arrays for message in messages), strict=True)
    ]
