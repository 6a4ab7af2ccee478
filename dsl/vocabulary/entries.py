"""What a row of `tables` says of its term."""

from typing import Literal

from diamond.dsl.records import record


@record
class TermEntry:
    """A term of a family, such as `gossip` of the centralizations.

    Attributes:
        name: Its word in the language.
        term: Its dataclass.
        is_implemented: Whether the compiler implements it.
        cites: The keys of its papers.
    """

    name: str
    term: type
    is_implemented: bool = True
    cites: tuple[str, ...] = ()


@record
class CodecEntry(TermEntry):
    """A codec, with the properties that decide what it can be combined with.

    Attributes:
        is_blockwise: Whether it encodes each block separately, so that servers,
            neighbours and owners of shards can decode single blocks.
        encodes_vectors: Whether it encodes vectors; otherwise biases and norms, which
            are small and sensitive, are sent uncompressed.
        is_additive: Whether the sum of its messages is the message for the sum.
        needs_feedback: Whether training may not converge without feedback, so that it
            is refused where feedback is not possible.
        gradients_only: Whether it only works on gradients, not on displacements of
            parameters.
        defers_gradients: Whether it keeps most of a gradient for later exchanges.
        shares_state: Whether it learns from each mean something that all members must
            have alike, such as a basis, so that none may miss an exchange.
    """

    is_blockwise: bool = False
    encodes_vectors: bool = False
    is_additive: bool = False
    needs_feedback: bool = False
    gradients_only: bool = False
    defers_gradients: bool = False
    shares_state: bool = False


@record
class RuleEntry(TermEntry):
    """A consistency rule, with the properties that decide what it can be combined with.

    Attributes:
        exchanges: What is exchanged: gradients or parameters.
        is_loose: Whether the copies may differ between steps.
        has_versions: Whether gradients are computed at parameters of earlier steps.
    """

    exchanges: Literal["gradients", "parameters"] = "gradients"
    is_loose: bool = False
    has_versions: bool = False
