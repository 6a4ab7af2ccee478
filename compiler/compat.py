"""Shims for JAX APIs that are private or differ between JAX 0.10.2 and 0.12.

The compiler inspects and lowers jaxprs with parts of JAX that have no stability
guarantee. Those uses are collected here, so this is the first file to check when
upgrading JAX, before the other `compat_*.py`. Private modules are imported inside the
functions that need them, so a change in one cannot break unrelated features.
"""

import contextlib
import ctypes
import functools
import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, cast

import jax
import numpy as np
from jax.extend import core
from jax.interpreters.partial_eval import dce_jaxpr as dce_jaxpr
from jax.sharding import AbstractDevice, AbstractMesh, AxisType, Mesh

from diamond.compiler.compat_cache import guard_cache
from diamond.compiler.convolutions import convolve
from diamond.compiler.cores import count_cores
from diamond.compiler.device_grid import arrange_devices
from diamond.compiler.processor import is_tuned_for_avx512
from diamond.compiler.row_products import find_faster_product

# JAX 0.12 merges `ClosedJaxpr` into `Jaxpr` and is phasing out the old name.
JAXPR_TYPES: tuple[type, ...] = (core.Jaxpr, getattr(core, "ClosedJaxpr", core.Jaxpr))
LATENCY_HIDING: dict[str, Any] = {"xla_gpu_enable_latency_hiding_scheduler": True}
# See `row_products.py`.
HAS_SLOW_ROW_PRODUCTS = jax.__version_info__ < (0, 11)
# Values in a step's arguments from which memory matters more than a few page faults.
_LARGE_STATE = 2**24
_promised_kind: ContextVar[str | None] = ContextVar("promised_kind", default=None)
# Maps the kind, the operand's bytes and the mesh axes of an all-gather or a
# reduce-scatter to a function `(x, dim, is_tiled)` that computes it, or to None for
# XLA's own.
ReplaceCollective = Callable[
    [str, int, tuple[str, ...]], Callable[..., jax.Array] | None
]


def make_mesh(
    sizes: tuple[int, ...],
    names: tuple[str, ...],
    devices: Sequence[jax.Device],
    *,
    by_process: bool = False,
) -> Mesh:
    """Returns a mesh with `Auto` axes, over any number of machines and slices.

    `jax.make_mesh` refuses devices of several slices, and XLA takes every CPU or GPU
    machine for one. See `arrange_devices` for the layout and for `by_process`.
    """
    guard_cache()
    omit_source_locations(devices)
    grid = arrange_devices(sizes, devices, by_process=by_process)
    return Mesh(grid, names, axis_types=(AxisType.Auto,) * len(names))


def omit_source_locations(devices: Sequence[jax.Device]) -> None:
    """Keeps Python's files and lines out of programs for the CPUs of several processes.

    Under JAX 0.12, two processes exchange values only if their programs are equal,
    including these locations. Hosts that have installed Diamond in different folders,
    or that compile a step from different lines, would wait for each other for ever.
    """
    if len({x.process_index for x in devices}) > 1 and devices[0].platform == "cpu":
        jax.config.update("jax_traceback_in_locations_limit", 0)


def make_abstract_mesh(
    axis_sizes: dict[str, int], device: AbstractDevice | None = None
) -> AbstractMesh:
    """Returns a device-free mesh for tracing, given a map of axis names to sizes.

    `device` is the kind of device to trace for, by default that of this machine.
    """
    from jax._src import xla_bridge

    # Starting the backend here would fix the number of virtual devices too early.
    if device is None and xla_bridge.backends_are_initialized():
        # JAX's tracing caches are keyed by the mesh, including its kind of device. With
        # the real kind, compiling a step reuses the operations traced for its plan.
        device = Mesh(jax.devices()[:1], ("device",)).abstract_mesh.abstract_device
    axis_types = (AxisType.Auto,) * len(axis_sizes)
    return AbstractMesh(
        tuple(axis_sizes.values()),
        tuple(axis_sizes),
        axis_types=axis_types,
        abstract_device=device,
    )


