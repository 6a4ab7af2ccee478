"""Legality rules for fine-tuning.

`train.pretrained` names the weights to start from, and `train.adapt` freezes the base
model and trains low-rank adapters (LoRA) instead. The weights are not opened here.
"""

import re
from collections.abc import Iterator

from diamond.dsl.legality.data import advise_path, find_path_problem
from diamond.dsl.legality.finding import Finding
from diamond.dsl.legality.timeline import iter_phases
from diamond.dsl.vocabulary.compression import OneBit
from diamond.dsl.vocabulary.external_models.imported import (
    Imported,
    get_folder,
    get_source,
)
from diamond.dsl.vocabulary.models import Lora
from diamond.dsl.vocabulary.parallelism import Ensemble, Features, Sequence, Tensor
from diamond.dsl.vocabulary.queries.roles import iter_active_strategies, iter_strategies
from diamond.dsl.vocabulary.queries.stages import get_bottleneck
from diamond.dsl.vocabulary.scheme import Scheme

_SNAPSHOT = re.compile(r"models--([\w.-]+?)--([\w.-]+)/snapshots/([0-9a-f]{40})")


def check_pretrained_weights(scheme: Scheme) -> Iterator[Finding]:
    """Rejects weights outside the scheme's directory, and pretrained ensembles."""
    yield from _check_weights(scheme, scheme.train.pretrained, "train", "pretrained")


def check_imported_folder(scheme: Scheme) -> Iterator[Finding]:
    """Holds an imported model to the same rules, and checks its `source`."""
    yield from _check_weights(scheme, get_folder(scheme.model), "model", "folder")
    model = scheme.model
    if isinstance(model, Imported) and model.source and not get_source(model):
        yield Finding(
            "D150",
            "`source` is not `OWNER/MODEL@COMMIT`, with all 40 digits of the commit",
            ("model", "source"),
            help="copy it from the output of `diamondc import OWNER/MODEL`",
        )


def _check_weights(
    scheme: Scheme, weights_file: str | None, *setting_path: str
) -> Iterator[Finding]:
    if weights_file is None:
        return
    if reason := find_path_problem(weights_file):
        advice = advise_path(weights_file, "weights")
        if "train" in setting_path and (cached := _SNAPSHOT.search(weights_file)):
            name = "{}/{}@{}".format(*cached.groups())
            advice = (
                f'write `pretrained = "{name}"`, which reuses the Hub\'s cache, or '
                "name a symbolic link to that folder in the scheme's directory"
            )
        yield Finding("D150", f"`{weights_file}` {reason}", setting_path, help=advice)
    # An ensemble relies on different random initializations for its diversity.
    for axis, _ in iter_strategies(scheme, Ensemble):
        yield Finding(
            "D150",
            f"the members of `ensemble over {axis.name}` would all start from "
            f"`{weights_file}` and end up nearly identical",
            setting_path,
            help="remove `pretrained`" if "train" in setting_path else "use `replicas`",
            labels=((("parallelism", axis.name), "the ensemble"),),
            is_unbuilt=True,
        )


def check_adapters(scheme: Scheme) -> Iterator[Finding]:
    """Checks that the compression supports adapters.

    Also warns if there are no pretrained weights, so that the frozen base is random.
    """
    setting_path = ("train", "adapt")
    if scheme.train.adapt is None:
        return
    yield from _check_lora(scheme, scheme.train.adapt)
    for codec, _ in iter_phases(scheme, OneBit):
        yield Finding(
            "D153",
            f"`onebit` over `{codec.axis}` needs the momentum of all parameters, but "
            "`adapt` freezes most of them",
            setting_path,
            help="use another codec, such as `sign`",
            labels=(codec.label,),
            is_unbuilt=True,
        )
    # A user's model may bring trained weights of its own.
    if scheme.train.pretrained is None and scheme.model is not None:
        yield Finding(
            "D153",
            "`adapt` freezes the base model, whose weights are randomly initialized",
            setting_path,
            help="start from trained weights with `pretrained`",
            severity="warning",
        )


def _check_lora(scheme: Scheme, lora: Lora) -> Iterator[Finding]:
    """Checks the arguments `start`, `tokens` and `dropout`."""
    place = ("train", "adapt")
    if lora.start is not None and (reason := find_path_problem(lora.start)):
        advice = advise_path(lora.start, "adapters")
        yield Finding(
            "D150", f"`{lora.start}` {reason}", (*place, "start"), help=advice
        )
    if len(set(lora.tokens)) < len(lora.tokens):
        message = "`tokens` of `lora` has a token twice"
        yield Finding("D153", message, (*place, "tokens"), help="list each once")
    if lora.tokens and get_bottleneck(scheme):
        yield Finding(
            "D153",
            "a `bottleneck` has further vectors for the `tokens` of `lora`",
            (*place, "tokens"),
            help="train the embedding and the head with `groups`",
            is_unbuilt=True,
        )
    if lora.dropout and any(iter_active_strategies(scheme, Tensor, Sequence, Features)):
        yield Finding(
            "D153",
            "`dropout` of `lora` needs a layer's whole input, which the mesh divides",
            (*place, "dropout"),
            help="remove `dropout`, or use `pipeline` or `zero`",
            is_unbuilt=True,
        )
