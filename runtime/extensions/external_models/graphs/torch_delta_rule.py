"""Traces the linear attention of `transformers` with Diamond's operator for it.

The library's gated delta rule has Python loops over chunks and tokens, which a trace
would unroll. Each family's file has its own copy of that function, and of the short
causal convolution before it, but all copies have the same names. Both are replaced
while a model is traced.

The library tells its GPU kernels of packed documents by the argument `seq_idx`, which
numbers each token's document. Its plain functions cannot do that, but the replacements
can. Outside a trace, they call the library's function on each document alone, so that
an import compares its graph with the library's own arithmetic.
"""

import contextlib
import functools
import sys
from collections.abc import Iterator
from typing import Any
from unittest import mock

import torch

_RULE = "torch_chunk_gated_delta_rule"
torch.library.define(
    "diamond::gated_delta_rule",
    "(Tensor query, Tensor key, Tensor value, Tensor log_decay, Tensor rate, "
    "Tensor state, Tensor? documents) -> (Tensor, Tensor)",
)
# PyTorch needs only the results' shapes, which are those of `value` and `state`.
torch.library.register_fake(
    "diamond::gated_delta_rule",
    lambda *args: tuple(x.new_empty(x.shape) for x in (args[2], args[5])),
)


@contextlib.contextmanager
def replace_delta_rule(module: Any) -> Iterator[bool]:
    """Replaces both functions for a module, and yields whether its code has them."""
    names = {cls.__module__ for x in module.modules() for cls in type(x).__mro__}
    files = [vars(sys.modules[x]) for x in names if x.startswith("transformers.")]
    files = [file for file in files if _RULE in file]
    with contextlib.ExitStack() as stack:
        for file in files:
            for name, new in ((_RULE, _apply_rule), ("causal_conv1d_fn", _convolve)):
                if file.get(name):
                    bound = functools.partial(new, file[name])
                    stack.enter_context(mock.patch(f"{file['__name__']}.{name}", bound))
        yield bool(files)


def _apply_rule(
    original: Any, query: Any, key: Any, value: Any, g: Any, beta: Any, **options: Any
) -> tuple[Any, Any]:
    """Stands in for the gated delta rule, and returns its outputs and its state."""
    documents = options.pop("seq_idx", None)
    if not torch.compiler.is_exporting():

        def apply(*parts: Any) -> Any:
            # Each token of padding is a document, which must not cost a whole chunk.
            return original(*parts, chunk_size=min(parts[0].shape[1], 64), **options)[0]

        return _map_documents(apply, documents, 1, query, key, value, g, beta), None
    if documents is None and options.get("cu_seqlens") is not None:
        raise ValueError("linear attention finds documents by `seq_idx`: pass that too")
    batch, _, heads, width = value.shape
    if options.get("use_qk_l2norm_in_kernel"):
        query, key = (x * ((x * x).sum(3, True) + 1e-6).rsqrt() for x in (query, key))
    # Several heads of values may share one head of queries and keys.
    query, key = (x.repeat_interleave(heads // x.shape[2], 2) for x in (query, key))
    if (state := options.get("initial_state")) is None:
        state = g.new_zeros(batch, heads, key.shape[3], width)
    outputs, state = torch.ops.diamond.gated_delta_rule(
        query * key.shape[3] ** -0.5, key, value, g, beta, state, documents
    )
    return outputs, state if options.get("output_final_state") else None


def _convolve(original: Any, x: Any, weight: Any, bias: Any, **options: Any) -> Any:
    """Stands in for the causal convolution of `x`, `[batch, channels, tokens]`."""
    from transformers.activations import ACT2FN

    documents = options.pop("seq_idx", None)
    apply = functools.partial(original, weight=weight, bias=bias, **options)
    if documents is None:
        return apply(x)
    if not torch.compiler.is_exporting():
        return _map_documents(apply, documents, 2, x)
    *taps, last = weight.split(1, 1)
    y = x * last if bias is None else x * last + bias[:, None]
    # Each further tap reads an earlier token, unless that is of another document.
    for distance, tap in enumerate(reversed(taps), 1):
        shift = min(distance * options.get("dilation", 1), x.shape[2])
        delay = functools.partial(torch.constant_pad_nd, pad=(shift, -shift))
        y = y + delay(x) * tap * (delay(documents) == documents)[:, None]
    return ACT2FN[options.get("activation") or "linear"](y)


def _map_documents(function: Any, documents: Any, dim: int, *tensors: Any) -> Any:
    """Calls `function` on each document of tensors that have their tokens in `dim`."""
    rows = []
    for index, row in enumerate(documents):
        lengths = row.unique_consecutive(return_counts=True)[1].tolist()
        parts = (x[index, None].split(lengths, dim) for x in tensors)
        rows.append(torch.cat([*map(function, *parts)], dim))
    return torch.cat(rows)
