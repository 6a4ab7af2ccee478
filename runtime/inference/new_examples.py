"""Loads unlabeled examples for prediction, with the preprocessing used in training.

A run saves its preprocessing state, such as column means, categories and class names.
This module applies that state to new image files and tables. Arrays are taken as ready
model inputs, except that uint8 images are scaled to [0, 1].

If the training table was joined from several *parties*, each holding some of the
columns, a new table must contain the columns of all parties.
"""

import glob
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.vocabulary.data import Arrays, Images, Table
from diamond.dsl.vocabulary.losses import Loss
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.dsl.vocabulary.site_data import SiteData
from diamond.dsl.vocabulary.sums import Factors
from diamond.runtime.base.storage.caches.rule import CACHE_DIR
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.array_dataset import cast_array, keeps_fp64
from diamond.runtime.core.data.dataset import merge_dicts
from diamond.runtime.core.data.open import explain_missing_library
from diamond.runtime.core.data.python.user_arrays import (
    FORMS,
    order_columns,
    read_forms,
)
from diamond.runtime.core.data.readers.arrays import BOOLEAN_INPUTS, READ_ERRORS
from diamond.runtime.core.data.rules import Rules
from diamond.runtime.core.tasks.user_code.user_metrics import FORWARD_ADVICE, Forward
from diamond.runtime.extensions.external_models.imported.folder import (
    choose_framing,
    find_folder,
)
from diamond.runtime.extensions.tables import description as described
from diamond.runtime.failures import DataError, as_data_error
from diamond.runtime.inference.trained_run import TrainedRun
from diamond.runtime.inference.tree_inputs import (
    cast_like,
    is_tree,
    list_inputs,
    open_like_training,
    open_tree,
)
from diamond.runtime.upgrade.runs import read_origin, warn_of_rules

Array = NDArray[Any]
Source = Any  # Paths, an array, or a tree or dataset of arrays.
# A model's outputs, the loss that gives them a meaning if any, and the classes' names.
Outputs = tuple[Any, Loss | None, Sequence[Any]]


class NewExamples(NamedTuple):
    """Model inputs that can be read in slices.

    Attributes:
        num_examples: Total number of examples.
        read: Returns the preprocessed inputs for a slice of the examples.
        classes: Name of each class index. Empty if classes are unnamed.
        files: Path of each example. Empty unless the examples are image files.
        ids: Text of each row in the table columns that were asked for.
        unseen: Number of rows with a category that training lacked, by column.
        notices: Messages for the user, e.g. about skipped files.
        apply: Calls a model with the result of `read`.
        incomplete: The rows of a table that get no prediction, since they have a gap.
    """

    num_examples: int
    read: Callable[[slice], Any]
    classes: Sequence[Any] = ()
    files: Sequence[str] = ()
    ids: Mapping[str, Sequence[str]] = {}
    unseen: Mapping[str, int] = {}
    notices: Sequence[str] = ()
    apply: Forward = lambda model, inputs: model(inputs)
    incomplete: Sequence[int] = ()

    def iter_batches(self, size: int) -> Iterator[Any]:
        """Reads all examples in order, at most `size` at a time."""
        for start in range(0, self.num_examples, size):
            yield self.read(slice(start, start + size))