def iter_inner_jaxprs(equation: core.JaxprEqn) -> Iterator[core.Jaxpr]:
    """Yields an equation's sub-jaxprs, such as a `scan` body or `cond` branches.

    Custom differentiation rules are not included.
    """
    for value in equation.params.values():
        candidates = value if isinstance(value, tuple | list) else (value,)
        for candidate in candidates:
            if isinstance(candidate, JAXPR_TYPES):
                yield unwrap_jaxpr(candidate)


def iter_equations(jaxpr: core.Jaxpr) -> Iterator[core.JaxprEqn]:
    """Yields each equation, followed by those of its sub-jaxprs."""
    for equation in jaxpr.eqns:
        yield equation
        for inner in iter_inner_jaxprs(equation):
            yield from iter_equations(inner)


def unwrap_jaxpr(jaxpr: Any) -> core.Jaxpr:
    """Returns the `Jaxpr` inside a `ClosedJaxpr`, or a `Jaxpr` itself."""
    return cast(core.Jaxpr, getattr(jaxpr, "jaxpr", jaxpr))


def is_var(atom: Any) -> bool:
    """Returns whether an operand in a jaxpr is a variable, and no literal."""
    return not isinstance(atom, core.Literal)


def read_atom(atom: Any, values: Mapping[Any, Any]) -> Any:
    """Returns the value of an operand, given those of the variables."""
    return values[atom] if is_var(atom) else atom.val


def run_jaxpr(
    jaxpr: core.Jaxpr,
    arguments: Sequence[Any],
    should_inline: Callable[[core.JaxprEqn], bool] = lambda equation: False,
) -> Sequence[Any]:
    """Evaluates a jaxpr under the current mesh.

    JAX's built-in evaluator would restore the mesh that was active during tracing.

    Args:
        jaxpr: The jaxpr.
        arguments: One value per constant variable, then one per input variable.
        should_inline: Selects the `jit` calls whose bodies are evaluated in place.

    Returns:
        One value per output variable.
    """
    values = dict(zip([*jaxpr.constvars, *jaxpr.invars], arguments, strict=True))
    run_equations(jaxpr.eqns, values, should_inline)
    return [read_atom(atom, values) for atom in jaxpr.outvars]


def run_equations(
    equations: Iterable[core.JaxprEqn],
    values: dict[Any, Any],
    should_inline: Callable[[core.JaxprEqn], bool] = lambda equation: False,
) -> None:
    """Interprets equations, reading and writing the `values` of their variables."""
    for equation in equations:
        inputs = [read_atom(atom, values) for atom in equation.invars]
        # `bind` drops the named scopes, which identify collectives.
        scope = str(equation.source_info.name_stack)
        with jax.named_scope(scope) if scope else contextlib.nullcontext():
            if should_inline(equation):
                body = equation.params["jaxpr"]
                results = run_jaxpr(body.jaxpr, [*body.consts, *inputs], should_inline)
            else:
                params = equation.primitive.get_bind_params(equation.params)
                results = equation.primitive.bind(*inputs, **params)
        if not equation.primitive.multiple_results:
            results = [results]
        values.update(zip(equation.outvars, results, strict=True))


def inline_marked_calls(traced: Any) -> Any:
    """Inlines the calls of `jit(inline=True)` in a result of `jax.make_jaxpr`.

    JAX 0.10 does so while tracing, and 0.12 only while lowering.
    """

    def is_marked(equation: core.JaxprEqn) -> bool:
        return getattr(equation.params.get("inline"), "name", None) == "JAX_LATE"

    def run(*arguments: jax.Array) -> Sequence[jax.Array]:
        return run_jaxpr(traced.jaxpr, [*traced.consts, *arguments], is_marked)

    if not any(map(is_marked, traced.jaxpr.eqns)):
        return traced
    return jax.make_jaxpr(run)(*traced.in_avals)


def count_scan_operands(params: Mapping[str, Any]) -> tuple[int, int]:
    """Returns `(num_consts, num_carry)` from the params of a `scan` equation."""
    if "ft_in" not in params:
        return params["num_consts"], params["num_carry"]
    # JAX 0.12 stores trees of constants, carries and scanned inputs instead of counts.
    consts, carry, _ = params["ft_in"].unpack()
    return len(consts), len(carry)


