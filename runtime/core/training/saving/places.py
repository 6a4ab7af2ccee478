"""Saves and restores a run's position, or *place*, in its data with its checkpoints.

The place decides which text is held out, so it is needed to open the data. That comes
before the run's directory is locked and its checkpoints are verified. `check_place`
therefore confirms later that the place suits the checkpoint from which the run starts.

A user's loader also has a state, which is restored only once that checkpoint is known.
"""

import contextlib
from pathlib import Path
from typing import Any

from diamond.dsl.vocabulary import Chats, Scheme, Text
from diamond.dsl.vocabulary.data import Arrays, Images, Table
from diamond.dsl.vocabulary.queries.roles import count_sites, get_partition
from diamond.runtime.base.processes import Peers
from diamond.runtime.base.processes.peers import fail_together, gather_results
from diamond.runtime.base.run_storage import find_run_storage
from diamond.runtime.base.storage.run_layout import RunDirectory, format_step_name
from diamond.runtime.core.checkpoints import manifest
from diamond.runtime.core.checkpoints.identity import Meta, read_saved_scheme
from diamond.runtime.core.data.dataset import Fingerprint, StatefulBatches
from diamond.runtime.core.data.open import find_context
from diamond.runtime.core.data.place import BatchSize, Place, parse_sizes
from diamond.runtime.core.training.skipped_batches import SkippedBatches
from diamond.runtime.failures import Failure, RunError, SetupError

PLACE = "place"  # This is the key in a checkpoint's metadata.
LOADERS = "loaders"  # Under this one, it has the state of each process's loader.


def measure_batch(scheme: Scheme, first: int = 0) -> BatchSize:
    """Returns the size of a scheme's batches, as that from the batch `first` on."""
    data = scheme.data
    # A plugin may have no `batch`, or mean something else by it.
    rows = batch if type(batch := getattr(data, "batch", 1)) is int else 1
    rows //= count_sites(scheme) if get_partition(scheme) else 1
    context = find_context(data, scheme.model) if isinstance(data, Text) else 1
    return BatchSize(first, max(rows, 1), context)


def read_place(
    scheme: Scheme, run_dir: Path, branch_from: Path | None, peers: Peers
) -> Place:
    """Returns the place from which a run goes on under `scheme`.

    That is the place of its newest checkpoint, or else of `branch_from`.
    """

    def read() -> Place:
        if branch_from:  # Only the other run has been fetched from any bucket so far.
            find_run_storage(run_dir).refresh()
        run = RunDirectory(run_dir)
        own = [run.checkpoints / format_step_name(x) for x in run.list_saved_steps()]
        for path in filter(None, [*reversed(own), branch_from]):
            # Damage is reported when the run starts.
            with contextlib.suppress(Failure, KeyError, TypeError, ValueError):
                found = manifest.read_manifest(path)
                return _parse_place(found.meta, found.step, run_dir)
        return Place()

    sizes, sources, next_batch, step = peers.run_on_first(read)
    place = Place(parse_sizes(sizes), sources, next_batch, step)
    return place.resize(measure_batch(scheme, place.next_batch))


def _parse_place(meta: Meta, step: int, run_dir: Path) -> Place:
    next_batch = SkippedBatches.from_meta(meta).batch_index(step)
    # Without a place, a run has read as if its batches always had their latest size.
    if PLACE not in meta:
        sizes = [measure_batch(read_saved_scheme(meta, run_dir))]
        return Place(sizes, {}, next_batch, step)
    return Place(**meta[PLACE], next_batch=next_batch, step=step)


def describe_place(place: Place, data: Fingerprint, step: int, meta: Meta) -> Meta:
    """Returns the entry for the checkpoint of `step`, whose others are `meta`."""
    next_batch = SkippedBatches.from_meta(meta).batch_index(step)
    sources = data.places.describe(next_batch) if data.places else {}
    return {"sizes": [*map(list, place.sizes)], "sources": sources}


