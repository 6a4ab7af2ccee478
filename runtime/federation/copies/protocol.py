"""Defines the messages that move checkpoints between stages and the coordinator.

The arrays travel as one sequence of bytes, as `packing.py` describes. The
coordinator gives each transfer a random number, its `token`, so that messages which are
still under way when a transfer is given up cannot be taken for those of the next one.

    from a site   RequestCheckpoint, AnnounceCheckpoint, and each CheckpointPiece
    to a site     OfferCheckpoint, AcceptCheckpoint, each CheckpointPiece, and Stored

The receiver says at which byte to start, and answers each piece with an Ack. Either
end may send Cancel.
"""

from collections.abc import Sequence

from diamond.runtime.actors.messages import Array, Message, index_kinds
from diamond.runtime.base.storage.untrusted_json import Count
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId

# A transfer is for the coordinator's copy, for that copy once training has
# stopped, for a site that waits for its stage, or for the final model. Only the first
# is in no hurry.
COPY = "copy"
LAST_COPY = "last copy"
STAGE = "stage"
MODEL = "model"
MAX_PIECE_BYTES = 2 * 2**20
PIECES_IN_FLIGHT = 4


class TransferMessage(Message):
    """The base of the messages that belong to the transfer `token`."""

    token: Count


class RequestCheckpoint(TransferMessage, kind="ask parcel"):
    """The coordinator asks for one of the site's checkpoints.

    Attributes:
        purpose: One of `COPY`, `LAST_COPY`, `STAGE` and `MODEL`.
        has_inputs: Whether to append the JSON that says how to prepare the inputs.
        start: The number of bytes that the coordinator has from an earlier transfer.
    """

    step: Count
    history: str
    purpose: str
    has_inputs: bool
    start: Count


class AnnounceCheckpoint(TransferMessage, kind="parcel"):
    """A site announces the checkpoint that it is about to send.

    Attributes:
        lacks: The names of the arrays that it leaves out; see `SavedArrays.fit`.
        inputs: The size of the JSON that it appends.
        fingerprint: The result of `fingerprint_checkpoint` for its checkpoint.
        is_from_other_replica: Whether another replica may have trained that checkpoint.
    """

    lacks: list[str]
    inputs: Count
    fingerprint: str
    is_from_other_replica: bool = False


class OfferCheckpoint(TransferMessage, kind="offer parcel"):
    """The coordinator announces a packed checkpoint, which the site is to save.

    Attributes:
        lacks: As in `AnnounceCheckpoint`.
        replica: The replica that has trained it, or None if the run had another cut.
        kept_step: An earlier checkpoint that the site must not delete, if any.
        fingerprint: As in `AnnounceCheckpoint`.
    """

    step: Count
    history: str
    lacks: list[str]
    replica: Count | None
    kept_step: Count | None
    fingerprint: str


class AcceptCheckpoint(TransferMessage, kind="accept parcel"):
    """A site asks for the bytes of an offered checkpoint.

    Attributes:
        start: The number of bytes that the site has from an earlier transfer.
    """

    start: Count


class CheckpointPiece(TransferMessage, kind="parcel piece"):
    """Either end sends the next bytes of a packed checkpoint."""

    arrays: Sequence[Array] = ()


class Ack(TransferMessage, kind="receipt"):
    """Either end has stored a piece, so that another may follow."""


class Stored(TransferMessage, kind="stored"):
    """A site has saved a checkpoint, and lists its checkpoints as in SiteReady."""

    saved: list[CheckpointId]


class Cancel(TransferMessage, kind="cancel"):
    """Either end gives a transfer up. A site says if that is for lack of consent."""

    lacks_consent: bool = False


FROM_SITE = index_kinds(
    AnnounceCheckpoint, AcceptCheckpoint, CheckpointPiece, Ack, Stored, Cancel
)
TO_SITE = index_kinds(RequestCheckpoint, OfferCheckpoint, CheckpointPiece, Ack, Cancel)