def get_compiler_options(mesh: Mesh | AbstractMesh | None = None) -> dict[str, Any]:
    """Returns XLA's options for a training step, by default on the default backend."""
    device = mesh.devices.flat[0] if isinstance(mesh, Mesh) else jax.devices()[0]
    if device.platform == "cpu":
        # In JAX 0.10.2 (not 0.12), the first pass removes the barriers around
        # rematerialized code. CSE then undoes the rematerialization, so gathered
        # parameters and activations stay in memory. The second pass crashes the process
        # when it hoists a tiny microbatch loop that contains a barrier.
        disabled_passes = "cse_barrier_expander,small-while-loop-hoisting"
        return {
            "xla_disable_hlo_passes": disabled_passes,
            # Without this analysis, XLA copies each weight that the backward pass reads
            # before the optimizer overwrites it, instead of ordering the two.
            "xla_cpu_copy_insertion_use_region_analysis": True,
        }
    if device.platform == "tpu":
        # This pass swaps a pipeline's sum over stages with ZeRO's reduce-scatter, so
        # that the step no longer sends what its plan says.
        return {"xla_disable_hlo_passes": "all-reduce-reduce-scatter-reorder"}
    if device.platform != "gpu":
        return {}
    # Start collectives early and await them late, which is not XLA's default.
    if device.client.runtime_type != "compile_only_runtime":
        return LATENCY_HIDING
    # Choosing kernels by their speed needs the device.
    return LATENCY_HIDING | {"xla_gpu_autotune_level": 0}


def compile_traced(
    traced: jax.stages.Traced,
    mesh: Mesh | AbstractMesh,
    replace: ReplaceCollective | None = None,
    *,
    has_all_replicas: bool = False,
) -> jax.stages.Compiled:
    """Lowers and compiles a traced step with Diamond's compiler options.

    Args:
        traced: The step, or a part of one.
        mesh: The devices that compute it.
        replace: May compute collectives in another way, on CPUs only.
        has_all_replicas: Whether no host outside `mesh` must compute the same update.
    """
    lowered: jax.stages.Lowered = _lower(traced, mesh, replace, has_all_replicas)
    options = get_compiler_options(mesh)
    # XLA's loops use half of AVX-512's width by default. At the full width `rsqrt`
    # rounds differently, so a replica would drift from one on a host with AVX2.
    if has_all_replicas and is_on_cpus(mesh) and is_tuned_for_avx512():
        options = options | {"xla_cpu_prefer_vector_width": 512}
    compiled = lowered.compile(compiler_options=options)
    is_large = sum(x.size for x in jax.tree.leaves(traced.in_avals)) > _LARGE_STATE
    # Return the compiler's scraps to the system: no large array fits between them.
    if is_large and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):
        trim(0)  # Only glibc has it.
    return compiled


def compile_on_call(
    jitted: jax.stages.Wrapped, mesh: Mesh | AbstractMesh
) -> Callable[..., Any]:
    """Returns a function like `jitted`, whose programs come from `compile_traced`.

    Calling `jitted` itself would lower it without Diamond's rules. Like `jitted`, the
    function compiles once for each combination of its arguments' types and shardings.
    """
    programs: dict[Any, jax.stages.Compiled] = {}

    def call(*arguments: Any) -> Any:
        leaves, tree = jax.tree.flatten(arguments)
        key = tree, *((jax.typeof(x), getattr(x, "sharding", None)) for x in leaves)
        if (program := programs.get(key)) is None:
            # JAX may rename a sharding between two steps, as by dropping an axis of
            # size 1. Compiling for the new name would stall the run's second step.
            known = (x for other, x in [*programs.items()] if _are_alike(key, other))
            program = next(known, None) or compile_traced(
                jitted.trace(*arguments), mesh
            )
            programs[key] = program
        return program(*arguments)

    return call


