"""Model, data, loss, and the optimizer."""

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import Term, arg
from diamond.dsl.vocabulary.evaluation import Best, Ema, Patience
from diamond.dsl.vocabulary.losses import CrossEntropy, Loss
from diamond.dsl.vocabulary.metrics import Metric
from diamond.dsl.vocabulary.models import Lora, Model
from diamond.dsl.vocabulary.optax.signatures import find_signature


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


@record
class Train(Term):
    """How the model is trained."""

    optimizer: Call = arg(
        "an optax optimizer",
        default=Call("adam", (("learning_rate", 1e-3),)),
        family="optimizer",
    )
    loss: Loss = arg("what is minimised", default=CrossEntropy(), family="loss")
    steps: int = arg(
        "optimizer steps", default=1000, unit="steps", in_epochs=True, minimum=1
    )
    seed: int = arg("seed of weights, data order and noise", default=0, minimum=0)
    precision: str = arg(
        "element type of parameters and arithmetic; `bf16` computes the loss and its "
        "gradient in bf16, and keeps parameters, optimizer and exchanges in fp32",
        default="fp32",
        choices=("fp32", "fp64", "bf16"),
    )
    clip: float | None = arg(
        "largest norm of the gradients of all parameters together; larger ones are "
        "scaled down to it before the optimizer",
        default=None,
        exclusive_minimum=0.0,
    )
    accumulate: int = arg(
        "microbatches that a device cuts its share of a batch into, to compute one "
        "after another",
        default=1,
        minimum=1,
    )
    remat: str = arg(
        "what the backward pass computes again instead of keeping it: nothing, each "
        "block except its sums over devices, or each block as a whole; `offload` is "
        "`block` with the blocks' inputs kept in the host's memory",
        default="none",
        choices=("none", "block", "full", "offload"),
    )
    statistics: str = arg(
        "examples whose mean and variance batch normalization takes: `batch`, those of "
        "all copies that are equal after each step, or each copy's `own`",
        default="batch",
        choices=("batch", "own"),
    )
    average: Ema | None = arg(
        "average of the parameters over the steps, which evaluations and results use; "
        "training itself does not",
        default=None,
        family="average",
    )
    non_finite: str = arg(
        "what to do when a loss or a parameter is not finite: `stop`, or return to the "
        "last checkpoint and leave out the last two batches (`skip`), or all since the "
        "checkpoint (`roll_back`)",
        default="stop",
        choices=("stop", "skip", "roll_back"),
    )
    metrics: tuple[Metric, ...] = arg(
        "metrics of the held-out examples, in addition to the loss",
        default=(),
        family="metric",
    )
    pretrained: str | None = arg(
        "weights to start from: a .safetensors file, or a folder that has some",
        default=None,
    )
    adapt: Lora | None = arg(
        "what is trained in place of the model's own parameters, which stay as they "
        "are",
        default=None,
        family="adapter",
    )
    evaluate: int | None = arg(
        "steps between evaluations; without it, only at the end",
        default=None,
        unit="steps",
        in_epochs=True,
        minimum=1,
    )
    checkpoint: int | None = arg(
        "steps between checkpoints; without it, only at the end",
        default=None,
        unit="steps",
        in_epochs=True,
        minimum=1,
    )
    keep: Best | None = arg(
        "a checkpoint to keep in addition to the last ones", default=None, family="keep"
    )
    stop: Patience | None = arg(
        "when to end the run before its last step", default=None, family="stop"
    )


@record
class Distill(Term):
    """One model that is trained on what the members of an ensemble predict."""

    model: Model | None = arg(
        "the student; without it, the model of the ensemble, with plain feed-forward "
        "layers where that has experts",
        default=None,
        family="model",
    )
    steps: int = arg(
        "steps of the student", default=1000, unit="steps", in_epochs=True, minimum=1
    )
    temperature: float = arg(
        "divisor of the logits; a larger one gives less likely classes more weight",
        default=2.0,
        exclusive_minimum=0.0,
    )
    weight: float = arg(
        "weight of the members' predictions in the loss; the targets have the rest",
        default=0.5,
        unit="ratio",
        minimum=0.0,
        maximum=1.0,
    )
