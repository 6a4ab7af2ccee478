"""Legality rules for fine-tuning.

`train.pretrained` names the weights to start from, and `train.adapt` freezes the base
model and trains low-rank adapters (LoRA) instead. The weights are not opened here.
"""

from collections.abc import Iterator

from diamond.dsl.legality.data import find_path_problem
from diamond.dsl.legality.finding import Finding, PathLabel
from diamond.dsl.legality.timeline import iter_phases
from diamond.dsl.vocabulary.compression import OneBit
from diamond.dsl.vocabulary.models import Mlp, Transformer
from diamond.dsl.vocabulary.parallelism import Ensemble, Expert
from diamond.dsl.vocabulary.roles import iter_strategies
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import term_name


def check_pretrained_weights(scheme: Scheme) -> Iterator[Finding]:
    """Rejects weights outside the scheme's directory, and pretrained ensembles."""
    weights_file = scheme.train.pretrained
    setting_path = ("train", "pretrained")
    if weights_file is None:
        return
    if reason := find_path_problem(weights_file):
        advice = "use weights in the scheme's directory"
        yield Finding("D150", f"`{weights_file}` {reason}", setting_path, help=advice)
    # An ensemble relies on different random initializations for its diversity.
    for axis, _ in iter_strategies(scheme, Ensemble):
        yield Finding(
            "D150",
            f"the members of `ensemble over {axis.name}` would all start from "
            f"`{weights_file}` and end up nearly identical",
            setting_path,
            help="remove `pretrained`",
            labels=((("parallelism", axis.name), "the ensemble"),),
            is_unbuilt=True,
        )


def check_adapters(scheme: Scheme) -> Iterator[Finding]:
    """Checks that the model, parallelism and compression support adapters.

    Also warns if there are no pretrained weights, so that the frozen base is random.
    """
    model = scheme.model
    setting_path = ("train", "adapt")
    # `model` is None for a user-defined model, for which the runtime rejects `adapt`.
    if scheme.train.adapt is None or model is None:
        return
    # The message, the way out and the other setting of each conflict.
    conflicts: list[tuple[str, str, PathLabel]] = []
    remove = "remove `adapt` to train all parameters"
    if not isinstance(model, Transformer | Mlp):
        name = term_name(model)
        message = f"`adapt` only supports `transformer` and `mlp`, not `{name}`"
        conflicts.append((message, remove, (("model",), "the model")))
    for axis, _ in iter_strategies(scheme, Expert):
        message = "`adapt` does not support mixtures of experts"
        conflicts.append((message, remove, (("parallelism", axis.name), "the experts")))
    for codec, _ in iter_phases(scheme, OneBit):
        message = (
            f"`onebit` over `{codec.axis}` needs the momentum of all parameters, but "
            "`adapt` freezes most of them"
        )
        conflicts.append((message, "use another codec, such as `sign`", codec.label))
    for message, advice, label in conflicts:
        yield Finding(
            "D153", message, setting_path, help=advice, labels=(label,), is_unbuilt=True
        )
    if scheme.train.pretrained is None:
        yield Finding(
            "D153",
            "`adapt` freezes the base model, whose weights are randomly initialized",
            setting_path,
            help="start from trained weights with `pretrained`",
            severity="warning",
        )
