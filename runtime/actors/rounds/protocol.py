"""Configuration and messages of training in rounds.

In a *round*, every replica takes local steps up to and including the next step with
collectives across replicas. Those that take part in them are the round's *group*. A
replica is trained by a *team* of members, which `teams.py` presents as a single one.

    member sends    coordinator replies
    Ready           Train with an `Instruction`, once the member has a rank
    Contribute      Results of the collectives, once the whole group has contributed,
                    or Regroup if the group has changed and must contribute again
    Done            Train for the next round, once the whole group is done
    ShareState      nothing, but late and new members get the arrays as AdoptState
    Measured        nothing
    NonFinite       Rollback, after which some batches are skipped
    Repeat          Rollback, after which none is

The stages of a pipeline send three more kinds. A *host* is the place of one stage in
one replica, and has the number r S + s for stage s of S in replica r.

    AskForHost      Assign, once a host is free. The member then compiles its stage
    StageMessage            the same StageMessage, to the hosts that it names
    Passed          Train for the team's next step; see `step_scheduler.py`

Any reply may be Rollback instead. The member then discards its state and sends Ready.
`actors/protocol.py` declares the messages that the members of a server send too. The
kinds are stored in event logs, so a change would break the replay of existing runs.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from diamond.compiler.actors.collectives import Contribution, evaluate_collective
from diamond.compiler.step.task import SKIPPED, SQUARED_NORM
from diamond.dsl.vocabulary import Quorum, Scheme
from diamond.dsl.vocabulary.queries.members import count_witnesses, find_outer_replicas
from diamond.dsl.vocabulary.queries.roles import get_partition
from diamond.dsl.vocabulary.queries.site_grid import SiteGrid
from diamond.runtime.actors.decisions import Due
from diamond.runtime.actors.ledger import LockstepLedger, ShardLedger
from diamond.runtime.actors.messages import Array, Message, index_kinds
from diamond.runtime.actors.rounds.witnesses import take_means, take_medians
from diamond.runtime.base.storage.untrusted_json import Count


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
        has_sites: Whether members share no files. Each then has its place in its
            id, as `roster.py` explains.
        num_witnesses: Members that must vouch for a state; see `witnesses`.
        num_stages: Number of hosts in each replica's team.
        axes: The names of the axes of replicas and of stages, for the log of messages.
        is_paced: Whether a `StepScheduler` leads the teams. None of them is then ever
            late.
        shows_start: Whether paced teams evaluate the model before the first step.
    """

    num_ranks: int
    min_members: int = 1
    quorum: int | None = None
    grace_seconds: float = 0.0
    is_partitioned: bool = False
    has_sites: bool = False
    num_witnesses: int = 1
    num_stages: int = 1
    axes: tuple[str, ...] = ("",)
    is_paced: bool = False
    shows_start: bool = False

    @property
    def grid(self) -> SiteGrid:
        """Says which stage of which replica each host trains."""
        return SiteGrid(num_replicas=self.num_ranks, num_stages=self.num_stages)

    @property
    def has_fixed_ranks(self) -> bool:
        """Whether each replica has its own rank, and its own part in a checkpoint."""
        return self.has_sites or self.num_stages > 1

    @property
    def min_group_size(self) -> int:
        """Smallest number of members that may exchange."""
        return min(self.min_members, self.quorum or self.num_ranks)

    def make_ledger(self, num_steps: int, start_step: int) -> ShardLedger:
        """Returns the ledger of a run that starts or resumes at `start_step`."""
        cls = LockstepLedger if self.has_fixed_ranks else ShardLedger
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
            lets the coordinator detect outdated contributions. A step scheduler only
            numbers its groups with it.
        group: Ranks expected to exchange, ascending and including `rank`.
        rank: The recipient's index along the outermost mesh axis.
        clock: Optimizer steps taken so far, which determine the collectives due.
        step: Global batches consumed so far. It lags `clock` once members were missing.
        shard_ids: Batch shards to train on, one per step up to the end of the round.
            A stage takes only the first step, and then gets a new instruction.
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
            that it missed, or that a stage has been given; see `step_scheduler.py`.
    """

    attempt: Count = 0
    group: tuple[Count, ...] = ()
    rank: Count = 0
    clock: Count = 0
    step: Count = 0
    shard_ids: tuple[Count, ...] = ()
    newcomers: tuple[Count, ...] = ()
    restores: bool = False
    receives_state: bool = False
    sends_state: bool = False
    saves: bool = False
    evaluates: bool = False
    ends_run: bool = False
    sends_replica: bool = False
    best_step: Count | None = None
    left_out: tuple[Count, ...] = ()
    catches_up: bool = False

    def with_due(self, due: Due) -> Instruction:
        """Returns this instruction with other orders to save and to evaluate."""
        return replace(
            self,
            saves=due.saves,
            evaluates=due.evaluates,
            best_step=due.best_step,
            left_out=due.left_out,
        )


class Instruct(Message):
    """The base of the two messages that carry an instruction.

    Attributes:
        instruction: What the recipient has to do.
        arrays: The mean of the replicas, for a recipient that saves or evaluates.
        history: In a served run, the name of the current start of training; see
            `federation/state/record.py`.
        keys: Under masks, the offers of all sites, in the first round of a history.
            `federation/replicas/masks/keys.py` checks them.
        generation: For a team of several hosts, the number that its messages carry.
        memo: In a served run, what has changed in the record; see
            `federation/state/record_backup.py`.
        members: In a launched pipeline, the first instruction of a generation has the
            id of each host's member, by the host's number. Direct routes lead there.
        loss: In a served pipeline, the loss of a recent step, for the site's user.
        loss_step: The step of `loss`.
        evaluation: In a served run, any new held-out metrics, likewise.
        evaluated_step: The step of `evaluation`.
    """

    instruction: Instruction
    arrays: Sequence[Array] = ()
    history: str | None = None
    keys: Any = None
    generation: Count | None = None
    memo: dict[str, Any] | None = None
    members: dict[str, Count] | None = None
    loss: float | None = None
    loss_step: Count | None = None
    evaluation: dict[str, float] | None = None
    evaluated_step: Count | None = None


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

    attempt: Count
    last: bool
    ops: tuple[Any, ...] = ()
    arrays: Sequence[Array] = ()


class Results(Message, kind="results"):
    """The coordinator answers a contribution with the result of each collective."""

    arrays: Sequence[Array] = ()


class Done(Message, kind="done"):
    """The member has finished the steps of an instruction.

    Attributes:
        losses: The loss of each of its steps. Among stages, only the last has any.
        converged: Whether a model that learns by sums is done. Other models have None.
        arrays: The member's replica, if the instruction has asked for it.
        metrics: Each step's value of those `NORM_METRICS` that the member reports.
        posted: The bytes of the numbered messages that a host has sent since its last
            report, by the recipient's number. The coordinator may not have seen them.
    """

    losses: list[float]
    converged: bool | None = None
    arrays: Sequence[Array] = ()
    metrics: dict[str, list[float]] = field(default_factory=dict)
    posted: dict[str, Count] | None = None


class ShareState(Message, kind="give"):
    """An up-to-date member sends its state, for the late and the new members."""

    arrays: Sequence[Array] = ()


class AdoptState(Message, kind="state"):
    """The coordinator passes a shared state on to a late or a new member."""

    arrays: Sequence[Array] = ()


class Rollback(Message, kind="rollback"):
    """The run goes back to its latest checkpoint."""


class AskForHost(Message, kind="ask_for_host"):
    """A new member has opened the run, and asks which stage it is to be."""


class Assign(Message, kind="assign"):
    """The coordinator gives a member the `host` whose stage it is to compile."""

    host: Count


class Passed(Message, kind="passed"):
    """All microbatches of a step have passed the last stage, with a finite loss."""


class StageMessage(Message, kind="post"):
    """One host writes to others; see `stages/mailbox.py`.

    Attributes:
        sender: The host that writes.
        to: The hosts that get a copy.
        topic: What the message is about, such as `activations`.
        text: The content, if it is not in `arrays`.
        generation: That of the sender's team.
        serials: If the message may take a direct route, its number for each host in
            `to`; see `direct.py`.
    """

    is_logged = False  # These are too many to log, and decide nothing.

    sender: Count
    to: tuple[Count, ...]
    topic: str
    arrays: Sequence[Array] = ()
    text: str | None = None
    generation: Count = 0
    serials: tuple[Count, ...] | None = None


FROM_MEMBER = index_kinds(
    Contribute, Done, ShareState, AskForHost, Passed, StageMessage
)
TO_MEMBER = index_kinds(
    Train, Regroup, Results, AdoptState, Rollback, Assign, StageMessage
)
# Each of these metrics of a step maps to what makes a team's value of its stages'.
NORM_METRICS: dict[str, Callable[..., float]] = {SQUARED_NORM: sum, SKIPPED: max}


def read_norms(steps: Sequence[Mapping[str, Any]]) -> dict[str, list[float]]:
    """Returns `Done.metrics` for the outputs of steps, as means over the devices.

    A norm that is not finite is left out. The next loss or checkpoint reports that.
    """
    names = [name for name in NORM_METRICS if steps and name in steps[0]]
    values = {n: [float(np.asarray(x[n]).mean()) for x in steps] for n in names}
    return {name: x for name, x in values.items() if np.isfinite(x).all()}


def join_parts(parts: Sequence[Any]) -> Message:
    """Returns a team's Contribute, ShareState or Done, given that of each stage."""
    last = parts[-1]
    joined = dict[str, Any]()
    if isinstance(last, Contribute):
        joined["ops"] = tuple(op for part in parts for op in part.ops)
    elif isinstance(last, Done):
        joined["metrics"] = {
            name: list(map(join, zip(*(x.metrics[name] for x in parts), strict=True)))
            for name, join in NORM_METRICS.items()
            if all(name in part.metrics for part in parts)
        }
    arrays = [array for part in parts for array in part.arrays]
    message: Message = replace(last, arrays=arrays, **joined)
    return message


def list_reports(reports: Sequence[Done]) -> dict[str, Any]:
    """Returns the fields that the event "met" has for the replicas' reports."""
    losses = [report.losses for report in reports]
    return {"losses": losses, "norms": [report.metrics for report in reports]}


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
    """Averages the models of Done messages, or takes their medians."""
    combine = take_medians if config.num_witnesses > 1 else take_means
    return combine([message.arrays for message in messages])
