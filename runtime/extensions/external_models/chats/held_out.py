"""Decides which conversations are held out.

A conversation's side follows from its *key*, a hash of what is said in it, and from
nothing else in the data. So equal conversations are on one side, and no edit of a file
moves a conversation from training to evaluation. The price is that the held-out share
is only near the stated one, and that a small file may have none.
"""

import hashlib
import json
from typing import Any

import numpy as np

from diamond.dsl.vocabulary import Chats
from diamond.dsl.vocabulary.data import get_max_lost
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.core.data.sampling import Integers, split_held_out
from diamond.runtime.extensions.external_models.chats.files import INSTRUCTIONS, Chat
from diamond.runtime.failures import DataError

KEY_BYTES = 6
# Chance hardly ever holds out this many conversations beyond `max_lost`.
MAX_BY_CHANCE = 10


def compute_key(chat: Chat) -> int:
    """Returns a hash of a conversation, which must stay the same in all releases.

    It leaves out what is often changed throughout a file without making a conversation
    new to the model: the system prompt, the tools, marks and white space.
    """
    said = [_describe_turn(x) for x in chat.turns if x["role"] not in INSTRUCTIONS]
    digest = hashlib.sha256(json.dumps(said, sort_keys=True).encode()).digest()
    return int.from_bytes(digest[:KEY_BYTES])


def _describe_turn(turn: dict[str, Any]) -> list[Any]:
    calls = (call.get("function", call) for call in turn.get("tool_calls", ()))
    used = [[call["name"], call["arguments"]] for call in calls]
    return [turn["role"], turn["content"].split(), used]


def split_chats(
    keys: Integers, fraction: float, config: Chats, log: LogFn
) -> tuple[Integers, Integers]:
    """Returns the sorted indices of the conversations to train on, and to evaluate.

    Raises:
        DataError: If the conversations are too few or too alike to be divided.
    """
    size = len(keys)
    if config.split == "position":
        return split_held_out(size, min(fraction, config.max_evaluated / size))
    is_held_out = keys < fraction * 256**KEY_BYTES
    held_out = np.flatnonzero(is_held_out)
    most = (fraction + get_max_lost(config)) * size + MAX_BY_CHANCE
    if len(held_out) == size or len(held_out) > most:
        raise DataError(
            f"{len(held_out):,} of {size:,} conversations would be held out, since few "
            "of them differ: add others, set `held_out = 0`, or name a file as "
            "`held_out`"
        )
    if fraction and not len(held_out):
        log(
            "the conversations are so few that none falls into the held-out share: to "
            "evaluate, raise `held_out` before the first step, or name a file"
        )
    if len(held_out) > config.max_evaluated:
        log(
            f"only {config.max_evaluated:,} of {len(held_out):,} held-out "
            "conversations are evaluated: a lower `held_out` trains on the others"
        )
    # The surplus is not trained on, since a smaller file would hold it out later.
    lowest = np.argsort(keys[held_out], kind="stable")[: config.max_evaluated]
    return np.flatnonzero(~is_held_out), np.sort(held_out[lowest])


def drop_trained(
    held_out: Integers, is_trained: Any, config: Chats, log: LogFn
) -> Integers:
    """Returns the held-out conversations without those whose tokens are trained on.

    Raises:
        DataError: If files of held-out conversations have no others.
    """
    if not is_trained.any():
        return held_out
    fact = (
        f"{is_trained.sum():,} of {len(held_out):,} held-out conversations are also "
        "trained on"
    )
    if config.split != "position":
        if not is_trained.all():
            log(f"{fact}, and so are not evaluated")
            return np.asarray(held_out[~is_trained])
        # A fraction has no copies, so there the tokenizer makes them all alike.
        if isinstance(config.held_out, str):
            raise DataError(f"{fact}: hold out others, or set `held_out = 0`")
    log(as_warning(f"{fact}, so the held-out loss is too low: remove the duplicates"))
    return held_out