def read_new_examples(
    run: TrainedRun,
    source: Source,
    ids: Sequence[str] = (),
    forward: Forward | None = None,
    description: SiteData | None = None,
) -> NewExamples:
    """Opens examples for the model of a run.

    Args:
        run: Trained run, which determines the preprocessing.
        source: An array, an `.npy` file, or an `.npz` archive with the same input key
            as in training (`x` by default). A run on images also accepts an image file,
            a directory, or a list of these. A run on a table also accepts a table file
            or directory. A user-defined model also takes what `diamond.dataset` does.
        ids: Columns of a table whose text is returned with the examples.
        forward: A function `(model, batch) -> outputs` that replaces the plain call.
        description: A site's description of the table's columns, codes and units.

    Raises:
        DataError: If the examples are unreadable or do not match the training data.
    """
    data = run.scheme.data
    elements = source if isinstance(source, list | tuple) else [source]
    paths = [Path(x) for x in elements if isinstance(x, str | Path)]
    is_table = isinstance(data, Table) and len(paths) == len(elements) == 1
    is_table = is_table and paths[0].suffix not in (".npy", ".npz")
    if description and not is_table:
        raise DataError("--site-data describes only tables: omit it")
    if ids and not is_table:
        raise DataError(f"only a table has columns such as `{ids[0]}`")
    if not paths or len(paths) < len(elements):
        form = run.read_preprocessing(is_required=False)
        return _wrap_values(run, form, source, forward)
    if len(paths) > 1 and not isinstance(data, Images):
        raise DataError(
            "a list of paths is only supported for a run on `images`: pass one file at "
            "a time, or a table's directory; texts have to be in a table's file too"
        )
    path = paths[0]
    if len(paths) == 1 and path.suffix in (".npy", ".npz"):
        form = run.read_preprocessing(is_required=False)
        if forward is not None or list_inputs(form):
            return _wrap_values(run, form, _read_arrays(path), forward)
        key = data.inputs if isinstance(data, Arrays) else "x"
        return _wrap_array(run, form, _read_arrays(path, key), str(path))
    if forward is not None:
        raise DataError(f"`forward` takes arrays, not the file {path}: omit it")
    if isinstance(data, Images):
        with explain_missing_library("images", "Pillow"):
            return _read_images(run, data, paths)
    if isinstance(data, Table):
        with explain_missing_library("table", "pyarrow"):
            return _read_described(run, data, path, ids, description)
    raise DataError(f"{path} is neither a .npy nor a .npz file")


def _wrap_values(
    run: TrainedRun, form: dict[str, Any], source: Any, forward: Forward | None
) -> NewExamples:
    """Opens arrays in any form, preferably as those of training."""
    tree = None if forward else open_like_training(source, form)
    if tree is None and (forward is not None or is_tree(source, form)):
        tree = open_tree(source, form, forward)
    notices = []
    inputs = list_inputs(form)
    if forward is None and FORMS in form and inputs is None:
        warning = as_warning(
            "`inputs` go to the model as they are, but the loss did not pass "
            f"it the plain arrays: prepare them alike, or {FORWARD_ADVICE}"
        )
        notices.append(warning)
    if tree is not None:
        return NewExamples(
            tree.num_examples, tree.read, notices=notices, apply=tree.apply
        )
    if inputs is not None and len(inputs) > 1:
        warning = as_warning(
            "the model gets one array, but in training it got "
            f"{join_words(inputs, 'and')}: pass them all, in the form of the data"
        )
        notices.append(warning)
    with as_data_error("`inputs` cannot be read", (ValueError,)):
        array = np.asarray(order_columns("inputs", source, read_forms(form).get("x")))
    return _wrap_array(run, form, array, "`inputs`")._replace(notices=notices)


def _wrap_array(
    run: TrainedRun, preprocessing: dict[str, Any], array: Array, name: str
) -> NewExamples:
    """Validates an array and serves its rows in the dtypes of training."""
    if array.dtype.kind not in "iubf" or not array.ndim or not len(array):
        raise DataError(f"{name} must be a numeric array with at least one row")
    data = run.scheme.data
    classes = preprocessing.get("classes", ())
    is_wide = array.dtype == np.float64 and keeps_fp64(data, run.scheme.train.precision)
    if is_wide or find_regime(run.scheme.model).precision == "fp64":
        return NewExamples(len(array), array.__getitem__, classes)
    if classes and isinstance(data, Images):
        _check_pixels(array, run, data, name)
        max_value = np.float32(255 if array.dtype == np.uint8 else 1)
        return NewExamples(
            len(array), lambda rows: array[rows].astype(np.float32) / max_value, classes
        )
    num_parties = len(preprocessing.get("parties", ()))
    if num_parties and array.shape[1:] != (num_parties * preprocessing["width"],):
        raise DataError(
            f"{name} has shape {list(array.shape)}, but the model expects "
            f"{preprocessing['width']} scaled inputs per party, padded with zeros: "
            "pass a table file with the columns of all parties instead"
        )
    # Arrays from Python keep their types in training, and of files only booleans do.
    if FORMS in preprocessing or (
        array.dtype == bool and BOOLEAN_INPUTS in preprocessing
    ):
        return NewExamples(len(array), lambda rows: cast_like(array[rows], name, None))
    return NewExamples(len(array), lambda rows: cast_array(array[rows], name), classes)


