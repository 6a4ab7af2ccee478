"""Legality rules for 1-bit Adam (Tang et al., 2021, arXiv:2102.02888).

The `onebit` codec runs plain Adam for `start` steps, then freezes the second moment and
communicates sign-compressed momentum instead of gradients. This couples it to the
optimizer and to the history of the run.
"""

from collections.abc import Iterator

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.legality import fixes
from diamond.dsl.legality.finding import Finding, Fix, SchemePath
from diamond.dsl.legality.timeline import ClausePhase, iter_phases
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary.compression import (
    Dgc,
    Int8,
    NoCompression,
    OneBit,
    RandomK,
    Sign,
    TileTopK,
    TopK,
)
from diamond.dsl.vocabulary.consistency import Local
from diamond.dsl.vocabulary.optax.signatures import find_signature
from diamond.dsl.vocabulary.plugins import PluginCodec
from diamond.dsl.vocabulary.scheme import Scheme

ADAM_OPTIMIZERS = ("adam", "adamw")
# Adam arguments that change how the momentum is stored or used, with the explanation.
UNSUPPORTED_ADAM_ARGUMENTS = {
    "nesterov": "its update also needs the gradient, but `onebit` only sends momenta",
    "mu_dtype": "`onebit` sends Adam's momentum in the dtype of the parameters",
    "weight_decay": "`adam` adds it to the momentum that `onebit` has already sent, "
    "which `adamw` does not",
}


def check_onebit_optimizer(scheme: Scheme) -> Iterator[Finding]:
    """Requires Adam or AdamW, without any of `UNSUPPORTED_ADAM_ARGUMENTS`."""
    optimizer = scheme.train.optimizer
    if find_signature(optimizer.name) is None:  # Reported by `check_optimizer_call`.
        return
    unsupported_arguments = {
        name: value
        for name, value in optimizer.arguments
        if name in UNSUPPORTED_ADAM_ARGUMENTS and value
    }
    if optimizer.name == "adamw":  # Its decay does not pass through the momentum.
        unsupported_arguments.pop("weight_decay", None)
    for codec, _ in iter_phases(scheme, OneBit):
        if optimizer.name not in ADAM_OPTIMIZERS:
            yield Finding(
                "D080",
                f"`{optimizer.name}` cannot be combined with `onebit` over "
                f"`{codec.axis}`, which compresses Adam's momentum and freezes its "
                "variance",
                ("train", "optimizer"),
                expected=join_words(ADAM_OPTIMIZERS),
                fixes=(
                    fixes.use_optimizer(("train", "optimizer"), "adam"),
                    *_replace_onebit(codec),
                ),
                labels=(codec.label,),
            )
            continue
        for name, value in unsupported_arguments.items():
            yield Finding(
                "D080",
                f"`{name} = {format_term(value)}` of `{optimizer.name}` cannot be "
                f"combined with `onebit` over `{codec.axis}`: "
                f"{UNSUPPORTED_ADAM_ARGUMENTS[name]}",
                ("train", "optimizer", name),
                expected=f"`{optimizer.name}` without `{name}`",
                help=f"remove `{name}`, or use `sign` for compression",
                labels=(codec.label,),
                is_unbuilt=name != "nesterov",
            )


def _replace_onebit(codec: ClausePhase) -> Iterator[Fix]:
    return (fixes.write(codec.path, other) for other in (Sign(), NoCompression()))


def check_phases_before_onebit(scheme: Scheme) -> Iterator[Finding]:
    """Requires `onebit` to be active from step 0, so that it can track the momentum."""
    for codec, _ in iter_phases(scheme, OneBit):
        if codec.start > 0:
            yield Finding(
                "D059",
                f"`onebit` over `{codec.axis}` begins at step {codec.start}, after "
                "another codec, but needs Adam's momentum from step 0",
                codec.path,
                expected="`onebit` as the first phase of its schedule",
                help=f"write `onebit(start = {codec.start})` without a schedule: it "
                "includes an uncompressed warm-up",
            )


def check_frozen_moment(scheme: Scheme) -> Iterator[Finding]:
    """Rejects settings that can leave a zero in the frozen second moment.

    Every later update of such an element would be its momentum divided by `eps`.
    """
    for codec, onebit in iter_phases(scheme, OneBit):
        freeze_step = codec.start + onebit.start
        # An optimizer reset after the freeze zeroes the second moment permanently.
        for phase, local in iter_phases(scheme, Local):
            outlasts_warmup = phase.stop is None or phase.stop > freeze_step
            if local.state == "reset" and outlasts_warmup:
                yield _report_zero_moment(
                    codec,
                    (*phase.path, "state"),
                    reason=f"`state = reset` over `{phase.axis}` resets it to zero",
                    fix=fixes.write((*phase.path, "state"), "keep"),
                )
        # Sparsification before the freeze can leave an element with no gradient at all.
        sparse_codecs = (TopK, TileTopK, RandomK, Dgc, PluginCodec)
        for phase, sparse in iter_phases(scheme, *sparse_codecs):
            drops = "may drop" if isinstance(sparse, PluginCodec) else "drops"
            is_dense = isinstance(sparse, TileTopK) and sparse.density == 1
            if phase.start < freeze_step and not is_dense:
                yield _report_zero_moment(
                    codec,
                    phase.path,
                    reason=f"`{phase.name}` over `{phase.axis}` {drops} values, "
                    "which can leave zeros in it",
                    fix=fixes.write(phase.path, Int8()),
                )


def _report_zero_moment(
    codec: ClausePhase, path: SchemePath, reason: str, fix: Fix
) -> Finding:
    """Returns the error for the setting at `path`, which conflicts with `codec`."""
    return Finding(
        "D098",
        f"`onebit` over `{codec.axis}` freezes Adam's second moment and divides by it, "
        f"but {reason}",
        path,
        fixes=(fix, *_replace_onebit(codec)),
        labels=(codec.label,),
    )
