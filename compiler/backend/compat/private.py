"""The table of JAX's private names, and the only place that imports them.

Any release of JAX may drop one, so Diamond pins its version and a test asks for each. A
name is looked up only when it is used, so its loss cannot break an unrelated feature.
"""

import importlib
import inspect
import operator
from typing import Any, NamedTuple

import jax


class Private(NamedTuple):
    """A private name of JAX.

    Attributes:
        module: Its module, below `jax._src`.
        name: Its name there. `a.b` is an attribute, and `f(x)` a function's parameter.
    """

    module: str
    name: str


_MLIR = "interpreters.mlir"
_DIALECTS = "lib.mlir.dialects"
_CUDNN = "cudnn.fused_attention_stablehlo"
_ROWS = (
    # These replace XLA's slower algorithms on CPUs.
    Private("stages", "Traced.lower(_private_parameters)"),
    Private(_MLIR, "LoweringParameters"),
    Private(_MLIR, "LoweringParameters(override_lowering_rules)"),
    Private(_MLIR, "lower_fun"),
    Private("lax.convolution", "_conv_general_dilated_lower"),
    Private("lax.parallel", "_all_gather_lowering"),
    Private("lax.parallel", "_reduce_scatter_lowering"),
    Private("lax.parallel", "reduce_scatter_p"),
    # These fuse an optimizer's update on CPUs.
    Private(_DIALECTS, "mhlo.FusionKindAttr"),
    Private(_DIALECTS, "mhlo.FusionOp"),
    Private(_DIALECTS, "mhlo.OutputOperandAlias"),
    Private(_DIALECTS, "mhlo.ReturnOp"),
    # These call cuDNN's attention.
    Private("lib", "cuda_versions"),
    Private(_CUDNN, "AttentionLayout"),
    Private(_CUDNN, "MaskType"),
    Private(_CUDNN, "_dot_product_attention_fwd_p"),
    Private(_CUDNN, "_dot_product_attention_bwd_p"),
    # These copy shards for overlapped exchanges.
    Private("interpreters.pxla", "batched_device_put"),
    Private("array", "ArrayImpl._arrays"),
    # This avoids starting a backend just to trace.
    Private("xla_bridge", "backends_are_initialized"),
    # These keep compiled programs.
    Private("compilation_cache", "_cache"),
    Private("compilation_cache", "_cache_initialized"),
    Private("compilation_cache", "get_executable_and_time"),
    # These find a machine's accelerators without taking them.
    Private("hardware_utils", "has_visible_nvidia_gpu"),
    Private("hardware_utils", "num_available_amd_gpus"),
    Private("hardware_utils", "num_available_tpu_chips_and_device_id"),
    Private("clusters", "GceTpuCluster"),
    Private("clusters", "GkeTpuCluster"),
    # These connect the processes of a mesh.
    Private("clusters", "ClusterEnv.auto_detect_unset_distributed_params"),
    Private("distributed", "global_state.client"),
    Private("distributed", "global_state.num_processes"),
    Private("distributed", "global_state.process_id"),
    Private("lib", "_jax.make_gloo_tcp_collectives"),
    Private("xla_bridge", "make_cpu_client"),
    # This makes the devices for which a folded mesh is certified.
    Private("lib", "xla_client.make_cpu_client"),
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
        absence = f"jax {jax.__version__} has no `{module}.{row.name}`"
        message = f"{absence}, which Diamond needs here\n{_WAY_OUT}"
        raise ImportError(message, name=module) from error


def set_private(name: str, value: object) -> None:
    """Replaces a name of the table in its module, for the rest of the process."""
    row = PRIVATE_NAMES[name]
    setattr(importlib.import_module(f"jax._src.{row.module}"), row.name, value)
