"""The messages by which the stages of a pipeline generate text.

    coordinator sends   site replies
    Pause               Decoded, without content, once it has come to that step
    Decode              Decoded, with its activations or the token
    Resume              nothing, or the Decoded of a Pause that it has not come to
    Stay                nothing

So each Pause and each Decode gets exactly one Decoded, in their order. A site gets any
of these only if it has sent OfferDecoding, before its first SiteReady.
"""

from collections.abc import Sequence
from typing import Any

from diamond.runtime.actors.messages import Array, Message, index_kinds
from diamond.runtime.base.storage.untrusted_json import Count

# A site names only a key of this table. The phrases can follow the words "site 2".
FAILURES = {
    "memory": "has too little memory for this text: shorten it",
    "checkpoint": "lacks its stage of the final model",
    "overflow": "has found logits that are not finite",
    "other": "could not compute its stage; see its output",
}


class OfferDecoding(Message, kind="offer decoding"):
    """A stage says that its user has agreed to answer prompts."""


class DecodingRequest(Message):
    """The base of the messages that a `Responder` takes."""


class Pause(DecodingRequest, kind="pause"):
    """A stage is to answer with its weights after `step` steps, before it trains on."""

    step: Count


class Decode(DecodingRequest, kind="decode"):
    """A stage is to compute some tokens of a text, and to forget any later ones.

    Attributes:
        start: The position of the first of them.
        tokens: Their ids, which bottlenecks and imported models read at any stage.
        length: The length of the text. At its end, the last stage draws a token.
        sampling: The fields of a `Sampling`. Logits would be too large to send.
        vocab_size: The number of tokens to draw from.
        uses_adapters: Whether LoRA's adapters apply.
        arrays: What the previous stage has returned for these tokens.
    """

    start: Count
    tokens: list[Count]
    length: Count
    sampling: list[Any]
    vocab_size: Count
    uses_adapters: bool
    arrays: Sequence[Array] = ()

    @property
    def stop(self) -> int:
        """The position after the last of the tokens."""
        return self.start + len(self.tokens)


class Resume(DecodingRequest, kind="resume"):
    """A stage is to free its cache, and to go on with any training."""


class Decoded(Message, kind="decoded"):
    """A stage replies with its activations, a token, a key of `FAILURES` or nothing."""

    token: Count | None = None
    failure: str | None = None
    arrays: Sequence[Array] = ()


class Stay(Message, kind="stay"):
    """The coordinator has the model, but puts off its Bye to generate text."""


FROM_SITE = index_kinds(OfferDecoding, Decoded)
TO_SITE = index_kinds(Pause, Decode, Resume, Stay)


def is_sampling(fields: Sequence[Any]) -> bool:
    """Returns whether some values are the fields of a usable `Sampling`."""
    match fields:
        case [
            int() | float() as temperature,
            int(seed),
            int() | float() as top_p,
            int(top_k),
        ]:
            is_cut_sound = 0 < top_p <= 1 and 0 <= top_k < 2**63
            return temperature >= 0 and abs(seed) < 2**63 and is_cut_sound
    return False
