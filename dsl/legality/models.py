"""Rules between model, data and loss, and about a model's layers."""

from collections.abc import Iterator

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.legality.finding import (
    Finding,
    format_near_multiples,
    suggest_multiple,
    warn_no_effect,
)
from diamond.dsl.vocabulary.data import Digits, Images, Table, Text
from diamond.dsl.vocabulary.losses import BinaryCrossEntropy, CrossEntropy
from diamond.dsl.vocabulary.models import ConvNet, Mlp, Model, ResNet, Transformer
from diamond.dsl.vocabulary.parallelism import (
    Ensemble,
    Expert,
    Features,
    Pipeline,
    Tensor,
    Zero,
)
from diamond.dsl.vocabulary.plugins import PluginModel
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import MODELS, term_name
from diamond.dsl.vocabulary.traits import has_numeric_targets

DIGITS_SIDE = 8  # pixels


# What data consist of, and the models for it. `arrays` may be for any.
MODELS_BY_DATA: dict[type, tuple[str, tuple[type, ...]]] = {
    Digits: ("images", (Mlp, ConvNet, ResNet)),
    Text: ("tokens", (Transformer,)),
    Table: ("columns", (Mlp,)),
    Images: ("images", (Mlp, ConvNet, ResNet)),
}


def check_model_input(scheme: Scheme) -> Iterator[Finding]:
    """Checks that the model supports what the data consist of."""
    model, data = scheme.model, scheme.data
    if model is None or type(data) not in MODELS_BY_DATA:
        return
    content, models = MODELS_BY_DATA[type(data)]
    if not isinstance(model, models):
        words = join_words(row.name for row in MODELS if row.term in models)
        yield Finding(
            "D050",
            f"model `{term_name(model)}` cannot be used with data "
            f"`{term_name(data)}`, which consists of {content}",
            ("model",),
            expected=f"{words} for `{term_name(data)}`",
            labels=((("data",), "the data"),),
        )


def check_loss(scheme: Scheme) -> Iterator[Finding]:
    """Checks that the loss for classes and tokens is a cross entropy."""
    data, loss = scheme.data, scheme.train.loss
    if isinstance(data, Digits | Text | Images) and has_numeric_targets(loss):
        is_binary = isinstance(loss, BinaryCrossEntropy)
        yield Finding(
            "D051",
            f"loss `{term_name(loss)}` needs "
            f"{'0 and 1' if is_binary else 'real numbers'} as targets, but those of "
            f"`{term_name(data)}` are classes",
            ("train", "loss"),
            expected=f"`{term_name(CrossEntropy())}`",
            labels=((("data",), "the data"),),
        )


def check_weighted_loss(scheme: Scheme) -> Iterator[Finding]:
    """Checks that class weights and ignored targets are supported by the scheme."""
    loss = scheme.train.loss
    if not isinstance(loss, CrossEntropy) or not loss.has_weight:
        return
    setting = "weights" if loss.weights is not None else "ignore"
    path = ("train", "loss", setting)
    for parallel in scheme.parallelism:
        if isinstance(parallel.strategy, Expert):
            yield Finding(
                "D142",
                f"`{setting}` of `cross_entropy` cannot be combined with `expert over "
                f"{parallel.axis}`: the penalty for unbalanced experts is a mean over "
                "all tokens",
                path,
                expected="`cross_entropy` without `weights` and `ignore`",
                help="leave them out, or use `tensor` or `zero` instead of `expert`",
                labels=((("parallelism", parallel.axis), "the experts"),),
            )
    if scheme.distill is not None:
        yield Finding(
            "D142",
            f"`{setting}` of `cross_entropy` cannot be combined with `distill`: the "
            "student is compared with the ensemble on all examples, with equal weights",
            path,
            expected="`cross_entropy` without `weights` and `ignore`",
            help="leave them out, or leave `distill` out",
            labels=((("distill",), "the student"),),
        )
    if loss.weights == "balanced" and isinstance(scheme.data, Text):
        yield Finding(
            "D142",
            "`weights = balanced` counts the examples of each class, but `text` has "
            "tokens",
            path,
            expected="no `weights`",
            labels=((("data",), "the data"),),
        )


def check_model_dims(scheme: Scheme) -> Iterator[Finding]:
    """Checks that the sizes of a model's layers are divisible as needed."""
    model = scheme.model
    if isinstance(model, Transformer):
        width, heads, kv_heads = model.width, model.heads, model.kv_heads
        labels = ((("model", "heads"), f"{heads} heads"),)
        message, divisor = "", heads
        size = model.head_dim or width // heads
        if model.head_dim is None and width % heads:
            message = f"`width = {width}` cannot be split into {heads} equal heads"
        elif model.positions == "rope" and model.head_dim and size % 2:
            yield Finding(
                "D052",
                f"`head_dim = {size}` is odd, but `positions = rope` rotates pairs",
                ("model", "head_dim"),
                "an even number",
            )
        elif model.positions == "rope" and size % 2:
            message = (
                f"`width = {width}` over {heads} heads gives {width // heads} per "
            )
            message += "head, but `positions = rope` rotates pairs"
            divisor = 2 * heads
        if message:
            expected = suggest_multiple(width, divisor)
            yield Finding("D052", message, ("model", "width"), expected, labels=labels)
        # Each head of keys and values is shared by the same number of query heads.
        if kv_heads is not None and heads % kv_heads:
            yield Finding(
                "D121",
                f"{heads} attention heads cannot share {kv_heads} heads of keys and "
                "values evenly",
                ("model", "kv_heads"),
                expected=f"a number that divides {heads}",
                help="change `kv_heads`, or `heads` to a multiple of it, such as "
                f"{format_near_multiples(heads, kv_heads)}",
                labels=labels,
            )
    elif isinstance(model, ConvNet) and isinstance(scheme.data, Digits | Images):
        height = width = DIGITS_SIDE
        if isinstance(scheme.data, Images):
            height, width = scheme.data.size
        side = min(height, width)
        if side >> model.stages:
            return
        yield Finding(
            "D052",
            f"`stages = {model.stages}` halves images of {height} x {width} down to "
            "nothing",
            ("model", "stages"),
            expected=f"at most {side.bit_length() - 1}",
            labels=((("data",), "the images"),),
        )


