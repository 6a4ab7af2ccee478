"""Chooses how a device computes attention, and records the choice in the trace.

    cudnn       cuDNN's flash attention, on NVIDIA GPUs from Ampere on
    splash      Pallas's splash attention, on TPUs
    blockwise   a loop over blocks of tokens, for long sequences without a kernel
    whole       one matrix of scores, for short sequences without a kernel
    ring        blocks of tokens that travel around the devices of `sequence`

The choice follows from the kind of device that a program is traced for, whether or not
this machine has one. A program that is only compiled is therefore the one that would
run, unless the real device's cuDNN is too old, or the kernel fails its trial there
(`kernel_trial.py`).

JAX reuses traces, so this module's functions may not run when a step is traced. Each
choice therefore leaves a named scope in the trace, from which `list_choices` reads it.
"""

import os
import re
import zlib
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend import core
from jax.sharding import Mesh

from diamond.compiler.backend.compat import (
    get_manual_device_kind,
    is_traced_for_cpu,
    iter_equations,
    make_splash_kernel,
    read_cudnn_version,
)
from diamond.compiler.kernels.attention.blockwise import blockwise_attention
from diamond.compiler.kernels.attention.cudnn import (
    MAX_PACKED_VALUES,
    cudnn_attention,
)
from diamond.compiler.kernels.attention.online_softmax import scale_by_head_dim
from diamond.compiler.kernels.attention.whole import whole_attention
from diamond.compiler.kernels.remat_names import ATTENTION_OUTPUT
from diamond.compiler.kernels.token_blocks import (
    TILE_TOKENS,
    choose_block_size,
    is_long,
    pad_to_blocks,
)
from diamond.compiler.kernels.trial import (
    ATTENTION_ENV,
    Attend,
    AttentionCase,
    find_objectors,
    is_fusion_allowed,
    try_kernel,
)
from diamond.dsl.vocabulary.hardware import ACCELERATORS

# Splash attention keeps a table of all pairs of blocks in the TPU's scalar memory.
MAX_SPLASH_TOKENS = 2**16
# The major compute capabilities of two generations of NVIDIA's GPUs.
_AMPERE, _HOPPER = 8, 9
# Ampere, Ada and the Blackwell of gaming cards share kernels with narrower limits: the
# backward pass takes heads of up to 128, and packed rows only from cuDNN 9.18.1 on.
_NARROW_CAPABILITIES = (_AMPERE, 12)
_MIN_PACKING_CUDNN = 9_18_01
# Either of these makes XLA ask cuDNN for a kernel whose sums have a fixed order.
_DETERMINISM_FLAG = re.compile(
    r"--xla_gpu_(exclude_non)?deterministic_ops(=true|=1)?(\s|$)", re.IGNORECASE
)
_SCOPE = re.compile(r"attention_[0-9a-f]{8}")


class AttentionChoice(NamedTuple):
    """How one call of attention is computed.

    Attributes:
        method: One of the five words that the module's docstring lists.
        reason: Why it is no fused kernel, or "" if it is one.
        case: Its shapes on one device.
        kernel: The kernel that suits the case and the kind of device, or "". A host's
            settings or its trial may still rule it out.
    """

    method: str
    reason: str
    case: AttentionCase
    kernel: str = ""


_choices_by_scope: dict[str, AttentionChoice] = {}
# Why the hosts of a mesh have ruled out a kernel, by `_make_veto_key`.
_vetoes: dict[AttentionCase, str] = {}
# JAX keys its cached traces by this context, which it would not do for a `ContextVar`.
_has_own_derivatives = jax.make_user_context(False)


@contextmanager
def declare_derivatives(has_own_derivatives: bool) -> Iterator[None]:
    """Says whether the loss that is traced here takes a derivative itself.

    Such a loss, as one with a gradient penalty, needs the second derivative of
    attention. The kernels have none, so it gets no kernel.
    """
    with _has_own_derivatives(has_own_derivatives):
        yield


