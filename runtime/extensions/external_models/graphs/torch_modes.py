"""Puts a PyTorch module back into the modes in which a run has trained it.

Some layers change their weights with their mode. A LoRA layer of `loralib` *folds* its
adapter into its matrix in `eval()`, notes that in a flag, and from then on skips the
adapter. The weights of a checkpoint therefore fit only the flags that the module had in
training. With trained weights that are not folded, and a flag that says they are, a
prediction would silently lose all that the adapter has learned.

So a run stores the layers' modes, and inference switches the user's module to them
while it is traced. That switch changes only what is kept in Python, since the
checkpoint replaces all weights anyway.
"""

import contextlib
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch

from diamond.dsl.legality.finding import format_names
from diamond.runtime.extensions.external_models.graphs.torch_guards import list_tensors
from diamond.runtime.extensions.external_models.graphs.torch_state import undo_changes
from diamond.runtime.failures import InvalidSchemeError

_CHANGES = re.compile(r"[a-z]\w*_|__set(item)?__|__i(add|sub|mul|truediv)__")


def describe_modes(module: Any) -> dict[str, list[str]]:
    """Returns the names of the layers in evaluation mode, and of the merged ones.

    The library `peft` calls a folded layer `merged`, and folds it only on request.
    """
    layers = dict(module.named_modules())
    return {
        "eval": [name for name, x in layers.items() if not x.training],
        "merged": [k for k, x in layers.items() if getattr(x, "merged", None) is True],
    }


@contextlib.contextmanager
def switch_modes(module: Any, modes: Mapping[str, list[str]]) -> Iterator[None]:
    """Gives a module the `modes` of `describe_modes`, until the block ends.

    Its tensors are never changed. Empty `modes` mean that all layers were training.

    Raises:
        InvalidSchemeError: If the switch leaves other layers merged than in `modes`.
    """
    fixed, merged = set(modes.get("eval", ())), set(modes.get("merged", ()))
    with undo_changes(module):
        with _ReadOnly(list_tensors(module).values()):
            # A layer comes before those inside it, which its `train` switches too.
            for name, layer in module.named_modules():
                if layer.training == (name in fixed):
                    layer.train(name not in fixed)
        if others := sorted(merged ^ set(describe_modes(module)["merged"])):
            state, method = "merged", "unmerge_adapter"
            if others[0] in merged:
                state, method = "not merged", "merge_adapter"
            raise InvalidSchemeError(
                f"the adapter is {state} in {format_names(others)}, unlike in "
                "training, so the trained weights would give wrong outputs: build the "
                f"module as for training, or call its `{method}()`"
            )
        yield


class _ReadOnly(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Skips each call that would change one of `tensors`, or a view of one."""

    def __init__(self, tensors: Iterable[Any]) -> None:
        self._storages = {x.untyped_storage() for x in tensors if not x.is_sparse}

    def __torch_function__(
        self, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        is_change = _CHANGES.fullmatch(getattr(function, "__name__", ""))
        target: Any = args[0] if is_change and args else (kwargs or {}).get("out")
        if torch.is_tensor(target) and target.untyped_storage() in self._storages:
            return target
        return function(*args, **kwargs or {})