def _are_alike(key: tuple[Any, ...], other: tuple[Any, ...]) -> bool:
    """Returns whether two calls' arguments have equal types, and lie alike."""
    return key[0] == other[0] and all(
        kind == other_kind
        and (a == b or bool(a and b and a.is_equivalent_to(b, kind.ndim)))
        for (kind, a), (other_kind, b) in zip(key[1:], other[1:], strict=True)
    )


def is_on_cpus(mesh: Mesh | AbstractMesh) -> bool:
    """Returns whether a mesh has real devices, and these are CPUs."""
    return isinstance(mesh, Mesh) and mesh.devices.flat[0].platform == "cpu"


def _lower(
    traced: jax.stages.Traced,
    mesh: Mesh | AbstractMesh,
    replace: ReplaceCollective | None,
    has_all_replicas: bool = False,
) -> Any:
    """Lowers with rules of Diamond's own, which leave other programs as they are."""
    from jax._src.interpreters import mlir

    def is_local() -> bool:
        # Where XLA partitions a program, it might move a rearranged array between
        # devices, so only what one device computes by itself gets another algorithm.
        return mesh.size == 1 or get_manual_device_kind() is not None

    is_nested = False  # It is true while a convolution's algorithm is lowered.

    def lower_product(context: Any, *operands: Any, **params: Any) -> Any:
        from jax._src.lax.lax import _dot_general_lower

        numbers = params["dimension_numbers"]
        # The libraries round differently, so hosts that repeat one update must choose
        # alike. A convolution is no part of an update.
        has_avx512 = (has_all_replicas or is_nested) and is_tuned_for_avx512()
        multiply = find_faster_product(context.avals_in, numbers, has_avx512)
        # A precision such as `highest` changes nothing on a CPU, but an algorithm that
        # a model names, such as `F64_F64_F64`, would be lost.
        is_plain = isinstance(params["precision"], tuple | None)
        is_fp32 = context.avals_out[0].dtype == np.float32
        if multiply and is_local() and is_plain and is_fp32:
            return mlir.lower_fun(multiply, multiple_results=False)(context, *operands)
        return _dot_general_lower(context, *operands, **params, platform="cpu")

    def lower_convolution(context: Any, *operands: Any, **params: Any) -> Any:
        from jax._src.lax.convolution import _conv_general_dilated_lower as lower_own

        nonlocal is_nested
        avals = [*context.avals_in, *context.avals_out]
        is_plain = all(
            x.size and x.ndim > 2 and jax.numpy.issubdtype(x.dtype, np.floating)
            for x in avals
        )
        # `convolve` may choose XLA's own convolution, which then arrives here again.
        if is_nested or not is_plain:
            return lower_own(
                context, *operands, **params, expand_complex_convolutions=True
            )
        # The processes of a mesh must compile the same program, whatever their cores.
        num_cores = count_cores() // mesh.size if jax.process_count() == 1 else 2
        settings = {"num_cores": max(num_cores, 1), "is_local": is_local()}
        lower = mlir.lower_fun(convolve, multiple_results=False)
        # The mesh axes over which the operands vary no longer matter, and a loop would
        # refuse a total that begins as a constant.
        plain = [jax.core.ShapedArray(x.shape, x.dtype) for x in context.avals_in]
        is_nested = True
        result = lower(context.replace(avals_in=plain), *operands, **settings, **params)
        is_nested = False
        return result

    rules: Any = _make_collective_rules(replace) if replace else ()
    is_cpu = is_on_cpus(mesh)
    if is_cpu:
        rules += ((jax.lax.conv_general_dilated_p, lower_convolution),)
    if is_cpu and HAS_SLOW_ROW_PRODUCTS:
        rules += ((jax.lax.dot_general_p, lower_product),)
    if not rules:
        return traced.lower()
    parameters = mlir.LoweringParameters(override_lowering_rules=rules)
    return traced.lower(_private_parameters=parameters)