def check_remat(scheme: Scheme) -> Iterator[Finding]:
    """Checks that `remat` is used with a model with blocks, which it recomputes."""
    remat, model = scheme.train.remat, scheme.model
    if remat != "none" and model is not None and not isinstance(model, Transformer):
        yield Finding(
            "D094",
            f"`remat = {remat}` recomputes blocks, but `{term_name(model)}` has none",
            ("train", "remat"),
            expected="`none`",
            help="use a `transformer`, or smaller microbatches with `accumulate`",
            labels=((("model",), "the model"),),
        )


def check_training_layers(scheme: Scheme) -> Iterator[Finding]:
    """Refuses dropout and batch norm with strategies that split what they need.

    Random numbers depend on an example's index in the batch, and statistics on whole
    channels of the model, which a device with a part of it does not have.
    """
    setting = _find_training_setting(scheme.model)
    if scheme.model is None or setting is None:
        return
    value = getattr(scheme.model, setting)
    for parallel in scheme.parallelism:
        term = parallel.strategy
        is_whole = isinstance(term, Zero | Ensemble | Features)
        if isinstance(scheme.model, Transformer):
            # The devices of a tensor axis apply dropout to sums that all of them have.
            is_whole |= isinstance(term, Tensor)
            is_whole |= isinstance(term, Pipeline) and term.schedule != "zero_bubble"
        if is_whole:
            continue
        yield Finding(
            "D126",
            f"`{setting} = {value}` cannot be combined with "
            f"`{term_name(term)} over {parallel.axis}`, which gives each device only "
            "a part of the values that it needs",
            ("model", setting),
            expected=f"no `{setting}`, or another strategy",
            help=f"use `zero` over `{parallel.axis}`, which supports any model",
            labels=((("parallelism", parallel.axis), "the strategy"),),
        )


def check_statistics(scheme: Scheme) -> Iterator[Finding]:
    """Warns of `statistics` with a model without batch statistics."""
    model = scheme.model
    is_known = model is not None and not isinstance(model, PluginModel)
    if not is_known or scheme.train.statistics == "batch":
        return
    if _find_training_setting(model) != "norm":
        yield warn_no_effect(
            f"`statistics = {scheme.train.statistics}` has no effect: "
            f"`{term_name(model)}` has no batch normalization",
            ("train", "statistics"),
            "`batch`, or a model with `norm = batchnorm`",
        )


def check_student_layers(scheme: Scheme) -> Iterator[Finding]:
    """Checks that the student of `distill` has neither dropout nor batch norm."""
    if scheme.distill is None:
        return
    is_own = scheme.distill.model is not None
    student = scheme.distill.model if is_own else scheme.model
    setting = _find_training_setting(student)
    if setting is not None:
        written = f"{setting} = {getattr(student, setting)}"
        yield Finding(
            "D126",
            "a student is trained without dropout and batch statistics, so its "
            f"`{written}` would have no effect",
            ("distill", "model") if is_own else ("distill",),
            expected=f"a student without `{written}`",
            help="set the student's `model` in `distill`",
        )


def _find_training_setting(model: Model | None) -> str | None:
    """Returns the setting that makes a model behave differently in training.

    For a plugin's model, only the compiler can know.
    """
    if isinstance(model, PluginModel):
        return None
    if getattr(model, "norm", "none") == "batchnorm":
        return "norm"
    return "dropout" if getattr(model, "dropout", 0) else None


def get_layer_name(path: str) -> str:
    """Returns the layer that a tensor belongs to, given its path.

    Repeated layers have a number in their paths (`blocks/0`, `block_3`), so the layer
    is the path up to the first name with a digit, or else the first name.

    Example:
        >>> get_layer_name("blocks/0/mlp/w"), get_layer_name("head/w")
        ('blocks/0', 'head')
    """
    names = path.split("/")
    for depth, name in enumerate(names, start=1):
        if any(letter.isdigit() for letter in name):
            return "/".join(names[:depth])
    return names[0]


def count_layers(model: Model) -> tuple[str, int, str]:
    """Counts the layers of a built-in model from its arguments.

    Returns:
        The argument that changes their number, the number, and the layers in words.

    Example:
        >>> count_layers(Mlp(layers=3))
        ('layers', 4, '3 hidden layers and the head')
    """
    if isinstance(model, Mlp):
        if model.norm != "none":
            layers = f"{model.layers} hidden layers, their norms and the head"
            return "layers", 2 * model.layers + 1, layers
        return "layers", model.layers + 1, f"{model.layers} hidden layers and the head"
    if isinstance(model, ConvNet):
        if model.norm != "none":
            layers = f"{model.stages} stages, their norms, the dense layer and the head"
            return "stages", 2 * model.stages + 2, layers
        layers = f"{model.stages} stages, the dense layer and the head"
        return "stages", model.stages + 2, layers
    if isinstance(model, ResNet):
        blocks = model.stages * model.blocks
        return "blocks", blocks + 2, f"{blocks} blocks, the first layer and the head"
    assert not isinstance(model, PluginModel)
    if model.positions == "learned":
        layers = f"{model.layers} blocks, embedding, places, norm and head"
        return "layers", model.layers + 4, layers
    layers = f"{model.layers} blocks, embedding, norm and head"
    return "layers", model.layers + 3, layers
