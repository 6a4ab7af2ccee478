"""Model, data, loss, and the optimizer."""

from typing import Any

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import Term, arg
from diamond.dsl.vocabulary.optax.signatures import find_signature
from diamond.dsl.vocabulary.partition import Partition, partition_argument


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


def held_out_argument(default: float) -> Any:
    """Returns the field `held_out` of data of which a share is evaluated."""
    return arg(
        "share held out for evaluation",
        default=default,
        unit="ratio",
        minimum=0.0,
        maximum=0.9,
    )


@record
class Digits(Term):
    """The 1,797 handwritten digits of scikit-learn: 8 x 8 images in ten classes."""

    batch: int = arg("examples a step, over all members", default=256, minimum=1)
    held_out: float = held_out_argument(0.2)
    partition: Partition | None = partition_argument()


@record
class Text(Term):
    """Text files; the Python standard library's source where none is named."""

    batch: int = arg("sequences a step, over all members", default=32, minimum=1)
    files: str | None = arg("file pattern under the scheme's folder", default=None)
    tokenizer: str | None = arg(
        "a `tokenizer.json` of the library tokenizers; without it, tokens are bytes",
        default=None,
    )
    separator: str | None = arg(
        "token of the tokenizer to put after each file; no token then attends to those "
        "of another file",
        default=None,
    )
    held_out: float = held_out_argument(0.05)


@record
class Arrays(Term):
    """Inputs and targets from .npz or .npy files under the scheme's folder."""

    file: str = arg("a .npz file, or the .npy file of the inputs")
    batch: int = arg("examples a step, over all members", default=256, minimum=1)
    inputs: str = arg("name of the inputs in the .npz file", default="x")
    targets: str = arg(
        "name of the targets in the .npz file, or a .npy file", default="y"
    )
    held_out: float | str = arg(
        "share held out for evaluation, or a .npz file that is",
        default=0.1,
        unit="ratio",
        minimum=0.0,
        maximum=0.9,
    )
    partition: Partition | None = partition_argument()


@record
class CrossEntropy(Term):
    """Mean negative log-likelihood of the target classes, in nats."""

    weights: str | tuple[float, ...] | None = arg(
        "weight of the examples of each class; `balanced` gives all classes the same "
        "total weight",
        default=None,
        choices=("balanced",),
        minimum=0.0,
    )
    ignore: int | None = arg(
        "targets with this value are ignored, often -100", default=None
    )
    smoothing: float = arg(
        "share of the target's probability that is spread evenly over all classes",
        default=0.0,
        unit="ratio",
        minimum=0.0,
        exclusive_maximum=1.0,
    )

    @property
    def has_weight(self) -> bool:
        """Whether the loss is divided by a sum of weights, not by the batch size."""
        return self.weights is not None or self.ignore is not None


@record
class BinaryCrossEntropy(Term):
    """Mean negative log-likelihood of labels 0 and 1, one or several per example."""


@record
class MeanSquaredError(Term):
    """Mean squared difference between outputs and targets."""


@record
class Huber(Term):
    """Half the squared difference, but linear above `delta`, for data with outliers."""

    delta: float = arg(
        "difference above which the loss is linear",
        default=1.0,
        exclusive_minimum=0.0,
    )


@record
class Call:
    """An optax optimizer or schedule by its name, with named arguments.

    Short names of arguments, such as `lr`, are turned into optax's own.

    Attributes:
        name: The name in optax, such as `adamw`, or one of Diamond's short forms.
        arguments: Pairs of a name and a value: a number, a truth value, a string
            or another `Call`.

    Raises:
        TypeError: If a value is of another type.

    Example:
        >>> Call("adam", (("lr", 1e-3),)).arguments
        (('learning_rate', 0.001),)
    """

    name: str
    arguments: tuple[tuple[str, "float | int | bool | str | Call"], ...] = ()

    def __post_init__(self) -> None:
        for name, value in self.arguments:
            if not isinstance(value, (bool, int, float, str, Call)):
                raise TypeError(
                    f"`{name}` of `{self.name}` must be a number, a truth value, a "
                    f"string or a call, not {type(value).__name__}"
                )
        signature = find_signature(self.name)
        parameters = signature.parameters if signature else ()
        full_names = {parameter.alias: parameter.name for parameter in parameters}
        arguments = tuple((full_names.get(n, n), v) for n, v in self.arguments)
        object.__setattr__(self, "arguments", arguments)