def _make_collective_rules(replace: ReplaceCollective) -> tuple[Any, ...]:
    """Returns lowering rules for all-gathers and reduce-scatters that ask `replace`."""
    from jax._src.interpreters import mlir
    from jax._src.lax import parallel

    def lower(
        kind: str, dim: str, own: Any, context: Any, x: Any, **params: Any
    ) -> Any:
        [aval] = context.avals_in
        names = tuple(jax.tree.leaves(params["axis_name"]))
        compute = replace(kind, aval.size * aval.dtype.itemsize, names)
        if compute is None or params["axis_index_groups"] is not None:
            return own(context, x, **params)
        compute = functools.partial(compute, dim=params[dim], is_tiled=params["tiled"])
        return mlir.lower_fun(compute, multiple_results=False)(context, x)

    own_scatter = functools.partial(parallel._reduce_scatter_lowering, jax.lax.add_p)
    gather = "all-gather", "all_gather_dimension", parallel._all_gather_lowering
    scatter = "reduce-scatter", "scatter_dimension", own_scatter
    return (
        (parallel.all_gather_p, functools.partial(lower, *gather)),
        (parallel.reduce_scatter_p, functools.partial(lower, *scatter)),
    )


def is_traced_for_cpu() -> bool:
    """Returns whether the enclosing `shard_map`, or else JAX's default, is on CPUs."""
    device = jax.sharding.get_abstract_mesh().abstract_device
    return (jax.default_backend() if device is None else device.device_kind) == "cpu"


def is_traced_for_one_cpu() -> bool:
    """Returns whether a CPU device computes the traced code by itself.

    Where XLA partitions a program instead, it might move a reshaped array between
    devices.
    """
    is_alone = jax.sharding.get_abstract_mesh().size <= 1
    return is_traced_for_cpu() and (is_alone or get_manual_device_kind() is not None)


@contextlib.contextmanager
def promise_manual_devices(kind: str | None) -> Iterator[None]:
    """Declares that what is traced here without a mesh will run in a `shard_map`.

    Use it only with an `axis_env`, which keeps these traces apart in JAX's caches.
    """
    token = _promised_kind.set(kind)
    try:
        yield
    finally:
        _promised_kind.reset(token)


def get_manual_device_kind() -> str | None:
    """Returns the kind of device inside a `shard_map` over all axes, or else None.

    Anywhere else, XLA may have to partition an operation, and cannot do so to a kernel.
    """
    mesh = jax.sharding.get_abstract_mesh()
    if mesh.empty:
        return _promised_kind.get()
    if mesh.abstract_device is None or set(mesh.manual_axes) != set(mesh.axis_names):
        return None
    return str(mesh.abstract_device.device_kind)


def make_splash_kernel(
    num_heads: int,
    num_tokens: int,
    block_size: int,
    window: int | None,
    interpret: bool,
    output_name: str | None = None,
) -> Callable[..., Any]:
    """Returns Pallas's causal attention for TPUs, `(q, k, v, document_ids) -> out`.

    It takes one example, `[heads, tokens, head_dim]`, and does not scale the queries.
    `output_name` is the `checkpoint_name` of the results that its backward pass needs.
    """
    from jax.experimental.pallas.ops.tpu import splash_attention

    splash: Any = splash_attention
    reach = window or num_tokens
    hidden = np.zeros((block_size, block_size), bool)
    visible = ~hidden

    class Mask(splash.LocalMask):  # type: ignore[misc]
        # Pallas inspects every pair of blocks while tracing. Computing each entry would
        # take a minute for 65,536 tokens.
        def __getitem__(self, index: tuple[slice, slice]) -> Any:
            distance = index[0].start - index[1].start
            if distance < 0 or distance - block_size + 1 >= reach:
                return hidden
            if distance > 0 and distance + block_size <= reach:
                return visible
            return super().__getitem__(index)

    mask = Mask((num_tokens, num_tokens), (window and window - 1, 0), offset=0)
    # Two kernels for the backward pass: a single one stores dq once per block of keys.
    names = ("q", "kv", "q_dkv", "kv_dkv", "q_dq", "kv_dq")
    kernel = splash.make_splash_mha(
        splash.MultiHeadMask([mask] * num_heads),
        block_sizes=splash.BlockSizes(**{f"block_{n}": block_size for n in names}),
        head_shards=1,
        q_seq_shards=1,
        residual_checkpoint_name=output_name,
        interpret=interpret,
    )
    return lambda q, k, v, ids: kernel(
        q, k, v, None if ids is None else splash.SegmentIds(ids, ids)
    )


