"""Tells how a parameter is trained, from its path such as `blocks/0/mlp/up/kernel`.

Each of `train.groups` selects parameters by patterns, and may freeze them or give them
their own optimizer. Under LoRA (`train.adapt`), all but the adapters are frozen by
default.
"""

import re
from collections.abc import Iterable
from fnmatch import fnmatchcase

from diamond.dsl.vocabulary.training import Group, Train

# A layer holds its two LoRA matrices, `a` and `b`, in the attribute of this name, which
# thus appears in their paths.
ADAPTER_KEY = "adapter"
# A matrix that no such layer holds has them beside it, under its name with this ending.
ADAPTER_SUFFIX = "_lora"
_FACTOR = re.compile(
    rf"(.*?)(?:(?:^|/){ADAPTER_KEY}|(?:(?:^|/)(?:kernel|weight))?{ADAPTER_SUFFIX})/[ab]"
)
# This parameter of an embedding or a head has the vectors of the `tokens` of `lora`.
TOKEN_ROWS = "token_rows"
# These are the names that Diamond, `transformers` and timm give to heads. `all-linear`
# leaves out only the first row, as in `peft`.
_LAST_LAYERS = ("head", "lm_head", "embed_out", "classifier", "score")
_HEADS = frozenset({*_LAST_LAYERS, "qa_outputs", "router", "wg"})
# The library `peft` selects layers by their last name in `transformers`. These are the
# layers of the built-in `transformer` that hold them, some together with others.
_LAYERS_OF_PEFT = {
    "q_proj": ("attention/q", "attention/qkv"),
    "k_proj": ("attention/kv", "attention/qkv"),
    "v_proj": ("attention/kv", "attention/qkv"),
    "o_proj": ("attention/out",),
    "gate_proj": ("mlp/up",),
    "up_proj": ("mlp/up",),
    "down_proj": ("mlp/down",),
    "c_attn": ("attention/qkv",),
    "c_fc": ("mlp/up",),
    "c_proj": ("attention/out", "mlp/down"),
}
# These names of mixtures count only if they are written out, since a pattern such as
# `*3*` means a block, and not `w3`.
_LAYERS_OF_MIXTURES = {
    "gate": "mlp/router",
    "w1": "mlp/up",
    "w2": "mlp/down",
    "w3": "mlp/up",
}
# A group checks its settings as it is made, and a deep model asks for thousands.
_DEFAULT_GROUPS = {x: Group((), frozen=x) for x in (False, True)}


def is_head(path: str) -> bool:
    """Whether a path lies in a head or a router, whose outputs are compared."""
    return not _HEADS.isdisjoint(path.split("/"))


def is_last_layer(path: str) -> bool:
    """Like `is_head`, for a matrix whose author may use those names for other things.

    A `score` or a `classifier` may be a whole network, and `wg` the gate of an MLP.
    """
    parts = path.split("/")
    is_named = not {*parts[-2:]}.isdisjoint(_HEADS - {"wg"})
    return is_named or "head" in parts or "router" in parts


def name_layer(path: str) -> str:
    """Returns what `targets` calls a matrix, as `up/` for `up/kernel` or for `up`."""
    layer, _, name = path.rpartition("/")
    layer = layer if name in ("kernel", "weight") else path
    return layer and f"{layer}/"


def find_adapted_layer(path: str) -> str | None:
    """Returns the layer of a LoRA matrix, or None for any other parameter.

    Example:
        >>> paths = "up/adapter/a", "up/kernel_lora/b", "up_lora/a", "up_adapter/b"
        >>> [*map(find_adapted_layer, paths)]
        ['up/', 'up/', 'up/', None]
    """
    found = _FACTOR.fullmatch(path) if path.endswith(("/a", "/b")) else None
    return (found[1] and f"{found[1]}/") if found else None


def is_token_rows(path: str) -> bool:
    """Whether a parameter holds the vectors of the `tokens` of `lora`."""
    return path.rpartition("/")[2] == TOKEN_ROWS


def is_target(layer: str, patterns: Iterable[str]) -> bool:
    """Whether a pattern matches a layer's path, or the path of its weight matrix.

    The layer `up/` is thus selected by `up`, `up/kernel` or `up/weight`. A name of
    `transformers`, such as `q_proj`, selects its layer in every block, as in `peft`.

    Example:
        >>> is_target("blocks/0/attention/kv/", ["v_proj"])
        True
    """
    names = [layer[:-1], f"{layer}kernel", f"{layer}weight"]
    names += [name for name, own in _LAYERS_OF_PEFT.items() if names[0].endswith(own)]
    last = names[0].rpartition("/")[2]
    names += [last] if last.endswith("_proj") or last in _LAYERS_OF_PEFT else []
    exact = [
        name
        for name, own in _LAYERS_OF_MIXTURES.items()
        if name == last or names[0].endswith(own)
    ]
    if last not in _LAST_LAYERS:
        exact.append("all-linear")
    return any(
        pattern in exact or any(fnmatchcase(name, pattern) for name in names)
        for pattern in patterns
    )


def is_adapted(layer: str, patterns: Iterable[str]) -> bool:
    """Like `is_target`, but no pattern at all selects each layer other than `head`."""
    return is_target(layer, patterns) or not (patterns or layer == "head/")


def selects(group: Group, path: str, role: str | None = None) -> bool:
    """Whether a group matches a parameter. Without its `role`, none by role does."""
    is_named = any(fnmatchcase(path, pattern) for pattern in group.paths or ["*"])
    return is_named and group.role in (None, role)


def find_group(train: Train, path: str, role: str | None = None) -> Group:
    """Returns the first group that matches a parameter, and says how to train it.

    If none matches, the result is a default group, which has no `paths`. The groups
    that select by role cannot change what is adapted or loaded, so code that asks for
    that needs no `role`.
    """
    is_frozen = False
    if train.adapt is not None:
        layer = find_adapted_layer(path)
        is_frozen = layer is None and not (train.adapt.tokens and is_token_rows(path))
        if layer is not None and not is_target(layer, train.adapt.targets or ["*"]):
            # LoRA does not target this layer. Its adapter exists only to give all
            # blocks the same structure, so it is never trained.
            return _DEFAULT_GROUPS[True]
    for group in train.groups:
        if not group.only_describes and selects(group, path, role):
            return group
    return _DEFAULT_GROUPS[is_frozen]
