"""Reads the model out of a checkpoint, by the settings that it was saved with.

A checkpoint reflects how training was distributed: it may hold several diverged
replicas of the model, and pipeline blocks stacked in stage order. Both are undone here.
Frozen parameters stay as small as the run has held them, in bf16 or packed.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any

import jax
import numpy as np
from numpy.typing import NDArray

from diamond.compiler.kernels.quantized_matmul.packing import Packing
from diamond.compiler.parallelism.ensemble import locate_model
from diamond.compiler.passes.begin_plan import make_mesh_axes
from diamond.compiler.plan import MeshAxis
from diamond.compiler.step.eval_params import EvalSource, find_eval_sources
from diamond.dsl.vocabulary.parallelism import Ensemble, Population
from diamond.dsl.vocabulary.queries.roles import iter_strategies
from diamond.runtime.base.weights.lazy import Deferred, Index, Weights
from diamond.runtime.base.weights.safetensors import Tensors
from diamond.runtime.core.checkpoints import CheckpointReader
from diamond.runtime.core.checkpoints.identity import (
    EVAL_PARAMS,
    PACKINGS,
    Meta,
    read_saved_scheme,
)
from diamond.runtime.core.checkpoints.io_errors import wrap_io_errors
from diamond.runtime.core.checkpoints.regions import RegionReader
from diamond.runtime.core.training.lineage import read_best_member
from diamond.runtime.failures import SetupError, wrap_value_errors


def read_weights(
    reader: CheckpointReader, step: int, member: int | None = None
) -> Tensors:
    """Verifies a step, and reads all that `open_weights` returns."""
    reader.verify_collectively(step)
    return {name: x[()] for name, x in open_weights(reader, step, member).items()}


def open_weights(
    reader: CheckpointReader, step: int, member: int | None = None
) -> Weights:
    """Returns parameters and batch statistics by dotted path, e.g. `layers.0.kernel`.

    Each is `Deferred`, so nothing is read yet.

    Diverged replicas are averaged. If the checkpoint's scheme sets `average`, the
    weights averaged over training steps are used instead of the raw parameters. So are
    the weights that a schedule-free optimizer has for evaluation.

    Args:
        reader: The checkpoints of a run that did not use the reference engine.
        step: A saved step, whose files have been verified.
        member: For an ensemble or a population, the index of the model to read. That of
            a population defaults to the best. Otherwise, that of a replica to read.

    Raises:
        SetupError: If the run is an ensemble and `member` is None, or if the checkpoint
            has only the replicas' mean and `member` is given.
        InvalidSchemeError: If there is no such member.
    """
    meta = reader.metadata(step)
    scheme = read_saved_scheme(meta, reader.directory.parent)
    for axis, _ in iter_strategies(scheme, Population):
        member = read_best_member(meta, axis.size) if member is None else member
    # The mesh engine stores a leading dim for each *loose* axis, along which replicas
    # may differ. The axis of any members is the outermost of them.
    axes = make_mesh_axes(scheme) if meta["fields"]["engine"] == "mesh" else ()
    if member is None and any(isinstance(axis.strategy, Ensemble) for axis in axes):
        raise SetupError(
            f"`{scheme.name}` is an ensemble of several models: export the run of "
            "its student, or choose a `member`"
        )
    num_dims = sum(axis.is_loose for axis in axes)
    params = "params" if scheme.train.average is None else "average"
    regions, tensors = reader.open_separate(step), {}
    chosen: tuple[int, ...] = ()  # The first indices of the replicas to average.
    if member is not None:
        if not (axes and _has_all_replicas(meta, axes, regions)):
            raise SetupError(
                f"the checkpoint of `{scheme.name}` has only one model, since the "
                "mesh engine did not save it: omit `member`"
            )
        if any(axis.clients > axis.size for axis in axes):
            raise SetupError(
                "a client's own model is not built yet for this command: omit "
                "`member`, or use `load_model(member=...)` of the result in Python"
            )
        with wrap_value_errors():
            chosen = locate_model(axes, member)
    names = {leaf.name for leaf in regions.records}
    sources = find_eval_sources(names) if meta.get(EVAL_PARAMS) else {}
    for leaf in regions.records:
        field, _, path = leaf.name.partition("/")
        # The other variables are random keys and counters.
        is_weight = field == params or (field == "variables" and "float" in leaf.dtype)
        if not is_weight or 0 in leaf.shape:
            continue
        places = np.ndindex(leaf.shape[:num_dims])
        replicas = [x for x in places if x[: len(chosen)] == chosen]
        if leaf.name in regions.frozen_names:  # They are all equal.
            del replicas[1:]
        read = partial(_read_mean, regions, leaf.name, replicas)
        if path in sources and leaf.name not in regions.frozen_names:
            read = partial(_read_eval_mean, regions, leaf.name, sources[path], replicas)
        dtype = jax.numpy.dtype(leaf.dtype)
        tensors[path.replace("/", ".")] = Deferred(leaf.shape[num_dims:], dtype, read)
    return tensors


def _has_all_replicas(
    meta: Meta, axes: Sequence[MeshAxis], regions: RegionReader
) -> bool:
    """Returns whether a checkpoint in the mesh engine's layout has each replica's own.

    The actor engine, which alone stores a clock, saves their mean in every place. A
    served run saves one model, as if the axis of the sites had size 1.
    """
    sizes = tuple(axis.size for axis in axes if axis.is_loose)
    params = (leaf for leaf in regions.records if leaf.name.startswith("params/"))
    return "clock" not in meta and all(x.shape[: len(sizes)] == sizes for x in params)


def _read_eval_mean(
    regions: RegionReader,
    name: str,
    source: EvalSource,
    replicas: list[tuple[int, ...]],
    index: Index,
) -> Any:
    """Works like `_read_mean`, for a weight that follows from the optimizer's state."""

    def read(array_name: str) -> NDArray[Any]:
        region = () if array_name == source.b1 else index
        return np.asarray(_read_mean(regions, array_name, replicas, region))

    return source.compute(read(name), read)


def _read_mean(
    regions: RegionReader, name: str, replicas: list[tuple[int, ...]], index: Index
) -> Any:
    """Averages a region over replicas, of which it reads one at a time."""

    def read(place: tuple[int, ...]) -> NDArray[Any]:
        message = f"`{name}` could not be read, as if its checkpoint had been deleted"
        with wrap_io_errors(message):
            values = regions.read(name, (*(slice(x, x + 1) for x in place), *index))
        return values.reshape(values.shape[len(place) :])

    if len(replicas) == 1:
        return read(replicas[0])
    total = read(replicas[0]).astype(np.float64)
    for place in replicas[1:]:
        total += read(place)
    total /= len(replicas)
    return total


def find_narrow(
    reader: CheckpointReader, step: int, tensors: Weights
) -> dict[str, Packing | None]:
    """Returns the parameters among a step's `tensors` that it holds in few bits.

    Each has its packing, or None if it is in bf16 only because of `precision`.
    """
    packings = reader.metadata(step).get(PACKINGS, {})
    saved = {leaf.name for leaf in reader.open_separate(step).records}
    narrow: dict[str, Packing | None] = {}
    for name, tensor in tensors.items():
        path = name.replace(".", "/")
        if tensor.dtype.itemsize < 4 and f"variables/{path}" not in saved:
            narrow[name] = Packing(*packings[path]) if path in packings else None
    return narrow
