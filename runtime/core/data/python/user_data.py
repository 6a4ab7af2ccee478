"""Implements `diamond.dataset`, for Python programs that bring their own data.

The data is hashed so that a run cannot be resumed on different data: arrays completely,
a map-style dataset by its length and a sample, and a function by the batch of step 0.
A loader is known by the types of its arrays, and checked when its state is restored.
"""

import hashlib
import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from numbers import Real
from typing import Any

import jax
import numpy as np

from diamond.compiler.program.batches import cast_exactly, count_examples
from diamond.compiler.program.evaluation import check_example_shapes
from diamond.compiler.step.batch_tree import Template, flatten_batch, make_template
from diamond.dsl.vocabulary.partition import Files, Partition
from diamond.runtime.base.console.user_warnings import warn_user
from diamond.runtime.core.data.array_dataset import ArrayDataset, explain_lone_class
from diamond.runtime.core.data.dataset import (
    CONTENTS_KEY,
    HELD_OUT_KEY,
    Batch,
    Dataset,
    Fingerprint,
    select_rows,
)
from diamond.runtime.core.data.python.loaders.batches import (
    LoaderBatches,
    Share,
    as_data_error,
    hash_batch,
)
from diamond.runtime.core.data.python.loaders.cursor import Cursor
from diamond.runtime.core.data.python.loaders.items import Items
from diamond.runtime.core.data.python.loaders.kinds import is_batched, is_stream
from diamond.runtime.core.data.python.loaders.states import decode_state
from diamond.runtime.core.data.python.user_arrays import (
    FORMS,
    Forms,
    add_masks,
    complete_forms,
    convert_columns,
    make_forms,
)
from diamond.runtime.core.data.python.user_datasets import (
    Dtypes,
    FunctionDataset,
    Gather,
    UserDataset,
    choose_dtypes,
)
from diamond.runtime.core.data.python.user_rows import (
    MIN_ENDLESS_LENGTH,
    Rows,
    find_template,
    index_rows,
    is_map_style,
    open_rows,
    scan_rows,
)
from diamond.runtime.core.data.sampling import make_permutation, split_held_out
from diamond.runtime.core.data.sites.partition import partition_dataset, to_rows
from diamond.runtime.failures import DataError

NUM_HASHED_EXAMPLES = 64
# Rounding blurs a column once its error is this share of the interquartile range.
MAX_ROUNDING = 0.002