def attend_on_device(
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    document_ids: jax.Array | None,
    window: int | None,
) -> jax.Array:
    """Like `blockwise_attention`, by the fastest method that the mesh's devices have.

    Raises:
        ValueError: If `DIAMOND_ATTENTION` has an unknown value.
    """
    if window is not None and window >= q.shape[1]:
        window = None
    case, kind = make_case(q, k, document_ids, window), get_manual_device_kind()
    reason = _find_obstacle(kind, case, {x.dtype.name for x in (q, k, v)})
    kernel = ""
    if kind and not reason:
        kernel = "splash" if kind.startswith("TPU") else "cudnn"
        # A process with peers leaves the trial to `agree_on_kernels`.
        device = _find_local_device(kind) if jax.process_count() == 1 else None
        reason = _find_objection(kernel, case, device)
        reason = reason or _vetoes.get(_make_veto_key(case), "")
    fallback = "blockwise" if is_long(case.num_tokens) else "whole"
    method = fallback if reason else kernel
    function = whole_attention if method == "whole" else _get_function(method)
    with record_choice(AttentionChoice(method, reason, case, kernel)):
        return function(q, k, v, document_ids, window)


def attend_with_extras(
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    document_ids: jax.Array | None,
    window: int | None,
    *,
    sinks: jax.Array | None,
    cap: float | None,
) -> jax.Array:
    """Records and calls `blockwise_attention`, the only method for sinks or a cap."""
    reason = "Diamond has no fused kernel for sinks or capped scores"
    case = make_case(q, k, document_ids, window)
    with record_choice(AttentionChoice("blockwise", reason, case)):
        return blockwise_attention(q, k, v, document_ids, window, sinks, cap)


def make_case(
    q: jax.Array, k: jax.Array, document_ids: jax.Array | None, window: int | None
) -> AttentionCase:
    """Describes the arguments of a call of attention."""
    num_examples, num_tokens, num_heads, head_dim = q.shape
    has_documents = document_ids is not None
    return AttentionCase(
        num_examples, num_tokens, num_heads, k.shape[2], head_dim, has_documents, window
    )


def record_choice(choice: AttentionChoice) -> AbstractContextManager[Any]:
    """Returns the named scope that marks the operations of a choice."""
    scope = f"attention_{zlib.crc32(repr(choice).encode()):08x}"
    _choices_by_scope[scope] = choice
    return jax.named_scope(scope)


def find_choice(scopes: str) -> AttentionChoice | None:
    """Returns the choice to which an operation with these named scopes belongs."""
    match = _SCOPE.search(scopes)
    return _choices_by_scope.get(match[0]) if match else None


def list_choices(jaxpr: core.Jaxpr) -> list[AttentionChoice]:
    """Returns the distinct choices in a trace, in the order in which they occur."""
    scopes = (str(each.source_info.name_stack) for each in iter_equations(jaxpr))
    return list(dict.fromkeys(filter(None, map(find_choice, scopes))))


def needs_agreement(mesh: Mesh) -> bool:
    """Returns whether a mesh has real accelerators, in a job of several processes."""
    # A mesh of described devices has none that this process could run on.
    has_own = not set(jax.local_devices()).isdisjoint(mesh.devices.flat)
    return (
        jax.process_count() > 1 and has_own and mesh.devices.flat[0].platform != "cpu"
    )


def agree_on_kernels(choices: Sequence[AttentionChoice], mesh: Mesh) -> None:
    """Rules out, for all processes of a mesh, each kernel that one of them cannot use.

    Hosts that compile different programs can hang in their first collective
    (openxla/xla#7716). They must call this together, before they trace their steps.
    """
    wanted = sorted({(c.kernel, c.case) for c in choices if c.kernel}, key=repr)
    if not wanted:
        return
    reasons = [_find_objection(*each, mesh.local_devices[0]) for each in wanted]
    objectors = find_objectors(mesh, list(map(bool, reasons)))
    before = dict(_vetoes)
    for _, case in wanted:
        _vetoes.pop(_make_veto_key(case), None)
    for (_, case), reason, objector in zip(wanted, reasons, objectors, strict=True):
        if objector is not None:
            others = f"process {objector} cannot use the fused kernel, and says why"
            _vetoes[_make_veto_key(case)] = reason or others
    if _vetoes != before:
        jax.clear_caches()  # Planning has left traces with the former choice.


def _make_veto_key(case: AttentionCase) -> AttentionCase:
    """Drops the number of examples, in which an evaluation may differ from a step."""
    return case._replace(num_examples=0)


def _get_function(method: str) -> Attend:
    kernels: dict[str, Attend] = {"cudnn": cudnn_attention, "splash": splash_attention}
    return kernels.get(method, blockwise_attention)


def _find_local_device(kind: str) -> Any:
    return next((d for d in jax.local_devices() if d.device_kind == kind), None)


