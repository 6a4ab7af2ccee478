"""Rules about the settings of transformers."""

from collections.abc import Iterator

from diamond.dsl.legality.finding import Finding, warn_no_effect
from diamond.dsl.legality.timeline import active_strategies
from diamond.dsl.vocabulary.models import Llama3Scaling, Transformer
from diamond.dsl.vocabulary.parallelism import Sequence
from diamond.dsl.vocabulary.scheme import Scheme


def check_window(scheme: Scheme) -> Iterator[Finding]:
    """Checks that attention over a ring has no window."""
    model = scheme.model
    if not isinstance(model, Transformer) or model.window is None:
        return
    for axis, term in active_strategies(scheme, Sequence):
        if term.method == "ring":
            yield Finding(
                "D151",
                f"`sequence(method = ring)` over `{axis.name}` has no `window`",
                ("model", "window"),
                help="use `method = all_to_all`",
                labels=((("parallelism", axis.name), "the ring"),),
            )


def check_rope(scheme: Scheme) -> Iterator[Finding]:
    """Checks the scaling of rotary positions."""
    model = scheme.model
    if not isinstance(model, Transformer) or model.rope_scaling is None:
        return
    path, scaling = ("model", "rope_scaling"), model.rope_scaling
    if model.positions != "rope":
        yield warn_no_effect(
            f"`rope_scaling` has no effect with `positions = {model.positions}`",
            path,
            "`positions = rope`",
        )
    if isinstance(scaling, Llama3Scaling) and scaling.high <= scaling.low:
        yield Finding(
            "D152",
            f"`high = {scaling.high:g}` of `llama3` is not above `low = "
            f"{scaling.low:g}`",
            (*path, "high"),
            expected=f"more than {scaling.low:g}",
        )