def _check_pixels(array: Array, run: TrainedRun, data: Images, name: str) -> None:
    """Rejects wrong sizes and ranges, which a convnet would accept but mispredict."""
    folder = find_folder(run.scheme.model, run.directory, is_run=True)
    (height, width), _, _, channels, _ = choose_framing(data, folder)
    if array.shape[1:] != (height, width, channels):
        raise DataError(
            f"{name} has shape {list(array.shape)}, but the model was trained on "
            f"[images, {height}, {width}, {channels}]: resize them, or pass files"
        )
    # Leave a margin around [0, 1], because resampling filters can overshoot.
    if array.dtype != np.uint8 and not -0.5 < array.min() <= array.max() < 1.5:
        raise DataError(
            f"{name} has pixels from {array.min():g} to {array.max():g}: pass numbers "
            "from 0 to 1, or uint8"
        )


def _read_arrays(file: Path, key: str | None = None) -> Any:
    """Reads a single array, or of an archive that at `key`, or all by name."""
    with as_data_error(f"{file} cannot be read", READ_ERRORS):
        contents = np.load(file, allow_pickle=False)
        if not isinstance(contents, Mapping):
            return contents
        if key is not None and key not in contents:
            raise DataError(f"{file} has no array `{key}`")
        return dict(contents) if key is None else np.asarray(contents[key])


def _read_images(run: TrainedRun, data: Images, sources: Sequence[Path]) -> NewExamples:
    # These modules need the optional Pillow.
    from diamond.runtime.core.data.readers.image_folders import select_images
    from diamond.runtime.core.data.readers.pixels import decode_image, normalize_pixels
    from diamond.runtime.upgrade import raw_images

    paths = []
    notices: list[str] = []
    for source in sources:
        files = sorted(path for path in source.rglob("*") if path.is_file())
        image_paths = (
            select_images(files, source, notices.append)
            if source.is_dir()
            else [source]
        )
        if not image_paths:
            raise DataError(f"{source} has no images")
        paths += image_paths
    folder = find_folder(run.scheme.model, run.directory, is_run=True)
    framing = choose_framing(data, folder)
    rules = _find_rules(run)
    decode = raw_images.decode_image if rules.reads_raw_images else decode_image
    warn_of_rules(rules, data, notices.append)

    def read(rows: slice) -> Array:
        with ThreadPoolExecutor() as pool:
            images = pool.map(lambda path: decode(path, framing), paths[rows])
            return np.stack([normalize_pixels(pixels) for pixels in images])

    classes = run.read_preprocessing()["classes"]
    names = [str(path) for path in paths]
    return NewExamples(len(paths), read, classes, names, notices=notices)


def _find_rules(run: TrainedRun) -> Rules:
    return read_origin(run.directory).choose_rules(run.scheme)


def _read_described(
    run: TrainedRun, data: Table, source: Path, ids: Sequence[str], own: SiteData | None
) -> NewExamples:
    """Reads a table as a site has described it, if it has."""
    if own is None:
        return _read_table(run, data, source, ids)
    try:
        return _read_table(run, described.apply_description(data, own), source, ids)
    except DataError as error:
        raise DataError(described.name_own_columns(str(error), own)) from error


