"""Decodes the messages between sites and their coordinator into typed objects.

These are the messages of steps (`messages/protocol.py`), those that move checkpoints
(`copies/protocol.py`), and those that generate text (`generation/protocol.py`).
"""

from diamond.runtime.actors.messages import FieldError, Message, index_kinds, to_typed
from diamond.runtime.actors.rounds.protocol import Instruct
from diamond.runtime.federation.copies import protocol as copy_protocol
from diamond.runtime.federation.generation import protocol as text_protocol
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.messages.protocol import MaskedDone, MaskedSums, refuse

FROM_SITE = protocol.FROM_SITE | copy_protocol.FROM_SITE | text_protocol.FROM_SITE
FROM_MASKED_SITE = FROM_SITE | index_kinds(MaskedDone, MaskedSums)
TO_SITE = protocol.TO_SITE | copy_protocol.TO_SITE | text_protocol.TO_SITE


def decode_at_site(message: Message) -> Message:
    """Gives a coordinator's message its class, or raises `PolicyError`."""
    try:
        return to_typed(message, TO_SITE)
    except FieldError as error:
        is_round = issubclass(TO_SITE[message.kind], Instruct)
        subject = "a round" if is_round else f"the use of `{message.kind}`"
        refuse(f"{subject} with a malformed `{error.name}`")
