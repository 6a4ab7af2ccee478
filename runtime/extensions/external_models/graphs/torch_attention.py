"""Traces each call of attention in a `transformers` model as one node.

All recent families ask one interface for the function that computes their attention.
While an import traces a model, the interface answers with `_attend`. That records the
operator `masked_attention`, whose mask `imported/attention_masks.py` then replaces. A
call that the operator cannot express, such as one with dropout, is traced as it is.
"""

import contextlib
import functools
import math
from typing import Any
from unittest import mock

import torch

torch.library.define(
    "diamond::masked_attention",
    "(Tensor query, Tensor key, Tensor value, Tensor mask, Tensor? sinks, float? cap)"
    " -> Tensor",
)
torch.library.register_fake(
    "diamond::masked_attention", lambda query, *_: query.new_empty(query.shape)
)


def replace_attention() -> contextlib.AbstractContextManager[Any]:
    """Returns a context in which the models of `transformers` use the operator."""
    from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

    get_original = ALL_ATTENTION_FUNCTIONS.get_interface

    def get_interface(name: str, default: Any) -> Any:
        return functools.partial(_attend, get_original(name, default), name == "sdpa")

    return mock.patch.object(ALL_ATTENTION_FUNCTIONS, "get_interface", get_interface)


def _attend(
    original: Any,
    is_standard: bool,
    module: Any,
    query: Any,
    key: Any,
    value: Any,
    attention_mask: Any,
    *others: Any,
    **options: Any,
) -> Any:
    """Stands in for `original`, whose arrays are `[batch, heads, tokens, width]`.

    `is_standard` says that `original` calls PyTorch's operator. A family's own function
    may compute anything, and is replaced only if sinks or a cap are the reason for it.
    """
    sinks = None if is_standard else options.get("s_aux")
    cap = None if is_standard else options.get("softcap")
    is_known = is_standard or sinks is not None or cap is not None
    has_bias = options.get("position_bias") is not None
    has_more = others or has_bias or options.get("dropout")
    if not is_known or has_more or attention_mask is None:
        return original(module, query, key, value, attention_mask, *others, **options)
    # The kernels need one width for all three, which latent attention does not have.
    width = max(query.shape[3], value.shape[3])
    # They also divide the scores by the root of that width.
    factor = (options.get("scaling") or query.shape[3] ** -0.5) * width**0.5
    if not math.isclose(factor, 1):
        query = query * factor

    def arrange(x: Any) -> Any:
        if x.shape[3] < width:
            x = torch.constant_pad_nd(x, (0, width - x.shape[3]))
        return x.transpose(1, 2)

    output = torch.ops.diamond.masked_attention(
        arrange(query), arrange(key), arrange(value), attention_mask, sinks, cap
    )
    return output[..., : value.shape[3]].contiguous(), None
