"""Legality rules for `boundary = bottleneck(...)` of the built-in transformer."""

from collections.abc import Iterator

from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.legality import fixes
from diamond.dsl.legality.finding import Finding
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.scheme import Scheme

_PATH = ("model", "boundary")


def check_sizes(scheme: Scheme) -> Iterator[Finding]:
    """Requires a bottleneck to lie between two blocks, and not to widen the model."""
    model = scheme.model
    if not isinstance(model, Transformer) or model.boundary is None:
        return
    if model.boundary.width > model.width:
        yield Finding(
            "D158",
            f"a `bottleneck` of `width = {model.boundary.width}` is wider than the "
            "model",
            (*_PATH, "width"),
            expected=f"at most {model.width}",
            labels=((("model", "width"), f"{model.width} channels"),),
        )
    if model.boundary.every >= model.layers:
        smaller = fixes.list_divisors(model.layers)[:-1]
        yield Finding(
            "D158",
            f"`every = {model.boundary.every}` puts no `bottleneck` between the blocks "
            f"of a model with `layers = {model.layers}`",
            (*_PATH, "every"),
            fixes=(
                *fixes.write_nearest((*_PATH, "every"), model.layers // 2, smaller),
                fixes.remove(_PATH),
            ),
            labels=((("model", "layers"), format_count(model.layers, "block")),),
        )