def _find_obstacle(kind: str | None, case: AttentionCase, dtypes: set[str]) -> str:
    """Returns why no device of this kind has a kernel for a case, or "" if it has."""
    if is_traced_for_cpu():
        return "CPUs have no fused kernel"
    if kind is None:
        return "XLA divides this model among the devices, and cannot divide a kernel"
    if not kind.startswith(("TPU", "NVIDIA")):
        return f"Diamond has no fused kernel for {kind}"
    if case.num_tokens < TILE_TOKENS:
        return f"a kernel gains nothing below {TILE_TOKENS} tokens"
    if _has_own_derivatives.value:
        return "the loss takes a derivative, and a kernel has no second one"
    if dtypes != {"bfloat16"}:
        return "the fused kernel needs `precision = bf16`"
    if kind.startswith("TPU"):
        if case.num_tokens > MAX_SPLASH_TOKENS:
            return f"the fused kernel takes at most {MAX_SPLASH_TOKENS:,} tokens"
        is_supported = case.head_dim in (64, 128, 256)
        return "" if is_supported else "the fused kernel needs heads of 64, 128 or 256"
    capability = _find_capability(kind)
    if capability < _AMPERE:
        return "cuDNN's kernel needs an Ampere GPU or a later one"
    max_head_dim = 128 if capability in _NARROW_CAPABILITIES else 256
    if case.head_dim % 8 or case.head_dim > max_head_dim:
        return f"cuDNN needs heads of at most {max_head_dim}, in multiples of 8"
    num_values = case.num_examples * case.num_tokens * case.num_heads * case.head_dim
    if case.has_documents and num_values > MAX_PACKED_VALUES:
        return "a device's batch is too large for cuDNN's offsets: raise `accumulate`"
    return ""


def _find_capability(kind: str) -> int:
    """Returns the major compute capability of a GPU, also of one that is described."""
    if device := _find_local_device(kind):
        return int(float(device.compute_capability))
    known = (each for each in ACCELERATORS.values() if f" {each.kind} " in f"{kind} ")
    # An unknown kind is that of another host, where the trial will judge it.
    return next((each.chip.major for each in known if each.chip), _HOPPER)


def _find_objection(kernel: str, case: AttentionCase, device: Any) -> str:
    """Returns why this process cannot use a kernel. Only a `device` can try it."""
    if not is_fusion_allowed():
        return f"{ATTENTION_ENV} is `blockwise`"
    is_packed = kernel == "cudnn" and case.has_documents and device is not None
    is_limited = (
        is_packed and _find_capability(device.device_kind) in _NARROW_CAPABILITIES
    )
    # The hosts of a mesh may have different versions, so they must agree on this too.
    # If the version is unknown, the trial decides.
    if is_limited and 0 < read_cudnn_version() < _MIN_PACKING_CUDNN:
        return (
            "packed rows need cuDNN 9.18.1 on this GPU: upgrade `nvidia-cudnn-cu12` or "
            "`-cu13`, set `pack = false` for chats, or omit a text's `separator`"
        )
    if is_limited and _DETERMINISM_FLAG.search(os.environ.get("XLA_FLAGS", "")):
        return (
            "cuDNN has no deterministic kernel for packed rows on this GPU: remove "
            "that flag from XLA_FLAGS, set `pack = false` for chats, or omit a text's "
            "`separator`"
        )
    # Splash attention has 32-bit indices, and cannot raise the precision of a product.
    for setting in ("jax_enable_x64", "jax_default_matmul_precision"):
        if kernel == "splash" and jax.config.values[setting]:
            return f"`{setting}` is set"
    return try_kernel(_get_function(kernel), case, device) if device else ""


@partial(jax.jit, static_argnames=("window", "interpret"))
def splash_attention(
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    document_ids: jax.Array | None,
    window: int | None,
    *,
    interpret: bool = False,
) -> jax.Array:
    """Like `blockwise_attention`, on a TPU. `interpret` emulates one anywhere."""
    num_tokens, size = q.shape[1], choose_block_size(q.shape[1])
    # Causality hides the padding from all real queries.
    q, k, v = (
        pad_to_blocks(x, size, 1).swapaxes(1, 2) for x in (scale_by_head_dim(q), k, v)
    )
    if document_ids is not None:
        document_ids = pad_to_blocks(document_ids.astype(jnp.int32), size, 1)
    kernel = make_splash_kernel(
        q.shape[1], q.shape[2], size, window, interpret, ATTENTION_OUTPUT
    )
    out: jax.Array = jax.vmap(kernel)(q, k, v, document_ids)
    return out.swapaxes(1, 2)[:, :num_tokens]