def dataset(
    source: Any,
    *,
    batch: int | None = None,
    held_out: Any = 0.0,
    seed: int = 0,
    classes: int | None = None,
    pad_to: Mapping[Any, int] | None = None,
    partition: Partition | None = None,
    sites: int | None = None,
    clients: int | None = None,
) -> UserDataset:
    """Creates a dataset for a run from arrays, a dataset, a loader or a function.

    The loss receives batches with the structure and the types of `source`. Only 64-bit
    numbers are narrowed to 32 bits, unless the scheme's precision is fp64. Integers
    beyond 32 bits also need `jax_enable_x64` before this call.

    A data frame that you pass alone becomes a dict of its columns. One inside a tuple
    or a dict, as in `(frame, labels)`, becomes a matrix, and later frames are matched
    to its columns by name. Held-out data is kept in memory.

    A sequence that exceeds its length in `pad_to` is refused, and never cut. Name a
    nested array as `"text/ids"`.

    At most 20,000 examples or 64 MiB are checked at the start. A later example that
    fails stops the run with a checkpoint.

    A loader's state is saved with each checkpoint. When the loader ends, it begins
    another epoch. If several processes have different loaders, a global batch is made
    of one part from each. If their first batches are equal, it is that of one loader.

    Args:
        source: One of four forms. Arrays with one row per example, in any tree of
            dicts and tuples, or a data frame. An object with `__len__` and
            `__getitem__`, such as a list or a dataset of PyTorch, Hugging Face or
            Grain, whose examples are stacked. Both are reshuffled every epoch. A
            loader: an iterable that has `state_dict` and `load_state_dict`, or whose
            iterator has `get_state` and `set_state`. Or a function `step -> batch`,
            which must be deterministic, so that a resumed run sees the same data.
            Batches are read in a background thread.
        batch: Global batch size. Omit it for a function, and for a loader that yields
            batches. With it, a loader must yield single examples.
        held_out: Arrays or a dataset to evaluate on or, unless `source` is a function
            or a loader, the fraction of its examples to set aside. Beside a loader, it
            may be any iterable that ends, and yields the same kind of items.
        seed: Shuffling seed. A loader shuffles by itself.
        classes: Number of classes in `y`, or vocabulary size, for built-in models. It
            is inferred from arrays if `y` is a vector of non-negative integers.
        pad_to: A length for each array whose examples vary in their first dim, such as
            `{"tokens": 64}`. A batch has a `diamond.Padded` in the place of each.
        partition: How to deal the examples to sites, such as `diamond.Dirichlet()`.
        sites: The number of those sites, as in the scheme's mesh.
        clients: The scheme's `clients`. The examples are then dealt to these, of which
            each round draws one for every site, from the scheme's seed. The run
            arranges these batches in rounds, so they are not those of `batch_at`.

    Raises:
        ValueError: If an array is not numeric, is empty, differs in length from the
            others, or has numbers that 32 bits cannot hold, or if an argument does not
            apply to this kind of source.
        DataError: If `batch` exceeds the size of the training set.

    Example:
        >>> import diamond
        >>> table = {"x": np.ones((8, 2)), "y": np.arange(8)}
        >>> diamond.dataset(table, batch=4).batch_at(0)["x"].shape
        (4, 2)
        >>> data = diamond.dataset(lambda step: {"x": np.full((4, 2), step)})
        >>> data.batch_at(3)["x"][0].tolist()
        [3, 3]
        >>> data = diamond.dataset([{"ids": [5, 6]}], batch=1, pad_to={"ids": 3})
        >>> data.batch_at(0)["ids"].mask.tolist()
        [[True, True, False]]
    """
    if partition is not None or sites is not None or clients is not None:
        is_dealt = isinstance(partition, Partition) and partition != Files()
        if not (partition and is_dealt and isinstance(sites, int) and sites > 0):
            raise ValueError(
                "write both, as in `partition=diamond.Even(), sites=4`, or with "
                '`diamond.ByColumn("owner")` to divide by an array; for a site\'s '
                "own files, use `partition = files` with a `@diamond.data` function"
            )
        if not (clients is None or (isinstance(clients, int) and clients >= sites)):
            raise ValueError(
                f"`clients` must be a whole number of at least `sites={sites}`, not "
                f"{clients!r}"
            )
        whole = dataset(
            source=source,
            batch=batch,
            seed=seed,
            held_out=held_out,
            classes=classes,
            pad_to=pad_to,
        )
        count, num_drawn = clients or sites, clients and sites
        dealt = partition_dataset(to_rows(whole), partition, count, None, num_drawn)
        digests = {**whole.fingerprint.digests, "data.sites": f"{count}, {partition}"}
        dealt = replace(dealt, fingerprint=replace(whole.fingerprint, digests=digests))
        return UserDataset(dealt, whole.template, whole.source_dtypes, whole.blurred)
    fraction: Any = 0.0
    other = None if isinstance(held_out, Mapping) and not held_out else held_out
    if isinstance(held_out, Real | None):
        fraction, other = 0.0 if held_out is None else held_out, None
        if not 0 <= fraction < 1:
            raise ValueError(f"`held_out` must be a fraction below 1, not {held_out}")
    if callable(source):
        if batch is not None or fraction:
            raise ValueError(
                "a function source determines the batch size and cannot be split: omit "
                "`batch`, and pass `held_out` as arrays"
            )
        return _open_function(source, other, classes, pad_to)
    if batch is not None and (not isinstance(batch, int | np.integer) or batch < 1):
        raise ValueError(f"`batch` must be a number of examples, not {batch!r}")
    if batch is not None and is_batched(source):
        warn_user(
            f"the data yields batches already, and a step stacks {batch} of them: omit "
            "`batch` to train on each as it is"
        )
    if _is_loader(source, batch):
        if fraction or seed:
            raise ValueError(
                "a loader shuffles by itself and cannot be split: omit `seed`, and "
                "pass `held_out` as arrays or as another loader"
            )
        return _open_loader(source, batch and int(batch), other, classes, pad_to)
    template = find_template(source, "the data")
    if batch is None:
        subject = "a dataset needs" if is_map_style(source) else "arrays need"
        raise ValueError(f"{subject} `batch`, the number of examples per step")
    columns = {} if is_map_style(source) else flatten_batch(template, source)
    forms = make_forms(template, pad_to, columns)
    rows = open_rows(source, template, forms, "the data")
    sample = rows.arrays or scan_rows(rows)
    source_dtypes, narrowed = _narrow(sample)
    blurred = _check_rounding(sample)
    dtypes = choose_dtypes(source_dtypes)
    # These settings determine the batches, so they must also match on resume.
    settings = {"data.batch": batch, HELD_OUT_KEY: fraction, "data.seed": seed}
    hashed = narrowed if rows.arrays else _select_repeatable(rows)
    fingerprint = _make_fingerprint(hashed, settings, complete_forms(forms, sample))
    lone_class = None
    if count_examples(sample) == rows.count and not classes:
        classes = _count_classes(sample)
        if classes and np.count_nonzero(sample["y"] == classes - 1) == 1:
            advice = "pass their number as `classes` to `diamond.dataset`"
            lone_class = explain_lone_class("the highest class", advice)
    train_rows, held_out_rows = split_held_out(rows.count, fraction)
    # A map-style dataset has no arrays here, so `shuffled` only supplies its row
    # numbers.
    arrays = rows.arrays or {}
    shuffled = ArrayDataset(
        arrays,
        train_rows,
        held_out_rows,
        batch,
        seed,
        classes,
        fingerprint,
        dtypes,
        lone_class=lone_class,
    )
    padded_template = add_masks(template, forms)
    if rows.arrays and other is None:
        return UserDataset(shuffled, padded_template, source_dtypes, blurred)

    shapes = {name: (batch, *array.shape[1:]) for name, array in sample.items()}

    def read_batch(step: int, part: slice) -> Batch:
        numbers = shuffled.find_rows(step, part)
        return _check_batch(lambda: rows.read(numbers), shapes, step, len(numbers))

    if len(held_out_rows):
        held_out_batch = _check_held_out(rows.read(held_out_rows), narrowed)
    else:
        held_out_batch = _read_held_out(other, template, forms, narrowed)
    flat = FunctionDataset(
        read_batch,
        held_out_batch,
        shapes,
        dtypes,
        fingerprint,
        len(train_rows),
        classes,
    )
    index = partial(index_rows, shuffled, rows, held_out_batch)
    return UserDataset(flat, padded_template, source_dtypes, blurred, index)


