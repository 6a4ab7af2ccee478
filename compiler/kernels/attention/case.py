"""Describes a call of attention, and makes up a trial of the same shapes."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.compiler.kernels.attention.blockwise import blockwise_attention
from diamond.compiler.kernels.derivatives import needs_second_derivative
from diamond.compiler.kernels.operation import Trial
from diamond.compiler.kernels.trial import draw_arrays

# Has the arguments and the result of `whole_attention`.
Attend = Callable[..., jax.Array]


class AttentionCase(NamedTuple):
    """All that a kernel is compiled for, as one device sees it."""

    num_examples: int
    num_tokens: int
    num_heads: int
    num_kv_heads: int
    head_dim: int
    has_documents: bool
    window: int | None
    is_bf16: bool = True
    has_second_derivative: bool = False

    def describe(self) -> str:
        """Names the call by its shape."""
        traits = [f"{self.num_tokens:,} tokens"]
        traits += ["packed documents"] * self.has_documents
        traits += [f"a window of {self.window:,}"] if self.window else []
        return ", ".join(traits)

    def count_product_flops(self) -> int:
        """Returns the FLOPs of one product over all pairs of a query and its keys."""
        reach = self.window or self.num_tokens
        num_pairs = reach * self.num_tokens - reach * (reach - 1) // 2
        return 2 * self.num_examples * self.num_heads * num_pairs * self.head_dim


def make_case(
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    document_ids: jax.Array | None,
    window: int | None,
) -> AttentionCase:
    """Describes the arguments of a call of attention."""
    num_examples, num_tokens, num_heads, head_dim = q.shape
    return AttentionCase(
        num_examples=num_examples,
        num_tokens=num_tokens,
        num_heads=num_heads,
        num_kv_heads=k.shape[2],
        head_dim=head_dim,
        has_documents=document_ids is not None,
        window=window,
        is_bf16=all(x.dtype.name == "bfloat16" for x in (q, k, v)),
        has_second_derivative=needs_second_derivative(),
    )


def make_trial(kernel: Attend, case: AttentionCase) -> Trial:
    """Compares the output and the three gradients with those of attention in blocks."""
    group_size = case.num_heads // case.num_kv_heads

    def differentiate(attend: Attend, arrays: list[jax.Array], ids: Any) -> list[Any]:
        *inputs, d_out = arrays
        out, pull = jax.vjp(lambda *x: attend(*x, ids, case.window), *inputs)
        return [*pull(d_out), out]

    def select_last_group(arrays: list[jax.Array]) -> list[jax.Array]:
        counts = (group_size, 1, 1, group_size)
        return [x[-1:, :, -n:] for x, n in zip(arrays, counts, strict=True)]

    def compute(ids: jax.Array | None) -> list[tuple[jax.Array, jax.Array]]:
        heads = (case.num_heads, case.num_kv_heads, case.num_kv_heads, case.num_heads)
        arrays = draw_arrays(*((*case[:2], count, case.head_dim) for count in heads))
        # Examples and key heads are independent, so one of each keeps the trial short.
        # The last ones are those that a wrong offset or stride would miss the most.
        actual = select_last_group(differentiate(kernel, arrays, ids))
        last_ids = None if ids is None else ids[-1:]
        expected = differentiate(
            blockwise_attention, select_last_group(arrays), last_ids
        )
        return list(zip(actual, expected, strict=True))

    return Trial(compute, _make_trial_documents(case))


def _make_trial_documents(case: AttentionCase) -> list[np.ndarray | None]:
    """Returns the ids of two documents per row, and of more than one pass can take."""
    if not case.has_documents:
        return [None]
    positions = np.arange(case.num_tokens, dtype=np.int32)
    shifts = np.arange(case.num_examples, dtype=np.int32)[:, None] % 5
    # The second document has most of the row, so that a wide window matters too.
    few = np.minimum((positions + shifts) // (case.num_tokens // 16 + 3), 1)
    many = (positions + shifts) // max(2, case.num_tokens // 40)
    # The rows of the second batch end with padding, which is documents of one token.
    is_padding = positions >= case.num_tokens * 7 // 8
    return [few, np.where(is_padding, case.num_tokens + positions, many)]
