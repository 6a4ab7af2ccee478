"""Shims for the parts of JAX that are private, or differ between its versions.

This is the folder to check when upgrading JAX. Start at `private.py`, whose table has
every private name that Diamond uses.
"""

from diamond.compiler.backend.compat.compilation import (
    get_compiler_options as get_compiler_options,
)
from diamond.compiler.backend.compat.compilation import (
    get_optimization_limits as get_optimization_limits,
)
from diamond.compiler.backend.compat.compilation import (
    limit_optimization as limit_optimization,
)
from diamond.compiler.backend.compat.expressions import (
    read_expression as read_expression,
)
from diamond.compiler.backend.compat.jaxprs import (
    count_scan_operands as count_scan_operands,
)
from diamond.compiler.backend.compat.jaxprs import dce_jaxpr as dce_jaxpr
from diamond.compiler.backend.compat.jaxprs import (
    inline_marked_calls as inline_marked_calls,
)
from diamond.compiler.backend.compat.jaxprs import is_marked_call as is_marked_call
from diamond.compiler.backend.compat.jaxprs import is_var as is_var
from diamond.compiler.backend.compat.jaxprs import iter_equations as iter_equations
from diamond.compiler.backend.compat.jaxprs import (
    iter_inner_jaxprs as iter_inner_jaxprs,
)
from diamond.compiler.backend.compat.jaxprs import lift_literals as lift_literals
from diamond.compiler.backend.compat.jaxprs import read_atom as read_atom
from diamond.compiler.backend.compat.jaxprs import (
    replace_equations as replace_equations,
)
from diamond.compiler.backend.compat.jaxprs import (
    rewrite_equations as rewrite_equations,
)
from diamond.compiler.backend.compat.jaxprs import run_equations as run_equations
from diamond.compiler.backend.compat.jaxprs import run_jaxpr as run_jaxpr
from diamond.compiler.backend.compat.kernels import (
    call_cudnn_attention as call_cudnn_attention,
)
from diamond.compiler.backend.compat.kernels import (
    make_splash_kernel as make_splash_kernel,
)
from diamond.compiler.backend.compat.kernels import (
    read_cuda_version as read_cuda_version,
)
from diamond.compiler.backend.compat.kernels import (
    read_cudnn_version as read_cudnn_version,
)
from diamond.compiler.backend.compat.meshes import (
    get_manual_device_kind as get_manual_device_kind,
)
from diamond.compiler.backend.compat.meshes import get_varying_axes as get_varying_axes
from diamond.compiler.backend.compat.meshes import is_on_cpus as is_on_cpus
from diamond.compiler.backend.compat.meshes import (
    is_traced_for_cpu as is_traced_for_cpu,
)
from diamond.compiler.backend.compat.meshes import (
    is_traced_for_one_cpu as is_traced_for_one_cpu,
)
from diamond.compiler.backend.compat.meshes import (
    make_abstract_mesh as make_abstract_mesh,
)
from diamond.compiler.backend.compat.meshes import make_mesh as make_mesh
from diamond.compiler.backend.compat.meshes import (
    make_virtual_devices as make_virtual_devices,
)
from diamond.compiler.backend.compat.meshes import (
    promise_manual_devices as promise_manual_devices,
)
from diamond.compiler.backend.compat.precision import (
    needs_fp32_products as needs_fp32_products,
)
from diamond.compiler.backend.compat.precision import (
    use_fp32_products as use_fp32_products,
)
from diamond.compiler.backend.compat.user_mesh import (
    put_on_user_mesh as put_on_user_mesh,
)
from diamond.compiler.backend.compat.user_mesh import (
    suspend_user_mesh as suspend_user_mesh,
)
from diamond.compiler.backend.compat.user_mesh import (
    take_from_user_mesh as take_from_user_mesh,
)