def to_dataset(data: Any) -> Dataset:
    """Returns a dataset as it is, and makes one of a loader that yields batches."""
    return dataset(data) if needs_wrapping(data) else data


def needs_wrapping(data: Any) -> bool:
    """Returns whether `data` is a loader that `diamond.dataset` has not been given."""
    return not hasattr(data, "batch_at") and _is_loader(data, None)


def _is_loader(source: Any, batch: int | None) -> bool:
    """Returns whether `source` is read by iterating over it."""
    # A `MapDataset` of Grain can be read in both ways. It is iterated over if it has
    # been batched or repeated, since its order is then meant to be that of training.
    if hasattr(source, "to_iter_dataset") and is_map_style(source):
        is_endless = len(source) >= MIN_ENDLESS_LENGTH
        return is_endless or (batch is None and is_batched(source))
    return is_stream(source)


def _open_loader(
    loader: Any,
    batch: int | None,
    held_out: Any,
    classes: int | None,
    pad_to: Mapping[Any, int] | None,
) -> UserDataset:
    with as_data_error("the loader cannot be used"):
        cursor = Cursor(loader)
        if not cursor.is_in_place:
            cursor.move_to(cursor.origin)
        peeked = [next(cursor) for _ in range(batch or 1)]
        items = Items.like(peeked[0], pad_to, are_batches=batch is None)
        try:
            first = items.convert(peeked)
            num_rows = count_examples(first)
        except ValueError as error:
            advice = "" if batch else "; if it yields single examples, pass `batch`"
            raise ValueError(f"{error}{advice}") from error
        # This also shows that the loader takes its state back, before a run needs that.
        cursor.move_to(cursor.origin)
        digest = hash_batch(first)
        is_repeatable = hash_batch(items.read_batch(num_rows, cursor)) == digest
    if not is_repeatable:
        warn_user(
            "the loader yields another first batch when its state is restored, so a "
            "resumed run will not repeat an uninterrupted one exactly: seed its "
            "shuffling and its random transformations"
        )
    # Grain's `DataLoader` compares the `repr` of its source with the one in a state.
    if re.search(r" object at 0x\w+>", repr(decode_state(cursor.origin.state))):
        warn_user(
            "the loader's state names an object by its address, so another process may "
            "refuse it on resuming: give the loader's source and sampler a `__repr__`"
        )
    source_dtypes, narrowed = _narrow(first)
    if is_stream(held_out) or _is_loader(held_out, batch):
        with as_data_error("`held_out` cannot be used"):
            held_out_batch = _check_held_out(items.read_held_out(held_out), narrowed)
    else:
        held_out_batch = _read_held_out(held_out, items.template, items.forms, narrowed)

    def for_process(rank: int, gather: Gather) -> FunctionDataset:
        # Processes whose loaders begin alike have been given the same data.
        digests = gather(digest)
        distinct = list(dict.fromkeys(digests))
        share = Share(distinct.index(digests[rank]), len(distinct))
        if batch and batch % share.total:
            raise DataError(
                f"`batch={batch}` cannot be divided among {share.total} loaders: "
                f"choose a multiple of {share.total}"
            )
        own_rows = batch // share.total if batch else num_rows
        size = own_rows * share.total
        shapes = {name: (size, *array.shape[1:]) for name, array in narrowed.items()}
        batches = LoaderBatches(
            cursor.copy(),
            replace(items),  # Each run warns by its own scheme.
            own_rows,
            item_rows=1 if batch else num_rows,
            share=share,
            is_repeatable=is_repeatable,
        )

        def read_batch(step: int, rows: slice) -> Batch:
            part = batches.read(step, rows)
            return _check_batch(lambda: part, shapes, step, len(range(size)[rows]))

        # The first batch cannot identify a loader, whose seed may be in its state.
        settings = {"data.batch": size, "different loaders": share.total}
        forms = complete_forms(items.forms, first)
        fingerprint = replace(
            _make_fingerprint(select_rows(narrowed, slice(0)), settings, forms),
            checksums={
                "first batches": " ".join(distinct),
                "held-out data": hash_batch(held_out_batch),
            },
            loader=batches,
        )
        dtypes = choose_dtypes(source_dtypes)
        return FunctionDataset(
            read_batch, held_out_batch, shapes, dtypes, fingerprint, None, classes
        )

    flat = for_process(0, lambda value: [value])
    template = add_masks(items.template, items.forms)
    return UserDataset(
        flat, template, source_dtypes, _check_rounding(first), for_process=for_process
    )


