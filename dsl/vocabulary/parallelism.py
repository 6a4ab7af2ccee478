"""Parallelism strategies for the `parallelism` block.

A strategy determines how the devices along one mesh axis divide the work of a model:

    parallelism { zero(stage = 3) over host; tensor over chip }

The strategies are implemented in `compiler/parallelism/`.
"""

from diamond.dsl.records import record
from diamond.dsl.vocabulary.base.arguments import Term, arg
from diamond.dsl.vocabulary.compression import (
    Cast,
    Compression,
    Int8,
    NoCompression,
    Rotated,
)
from diamond.dsl.vocabulary.evaluation import better_arg, metric_arg
from diamond.dsl.vocabulary.plugins import PluginCodec


@record
class Zero(Term):
    """ZeRO: data parallelism with sharded state (Rajbhandari et al., 2020).

    Stage 1 shards the optimizer state, stage 2 also the accumulated gradients, and
    stage 3 also the parameters, as in FSDP. It can span several axes, as in
    `zero over node, gpu`, which in Python is an equal `Parallel` for each. These may
    include the axis of `sequence` or `expert`, which goes on dividing the work its way.

    Example:
        >>> from diamond.dsl.vocabulary import Parallel
        >>> fsdp = Parallel(Zero(stage=3), axis="host")
    """

    stage: int = arg("ZeRO stage", default=3, minimum=1, maximum=3, allows_auto=True)
    compression: Compression = arg(
        "codec for the reduce-scatter of gradients",
        default=NoCompression(),
        family="compression",
        cites=((..., "wang2023zero"),),
    )


@record
class Tensor(Term):
    """Megatron-style tensor parallelism (Shoeybi et al., 2019).

    Shards attention heads, feed-forward units and the vocabulary. All devices along the
    axis process the same examples.
    """


@record
class Sequence(Term):
    """Sequence parallelism: shards the tokens of each example over the axis."""

    method: str = arg(
        "ring attention, or all-to-all as in DeepSpeed-Ulysses",
        default="ring",
        choices=("ring", "all_to_all"),
        cites=(("ring", "liu2024ring"), ("all_to_all", "jacobs2023deepspeed")),
    )


@record
class Pipeline(Term):
    """Pipeline parallelism: assigns the model's blocks to stages along the axis.

    Each batch is split into microbatches, so that the stages can work concurrently.

    Example:
        >>> strategy = Pipeline(schedule="interleaved", microbatches=8, chunks=2)
    """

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
    microbatches: int = arg(
        "microbatches per step", default=4, minimum=1, allows_auto=True
    )
    chunks: int = arg(
        "chunks per stage, which share its blocks as evenly as they can",
        default=1,
        minimum=1,
    )
    compression: NoCompression | Cast | Int8 | Rotated | PluginCodec = arg(
        "codec for the activations and their gradients between stages",
        default=NoCompression(),
        family="pipeline_compression",
        allows_auto=True,
    )
    blocks: tuple[int, ...] = arg(
        "number of blocks of each stage; by default, the most even cut, in which "
        "earlier stages get the blocks that are left over, or the cut that suits "
        "the devices if each stage has its own host; the first and the last may have 0",
        default=(),
        minimum=0,
        allows_auto=True,
    )


@record
class Expert(Term):
    """Expert parallelism: spreads the experts of a mixture over the devices of an axis.

    By default, each device gathers the tokens of all, and no token is dropped. With a
    `capacity`, a token travels only to its experts, in messages of a fixed size. That
    sends less on a wide axis, but an expert drops the tokens for which it has no room.
    If the `transformer` has no `experts` of its own, `experts`, `top_k` and `balance`
    turn its feed-forward layers into mixtures.
    """

    experts: int = arg("experts per layer", default=8, minimum=2)
    top_k: int = arg("experts per token", default=2, minimum=1)
    capacity: float | None = arg(
        "capacity factor: tokens per expert relative to an even load; excess tokens "
        "skip the expert; by default there is no limit",
        default=None,
        exclusive_minimum=0.0,
    )
    balance: float = arg("weight of the load-balancing loss", default=0.01, minimum=0.0)


@record
class Features(Term):
    """Feature parallelism, as in vertical federated learning.

    Each device holds some input columns and the matching rows of the first layer. Only
    partial products are sent, never the columns.
    """


@record
class Rows(Term):
    """Row-sparse tables: shards the rows of embedding tables, and splits the batch.

    Look-ups, gradients, updates and messages touch only the rows of the batch.

    Example:
        >>> strategy = Rows(store="host", capacity=0.5)
    """

    store: str = arg(
        "memory that holds the tables and their optimizer state",
        default="device",
        choices=("device", "host"),
    )
    capacity: float = arg(
        "distinct rows that a device can fetch from one owner, as a share of its "
        "look-ups; more are an error",
        default=1.0,
        unit="ratio",
        exclusive_minimum=0.0,
        maximum=1.0,
    )
    exclude: tuple[str, ...] = arg(
        "patterns of tables that stay dense on every device", default=()
    )


@record
class Ensemble(Term):
    """Trains independently initialized models and combines their predictions."""

    consolidation: str = arg(
        "how predictions are combined: by their mean, or by majority vote",
        default="average",
        choices=("average", "vote"),
        cites=(("vote", "hansen1990neural"),),
    )


@record
class Population(Term):
    """Population-based training: searches the hyperparameters of `vary` in one run.

    Example:
        >>> Population(every=200, replace=0.25).count_replaced(8)
        2
    """

    every: int = arg("steps between two rounds", default=200, unit="steps", minimum=1)
    replace: float = arg(
        "share of the members that a round replaces; 0 gives random search",
        default=0.25,
        unit="ratio",
        minimum=0.0,
        maximum=0.5,
    )
    perturb: float = arg(
        "share of its range by which a copied number moves",
        default=0.1,
        unit="ratio",
        minimum=0.0,
        maximum=1.0,
    )
    metric: str = metric_arg()
    better: str | None = better_arg()
    examples: int | None = arg(
        "most held-out examples that a round judges on; defaults to all",
        default=None,
        minimum=1,
    )

    def count_replaced(self, size: int) -> int:
        """Returns how many of `size` members a round replaces."""
        count = max(int(self.replace * size + 0.5), 1) if self.replace else 0
        return min(count, size // 2)

    def count_copies(self, size: int, step: int) -> int:
        """Returns how many copies come between `step` steps and the next one."""
        return self.count_replaced(size) if step and step % self.every == 0 else 0


# Under these, each member of the axis trains a whole model of its own.
SeparateModels = Ensemble | Population
Strategy = (
    Zero | Tensor | Sequence | Pipeline | Expert | Features | SeparateModels | Rows
)

# Row numbers have 32 bits, and those above a table's length mark unused places.
MAX_ROWS = 2 * 10**9


# Logical dim names that `Tensor` shards, and names that it leaves replicated.
SHARDED_DIMS = ("heads", "kv_heads", "mlp", "vocab")
UNSHARDED_DIMS = ("embed", "expert", "none", "_")
# Stands for `expert` in a Flax annotation until an `expert` axis asks for it. Roles and
# `tile_topk` read the real name, and must not change for models that carry it anyway.
ANNOTATED_EXPERT = "experts"


# The devices of these get different examples. Those of the others share theirs, even
# if `zero` shards the state along their axis as well.
DataParallel = Zero | Expert | Rows | Ensemble
