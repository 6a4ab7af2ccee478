"""Legality rules for fine-tuning.

`train.pretrained` names the weights to start from, and `train.adapt` freezes the base
model and trains low-rank adapters (LoRA) instead. The weights are not opened here.
"""

from collections.abc import Iterator

from diamond.dsl.legality.data import find_path_problem
from diamond.dsl.legality.finding import Finding
from diamond.dsl.legality.timeline import iter_phases
from diamond.dsl.vocabulary.compression import OneBit
from diamond.dsl.vocabulary.models import Mlp, Transformer
from diamond.dsl.vocabulary.parallelism import Ensemble, Expert
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import term_name


def check_pretrained_weights(scheme: Scheme) -> Iterator[Finding]:
    """Rejects weights outside the scheme's directory, and pretrained ensembles."""
    name = scheme.train.pretrained
    path = ("train", "pretrained")
    if name is None:
        return
    reason = find_path_problem(name)
    if reason:
        advice = "use weights in the scheme's directory"
        yield Finding("D150", f"`{name}` {reason}", path, help=advice)
    for parallel in scheme.parallelism:
        # An ensemble relies on different random initializations for its diversity.
        if isinstance(parallel.strategy, Ensemble):
            yield Finding(
                "D150",
                f"the members of `ensemble over {parallel.axis}` would all start from "
                f"`{name}` and end up nearly identical",
                path,
                help="remove `pretrained`",
                labels=((("parallelism", parallel.axis), "the ensemble"),),
            )


def check_adapters(scheme: Scheme) -> Iterator[Finding]:
    """Checks that the model, parallelism and compression support adapters.

    Also warns if there are no pretrained weights, so that the frozen base is random.
    """
    model = scheme.model
    path = ("train", "adapt")
    # `model` is None for a user-defined model, whose layers are not yet known.
    if scheme.train.adapt is None or model is None:
        return
    if not isinstance(model, Transformer | Mlp):
        yield Finding(
            "D153",
            f"`adapt` only supports `transformer` and `mlp`, not `{term_name(model)}`",
            path,
            labels=((("model",), "the model"),),
        )
    for parallel in scheme.parallelism:
        if isinstance(parallel.strategy, Expert):
            yield Finding(
                "D153",
                "`adapt` does not support mixtures of experts",
                path,
                help="remove `adapt` to train all parameters",
                labels=((("parallelism", parallel.axis), "the experts"),),
            )
    for codec, _ in iter_phases(scheme, OneBit):
        yield Finding(
            "D153",
            f"`onebit` over `{codec.axis}` needs the momentum of all parameters, but "
            "`adapt` freezes most of them",
            path,
            help="use another codec, such as `sign`",
            labels=((codec.path, "`onebit` here"),),
        )
    if scheme.train.pretrained is None:
        yield Finding(
            "D153",
            "`adapt` freezes the base model, whose weights are randomly initialized",
            path,
            help="start from trained weights with `pretrained`",
            severity="warning",
        )
