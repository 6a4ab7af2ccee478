"""The `train` and `distill` blocks: optimizer, loss, duration and related settings.

    train { optimizer = adamw(lr = 3e-4); steps = 10 epochs; precision = bf16 }

The optimizer is stored as data (a `Call`), so that a configuration can be checked,
compared and printed without importing optax.
"""

from typing import Any, Literal, get_args

from diamond.dsl.records import record
from diamond.dsl.vocabulary.base.arguments import Term, arg
from diamond.dsl.vocabulary.evaluation import Best, Ema, Patience
from diamond.dsl.vocabulary.losses import CrossEntropy, Loss
from diamond.dsl.vocabulary.metrics import Metric
from diamond.dsl.vocabulary.models import Lora, Model
from diamond.dsl.vocabulary.optax.call import Call as Call
from diamond.dsl.vocabulary.privacy import Private


def _duration_arg(doc: str, default: int | None) -> Any:
    """Declares a positive number of steps, which may be given in epochs or tokens."""
    return arg(
        doc,
        default=default,
        unit="steps",
        allows_epochs=True,
        allows_rounds=True,
        minimum=1,
    )


HazardKind = Literal[
    "split_loss",
    "split_statistics",
    "split_state",
    "held_out_dropout",
    "repeated_draws",
    "integer_overflow",
    "training_point",
    "short_batches",
    "unscaled_numbers",
    "rounded_numbers",
    "cut_texts",
    "alike_classes",
    "untrained_end",
    "other_start",
    "new_split",
    "new_inputs",
]


# The roles of parameters that a scheme can name (`compiler/plan/roles.py`).
ROLES = ("matrix", "head", "table", "vector", "buffer")


@record
class Group(Term):
    """Parameters that are trained in a way of their own, and whole under `adapt`.

    `rate` multiplies the optimizer's updates, weight decay included. A `frozen`
    parameter has no gradient or optimizer state and is never exchanged, but the running
    statistics of a frozen batch normalization are still updated.

    The first group that matches a parameter counts. One that sets only `treat_as` or
    `precision` leaves the parameter to later groups, and to `adapt`.

    An `optimizer=` that you pass from Python replaces the optimizer of `train`, and not
    those of groups. Populations and adaptive periods also use only the optimizer of
    `train`. `--set` cannot reach into a group. To change a group's `rate` from the
    command line, declare a constant with `let`, use it in the group, and set the
    constant.

    Groups are ignored when `distill` trains one model on an ensemble's predictions, and
    when `plan --measure` tries schemes on a smaller copy of the model.

    Example:
        >>> train = Train(groups=[Group(["embed*"], frozen=True)])
    """

    paths: tuple[str, ...] = arg(
        "glob patterns for the paths of its parameters", default=()
    )
    optimizer: Call | None = arg(
        "replaces the optimizer of `train`", default=None, family="optimizer"
    )
    rate: float = arg("multiplies the optimizer's updates", default=1.0, minimum=0.0)
    frozen: bool = arg("whether they keep their first values", default=False)
    anew: bool = arg("whether they start without `pretrained`", default=False)
    role: str | None = arg(
        "takes only the parameters with this role, which `explain` shows",
        default=None,
        choices=ROLES,
    )
    treat_as: str | None = arg("corrects their role", default=None, choices=ROLES)
    precision: str | None = arg(
        "the type in which the model gets them under `precision = bf16`; by default "
        "that is `fp32` for a buffer, and `bf16` for all others",
        default=None,
        choices=("fp32", "bf16"),
    )

    @property
    def only_describes(self) -> bool:
        """Whether it sets `treat_as` or `precision`, and nothing about training."""
        is_default = self.optimizer is None and self.rate == 1
        describes = self.treat_as is not None or self.precision is not None
        return describes and is_default and not (self.frozen or self.anew)