def _open_function(
    function: Callable[[int], Any],
    held_out: Any,
    classes: int | None,
    pad_to: Mapping[Any, int] | None,
) -> UserDataset:
    first = function(0)
    template = make_template(first)
    forms = make_forms(template, pad_to, flatten_batch(template, first))

    def convert(batch: Any) -> Batch:
        return convert_columns(flatten_batch(template, batch, "it"), forms)

    first_batch = convert(first)
    num_rows = count_examples(first_batch)
    source_dtypes, narrowed = _narrow(first_batch)
    shapes = {name: array.shape for name, array in narrowed.items()}

    # A run reads step 0 again, which shows whether the function is deterministic.
    expected: str | None = hash_batch(first_batch)

    def read_batch(step: int, rows: slice) -> Batch:
        nonlocal expected
        given = function(step)
        batch = _check_batch(lambda: convert(given), shapes, step, num_rows)
        if step == 0 and expected and hash_batch(batch) != expected:
            expected = None
            warn_user(
                "the data's function gives two different batches for the same step, so "
                "a resumed run will repeat or skip data: seed its random numbers by "
                "the step, or pass a loader with state in place of reading an iterator"
            )
        return select_rows(batch, rows)

    flat = FunctionDataset(
        read_batch,
        _read_held_out(held_out, template, forms, narrowed),
        shapes,
        choose_dtypes(source_dtypes),
        _make_fingerprint(narrowed, {}, complete_forms(forms, first_batch)),
        num_classes=classes,
    )
    return UserDataset(
        flat, add_masks(template, forms), source_dtypes, _check_rounding(first_batch)
    )


