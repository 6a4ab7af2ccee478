"""Which variables of a caller's own module the stages of a pipeline can have."""

from typing import Any

from flax import nnx

from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS
from diamond.runtime.models import ModuleFactory
from diamond.runtime.tasks.user_pipeline import inspect_module


def find_unsupported_variable(model: nnx.Module | ModuleFactory) -> str | None:
    """Says which variable of a module its stages cannot have, or returns None.

    Stages have the random streams and the batch statistics of their own parts. These
    are computed twice, forwards and again backwards, with the same result: what layers
    make of other variables of their own may depend on the order.

    Example:
        >>> find_unsupported_variable(nnx.Dict(count=nnx.Variable(0)))
        '`count` is a `Variable`'
    """

    def read(module: Any) -> str | None:
        parts = {name: getattr(module, name, None) for name in ("embed", "head")}
        parts |= {f"{BLOCKS}/{i}": b for i, b in enumerate(getattr(module, BLOCKS, ()))}
        settings = {
            name: _list_training_settings(part)
            for name, part in parts.items()
            if name.startswith(BLOCKS)
        }
        for name, own in settings.items():
            first = next(iter(settings))
            if own != settings[first]:
                return f"`{name}` drops or normalizes otherwise than `{first}`"
        owners: dict[int, str] = {}
        for name, part in parts.items():
            for path, variable in nnx.iter_graph(part):
                if isinstance(variable, nnx.RngState | nnx.BatchStat):
                    owner = owners.setdefault(id(variable), name)
                    if owner != name:
                        return f"`{_join(path)}` of `{name}` belongs to `{owner}`, too"
        for path, variable in nnx.iter_graph(module):
            is_param = isinstance(variable, nnx.Param)
            if is_param or not isinstance(variable, nnx.Variable):
                continue
            if not isinstance(variable, nnx.RngState | nnx.BatchStat):
                return f"`{_join(path)}` is a `{type(variable).__name__}`"
            if id(variable) not in owners:
                return f"`{_join(path)}` is outside of `embed`, `blocks` and `head`"
        return None

    reason: str | None = inspect_module(model, read)
    return reason


def _list_training_settings(block: Any) -> list[tuple[Any, ...]]:
    """Lists what a block does in training alone, which its outputs do not tell."""
    settings: list[tuple[Any, ...]] = []
    for path, layer in nnx.iter_graph(block):
        if isinstance(layer, nnx.Dropout):
            settings.append(
                (path, layer.rate, layer.broadcast_dims, layer.deterministic)
            )
        elif isinstance(layer, nnx.BatchNorm):
            settings.append((path, layer.momentum, layer.use_running_average))
    return settings


def _join(path: tuple[Any, ...]) -> str:
    return "/".join(map(str, path))
