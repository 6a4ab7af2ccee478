"""Tells how a parameter is trained, from its path such as `blocks/0/mlp/up/kernel`."""

from collections.abc import Iterable
from fnmatch import fnmatchcase

from diamond.dsl.vocabulary.training import Group, Train

ADAPTER_KEY = "adapter"  # Attribute of a layer, and thus a part of parameter paths.


def find_adapted_layer(path: str) -> str | None:
    """Returns `up/` for the LoRA factor `up/adapter/a`, and None for other paths."""
    layer, _, factor = f"/{path}".rpartition(f"/{ADAPTER_KEY}/")
    return f"{layer}/"[1:] if factor in ("a", "b") else None


def is_target(layer: str, patterns: Iterable[str]) -> bool:
    """Whether a pattern matches a layer such as `up/`, as `up` or as `up/kernel`."""
    names = layer[:-1], f"{layer}kernel", f"{layer}weight"
    return any(fnmatchcase(name, pattern) for name in names for pattern in patterns)


def find_group(train: Train, path: str) -> Group:
    """Returns the first group that matches, or else the default, without `paths`."""
    is_frozen = False
    if train.adapt is not None:
        layer = find_adapted_layer(path)
        is_frozen = layer is None
        if layer is not None and not is_target(layer, train.adapt.targets or ["*"]):
            return Group((), frozen=True)  # It only keeps the blocks alike.
    for group in train.groups:
        if any(fnmatchcase(path, pattern) for pattern in group.paths):
            return group
    return Group((), frozen=is_frozen)
