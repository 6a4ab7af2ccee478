"""The built-in architectures: the choices for the `model` block.

    model transformer { layers = 12; width = 768; heads = 12 }

Input and output sizes are inferred from the data. The nnx modules are in
`runtime/core/models/`. Use `@diamond.model` to register a custom architecture.
"""

from typing import Any

from diamond.dsl.records import record
from diamond.dsl.vocabulary.base.arguments import Term, arg
from diamond.dsl.vocabulary.external_models.imported import Imported as Imported
from diamond.dsl.vocabulary.parallelism import MAX_ROWS
from diamond.dsl.vocabulary.plugins import PluginModel
from diamond.dsl.vocabulary.sums import SumsModel


def _dropout_arg(location: str) -> Any:
    """Declares the `dropout` argument of a model."""
    doc = f"dropout rate for {location}"
    return arg(doc, default=0.0, unit="ratio", minimum=0.0, maximum=0.9)


@record
class Mlp(Term):
    """A multilayer perceptron. With `layers = 0`, it is a linear model.

    Example:
        >>> Mlp(width=64, activation="gelu")
        Mlp(width=64, layers=2, activation='gelu', norm='none', dropout=0.0)
    """

    width: int = arg("units per hidden layer", default=256, minimum=1)
    layers: int = arg("number of hidden layers", default=2, minimum=0)
    activation: str = arg(
        "nonlinearity", default="relu", choices=("relu", "gelu", "silu", "tanh")
    )
    norm: str = arg(
        "normalization of hidden layers, before the activation",
        default="none",
        choices=("none", "batchnorm"),
    )
    dropout: float = _dropout_arg("each hidden layer's output")


@record
class Clicks(Term):
    """Click prediction: an MLP of a table's numbers and its embedded categories.

    Categories are hashed to the rows of one embedding table, so there may be any number
    of them.

    New values may also appear at prediction. Values that collide share a row, so
    make `rows` several times the number of frequent values. The rows, their pairwise
    products and the numeric columns go into the MLP.
    """

    rows: int = arg(
        "rows of the embedding table", default=2**20, minimum=1, maximum=MAX_ROWS
    )
    dim: int = arg("width of a row", default=16, minimum=1)
    width: int = arg("units per hidden layer", default=256, minimum=1)
    layers: int = arg("number of hidden layers", default=2, minimum=0)


# `clicks` gets a hash as so many inputs of one byte, which even bf16 holds exactly.
HASH_BYTES = 4


@record
class ConvNet(Term):
    """A small convolutional network for images: convolutions, pooling, dense head."""

    channels: int = arg("channels of the first stage", default=32, minimum=1)
    stages: int = arg(
        "number of stages; each halves the resolution", default=2, minimum=1
    )
    width: int = arg("units of the dense layer", default=128, minimum=1)
    norm: str = arg(
        "normalization of each stage, after its pooling",
        default="none",
        choices=("none", "batchnorm"),
    )
    dropout: float = _dropout_arg("the dense layer's output")


@record
class ResNet(Term):
    """A residual network for images, with two convolutions per block.

    Example:
        >>> model = ResNet(channels=16, stages=3, blocks=3)
    """

    channels: int = arg("channels of the first stage", default=16, minimum=1)
    stages: int = arg(
        "number of stages; each after the first halves the resolution and doubles the "
        "channels",
        default=3,
        minimum=1,
    )
    blocks: int = arg("residual blocks per stage", default=2, minimum=1)
    norm: str = arg(
        "normalization of convolutions",
        default="batchnorm",
        choices=("batchnorm", "layernorm"),
    )
    dropout: float = _dropout_arg("the input of the head")


@record
class LinearScaling(Term):
    """Extends the context by interpolating RoPE positions (Chen et al., 2023)."""

    factor: float = arg("divisor of the positions", minimum=1.0)


