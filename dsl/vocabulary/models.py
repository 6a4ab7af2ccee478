"""The built-in models."""

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import Term, arg
from diamond.dsl.vocabulary.plugins import PluginModel


@record
class Mlp(Term):
    """A multilayer perceptron: dense layers with an activation between them."""

    width: int = arg("units of a hidden layer", default=256, minimum=1)
    layers: int = arg("hidden layers", default=2, minimum=0)
    activation: str = arg(
        "nonlinearity", default="relu", choices=("relu", "gelu", "silu", "tanh")
    )
    norm: str = arg(
        "normalization of hidden layers, before the activation",
        default="none",
        choices=("none", "batchnorm"),
    )
    dropout: float = arg(
        "share of each hidden layer's outputs that training leaves out",
        default=0.0,
        unit="ratio",
        minimum=0.0,
        maximum=0.9,
    )


@record
class ConvNet(Term):
    """A small convolutional network for images: convolutions, pooling, dense head."""

    channels: int = arg("channels of the first stage", default=32, minimum=1)
    stages: int = arg("stages; each halves the image", default=2, minimum=1)
    width: int = arg("units of the dense layer", default=128, minimum=1)
    norm: str = arg(
        "normalization of each stage, after its pooling",
        default="none",
        choices=("none", "batchnorm"),
    )
    dropout: float = arg(
        "share of the dense layer's outputs that training leaves out",
        default=0.0,
        unit="ratio",
        minimum=0.0,
        maximum=0.9,
    )


@record
class ResNet(Term):
    """A residual network for images: pairs of convolutions beside a way past them."""

    channels: int = arg("channels of the first stage", default=16, minimum=1)
    stages: int = arg(
        "stages; each but the first halves the image and doubles the channels",
        default=3,
        minimum=1,
    )
    blocks: int = arg("pairs of convolutions a stage", default=2, minimum=1)
    norm: str = arg(
        "normalization of convolutions",
        default="batchnorm",
        choices=("batchnorm", "layernorm"),
    )
    dropout: float = arg(
        "share of what goes into the head that training leaves out",
        default=0.0,
        unit="ratio",
        minimum=0.0,
        maximum=0.9,
    )


@record
class LinearScaling(Term):
    """Rotary positions divided by a factor, for a longer context than trained on."""

    factor: float = arg("divisor of the positions", minimum=1.0)


@record
class Llama3Scaling(Term):
    """Slow rotations are divided by a factor and fast ones are not, as in Llama 3.1."""

    factor: float = arg("divisor of slow rotations", default=8.0, minimum=1.0)
    low: float = arg(
        "turns within `context` below which a rotation is slow",
        default=1.0,
        exclusive_minimum=0.0,
    )
    high: float = arg(
        "turns within `context` above which it is fast",
        default=4.0,
        exclusive_minimum=0.0,
    )
    context: int = arg("tokens of the shorter context", default=8192, minimum=1)


@record
class Transformer(Term):
    """A decoder-only transformer over tokens."""

    layers: int = arg("blocks", default=4, minimum=1)
    width: int = arg("residual width", default=256, minimum=1)
    heads: int = arg("attention heads", default=4, minimum=1)
    context: int = arg("tokens a sequence", default=128, minimum=1)
    expansion: float = arg(
        "hidden width of the feed-forward block, in multiples of `width`",
        default=4.0,
        minimum=0.0,
        maximum=1e3,
    )
    positions: str = arg(
        "encoding of the tokens' positions", default="rope", choices=("rope", "learned")
    )
    norm: str = arg(
        "normalization", default="rmsnorm", choices=("rmsnorm", "layernorm")
    )
    mlp: str = arg("feed-forward block", default="swiglu", choices=("swiglu", "gelu"))
    kv_heads: int | None = arg(
        "heads of keys and values, each shared by equally many of `heads`; without it, "
        "as many as `heads`",
        default=None,
        minimum=1,
    )
    head_dim: int | None = arg(
        "width of a head; without it, `width / heads`", default=None, minimum=1
    )
    vocabulary: int | None = arg(
        "tokens of the vocabulary; without it, as many as the data has",
        default=None,
        minimum=1,
    )
    tied: bool = arg("whether the head has the weights of the embedding", default=False)
    bias: str = arg(
        "which linear maps have biases: none, those of queries, keys and values, or "
        "all but the head",
        default="none",
        choices=("none", "qkv", "all"),
    )
    qk_norm: bool = arg(
        "whether queries and keys are normalized, head by head", default=False
    )
    norm_eps: float = arg(
        "number added to variances that norms divide by",
        default=1e-6,
        exclusive_minimum=0.0,
    )
    window: int | None = arg(
        "tokens that each one sees, itself included; without it, all before it",
        default=None,
        minimum=1,
    )
    rope_theta: float = arg(
        "base of the wavelengths of rotary positions", default=1e4, minimum=1.0
    )
    rope_scaling: LinearScaling | Llama3Scaling | None = arg(
        "how rotary positions are stretched to a longer context",
        default=None,
        family="rope_scaling",
    )
    dropout: float = arg(
        "share of the embeddings, and of what attention and feed-forward block add to "
        "them, that training leaves out",
        default=0.0,
        unit="ratio",
        minimum=0.0,
        maximum=0.9,
    )


@record
class Lora(Term):
    """Trains small factors beside each linear map but the head, and nothing else."""

    rank: int = arg("columns of the first factor", default=8, minimum=1)
    alpha: float = arg(
        "weight of the factors' product, in multiples of `1 / rank`",
        default=16.0,
        exclusive_minimum=0.0,
    )


Model = Mlp | ConvNet | ResNet | Transformer | PluginModel
