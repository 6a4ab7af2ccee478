"""Compares the arrays that a checkpoint lists with those that a state needs.

`saved` is always the manifest's list of names, dtypes and shapes. `abstract` is the
state to restore, in which shapes may stand for the arrays. No array is read here.
"""

from typing import Any

from diamond.runtime.core.checkpoints import leaves
from diamond.runtime.core.checkpoints.compatibility import describe_differences
from diamond.runtime.core.checkpoints.leaves import Arrays
from diamond.runtime.core.checkpoints.manifest import LeafRecord
from diamond.runtime.failures import SetupError, truncate_lines

Records = tuple[LeafRecord, ...]
# JAX silently narrows these dtypes unless `jax_enable_x64` is set.
_X64_DTYPES = ("float64", "int64", "uint64", "complex128")


def select_targets(abstract: Any, names: set[str]) -> Arrays:
    """Returns the restore targets of the paths in `names`."""
    # In pytree order, so that all ranks create their global arrays in one order.
    return {name: x for name, x in leaves.to_targets(abstract).items() if name in names}


def collect_names(saved: Records, abstract: Any) -> set[str]:
    """Returns the paths that occur in the checkpoint or in the new state."""
    return {leaf.name for leaf in saved + leaves.record_leaves(abstract)}


def find_mismatches(saved: Records, abstract: Any) -> set[str]:
    """Returns the paths that differ in shape or dtype, or exist on only one side."""
    old, new = ({*map(_widen, x)} for x in (saved, leaves.record_leaves(abstract)))
    return {leaf.name for leaf in old ^ new}


def _widen(leaf: LeafRecord) -> LeafRecord:
    """Ignores that a frozen parameter is in bf16, since restoring converts it.

    A run may thus change its precision, or begin to train such a parameter.
    """
    if leaf.dtype == "bfloat16" and leaf.name.startswith(("params/", "average")):
        return LeafRecord(leaf.name, "float32", leaf.shape)
    return leaf


def make_mismatch_error(saved: Records, abstract: Any) -> SetupError:
    """Returns an error that lists the arrays of `find_mismatches`."""
    lines = describe_differences(
        {leaf.name: leaf.format_type() for leaf in saved},
        {leaf.name: leaf.format_type() for leaf in leaves.record_leaves(abstract)},
    )
    title = "the checkpoint's arrays do not match this scheme:"
    if all(line.lstrip().startswith("mixers/") for line in lines):
        title = f"a run with residuals must keep its `offload` of parameters; {title}"
    return SetupError("\n".join([title, *truncate_lines(lines)]))


def check_part(
    saved: Records, abstract: Any, replica: int | None, given: Arrays
) -> None:
    """Raises `SetupError` unless the checkpoint has every array of `abstract`.

    With `replica`, an array whose first dim is 1 also matches one that has that row.
    The arrays that are `given` need not be there.
    """
    shapes = {leaf.name: leaf.shape for leaf in leaves.record_leaves(abstract)}
    needed = tuple(leaf for leaf in saved if leaf.name in shapes)
    if replica is not None:
        counts = {
            leaf.name: leaf.shape[0]
            for leaf in needed
            if shapes[leaf.name][:1] == (1,) and leaf.shape[:1] > (1,)
        }
        for name, count in counts.items():
            if not 0 <= replica < count:
                raise SetupError(
                    f"`{name}` in the checkpoint has {count} replicas, so replica "
                    f"{replica} cannot be read: resume with {count} replicas"
                )
        needed = resize_records(needed, abstract, set(counts))
    if find_mismatches(needed, abstract) - given.keys():
        raise make_mismatch_error(needed, abstract)


def check_precision(saved: Records, arrays: Arrays) -> None:
    """Raises `SetupError` if one of the restored `arrays` has lost its 64 bits."""
    for leaf in saved:
        # An array that was not restored is missing, or is a placeholder without a type.
        dtype = getattr(arrays.get(leaf.name), "dtype", leaf.dtype)
        if leaf.dtype in _X64_DTYPES and dtype != leaf.dtype:
            # Orbax restores in threads, which `with jax.enable_x64` does not reach.
            raise SetupError(
                f"`{leaf.name}` in the checkpoint is {leaf.dtype} but was restored as "
                f"{dtype}: enable 64-bit types globally with "
                '`jax.config.update("jax_enable_x64", True)`'
            )


def resize_records(saved: Records, abstract: Any, names: set[str]) -> Records:
    """Gives the records in `names` the leading dim that `abstract` has."""
    sizes = {leaf.name: leaf.shape[:1] for leaf in leaves.record_leaves(abstract)}
    return tuple(
        LeafRecord(leaf.name, leaf.dtype, sizes[leaf.name] + leaf.shape[1:])
        if leaf.name in names
        else leaf
        for leaf in saved
    )
