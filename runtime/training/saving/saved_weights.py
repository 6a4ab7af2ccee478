"""Reads the model out of a checkpoint, by the settings that it was saved with.

A checkpoint reflects how training was distributed: it may hold several diverged
replicas of the model, and pipeline blocks stacked in stage order. Both are undone here.
"""

from typing import Any

import jax
import numpy as np
from numpy.typing import NDArray

from diamond.compiler.passes.begin_plan import make_mesh_axes
from diamond.dsl.vocabulary.parallelism import Ensemble, Population
from diamond.dsl.vocabulary.queries.roles import iter_strategies
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.checkpoints import CheckpointReader
from diamond.runtime.checkpoints.identity import read_saved_scheme
from diamond.runtime.checkpoints.stacks import Stacking, read_stacking
from diamond.runtime.failures import SetupError
from diamond.runtime.training.lineage import read_best_member
from diamond.runtime.weights.safetensors import Tensors


def read_weights(
    reader: CheckpointReader, step: int, member: int | None = None
) -> Tensors:
    """Returns parameters and batch statistics by dotted path, e.g. `layers.0.kernel`.

    Diverged replicas are averaged. If the checkpoint's scheme sets `average`, the
    weights averaged over training steps are used instead of the raw parameters.

    Args:
        reader: The checkpoints of a run that did not use the reference engine.
        step: A saved step.
        member: For an ensemble or a population, the index of the model to read. That of
            a population defaults to the best.

    Raises:
        SetupError: If the run is an ensemble and `member` is None.
    """
    meta = reader.metadata(step)
    scheme = read_saved_scheme(meta, reader.directory.parent)
    for axis, _ in iter_strategies(scheme, Population):
        member = read_best_member(meta, axis.size) if member is None else member
    prefix = "params/" if scheme.train.average is None else "average/"
    stacking = read_stacking(meta, reader.directory.parent)
    tensors: Tensors = {}
    for name, array in reader.load_arrays(step, (prefix, "variables/")).items():
        if not jax.numpy.issubdtype(array.dtype, np.floating):
            continue  # Random keys and counters are no weights.
        _, _, path = name.partition("/")
        # Only the mesh engine stores a dim for each axis of replicas.
        if meta["fields"]["engine"] == "mesh":
            array = _average_replicas(scheme, array, member)
        tensors |= _unstack_blocks(stacking, path, array)
    return tensors


def _average_replicas(
    scheme: Scheme, array: NDArray[Any], member: int | None
) -> NDArray[Any]:
    """Averages over the leading dims that index diverged replicas."""
    axes = make_mesh_axes(scheme)
    if member is None and any(isinstance(axis.strategy, Ensemble) for axis in axes):
        raise SetupError(
            f"`{scheme.name}` is an ensemble of several models: export the run of "
            "its student"
        )
    # There is one such dim per *loose* mesh axis, along which replicas may differ.
    loose_axes = [axis for axis in axes if axis.is_loose]
    if member is not None:  # The axis of the members is the outermost of them.
        array, loose_axes = array[member], loose_axes[1:]
    dims = tuple(range(len(loose_axes)))
    return array.mean(dims, dtype=np.float64).astype(array.dtype) if dims else array


def _unstack_blocks(
    stacking: Stacking | None, path: str, array: NDArray[Any]
) -> Tensors:
    """Names an array by its dotted path, splitting stacked pipeline blocks."""
    if stacking is None or not path.startswith(f"{stacking.path}/"):
        return {path.replace("/", "."): array}
    suffix = path.removeprefix(f"{stacking.path}/").replace("/", ".")
    rows = enumerate(stacking.list_blocks(len(array)))
    prefix = stacking.path.replace("/", ".")
    return {f"{prefix}.{x}.{suffix}": array[row] for row, x in rows if x is not None}
