"""Traces the rotary positions of `transformers` whose frequencies depend on the batch.

LongRoPE and dynamic RoPE change their frequencies once the largest position of a batch
passes a limit. A document's logits would then depend on the documents beside it, and on
how the batch is split over devices. Up to that limit the frequencies are fixed, so a
graph is traced with those, and longer rows are refused.
"""

import contextlib
import functools
import inspect
import math
from collections.abc import Iterator
from typing import Any
from unittest import mock

from diamond.dsl.diagnostics.diagnostic import NOT_BUILT


def check_positions(
    config: Any, length: int | None, advice: str = "lower `--length`"
) -> float:
    """Returns the most tokens for which a model's frequencies are fixed, or infinity.

    Raises:
        ValueError: If `length` is more than that. The message ends with `advice`.
    """
    settings = getattr(config, "rope_parameters", None) or {}
    limits = [(math.inf, "")]
    # The settings may be nested, with one entry for each type of layer.
    for rope in (x for x in (settings, *settings.values()) if isinstance(x, dict)):
        if rope.get("rope_type") == "longrope":
            limits.append((rope["original_max_position_embeddings"], "LongRoPE"))
        elif rope.get("rope_type") == "dynamic":
            limits.append((config.max_position_embeddings, "dynamic RoPE"))
    limit, name = min(limits)
    if length and length > limit:
        raise ValueError(
            f"it uses {name}, whose frequencies beyond {limit:,} tokens depend on the "
            f"longest text in a batch{NOT_BUILT}: {advice} to at most {limit}"
        )
    return limit


@contextlib.contextmanager
def fix_frequencies(module: Any) -> Iterator[None]:
    """Makes a module's rotary layers keep the frequencies of short texts."""
    with contextlib.ExitStack() as stack:
        for layer in module.modules():
            kinds = str(vars(layer).get("rope_type"))
            is_known = type(layer).__module__.startswith("transformers.")
            if is_known and ("longrope" in kinds or "dynamic" in kinds):
                forward = functools.partial(_encode, layer)
                stack.enter_context(mock.patch.object(layer, "forward", forward))
        yield


def _encode(layer: Any, x: Any, position_ids: Any, *args: Any, **kwargs: Any) -> Any:
    """Calls a rotary layer without the decorator that updates its frequencies."""
    limit = check_positions(layer.config, position_ids.shape[-1], "shorten the rows")
    # A caller's own positions may pass the limit even in a short row. A graph cannot
    # raise an error, so they give NaN, like an index that is out of range.
    positions = position_ids.float().where(position_ids < limit, math.nan)
    # An earlier call on a long text may have left its frequencies in the layer.
    saved = layer._buffers
    short = {k.replace("original_", ""): saved[k] for k in saved if "original_" in k}
    with mock.patch.dict(saved, short):
        return inspect.unwrap(type(layer).forward)(layer, x, positions, *args, **kwargs)
