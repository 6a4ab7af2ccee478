"""The implementations of attention, and where each applies.

cudnn       cuDNN's flash attention, on NVIDIA GPUs from Ampere on
splash      Pallas's splash attention, on TPUs
blockwise   a loop over blocks of tokens, for long sequences without a kernel
whole       one matrix of scores, for short sequences without a kernel
"""

import os
import re

import jax

from diamond.compiler.backend.compat import read_cudnn_version
from diamond.compiler.kernels.attention.blockwise import blockwise_attention
from diamond.compiler.kernels.attention.case import AttentionCase, make_case, make_trial
from diamond.compiler.kernels.attention.cudnn import MAX_PACKED_VALUES, cudnn_attention
from diamond.compiler.kernels.attention.splash import splash_attention
from diamond.compiler.kernels.attention.whole import whole_attention
from diamond.compiler.kernels.choice import Choice, choose, run_choice
from diamond.compiler.kernels.derivatives import NO_SECOND_DERIVATIVE
from diamond.compiler.kernels.devices import AMPERE, find_capability
from diamond.compiler.kernels.operation import Implementation, Operation
from diamond.compiler.kernels.token_blocks import TILE_TOKENS, is_long

# Splash attention keeps a table of all pairs of blocks in the TPU's scalar memory.
MAX_SPLASH_TOKENS = 2**16
# Ampere, Ada and the Blackwell of gaming cards share kernels with narrower limits: the
# backward pass takes heads of up to 128, and packed rows only from cuDNN 9.18.1 on.
_NARROW_CAPABILITIES = (AMPERE, 12)
_MIN_PACKING_CUDNN = 9_18_01
# Either of these makes XLA ask cuDNN for a kernel whose sums have a fixed order.
_DETERMINISM_FLAG = re.compile(
    r"--xla_gpu_(exclude_non)?deterministic_ops(=true|=1)?(\s|$)", re.IGNORECASE
)
# These are the matrix products in a call of each primitive. Splash attention's three
# kernels have two, three and four of them, and each counts as their mean.
_NUM_PRODUCTS = {
    "dot_product_attention_fwd": 2,
    "dot_product_attention_bwd": 5,
    "pallas_call": 3,
}


def attend_on_device(
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    document_ids: jax.Array | None,
    window: int | None,
) -> jax.Array:
    """Like `whole_attention`, by the fastest method that the mesh's devices have.

    Raises:
        ValueError: If `DIAMOND_ATTENTION` has an unknown value.
    """
    if window is not None and window >= q.shape[1]:
        window = None
    arguments = q, k, v, document_ids, window
    out: jax.Array = run_choice(choose(ATTENTION, make_case(*arguments)), *arguments)
    return out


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
    arguments = q, k, v, document_ids, window
    reason = "Diamond has no fused kernel for sinks or capped scores"
    choice = Choice(ATTENTION, _BLOCKWISE, make_case(*arguments), reason)
    out: jax.Array = run_choice(choice, *arguments, sinks, cap)
    return out


def _find_common_obstacle(case: AttentionCase) -> str:
    if case.num_tokens < TILE_TOKENS:
        return f"a kernel gains nothing below {TILE_TOKENS} tokens"
    if case.has_second_derivative:
        return NO_SECOND_DERIVATIVE
    return "" if case.is_bf16 else "the fused kernel needs `precision = bf16`"


def _find_cudnn_obstacle(case: AttentionCase, kind: str) -> str:
    if obstacle := _find_common_obstacle(case):
        return obstacle
    capability = find_capability(kind)
    if capability < AMPERE:
        return "cuDNN's kernel needs an Ampere GPU or a later one"
    max_head_dim = 128 if capability in _NARROW_CAPABILITIES else 256
    if case.head_dim % 8 or case.head_dim > max_head_dim:
        return f"cuDNN needs heads of at most {max_head_dim}, in multiples of 8"
    num_values = case.num_examples * case.num_tokens * case.num_heads * case.head_dim
    if case.has_documents and num_values > MAX_PACKED_VALUES:
        return "a device's batch is too large for cuDNN's offsets: raise `accumulate`"
    return ""


def _find_cudnn_objection(case: AttentionCase, device: jax.Device | None) -> str:
    if not case.has_documents or device is None:
        return ""
    if find_capability(device.device_kind) not in _NARROW_CAPABILITIES:
        return ""
    # If the version is unknown, the trial decides.
    if 0 < read_cudnn_version() < _MIN_PACKING_CUDNN:
        return (
            "packed rows need cuDNN 9.18.1 on this GPU: upgrade `nvidia-cudnn-cu12` or "
            "`-cu13`, set `pack = false` for chats, or omit a text's `separator`"
        )
    if _DETERMINISM_FLAG.search(os.environ.get("XLA_FLAGS", "")):
        return (
            "cuDNN has no deterministic kernel for packed rows on this GPU: remove "
            "that flag from XLA_FLAGS, set `pack = false` for chats, or omit a text's "
            "`separator`"
        )
    return ""


def _list_cudnn_notes(case: AttentionCase) -> list[str]:
    notes = ["no figure has cuDNN's workspace, about 2 GiB if rows are packed"]
    if case.has_documents:
        notes.append("packed rows need cuDNN 9.18.1, except on an H100, H200 or B200")
    return notes


def _find_splash_obstacle(case: AttentionCase, kind: str) -> str:
    if obstacle := _find_common_obstacle(case):
        return obstacle
    if case.num_tokens > MAX_SPLASH_TOKENS:
        return f"the fused kernel takes at most {MAX_SPLASH_TOKENS:,} tokens"
    is_supported = case.head_dim in (64, 128, 256)
    return "" if is_supported else "the fused kernel needs heads of 64, 128 or 256"


def _find_splash_objection(case: AttentionCase, device: jax.Device | None) -> str:
    # Splash attention has 32-bit indices, and cannot raise the precision of a product.
    for setting in ("jax_enable_x64", "jax_default_matmul_precision"):
        if jax.config.values[setting]:
            return f"`{setting}` is set"
    return ""


def _find_blockwise_obstacle(case: AttentionCase, kind: str) -> str:
    return "" if is_long(case.num_tokens) else "a short sequence is faster as a whole"


def _count_flops(case: AttentionCase, primitive: str) -> int:
    return _NUM_PRODUCTS.get(primitive, 0) * case.count_product_flops()


_CUDNN = Implementation(
    name="cudnn",
    description="cuDNN's fused kernel",
    function=cudnn_attention,
    kind="NVIDIA",
    find_obstacle=_find_cudnn_obstacle,
    find_objection=_find_cudnn_objection,
    count_flops=_count_flops,
    list_notes=_list_cudnn_notes,
)
_SPLASH = Implementation(
    name="splash",
    description="the fused splash kernel",
    function=splash_attention,
    kind="TPU",
    find_obstacle=_find_splash_obstacle,
    find_objection=_find_splash_objection,
    count_flops=_count_flops,
)
_BLOCKWISE = Implementation(
    name="blockwise",
    description="in blocks",
    function=blockwise_attention,
    find_obstacle=_find_blockwise_obstacle,
    is_slow=True,
)
_WHOLE = Implementation(
    name="whole", description="with all scores in memory", function=whole_attention
)
ATTENTION = Operation(
    name="attention",
    implementations=(_CUDNN, _SPLASH, _BLOCKWISE, _WHOLE),
    settings={"fused": _CUDNN, "blockwise": _BLOCKWISE},
    make_trial=make_trial,
)