def _narrow(arrays: Batch) -> tuple[Dtypes, Batch]:
    """Returns the types of arrays, and the arrays in the types that JAX would use."""
    source_dtypes = {name: array.dtype for name, array in arrays.items()}
    dtypes = choose_dtypes(source_dtypes)
    narrowed = {
        name: cast_exactly(array, dtypes[name], f"`{name}`")
        for name, array in arrays.items()
    }
    for name, array in arrays.items():
        if array.dtype.kind == "f" and array.size and np.isnan(np.asarray(array.min())):
            warn_user(
                f"`{name}` has missing values (NaN): they make gradients NaN unless "
                "the loss replaces them first, as with `jnp.nan_to_num`"
            )
    return source_dtypes, narrowed


def _check_rounding(arrays: Mapping[str, Any]) -> list[str]:
    """Warns of large numbers that float32 rounds, and returns `UserDataset.blurred`."""
    blurred = []
    for name, array in arrays.items():
        if array.dtype != np.float64 or not array.size:
            continue
        # Up to 2^24, float32 has every integer.
        if not max(array.max(), -array.min()) >= 2**24:
            continue
        # Each column is judged separately, since the matrix may come from a data frame.
        with np.errstate(all="ignore"):
            errors = np.abs(array - array.astype(np.float32))
            # Quartiles are not misled by outliers, such as a 0 for a missing time.
            typical = np.percentile(errors, 75, axis=0)
            spreads = np.subtract(*np.percentile(array, [75, 25], axis=0))
        is_blurred = ((typical > MAX_ROUNDING * spreads) & (spreads > 0)).any()
        if is_blurred or (errors >= 1).any():
            warn_user(
                f"`{name}` has large numbers, such as times or ids, that float32 "
                "rounds: subtract an offset or scale them, unless the run is in fp64"
            )
        if is_blurred:
            blurred.append(name)
    return blurred


def _check_batch(
    read: Callable[[], Batch],
    shapes: Mapping[str, tuple[int, ...]],
    step: int,
    num_rows: int,
) -> Batch:
    """Returns `read()`, or raises `DataError` so that the run saves its progress."""
    try:
        batch = read()
    except ValueError as error:
        raise DataError(f"the batch of step {step} cannot be read: {error}") from error
    for name, array in batch.items():
        expected = (num_rows, *shapes[name][1:])
        mask = batch.get(f"{name.removesuffix('values')}mask")
        if name.endswith("/values") and mask is not None and not mask.any():
            batch[name] = np.zeros(expected)  # Empty lists do not show their dims.
        elif array.shape != expected:
            advice = "pad sequences with `pad_to`, or resize them"
            if array.shape[1:] == expected[1:]:
                advice = "drop a short last batch, or pass the dataset itself"
            dtype = jax.dtypes.canonicalize_dtype(array.dtype)
            raise DataError(
                f"the batch of step {step} has `{name}` {dtype}{array.shape}, but the "
                f"first had {expected}: {advice}"
            )
    return batch