@record
class Llama3Scaling(Term):
    """RoPE scaling as in Llama 3.1, which only slows down the low frequencies."""

    factor: float = arg("divisor of the low frequencies", default=8.0, minimum=1.0)
    low: float = arg(
        "frequencies with fewer periods per `context` are fully scaled",
        default=1.0,
        exclusive_minimum=0.0,
    )
    high: float = arg(
        "frequencies with more periods per `context` are unchanged",
        default=4.0,
        exclusive_minimum=0.0,
    )
    context: int = arg("original context length, in tokens", default=8192, minimum=1)


@record
class Bottleneck(Term):
    """A learned narrow boundary between blocks, for pipelines over low-bandwidth links.

    Only `width` values of each token pass it. After it, the model adds an embedding of
    the token that is never sent. The boundaries belong to the model, which trains on
    any mesh, and a `pipeline` cuts only where the model has one.

    Such a model is trained from scratch, or starts from its own export to a
    `.safetensors` file. A Hugging Face directory cannot express it.

    Example:
        >>> model = Transformer(layers=32, boundary=Bottleneck(width=128, every=8))
    """

    width: int = arg("values of a token that pass a boundary", minimum=1)
    every: int = arg("blocks between two boundaries", default=1, minimum=1)
    gated: bool = arg(
        "let each token gate both ends of a boundary, which saves steps under `muon`",
        default=False,
        cites=((True, "janson2026learned"), (True, "aboudib2026resbm")),
    )


@record
class Transformer(Term):
    """A decoder-only transformer language model.

    The defaults follow Llama: rotary position embeddings (RoPE), RMSNorm, SwiGLU and no
    biases.

    With `experts`, each feed-forward layer is a mixture of that many layers of the size
    that `expansion` gives, and a router sends each token to `top_k` of them. No token
    is dropped, unless `expert` is given a `capacity`. The balance
    loss is computed for each example, so it does not depend on how a batch is split.
    Under `sequence`, however, each device computes it for its own part of the example.
    A pretrained mixture has none unless its config has `output_router_logits`, and the
    weight is then `top_k` times its `router_aux_loss_coef`. `transformers` pools that
    loss over the layers and the batch, so its value differs slightly.

    Example:
        >>> llama_style = Transformer(layers=8, width=512, heads=8, kv_heads=2)
        >>> gpt2_style = Transformer(positions="learned", norm="layernorm", mlp="gelu")
    """

    layers: int = arg("number of transformer blocks", default=4, minimum=1)
    width: int = arg("width of the residual stream", default=256, minimum=1)
    heads: int = arg("number of attention (query) heads", default=4, minimum=1)
    context: int = arg("sequence length, in tokens", default=128, minimum=1)
    expansion: float = arg(
        "hidden width of the feed-forward block, in multiples of `width`; a new "
        "scheme may have up to 1,000",
        default=4.0,
        minimum=0.0,
        maximum=1e9,
    )
    positions: str = arg(
        "position encoding", default="rope", choices=("rope", "learned")
    )
    norm: str = arg(
        "normalization", default="rmsnorm", choices=("rmsnorm", "layernorm")
    )
    mlp: str = arg("feed-forward block", default="swiglu", choices=("swiglu", "gelu"))
    kv_heads: int | None = arg(
        "key/value heads for grouped-query attention; defaults to `heads`",
        default=None,
        minimum=1,
    )
    head_dim: int | None = arg(
        "width of a head; defaults to `width / heads`", default=None, minimum=1
    )
    vocabulary: int | None = arg(
        "vocabulary size; by default, taken from the data", default=None, minimum=1
    )
    tied: bool = arg("tie the output head's weights to the embedding", default=False)
    bias: str = arg(
        "linear layers with a bias: none, the query, key and value projections, or all "
        "except the output head",
        default="none",
        choices=("none", "qkv", "all"),
    )
    qk_norm: bool = arg("normalize queries and keys per head", default=False)
    norm_eps: float = arg(
        "epsilon of normalization layers", default=1e-6, exclusive_minimum=0.0
    )
    window: int | None = arg(
        "sliding attention window, including the current token; unlimited by default",
        default=None,
        minimum=1,
    )
    rope_theta: float = arg("base of the RoPE frequencies", default=1e4, minimum=1.0)
    rope_scaling: LinearScaling | Llama3Scaling | None = arg(
        "RoPE scaling for context extension", default=None, family="rope_scaling"
    )
    dropout: float = _dropout_arg("the embeddings and each residual branch")
    max_positions: int | None = arg(
        "number of learned positions; defaults to `context`", default=None, minimum=1
    )
    boundary: Bottleneck | None = arg(
        "narrow boundaries between blocks, at which a pipeline cuts the model",
        default=None,
        family="boundary",
    )
    experts: int | None = arg(
        "experts in each feed-forward layer; dense by default", default=None, minimum=2
    )
    top_k: int = arg("experts that each token is sent to", default=2, minimum=1)
    top_k_norm: bool | None = arg(
        "scale the weights of a token's experts to a sum of 1; by default, if it has "
        "more than one",
        default=None,
    )
    balance: float = arg(
        "weight of the loss that spreads the tokens evenly over the experts",
        default=0.01,
        minimum=0.0,
    )


