"""Tries an attention kernel on a device, and lets the hosts of a mesh share the result.

A kernel depends on the versions of drivers and libraries, and on limits of the device
that no table here could list. So before a program uses one, it runs once on a local
device, with the program's shapes, and must agree with `blockwise_attention`.
"""

import os
import warnings
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from diamond.compiler.kernels.attention.blockwise import blockwise_attention
from diamond.compiler.kernels.precision import widen_to_fp32

ATTENTION_ENV = "DIAMOND_ATTENTION"
TRIAL_FAILS = "the fused kernel fails its trial"
# Relative to the norm of a result. Rounding to bf16 alone gives about 0.002.
MAX_TRIAL_ERROR = 0.04

# Has the arguments and the result of `blockwise_attention`.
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


class KernelCallError(Exception):
    """Diamond's own call of a kernel is at fault, and neither a driver nor a device."""


def is_fusion_allowed() -> bool:
    """Returns whether `DIAMOND_ATTENTION` leaves the kernels on.

    Raises:
        ValueError: If it has an unknown value.
    """
    choice = os.environ.get(ATTENTION_ENV) or "fused"
    if choice not in ("fused", "blockwise"):
        raise ValueError(
            f"{ATTENTION_ENV} is {choice!r}: set it to `fused` or `blockwise`"
        )
    return choice == "fused"


@cache
def try_kernel(kernel: Attend, case: AttentionCase, device: jax.Device) -> str:
    """Returns "" if a kernel runs and is right. Otherwise it warns, and returns why.

    Raises:
        KernelCallError: If the kernel cannot even be traced and lowered.
    """
    try:
        # JAX keeps the current trace and mesh per thread, so a new one starts afresh.
        with ThreadPoolExecutor(1) as pool:
            error = pool.submit(_measure_error, kernel, case, device).result()
    except KernelCallError:
        raise
    except Exception as refusal:  # XLA, cuDNN and a lack of memory have several types.
        cause = _summarize(refusal)
    else:
        if error <= MAX_TRIAL_ERROR:
            return ""
        cause = f"its results are off by {error:.0%}"
    reason = f"{TRIAL_FAILS} on {device.device_kind}: {cause}"
    warnings.warn(
        f"using slower attention, since {reason}; set {ATTENTION_ENV}=blockwise to "
        "skip the trial",
        RuntimeWarning,
        stacklevel=1,
    )
    return reason


def _summarize(error: Exception) -> str:
    return str(error).strip().partition("\n")[0] or type(error).__name__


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


def _measure_error(kernel: Attend, case: AttentionCase, device: jax.Device) -> float:
    """Returns the largest relative error of the output and the three gradients."""
    group_size = case.num_heads // case.num_kv_heads

    def differentiate(attend: Attend, arrays: list[jax.Array], ids: Any) -> list[Any]:
        *inputs, d_out = arrays
        out, pull = jax.vjp(lambda *x: attend(*x, ids, case.window), *inputs)
        return [*pull(d_out), out]

    def select_last_group(arrays: list[jax.Array]) -> list[jax.Array]:
        counts = (group_size, 1, 1, group_size)
        return [x[-1:, :, -n:] for x, n in zip(arrays, counts, strict=True)]

    def compare(ids: jax.Array | None) -> Any:
        heads = (case.num_heads, case.num_kv_heads, case.num_kv_heads, case.num_heads)
        arrays = [
            jax.random.normal(
                jax.random.key(seed), (*case[:2], count, case.head_dim)
            ).astype(jnp.bfloat16)
            for seed, count in enumerate(heads)
        ]
        # Examples and key heads are independent, so one of each keeps the trial short.
        # The last ones are those that a wrong offset or stride would miss the most.
        actual = select_last_group(differentiate(kernel, arrays, ids))
        last_ids = None if ids is None else ids[-1:]
        expected = differentiate(
            blockwise_attention, select_last_group(arrays), last_ids
        )
        pairs = zip(actual, map(widen_to_fp32, expected), strict=True)
        return jnp.stack(
            [jnp.linalg.norm(a - b) / jnp.linalg.norm(b) for a, b in pairs]
        )

    mesh, whole = Mesh([device], ("device",)), PartitionSpec()
    run = jax.jit(
        jax.shard_map(
            compare, mesh=mesh, in_specs=whole, out_specs=whole, check_vma=False
        )
    )
    batches = _make_trial_documents(case)
    try:
        run.lower(batches[0])  # So far, neither the device nor its libraries are asked.
    except Exception as fault:
        raise KernelCallError(
            "Diamond calls the fused kernel of attention wrongly for jax "
            f"{jax.__version__}; set {ATTENTION_ENV}=blockwise to train without it: "
            f"{_summarize(fault)}"
        ) from fault
    return float(np.max([np.asarray(run(ids)) for ids in batches]))


def find_objectors(mesh: Mesh, objects: Sequence[bool]) -> list[int | None]:
    """Returns for each question a process of the mesh that objects, if any does.

    Every process of the mesh must call this together, with its own answers.
    """
    # This is a collective of the devices, so that it involves exactly the processes of
    # the mesh, also where a user's script has started them.
    own = np.where(objects, jax.process_index(), -1).astype(np.int32)[None]
    by_device = NamedSharding(mesh, PartitionSpec(mesh.axis_names))
    shape = mesh.size, len(objects)
    answers = jax.make_array_from_callback(shape, by_device, lambda _: own)
    replicated = NamedSharding(mesh, PartitionSpec())
    highest = jax.jit(lambda x: x.max(axis=0), out_shardings=replicated)(answers)
    return [None if i < 0 else i for i in highest.addressable_data(0).tolist()]