@record
class Train(Term):
    """Training hyperparameters, and settings for evaluation and checkpointing.

    `steps`, `evaluate`, `checkpoint` and `archive` accept epochs and tokens, in Python
    as `Epochs(n)` and `Tokens(n)`. Epochs are rounded up to whole steps. An epoch of
    `data text` is as many tokens as all its sources have. Data from a function
    `step -> batch` has no epochs.

    Metrics leave out targets that the loss ignores, such as padding, and a regression's
    targets that are NaN.

    Under `offload = optimizer`, the state of exchanges and the `average` stay on the
    device. With a `pipeline`, about half of the optimizer state is on the device at the
    same time. Under `offload = parameters`, each layer has its own messages, so a
    link's latency counts once for each. Under either setting, delayed exchanges on a
    mesh do not overlap with later steps.

    A new run refuses code or data that would give a wrong result, and names the mend
    and the word for `allow`. A run may resume with another `allow`.

    Example:
        >>> schedule = Call("warmup_cosine", (("peak", 3e-4), ("warmup", 200)))
        >>> train = Train(Call("adamw", (("lr", schedule),)), steps=5000, clip=1.0)
    """

    # A run cannot resume with a switch to or from `offload = parameters` if it has a
    # codec's residuals or gossip with `push_sum`, because `parameters` stores that
    # state layer by layer.

    optimizer: Call = arg(
        "an optax optimizer",
        default=Call("adam", (("learning_rate", 1e-3),)),
        family="optimizer",
    )
    loss: Loss = arg("training loss", default=CrossEntropy(), family="loss")
    steps: int = _duration_arg(
        "optimizer steps; for a model that is fitted from summary statistics, the most "
        "passes",
        default=1000,
    )
    seed: int = arg(
        "seed for initialization, data order and noise", default=0, minimum=0
    )
    precision: str = arg(
        "dtype of parameters and arithmetic; `bf16` is mixed precision, which keeps "
        "trained parameters, optimizer state and exchanges in fp32",
        default="fp32",
        choices=("fp32", "fp64", "bf16"),
    )
    clip: float | None = arg(
        "maximum global gradient norm, enforced before the optimizer",
        default=None,
        exclusive_minimum=0.0,
    )
    accumulate: int = arg(
        "gradient accumulation: sequential microbatches per device and step",
        default=1,
        minimum=1,
        allows_auto=True,
    )
    remat: str = arg(
        "rematerialization (gradient checkpointing): `block` recomputes each block "
        "except its cross-device sums, and `full` recomputes those too. `products` is "
        "faster than `block` and needs more memory, since it also keeps the outputs of "
        "attention and of matrix products. `offload` is `block` with the blocks' "
        "inputs in host memory",
        default="none",
        choices=("none", "products", "block", "full", "offload"),
        allows_auto=True,
    )
    statistics: str = arg(
        "scope of batch normalization statistics: the `batch` of all replicas that "
        "stay identical, or each replica's `own` examples",
        default="batch",
        choices=("batch", "own"),
    )
    average: Ema | None = arg(
        "running average of the parameters, used for evaluation and results only",
        default=None,
        family="average",
    )
    non_finite: str = arg(
        "response to a NaN or infinite loss or parameter: `stop`, or restore the last "
        "checkpoint and skip the last two batches (`skip`) or all batches since the "
        "checkpoint (`roll_back`)",
        default="stop",
        choices=("stop", "skip", "roll_back"),
    )
    metrics: tuple[Metric, ...] = arg(
        "evaluation metrics besides the loss", default=(), family="metric"
    )
    pretrained: str | None = arg(
        "initial weights: a .safetensors file, a directory of them, or "
        "`OWNER/MODEL@COMMIT` on the Hugging Face Hub",
        default=None,
    )
    adapt: Lora | None = arg(
        "adapter to train while the model's parameters stay frozen",
        default=None,
        family="adapter",
    )
    evaluate: int | None = _duration_arg(
        "steps between evaluations; by default, only at the end", default=None
    )
    checkpoint: int | None = _duration_arg(
        "steps between checkpoints; by default, a run saves about every ten minutes. "
        "The sites of `serve` also save about once a minute. A run with `privacy` "
        "saves often enough to survive a crash, or warns",
        default=None,
    )
    keep: Best | None = arg(
        "checkpoint to keep besides the latest ones", default=None, family="keep"
    )
    stop: Patience | None = arg("early stopping rule", default=None, family="stop")
    tolerance: float = arg(
        "for a model that is fitted from summary statistics, the change below which "
        "the run ends",
        default=1e-10,
        minimum=0.0,
    )
    offload: str = arg(
        "what stays in host memory and visits the device one layer at a time: the "
        "`optimizer` state, or with it the `parameters` and their gradients",
        default="none",
        choices=("none", "optimizer", "parameters"),
    )
    groups: tuple[Group, ...] = arg(
        "groups of parameters; each parameter belongs to the first that matches it",
        default=(),
        family="group",
    )
    privacy: Private | None = arg(
        "differential privacy for each example", default=None, family="privacy"
    )
    skip_spikes: float | None = arg(
        "skips a step whose gradient norm is this many standard deviations above the "
        "mean of the last 128, once 64 are known; often 6",
        default=None,
        minimum=1.0,
    )
    archive: int | None = _duration_arg(
        "steps between checkpoints that are never deleted", default=None
    )
    products: str = arg(
        "eight-bit format in which the linear layers of blocks multiply in training; "
        "with `none`, they multiply in `precision`",
        default="none",
        choices=("none", "int8", "fp8"),
    )
    allow: tuple[str, ...] = arg(
        "hazards of your own code or data, which a run would refuse",
        default=(),
        choices=get_args(HazardKind),
    )


@record
class Distill(Term):
    """Distills a trained ensemble into one student model (Hinton et al., 2015).

    With temperature T, the student minimizes

        (1 - weight) * cross_entropy + weight * T**2 * KL(ensemble || student)

    where both distributions in the KL divergence are softened by T.
    """

    model: Model | None = arg(
        "student model; defaults to the ensemble's model, with dense layers in place "
        "of any experts",
        default=None,
        family="model",
    )
    steps: int = _duration_arg("student's training steps", default=1000)
    temperature: float = arg("softmax temperature", default=2.0, exclusive_minimum=0.0)
    weight: float = arg(
        "weight of the distillation loss; the label loss gets `1 - weight`",
        default=0.5,
        unit="ratio",
        minimum=0.0,
        maximum=1.0,
    )