def _read_held_out(
    source: Any, template: Template, forms: Forms, training: Batch
) -> Batch:
    if source is None:
        return select_rows(training, slice(0))
    find_template(source, "`held_out`")
    rows = open_rows(source, template, forms, "`held_out`")
    return _check_held_out(rows.arrays or rows.read(np.arange(rows.count)), training)


def _check_held_out(batch: Batch, training: Batch) -> Batch:
    shapes = {n: jax.ShapeDtypeStruct(x.shape, x.dtype) for n, x in training.items()}
    check_example_shapes(batch, shapes, "`held_out`")
    for name, array in batch.items():
        cast_exactly(array, shapes[name].dtype, f"`{name}` of `held_out`")
    return batch


def _select_repeatable(rows: Rows) -> Batch:
    """Returns arrays that identify a map-style dataset: a sample, and its length.

    The sample is read twice. An array that differs between the two, as after a random
    augmentation, is left out with a warning.
    """
    numbers = make_permutation(0, 2, rows.count)[:NUM_HASHED_EXAMPLES]
    first, second = rows.read(numbers), rows.read(numbers)
    varying = [
        name for name in first if first[name].tobytes() != second[name].tobytes()
    ]
    if varying:
        warn_user(
            f"`{varying[0]}` of an example differs each time that it is read, so a "
            "resumed run will not repeat an uninterrupted one exactly: seed random "
            "transformations by the example's number"
        )
    stable = {name: array for name, array in first.items() if name not in varying}
    return {**stable, "diamond.length": np.array([rows.count], np.int64)}


def _count_classes(arrays: Batch) -> int | None:
    """Returns `max(y) + 1` if `y` is a vector of class indices, and otherwise None."""
    targets: Any = arrays.get("y")
    if targets is None or targets.ndim != 1 or targets.dtype.kind not in "iu":
        return None
    return int(targets.max()) + 1 if targets.min() >= 0 else None


def _make_fingerprint(
    arrays: Batch, settings: Mapping[str, object], forms: Forms
) -> Fingerprint:
    items = sorted(arrays.items())
    types = ", ".join(f"`{name}` {array.dtype}{array.shape}" for name, array in items)
    digest = hashlib.sha256(types.encode())
    for _, array in items:
        digest.update(np.ascontiguousarray(array).view(np.uint8).data)
    fields = {name: str(value) for name, value in settings.items()}
    return Fingerprint(
        {CONTENTS_KEY: digest.hexdigest(), **fields},
        preprocessing={FORMS: {name: form._asdict() for name, form in forms.items()}},
    )


def infer_batch_shapes(batch: Mapping[str, Any]) -> dict[str, jax.ShapeDtypeStruct]:
    """Returns the shapes and dtypes that a flat batch has inside `jax.jit`.

    Raises:
        ValueError: If the arrays are empty, not numeric, or differ in length.

    Example:
        >>> infer_batch_shapes({"x": np.ones((4, 2))})["x"].shape
        (4, 2)
    """
    # JAX's arrays and shapes are not converted, since they may have no values in this
    # process.
    jax_types = jax.Array, jax.ShapeDtypeStruct, jax.core.ShapedArray
    arrays = {
        name: x if isinstance(x, jax_types) else convert_columns({name: x}, {})[name]
        for name, x in batch.items()
    }
    count_examples(arrays)
    dtypes = choose_dtypes({name: x.dtype for name, x in arrays.items()})
    return {n: jax.ShapeDtypeStruct(x.shape, dtypes[n]) for n, x in arrays.items()}
