"""Quantizes the frozen base weights of a LoRA model, as `lora(base = ...)` asks.

Linear layers and experts are *packed* in few bits. Embeddings, the output head and the
routers of a mixture are not: they are a small part of a large model, and rounding them
does the most harm. `kernels/quantized_matmul/packing.py` has the formats.
"""

import math
import re
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from diamond.compiler.kernels.quantized_matmul.packing import FORMATS, Packing
from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes
from diamond.compiler.plan import EXPERT_DIM
from diamond.dsl.diagnostics.diagnostic import NOT_BUILT
from diamond.dsl.vocabulary.queries.groups import find_group, is_head
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.core.models.adapters import find_input_dims
from diamond.runtime.core.models.blocks import locate_blocks
from diamond.runtime.core.models.dim_names import read_dim_names
from diamond.runtime.core.models.layers import Dense, PackedParam

_COMPUTE_DTYPES = {"bf16": "bfloat16", "fp32": "float32", "fp64": "float64"}
# Removing `base` would be no way out, since a quantized download supplies its own.
_UNPACKED = "write `base = bf16` with `precision = bf16`"
_pack = jax.jit(Packing.pack, static_argnums=0)  # Equal kernels share its trace.


def narrow_base[M: nnx.Module](
    module: M, train: Train, axes: ModelAxes = UNSHARDED
) -> M:
    """Packs the kernels that `train` asks for, in place, and returns the module.

    Args:
        module: A model that already has its adapters.
        train: The format, and the groups that say what is frozen.
        axes: The device groups that have yet to shard this module.

    Raises:
        ValueError: If nothing can be packed, or a layer only in some of the blocks.
    """
    name = train.adapt and train.adapt.base
    # Under `precision = bf16`, all frozen weights have that type anyway.
    if not name or name == train.precision:
        return module
    packings, trained = {}, []
    for path, kernel, start, stop in _iter_kernels(module):
        dims, size = read_dim_names(kernel), kernel.shape[stop - 1]
        # Models are released with only their experts in MXFP4, and trained for that.
        if name == "mxfp4" and EXPERT_DIM not in dims:
            continue
        if not find_group(train, path).frozen:
            trained.append(path)
            continue
        # A block must not straddle shards. The dims of a model that is not built in get
        # their names later, so any of them may turn out to be sharded.
        is_built_in = "std" in kernel.get_metadata()
        local_size = axes.local_size(dims[stop - 1] if is_built_in else "mlp", size)
        block = math.gcd(local_size, FORMATS[name].group) if name in FORMATS else 1
        packings[path] = Packing(name, stop - 1 - kernel.ndim, block, stop - start)
    _check_packings(name, packings, trained, locate_blocks(module)[0])
    return pack_base(module, packings, train.precision)


def pack_base[M: nnx.Module](
    module: M, packings: Mapping[str, Packing], precision: str
) -> M:
    """Packs the kernels at some `/`-joined paths, in place, and returns the module."""
    dtype = jnp.dtype(_COMPUTE_DTYPES[precision])
    for keys, kernel in list(nnx.iter_graph(module)):
        if packing := packings.get("/".join(map(str, keys))):
            kernel.set_value(_pack(packing, kernel.get_value()))
            kernel.set_metadata(packing=packing, wide_dtype=dtype)
            object.__setattr__(kernel, "__class__", PackedParam)
    return module


def _iter_kernels(module: nnx.Module) -> Iterator[tuple[str, Any, int, int]]:
    """Yields each kernel that could be packed, with the range of its input dims."""
    nodes = dict(nnx.iter_graph(module))
    for keys, param in nodes.items():
        path = "/".join(map(str, keys))
        if not isinstance(param, nnx.Param) or is_head(path):
            continue
        layer = nodes[keys[:-1]]
        dims, role = read_dim_names(param), getattr(param, "torch_role", None)
        if role is not None:
            # A convolution repeats this name, and a table has none.
            if role and dims.count("inputs") == 1:
                yield path, param, dims.index("inputs"), dims.index("inputs") + 1
        elif dims[:1] == (EXPERT_DIM,) and "rank" not in dims:
            yield path, param, 1, 2
        elif keys[-1] == "kernel" and isinstance(
            layer, Dense | nnx.Linear | nnx.LinearGeneral
        ):
            yield path, param, *find_input_dims(layer)


def _check_packings(
    name: str, packings: Mapping[str, Packing], trained: list[str], blocks: str
) -> None:
    if not packings:
        layers = "linear layers beside its head (those of NNX or PyTorch)"
        what = "experts" if name == "mxfp4" else layers
        raise ValueError(
            f"`base = {name}` of `lora` has no effect, since the model has no frozen "
            f"{what}: " + ("write `base = nf4`" if name == "mxfp4" else _UNPACKED)
        )
    # Loops and stages compile one block for all.
    number = re.compile(rf"^{re.escape(blocks)}/\d+/")
    kinds = {number.sub("*/", path) for path in packings}
    if mixed := [path for path in trained if number.sub("*/", path) in kinds]:
        raise ValueError(
            f"`groups` train `{mixed[0]}`, which the other blocks hold in {name}"
            f"{NOT_BUILT}: train that layer in all blocks or in none, or {_UNPACKED}"
        )