def describe_loaders(
    loader: StatefulBatches, step: int, meta: Meta, peers: Peers
) -> list[Any]:
    """Returns each process's entry for the checkpoint of `step`.

    Raises:
        RunError: If processes that train on the same rows have read different ones.
    """
    next_batch = SkippedBatches.from_meta(meta).batch_index(step)
    entries = gather_results(peers, lambda: loader.describe(next_batch))
    first_ranks: dict[str, int] = {}
    for rank, entry in enumerate(entries):
        other = first_ranks.setdefault(str(entry["share"]), rank)
        pairs = zip(entry["digests"], entries[other]["digests"], strict=False)
        if any(own != others for own, others in pairs):
            raise RunError(
                f"the loaders of processes {other} and {rank} began alike, and so were "
                f"taken for the same data, but differ after step {step:,}: give them "
                "the same seeds, or different data from their first batch on"
            )
    return entries


def resume_loader(
    loader: StatefulBatches, step: int, saved: Meta, peers: Peers, *, may_change: bool
) -> None:
    """Has this process's loader go on after `step`, whose metadata is `saved`."""
    next_batch = SkippedBatches.from_meta(saved).batch_index(step)
    entries = saved.get(LOADERS, [])
    with fail_together(peers):
        own_first = [*entries[peers.rank :], *entries[: peers.rank]]
        loader.resume(next_batch, own_first, may_restart=may_change)


def moves_split(old: Scheme, new: Scheme, *, has_other_contents: bool) -> bool:
    """Returns whether a change could hold out examples that were trained on.

    Only conversations are split by content. Equal rows are common in a table, where
    that would bias both sides.
    """
    data = new.data
    if not isinstance(data, Table | Arrays | Images | Chats | Text):
        return False
    if not (isinstance(data.held_out, float) and data.held_out):
        return False
    before = getattr(old.data, "held_out", 0)
    is_moved = not isinstance(before, int | float) or data.held_out > before
    is_stable = False
    match old.data, data:
        case Chats() as was, Chats() as now:
            is_stable = "position" not in (was.split, now.split)
        case Table() as earlier, Table() as table:
            is_stable = bool(table.time) and earlier.time == table.time
            is_moved |= (earlier.time, earlier.group) != (table.time, table.group)
        case Text(), Text():  # The chunks' length and number decide where they lie.
            is_moved |= data.held_out != before
            is_moved |= measure_batch(old).context != measure_batch(new).context
    return is_moved or (has_other_contents and not is_stable)


def refuse_new_split(scheme: Scheme) -> None:
    """Refuses a change that has moved the held-out split, unless that is allowed."""
    if "new_split" not in scheme.train.allow:
        raise SetupError(
            "the data would be split anew, so the run could hold out examples that it "
            "has trained on: undo the change, or accept too low a loss with `allow = "
            "[new_split]` in `train`; only a fraction as `held_out` moves in this way"
        )


def refuse_new_inputs(scheme: Scheme, reason: str) -> None:
    """Refuses a change of what trained weights get, unless that is allowed."""
    if "new_inputs" not in scheme.train.allow:
        raise SetupError(
            f"the trained weights do not fit the changed data, since {reason}: train "
            "in a new directory; if there are as many classes and categories as "
            "before, `allow = [new_inputs]` in `train` has the weights learn anew"
        )


def check_place(place: Place, data: Fingerprint, step: int, saved: Meta) -> None:
    """Raises `SetupError` if the data was opened for another checkpoint's place."""
    # While the data's settings stay, all checkpoints lead to the same batches.
    is_in_doubt = place.step != step and (PLACE in saved or len(place.sizes) > 1)
    if is_in_doubt and describe_place(place, data, step, saved) != saved.get(PLACE):
        raise SetupError(
            f"the run goes on from step {step:,}, but its changed data was opened for "
            "another checkpoint: repeat the command"
        )