def _read_table(
    run: TrainedRun, data: Table, source: Path, ids: Sequence[str]
) -> NewExamples:
    # These modules need the optional pyarrow.
    from diamond.runtime.extensions.tables.files.columns import (
        list_columns,
        match_columns,
        read_strings,
    )
    from diamond.runtime.extensions.tables.files.reading import Reading, open_new_rows
    from diamond.runtime.extensions.tables.files.slabs import choose_types
    from diamond.runtime.extensions.tables.rows.cohort import drops_categories
    from diamond.runtime.extensions.tables.rows.inputs import (
        InputEncoder,
        read_new_rows,
    )
    from diamond.runtime.extensions.tables.rows.layout import list_unfitted
    from diamond.runtime.extensions.tables.rows.roles import check_logarithms
    from diamond.runtime.extensions.tables.rows.text_column import open_text_column
    from diamond.runtime.extensions.tables.scans import (
        ColumnLayout,
        TableStats,
        lists_to_tuples,
    )

    folder = find_folder(run.scheme.model, run.directory, is_run=True)
    text, notices = open_text_column(data, folder), list[str]()
    preprocessing = run.read_preprocessing()
    states = [preprocessing]
    if data.key is not None:
        states = _read_parties(run, preprocessing["parties"])
    encoders = []
    column_counts = Counter[str]()
    for state in states:
        layout = ColumnLayout(*lists_to_tuples(state["layout"]))
        stats = TableStats(*lists_to_tuples(state["survey"]))
        has_codes = isinstance(run.scheme.model, Factors)
        encoder = InputEncoder(data, layout, stats, has_codes, text)
        encoders.append(encoder.drop_columns(list_unfitted(layout, run.scheme.model)))
        column_counts.update({*layout.numbers, *layout.categories})
    if duplicates := [name for name, count in column_counts.items() if count > 1]:
        raise DataError(
            f"several parties have a column `{min(duplicates)}`, which is ambiguous in "
            "a single table: retrain with distinct names"
        )
    readings = [Reading(**state.get("reading", {})) for state in states]
    if readings[0].is_described and not isinstance(data, described.DescribedTable):
        notices.append(
            "this run read its table with --site-data: without it, the new rows must "
            "have the study's codes and units"
        )
    saved = Reading(
        [dialect for reading in readings for dialect in reading.dialects],
        merge_dicts(reading.kinds for reading in readings),
        merge_dicts(reading.forms for reading in readings),
    )
    source = source.resolve()  # symlinks that leave the root would be rejected
    rules = _find_rules(run)
    blocks, as_written = open_new_rows(
        data,
        source.parent,
        glob.escape(source.name),
        [name for encoder in encoders for name in encoder.layout.numbers],
        [name for encoder in encoders for name in encoder.layout.categories],
        saved,
        rules,
    )
    blocks = choose_types(blocks, data, run.scheme.model, run.scheme.train.precision)
    check_logarithms(blocks, encoders[0].layout.numbers, run.scheme.model)
    if data.offset or data.exposure:
        notices.append("predictions are for an `offset` of 0 and an `exposure` of 1")
    if text:
        text.survey(blocks, data, notices.append, None)
    unseen = Counter[str]()
    drops = not rules.lacks_cohorts and drops_categories(data, run.scheme.model)
    encoded = (
        read_new_rows(each, blocks, saved.kinds, unseen, drops) for each in encoders
    )
    parties, gaps = zip(*encoded, strict=True)
    # As in training, every party's features are zero-padded to a common width.
    width = max(encoder.width for encoder in encoders)

    def read(rows: slice) -> Array:
        inputs = [party[rows] for party in parties]
        return np.hstack([np.pad(x, ((0, 0), (0, width - x.shape[1]))) for x in inputs])

    texts: dict[str, list[str]] = {}
    for name in match_columns(ids, list_columns(as_written), "id"):
        for block in as_written:
            with block.wrap_errors(name):
                column = read_strings(block.read_column(name)).fill_null("")
            texts.setdefault(name, []).extend(column.to_pylist())
    classes = preprocessing["classes"]
    examples = NewExamples(len(gaps[0]), read, classes, (), texts, {**+unseen}, notices)
    return examples._replace(incomplete=np.flatnonzero(np.any(gaps, 0)).tolist())


def _read_parties(run: TrainedRun, parties: Sequence[Any]) -> list[Any]:
    """Returns each party's preprocessing, which is inline or in a private file."""
    # Only the base name is used, so that a tampered run cannot point at other files.
    file_names = [Path(party).name for party in parties if isinstance(party, str)]
    missing = [name for name in file_names if not (run.directory / name).exists()]
    if missing:
        raise DataError(
            "predictions need each party's private means and categories, stored in "
            f"`{CACHE_DIR}` next to its scheme: with the parties' consent, copy "
            f"{' and '.join(missing)} from there to {run.directory}"
        )
    return [
        run.read_preprocessing(Path(party).name) if isinstance(party, str) else party
        for party in parties
    ]
