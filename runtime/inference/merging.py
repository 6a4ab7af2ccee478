"""Lazily dequantizes a run's weights, and merges its LoRA adapters into them.

A run may hold its frozen parameters in few bits. Adding the adapters to the decoded
kernels gives the model whose loss the run reported. An export may first replace those
kernels with the pretrained ones, for the reason that `original_base.py` gives.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np

from diamond.compiler.kernels.quantized_matmul.packing import Packing
from diamond.dsl.vocabulary.queries.groups import ADAPTER_KEY, ADAPTER_SUFFIX
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.base.weights.lazy import Deferred, Index, Weights
from diamond.runtime.core.models.adapters import is_adapter_param
from diamond.runtime.core.models.token_rows import find_tables


def convert_weights(
    tensors: Weights,
    train: Train,
    narrow: Mapping[str, Packing | None] = {},
    dtype: Any = None,
    *,
    merges: bool = True,
) -> Weights:
    """Decodes a run's tensors, merges any adapters, and casts the result.

    Args:
        tensors: The parameters and batch statistics, by dotted path.
        train: The settings that they were trained with.
        narrow: The parameters that the run has held in few bits, with any packing.
        dtype: The type of the result. By default, those parameters get the type of the
            trained ones, and all else keeps its type.
        merges: Whether to add the adapters to their kernels, or to keep them apart.
    """
    lora = train.adapt if merges else None
    wide = np.float64 if train.precision == "fp64" else np.float32
    converted = {}
    rows = {table: (name, dim) for name, (table, dim) in find_tables(tensors).items()}
    for name, tensor in tensors.items():
        if lora and is_adapter_param(name):
            continue
        if packing := narrow.get(name):
            tensor = _unpack(tensor, packing)
        own = wide if name in narrow else tensor.dtype
        leaf = name.rpartition(".")[2]
        a, b = (
            tensors.get(f"{name.removesuffix(leaf)}{ADAPTER_KEY}.{x}") for x in "ab"
        )
        if lora and a is not None and leaf in ("kernel", "weight"):
            # PyTorch's `weight` has its outputs first.
            factors = (a, b) if leaf == "kernel" else (b, a)
            tensor = _merge(tensor.astype(own), lora.alpha / lora.rank, *factors)
        if lora and (beside := f"{name}{ADAPTER_SUFFIX}.") + "a" in tensors:
            factors = tensors[f"{beside}a"], tensors[f"{beside}b"]
            tensor = _merge_beside(tensor.astype(own), lora.alpha / lora.rank, *factors)
        if lora and name in rows:
            source, dim = rows[name]
            tensor = _replace_rows(
                tensor.astype(own), dim, lora.tokens, tensors[source]
            )
        # The cast comes last, so that a merged value is rounded only once.
        converted[name] = tensor.astype(dtype or own)
    return converted


def _unpack(data: Any, packing: Packing) -> Deferred:
    def read(index: Index) -> Any:
        # Blocks run along the inputs, so these are decoded whole and cut afterwards.
        before, after = index[: packing.dim], index[packing.dim :][1:]
        values = packing.unpack(data[*before, :, *after])
        return values[(slice(None),) * len(before) + (index[packing.dim],)]

    return Deferred(packing.unpack_shape(data.shape), np.dtype(np.float32), read)


def _merge(kernel: Any, scale: float, left: Any, right: Any) -> Deferred:
    """Adds the product of `[*stack, *rows, rank]` and `[*stack, rank, *columns]`."""
    num_stack_dims = left.ndim + right.ndim - 2 - len(kernel.shape)

    def read(index: Index) -> Any:
        rows = index[: left.ndim - 1]
        columns = (*index[:num_stack_dims], slice(None), *index[len(rows) :])
        a, b, values = left[rows], right[columns], kernel[index]
        stack, rank = a.shape[:num_stack_dims], a.shape[-1]
        merged = a.reshape(*stack, -1, rank) @ b.reshape(*stack, rank, -1)
        # Computing in place spares two more arrays of the kernel's size.
        merged *= scale
        merged += values.reshape(merged.shape)
        return merged.reshape(values.shape)

    return Deferred(kernel.shape, kernel.dtype, read)


def _merge_beside(matrix: Any, scale: float, a: Any, b: Any) -> Deferred:
    """Adds the update of factors in the layout of `traced_adapters.py`."""

    def read(index: Index) -> Any:
        def select(x: Any) -> Any:
            pairs = zip(index, x.shape, strict=False)
            return x[*(slice(None) if size == 1 else at for at, size in pairs), :]

        update = np.einsum("...r,...r->...", select(a), select(b), optimize=True)
        return (matrix[index] + scale * update).astype(matrix.dtype)

    return Deferred(matrix.shape, matrix.dtype, read)


def _replace_rows(table: Any, dim: int, tokens: tuple[int, ...], rows: Any) -> Deferred:
    """Gives `tokens` their trained `rows`, in a table with tokens along `dim`."""

    def read(index: Index) -> Any:
        values = np.array(table[index])
        wanted = range(table.shape[dim])[index[dim]]
        for token, row in zip(tokens, rows, strict=True):
            if token in wanted:
                values.swapaxes(0, dim)[wanted.index(token)] = row[index[1 - dim]]
        return values

    return Deferred(table.shape, table.dtype, read)
