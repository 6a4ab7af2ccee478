"""Parallelism: how one model is sharded over an axis, and other roles of an axis."""

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import Term, arg
from diamond.dsl.vocabulary.compression import Compression, NoCompression


@record
class Zero(Term):
    """Shards optimizer state, gradients and parameters, depending on the stage."""

    stage: int = arg("how much is sharded", default=3, minimum=1, maximum=3)
    compression: Compression = arg(
        "how gradients are encoded for the owners of their shards",
        default=NoCompression(),
        family="compression",
        cites=((..., "wang2023zero"),),
    )


@record
class Tensor(Term):
    """Shards weights along their logical dims (heads, mlp, vocab)."""


@record
class Sequence(Term):
    """Splits the tokens of each sequence over the axis."""

    method: str = arg(
        "how attention accesses tokens on other devices",
        default="ring",
        choices=("ring", "all_to_all"),
        cites=(("ring", "liu2024ring"), ("all_to_all", "jacobs2023deepspeed")),
    )


@record
class Pipeline(Term):
    """Splits blocks into stages over the axis, and batches into microbatches."""

    schedule: str = arg(
        "order of forward and backward passes",
        default="one_f_one_b",
        choices=("gpipe", "one_f_one_b", "interleaved", "zero_bubble"),
        cites=(
            ("gpipe", "huang2019gpipe"),
            ("one_f_one_b", "narayanan2021efficient"),
            ("interleaved", "narayanan2021efficient"),
            ("zero_bubble", "qi2024zero"),
        ),
    )
    microbatches: int = arg("microbatches per step", default=4, minimum=1)
    chunks: int = arg("chunks of blocks per stage", default=1, minimum=1)


@record
class Expert(Term):
    """Replaces feed-forward layers by mixtures of experts, spread over the axis."""

    experts: int = arg("experts per layer", default=8, minimum=2)
    top_k: int = arg("experts per token", default=2, minimum=1)
    capacity: float = arg(
        "maximum number of tokens per expert, relative to an even distribution; the "
        "layer does not change further tokens",
        default=1.25,
        exclusive_minimum=0.0,
    )
    balance: float = arg("weight of the load-balancing loss", default=0.01, minimum=0.0)


@record
class Features(Term):
    """Splits the columns of the data, and the matching rows of the first layer."""


@record
class Ensemble(Term):
    """Trains independent members, and combines their predictions."""

    consolidation: str = arg(
        "how predictions are combined: by their mean, or by majority vote",
        default="average",
        choices=("average", "vote"),
        cites=(("vote", "hansen1990neural"),),
    )


class Redundancy(Term):
    """Against members that are late: what `redundancy` takes."""


@record
class Quorum(Redundancy):
    """Members meet without the late, whose work counts when it comes.

    Only members with processes of their own are ever late: `launch --engine actors`.
    """

    members: int = arg("members that are enough for a meeting", minimum=1)
    grace: float = arg(
        "how long these wait for the others at most",
        default=2.0,
        unit="seconds",
        minimum=0.0,
    )


@record
class Coded(Redundancy):
    """Gradient coding: groups compute the same gradient, and one of each is enough."""

    stragglers: int = arg(
        "members that may be late; a group has one more, and each of them computes "
        "the shares of all",
        default=1,
        minimum=1,
    )


Strategy = Zero | Tensor | Sequence | Pipeline | Expert | Features | Ensemble


# Logical names of dims that a tensor axis shards, and of those that it does not.
SHARDED_DIMS = ("heads", "kv_heads", "mlp", "vocab")
UNSHARDED_DIMS = ("embed", "none", "_")
