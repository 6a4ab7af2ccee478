"""Logs the start of a round.

Event names and keys are part of the on-disk log format (see `journal`), in which
"place" means rank and "lot" means batch shard id.
"""

from diamond.runtime.islands.coordination import LogEventFn
from diamond.runtime.islands.ledger import ShardIdsByRank
from diamond.runtime.islands.rounds.protocol import Instruction


def log_round(
    log_event: LogEventFn,
    instruction: Instruction,
    shard_ids: ShardIdsByRank,
    has_exchange: bool,
    leader: int,
    receivers: list[int],
) -> None:
    """Logs a round's newcomers, shard ids and state transfers, all by rank."""
    for rank in instruction.newcomers:
        log_event("joined", place=rank, step=instruction.step)
    log_event(
        "dealt",
        step=instruction.step,
        places=list(shard_ids),
        lots=list(shard_ids.values()),
        meets=has_exchange,
        giver=leader,
        takers=receivers,
        newcomers=instruction.newcomers,
    )