def call_cudnn_attention(
    arrays: Sequence[jax.Array],
    segments: Sequence[jax.Array] | None,
    window: int | None,
) -> tuple[jax.Array, ...]:
    """Calls cuDNN's causal attention, or its backward pass.

    This binds the primitives beneath JAX's own wrapper. That wrapper needs the GPU even
    to trace, hides the backward pass's inputs from `remat`, and in JAX 0.10.2 gives
    packed keys the offsets of the queries, which is wrong for grouped heads
    (jax-ml/jax#39521).

    Args:
        arrays: `(q, k, v)` for the forward pass, each `[B, T, heads, head_dim]`, or
            `(q, k, v, out, sums, d_out)` for the backward pass.
        segments: For packed rows with M slots each, `int32` arrays of the segments'
            lengths `[B, M]`, and of their offsets in `q` and in `k` `[B, M + 1]`. cuDNN
            reads each array flat, and an offset counts the values from the start of the
            batch. An unused slot must have the length 0.
        window: If set, each token attends to at most this many tokens, itself included.

    Returns:
        `(out, sums)` or `(dq, dk, dv)`, undefined for a token that is in no segment.
        `sums` has the log-sum-exp of each query's scores, `[B * M, heads, T]`.
    """
    from jax._src.cudnn import fused_attention_stablehlo

    cudnn: Any = fused_attention_stablehlo
    q, k, v, *saved = arrays
    unused = jax.numpy.zeros(0, q.dtype)
    lengths, q_offsets, kv_offsets = segments or (unused,) * 3
    # The unused operands are a bias and two tables of pages.
    operands = q, k, v, unused, lengths, lengths, q_offsets, kv_offsets, unused, unused
    masks = cudnn.MaskType
    params = {
        "scale": q.shape[3] ** -0.5,
        "seed": 0,
        "dropout_rate": 0.0,
        "variadic_args": (False, False),  # There is no bias, nor a gradient of one.
        "mask_type": masks.PADDING_CAUSAL if segments else masks.CAUSAL,
        "layout": cudnn.AttentionLayout.BTNH.value,
        "sliding_window_length": window,
    }
    lower = cudnn._dot_product_attention_fwd_cuda_lowering
    if "score_mod_name" in inspect.signature(lower).parameters:  # JAX 0.12 has these.
        params |= {"score_mod_name": None, "score_mod_jaxpr": None}
    if not saved:
        forward = cudnn._dot_product_attention_fwd_p
        return tuple(forward.bind(*operands, **params, is_training=True))
    out, sums, d_out = saved
    backward = cudnn._dot_product_attention_bwd_p
    return tuple(backward.bind(*operands, sums, out, d_out, **params))


def needs_fp32_products(platform: str, precision: str) -> bool:
    """Returns whether a scheme must raise `jax_default_matmul_precision` to "highest".

    By default, GPUs round the fp32 operands of matrix products and convolutions to
    TF32, and TPUs to bfloat16. A setting of the user's is left alone.

    Args:
        platform: That of the devices which compute.
        precision: The scheme's. Under `"bf16"`, the user has asked for speed.
    """
    # This runs at every step, and `jax.config.values` would copy all of JAX's options.
    is_unset = jax.default_matmul_precision.value is None
    return is_unset and platform != "cpu" and precision != "bf16"


@contextlib.contextmanager
def use_fp32_products(platform: str, precision: str) -> Iterator[None]:
    """Makes the products traced here keep all their bits, if `needs_fp32_products`.

    The setting holds only in this context and thread, so it reaches no other program.
    """
    with contextlib.ExitStack() as stack:
        if needs_fp32_products(platform, precision):
            stack.enter_context(jax.default_matmul_precision("highest"))
        yield


def get_varying_axes(array: Any) -> frozenset[str]:
    """Returns the mesh axes an array varies over in `shard_map(check_vma=True)`."""
    return frozenset(jax.typeof(array).manual_axis_type.varying)
