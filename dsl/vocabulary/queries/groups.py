"""Tells how a parameter is trained, from its path such as `blocks/0/mlp/up/kernel`.

Each of `train.groups` selects parameters by patterns, and may freeze them or give them
their own optimizer. Under LoRA (`train.adapt`), all but the adapters are frozen by
default.
"""

from collections.abc import Iterable
from fnmatch import fnmatchcase

from diamond.dsl.vocabulary.training import Group, Train

# A layer holds its two LoRA matrices, `a` and `b`, in the attribute of this name, which
# thus appears in their paths.
ADAPTER_KEY = "adapter"


def find_adapted_layer(path: str) -> str | None:
    """Returns the layer of a LoRA matrix, as `up/` for `up/adapter/a`, or else None."""
    layer, _, factor = f"/{path}".rpartition(f"/{ADAPTER_KEY}/")
    return f"{layer}/"[1:] if factor in ("a", "b") else None


def is_target(layer: str, patterns: Iterable[str]) -> bool:
    """Whether a pattern matches a layer's path, or the path of its weight matrix.

    The layer `up/` is thus selected by `up`, `up/kernel` or `up/weight`.
    """
    names = layer[:-1], f"{layer}kernel", f"{layer}weight"
    return any(fnmatchcase(name, pattern) for name in names for pattern in patterns)


def find_group(train: Train, path: str) -> Group:
    """Returns the first group that matches a parameter's path.

    If none matches, the result is a default group, which has no `paths`.
    """
    is_frozen = False
    if train.adapt is not None:
        layer = find_adapted_layer(path)
        is_frozen = layer is None
        if layer is not None and not is_target(layer, train.adapt.targets or ["*"]):
            # LoRA does not target this layer. Its adapter exists only to give all
            # blocks the same structure, so it is never trained.
            return Group((), frozen=True)
    for group in train.groups:
        if any(fnmatchcase(path, pattern) for pattern in group.paths):
            return group
    return Group((), frozen=is_frozen)
