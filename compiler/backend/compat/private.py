"""The table of JAX's private names, and the only place that imports them.

Any release of JAX may drop one. A name is looked up only when it is used, so its loss
cannot break an unrelated feature. Code that is merely faster by a name first asks
`needs_fallback`, and takes a slower way if that says so.
"""

import importlib
import inspect
import operator
import warnings
from enum import Enum
from typing import Any, NamedTuple

import jax


class Fallback(Enum):
    """What happens without a speed-up, in the words of the warning."""

    PLAIN_LOWERING = "steps on CPUs use XLA's slower algorithms"
    XLA_CONVOLUTIONS = "convolutions on CPUs are slower"
    XLA_COLLECTIVES = "gathers and scatters between CPU processes are slower"
    UNFUSED_UPDATE = "optimizers on CPUs are slower"
    UNFUSED_ATTENTION = "attention on GPUs is slower"
    COPY_BY_SHARD = "overlapped exchanges are slower"
    SECOND_TRACE = "compiling is slower, and estimates leave out fused attention"
    NO_OWN_CACHE = "compiled programs are kept only in JAX_COMPILATION_CACHE_DIR"
    NO_CACHE = "compiled programs are not kept"


class Private(NamedTuple):
    """A private name of JAX.

    Attributes:
        module: Its module, below `jax._src`.
        name: Its name there. `a.b` is an attribute, and `f(x)` a function's parameter.
        fallback: What happens without it, or None if the feature that uses it fails.
    """

    module: str
    name: str
    fallback: Fallback | None


_MLIR = "interpreters.mlir"
_DIALECTS = "lib.mlir.dialects"
_CUDNN = "cudnn.fused_attention_stablehlo"
_ROWS = (
    Private("stages", "Traced.lower(_private_parameters)", Fallback.PLAIN_LOWERING),
    Private(_MLIR, "LoweringParameters", Fallback.PLAIN_LOWERING),
    Private(
        _MLIR, "LoweringParameters(override_lowering_rules)", Fallback.PLAIN_LOWERING
    ),
    Private(_MLIR, "lower_fun", Fallback.PLAIN_LOWERING),
    Private(
        "lax.convolution", "_conv_general_dilated_lower", Fallback.XLA_CONVOLUTIONS
    ),
    Private("lax.parallel", "_all_gather_lowering", Fallback.XLA_COLLECTIVES),
    Private("lax.parallel", "_reduce_scatter_lowering", Fallback.XLA_COLLECTIVES),
    Private("lax.parallel", "reduce_scatter_p", Fallback.XLA_COLLECTIVES),
    Private(_DIALECTS, "mhlo.FusionKindAttr", Fallback.UNFUSED_UPDATE),
    Private(_DIALECTS, "mhlo.FusionOp", Fallback.UNFUSED_UPDATE),
    Private(_DIALECTS, "mhlo.OutputOperandAlias", Fallback.UNFUSED_UPDATE),
    Private(_DIALECTS, "mhlo.ReturnOp", Fallback.UNFUSED_UPDATE),
    Private("lib", "cuda_versions", Fallback.UNFUSED_ATTENTION),
    Private(_CUDNN, "AttentionLayout", Fallback.UNFUSED_ATTENTION),
    Private(_CUDNN, "MaskType", Fallback.UNFUSED_ATTENTION),
    Private(_CUDNN, "_dot_product_attention_fwd_p", Fallback.UNFUSED_ATTENTION),
    Private(_CUDNN, "_dot_product_attention_bwd_p", Fallback.UNFUSED_ATTENTION),
    Private("interpreters.pxla", "batched_device_put", Fallback.COPY_BY_SHARD),
    Private("array", "ArrayImpl._arrays", Fallback.COPY_BY_SHARD),
    Private("xla_bridge", "backends_are_initialized", Fallback.SECOND_TRACE),
    Private("compilation_cache", "_cache", Fallback.NO_OWN_CACHE),
    Private("compilation_cache", "_cache_initialized", Fallback.NO_OWN_CACHE),
    Private("compilation_cache", "get_executable_and_time", Fallback.NO_CACHE),
    # These find a machine's accelerators without taking them.
    Private("hardware_utils", "has_visible_nvidia_gpu", None),
    Private("hardware_utils", "num_available_amd_gpus", None),
    Private("hardware_utils", "num_available_tpu_chips_and_device_id", None),
    Private("clusters", "GceTpuCluster", None),
    Private("clusters", "GkeTpuCluster", None),
    # These connect the processes of a mesh.
    Private("clusters", "ClusterEnv.auto_detect_unset_distributed_params", None),
    Private("distributed", "global_state.client", None),
    Private("distributed", "global_state.num_processes", None),
    Private("distributed", "global_state.process_id", None),
    Private("lib", "_jax.make_gloo_tcp_collectives", None),
    Private("xla_bridge", "make_cpu_client", None),
    # This makes the devices for which a folded mesh is certified.
    Private("lib", "xla_client.make_cpu_client", None),
)
PRIVATE_NAMES = {row.name: row for row in _ROWS}
_WAY_OUT = "install Diamond again with pip, which selects a JAX that it supports"


def get_private(name: str) -> Any:
    """Returns the value of a name of the table.

    Raises:
        ImportError: If this JAX lacks it.
    """
    row = PRIVATE_NAMES[name]
    module = f"jax._src.{row.module}"
    path, _, parameter = row.name.removesuffix(")").partition("(")
    try:
        value = operator.attrgetter(path)(importlib.import_module(module))
        return inspect.signature(value).parameters[parameter] if parameter else value
    except (ImportError, AttributeError, KeyError) as error:
        # `diamondc` shows the first line, and adds a command that installs another JAX.
        message = f"{_describe_absence(row)}, which Diamond needs here\n{_WAY_OUT}"
        raise ImportError(message, name=module) from error


def set_private(name: str, value: object) -> None:
    """Replaces a name of the table in its module, for the rest of the process."""
    row = PRIVATE_NAMES[name]
    setattr(importlib.import_module(f"jax._src.{row.module}"), row.name, value)


def needs_fallback(fallback: Fallback) -> bool:
    """Returns whether JAX lacks any name with this fallback, and warns if it does."""
    for name, row in PRIVATE_NAMES.items():
        if row.fallback is not fallback:
            continue
        try:
            get_private(name)
        except ImportError:
            message = f"{_describe_absence(row)}, so {fallback.value}: {_WAY_OUT}"
            warnings.warn(message, RuntimeWarning, stacklevel=1)
            return True
    return False


def _describe_absence(row: Private) -> str:
    return f"jax {jax.__version__} has no `jax._src.{row.module}.{row.name}`"