@record
class Lora(Term):
    """Low-rank adaptation (LoRA; Hu et al., 2021).

    Freezes the model, and trains an update `(alpha / rank) * A @ B` to every linear
    layer except the output head. `B` starts at zero.

    A target is any linear layer, attention projection or convolution whose kernel is
    not shared. Each of a transformer's `experts` gets factors of its own, but experts
    that only `expert(...)` declares get none. Replicas that take local steps average
    the two factors separately. Adapting a convolution, or your own subclass of a layer,
    takes more memory, since the gradient of its whole kernel is computed on the way.

    The library `peft` starts `A` with random values that are 1.7 times smaller, which
    at first acts like a lower learning rate.

    `targets` also takes the names that `peft` uses, such as `q_proj`. The built-in
    `transformer` keeps some of these in one matrix, as `k_proj` with `v_proj`, and
    `gate_proj` with `up_proj`. They then share an adapter, and the run says so.
    "all-linear" stands for all layers but the head.

    `tokens` trains the vectors of added or untrained tokens in the embedding and the
    head, like `trainable_token_indices` of `peft`. The head then gets no adapter.

    `dropout` spares experts, convolutions and the built-in models' heads. Projections
    that share an adapter also share its mask.

    `base` rounds the frozen kernels while they are loaded (QLoRA; Dettmers et al.,
    2023). A value then takes 4.5 bits in `nf4` and 8.5 in `int8`, on devices and in
    checkpoints. `fp8` and `mxfp4` are for models that were released in those formats,
    and `mxfp4` applies only to experts. Embeddings, the head, norms and routers follow
    `precision`.

    Example:
        >>> from diamond.dsl.vocabulary import Train
        >>> train = Train(pretrained="base.safetensors", adapt=Lora(rank=16))
    """

    rank: int = arg("rank of the update", default=8, minimum=1)
    alpha: float = arg(
        "scales the update by `alpha / rank`", default=16.0, exclusive_minimum=0.0
    )
    targets: tuple[str, ...] = arg(
        "glob patterns for the layers to adapt instead", default=()
    )
    base: str | None = arg(
        "the format in which the frozen linear layers and experts are held",
        default=None,
        choices=("bf16", "int8", "nf4", "fp8", "mxfp4"),
    )
    start: str | None = arg(
        "a folder for `peft`, whose adapters are the first values", default=None
    )
    tokens: tuple[int, ...] = arg(
        "the IDs of tokens whose vectors are trained too", default=(), minimum=0
    )
    dropout: float = _dropout_arg("each adapter's input")


# These bring their own module, of which the rules know nothing.
OwnModel = PluginModel | Imported
Model = Mlp | ConvNet | ResNet | Transformer | Clicks | OwnModel | SumsModel
