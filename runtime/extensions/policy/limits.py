"""Enforces a policy's `files`, `columns` and `rows` on the data of a site.

A *site* is one holder of data. Its policy lists the files and columns that a run may
read, and sets the fewest distinct rows behind any statistic or name that is sent.

The *scheme*, which declares the run, comes from someone else. So every check concerns
what would really be read: the files that the scheme's patterns match, and the rows that
are left after its split. A refusal is a `DataError`, whose text stays at the site.
`table_limits.py` adds the checks of tables.
"""

import fnmatch
import hashlib
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import Any

import numpy as np

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.legality.exchanges.policy import count_update_steps
from diamond.dsl.legality.policy import check_data_kind
from diamond.dsl.legality.timeline import iter_stretches
from diamond.dsl.vocabulary.data import (
    Arrays,
    Chats,
    Data,
    Images,
    Text,
    get_path_arguments,
    is_built_in_template,
)
from diamond.dsl.vocabulary.external_models import imported
from diamond.dsl.vocabulary.losses import CrossEntropy
from diamond.dsl.vocabulary.plugins import PluginData, PluginLoss
from diamond.dsl.vocabulary.policy import DEFAULT_ROWS, Policy
from diamond.dsl.vocabulary.queries.base_model import find_hub_model, get_adapter_folder
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.dsl.vocabulary.queries.roles import find_inter_site_axis
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.core.data.array_dataset import ArrayDataset
from diamond.runtime.core.data.dataset import (
    EXAMPLE_WEIGHT,
    Dataset,
    concat_batches,
    no_log,
)
from diamond.runtime.core.data.open import explain_missing_library
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.paths import find_file, find_files, is_hidden
from diamond.runtime.core.data.readers.arrays import is_one_hot
from diamond.runtime.core.data.row_tally import ReadRow, RowTally
from diamond.runtime.core.data.sampling import Integers, make_fast_permutation
from diamond.runtime.core.data.sites.dataset import read_classes
from diamond.runtime.core.data.sites.summaries import shares_class_counts
from diamond.runtime.extensions.external_models.imported.folder import (
    check_pinned,
    list_model_files,
)
from diamond.runtime.extensions.tables.wildcards import select_columns
from diamond.runtime.failures import DataError

# A streamed table is too large to weigh all its rows, so this many batches stand in.
NUM_SAMPLED_BATCHES = 100
# Three sets of rows must be large enough at every site. Each is named by the words that
# begin its error, and `ADVICE` has the way out.
TRAINING, HELD_OUT, UPDATE = "the site trains on", "the site holds out", "an update has"
ADVICE = {
    TRAINING: "add rows, or lower `held_out`",
    HELD_OUT: "raise `held_out`, or set it to 0",
    UPDATE: "remove repeated rows, or exchange less often",
}


@dataclass(frozen=True, slots=True)
class DataLimits:
    """The policies that apply to the local sites of a scheme.

    Attributes:
        scheme: The scheme that wants to use the data.
        root: Directory that the patterns of scheme and policies are relative to.
        policies: One or more policies, all of which must be met.
    """

    scheme: Scheme
    root: Path
    policies: tuple[Policy, ...]
    # This maps the device and inode of each file that a local site trains on to its
    # path.
    _trained_on: dict[tuple[int, int], Path] = field(default_factory=dict)

    @property
    def min_rows(self) -> int:
        """The fewest distinct rows behind a statistic or a name."""
        return max(policy.rows or DEFAULT_ROWS for policy in self.policies)

    @property
    def min_train_rows(self) -> int:
        """The fewest training rows that a site needs to meet the policy's `examples`.

        This applies only if each step reads all rows once. Batches may repeat rows, so
        for them the result is 0.
        """
        is_pass = find_regime(self.scheme.model).step_reads_all_rows
        return max(policy.examples for policy in self.policies) if is_pass else 0

    @property
    def min_departures(self) -> int:
        """The fewest rows that may differ from all the others in a column.

        A model that is fitted from sums sends the sum of each column's products with
        all other columns. If only one row departs from a column's usual value, a
        difference of two such sums reveals that row.
        """
        return 1 if find_regime(self.scheme.model).has_gradients else self.min_rows

    def is_withheld(self, count: int) -> bool:
        """Returns whether a count must stay at the site."""
        # Under `rows = 2`, a withheld count could only be 1, so 2 is withheld as well.
        return self.min_rows > 1 and 0 < count < max(self.min_rows, 3)

    def refuse_rows(self, subject: str, advice: str) -> DataError:
        """Returns the error for too few rows, given the start of its sentence."""
        is_set = any(policy.rows == self.min_rows for policy in self.policies)
        source = "the policy's `rows`" if is_set else "a policy's default for `rows`"
        return DataError(
            f"{subject} fewer than {self.min_rows:,} distinct rows, {source}: {advice}"
        )

    def check_files(self, paths: Iterable[Path]) -> None:
        """Raises `DataError` if the policy's `files` omit a path or a model's file."""
        lists = [policy.files for policy in self.policies if policy.files is not None]
        if not lists:
            return
        real_root = self.root.resolve()
        model_files = [
            *self._list_weight_files(self.scheme.train.pretrained),
            *self._list_weight_files(get_adapter_folder(self.scheme)),
            *self._list_model_files(),
        ]
        fetched = model_files if find_hub_model(self.scheme) else []
        for path in (*paths, *model_files):
            names = [path.relative_to(self.root)]
            # A link's target must be listed too. Only weights and tokenizers may be
            # links that lead outside the root, as into the cache of Hugging Face, and
            # the code that opens the other files refuses such links.
            real_path = path.resolve()
            # That cache may lie below the root. Digests vouch for the Hub's weights.
            is_fetched = path in fetched and "blobs" in real_path.parts
            if real_path.is_relative_to(real_root) and not is_fetched:
                names.append(real_path.relative_to(real_root))
            for patterns, name in ((each, name) for each in lists for name in names):
                if not any(_matches_file(name, pattern) for pattern in patterns):
                    link = "" if name == names[0] else f", a link to `{name}`"
                    raise DataError(
                        f"the scheme reads {path}{link}, but the policy's `files` are "
                        f"{join_words(patterns, 'and') or 'none'}: change the scheme, "
                        "or list the file in the policy"
                    )

    def check_read_once(self, paths: Iterable[Path]) -> None:
        """Refuses a file of training rows that is read twice, under a privacy budget.

        A link, or a second local site, could lead to the same file. Each of its rows
        would then have twice the influence that the noise is calibrated for.
        """
        if all(policy.epsilon is None for policy in self.policies):
            return
        for path in paths:
            status = path.stat()
            # Some file systems report 0 as the inode of every file.
            key = status.st_dev, status.st_ino or hash(path.resolve())
            if first := self._trained_on.get(key):
                again = "for two sites" if first == path else f"also as {path}"
                raise DataError(
                    f"the scheme reads {first} {again}, so each of its rows would "
                    "count twice against the policy's `epsilon`: narrow the pattern"
                )
            self._trained_on[key] = path

    def check_columns(
        self,
        path: Path,
        used: Iterable[str],
        names: list[str],
        own: Mapping[str, str],
        local: Sequence[str] = (),
    ) -> None:
        """Raises `DataError` if a column that is `used` is not among a policy's.

        `names` are all columns of the file at `path`. A site may have renamed its
        columns for the scheme, and `own` maps those names back to the file's. The
        site's policy is compared with the file's names, so that renaming cannot make a
        column allowed. The columns in `local` are unknown to the scheme, so only the
        site's own policies must list them.
        """
        for policy in self.policies:
            if policy.columns is None:
                continue
            spell = ({} if policy is self.scheme.policy else own).get
            allowed = select_columns(policy.columns, [spell(x, x) for x in names])
            exempt = local if policy is self.scheme.policy else ()
            wanted = dict.fromkeys(spell(x, x) for x in used if x not in exempt)
            if refused := [name for name in wanted if name not in allowed]:
                raise DataError(
                    f"{path}: the scheme uses {join_words(refused, 'and')}, but the "
                    "policy's `columns` are "
                    f"{join_words(policy.columns, 'and') or 'none'}: name only those "
                    "in the scheme, also as `inputs`, or list more in the policy"
                )

    def check_sources(self, config: Data, options: ReadOptions) -> None:
        """Checks the files and the names of arrays, for data that is not a table."""
        paths: list[Path] = []
        for setting, name in get_path_arguments(config).items():
            if not isinstance(name, str):
                continue
            if setting == "template" and is_built_in_template(name, self.root):
                continue
            num_earlier = len(paths)
            if isinstance(config, Images):
                with explain_missing_library("images", "Pillow"):
                    from diamond.runtime.core.data.readers.image_folders import (
                        list_images,
                    )
                paths += list_images(self.root, name, no_log, options.rules)[0]
            elif isinstance(config, Text | Chats) and setting.endswith(
                ("files", "held_out")
            ):
                paths += find_files(self.root, name, skips_hidden=True)
            else:
                is_tokenizer = setting == "tokenizer"
                paths.append(find_file(self.root, name, allow_symlink=is_tokenizer))
            if setting.endswith(("files", "file")):
                self.check_read_once(paths[num_earlier:])
        self.check_files(paths)
        if isinstance(config, Arrays):
            # An archive's names are exact, so the policy's cannot differ in case.
            used = [config.inputs, config.targets]
            names = [name for policy in self.policies for name in policy.columns or ()]
            self.check_columns(paths[0], used, [*used, *names], {})

    def add_examples(
        self, tally: RowTally, train: Integers, held_out: Integers, num_train: int
    ) -> None:
        """Adds the rows `train` and `held_out` to the sets that `tally` counts.

        A large table calls this once for each block of rows. `num_train` is the number
        of all the site's training rows.

        Raises:
            DataError: If `num_train` is below `min_train_rows`.
        """
        tally.add(TRAINING, train)
        if num_train < (required := self.min_train_rows):
            raise DataError(
                f"a pass has the site's {num_train:,} rows, but the policy's "
                f"`examples` requires {required:,}: {ADVICE[TRAINING]}"
            )
        if len(held_out):
            tally.add(HELD_OUT, held_out)
        if len(train) and (num_examples := self._count_update_examples()):
            # A table may have enough distinct rows, and yet consist mostly of copies of
            # one. So a random sample of the size of one update is counted too.
            share = math.ceil(num_examples * len(train) / num_train)
            tally.add(UPDATE, train[make_fast_permutation(0, 0, len(train))[:share]])

    def check_examples(self, data: Dataset, read_row: ReadRow | None = None) -> None:
        """Refuses data in memory with too few distinct training or held-out rows."""
        assert isinstance(data, ArrayDataset)
        data = data.unpack(NUM_SAMPLED_BATCHES * self.min_rows)
        read_row = read_row or _make_row_reader(data)
        tally = RowTally(self.min_rows, read_row)
        self.add_examples(tally, data.train_rows, data.held_out_rows, data.num_examples)
        for name in tally.list_small():
            raise self.refuse_rows(name, ADVICE[name])
        if self.min_departures > 1:
            rows, tally = data.train_rows, RowTally(self.min_departures, read_row)
            x = np.asarray(data.arrays["x"][rows]).reshape(len(rows), -1)
            tally.add_departures(rows, x, find_usual_values(x, self.min_departures))
            for column in tally.list_small():
                raise self.refuse_departures(f"feature {column}")

    def refuse_departures(self, subject: str) -> DataError:
        """Returns the error for a column that nearly all rows have one value in."""
        return self.refuse_rows(
            f"{subject} has one value in nearly all rows, so sums would single out",
            "do not use the column",
        )

    def check_classes(self, data: Dataset) -> None:
        """Refuses rare classes among those whose name, count or index would leave."""
        assert isinstance(data, ArrayDataset)
        if (classes := read_classes(data)) is None:
            return
        labels = np.unique(classes)
        names = data.fingerprint.preprocessing.get("classes")
        if not (names or shares_class_counts(self.scheme)):
            # The number of classes gives away the highest.
            labels = labels[-1:] if data.num_classes else labels[:0]
        tally = RowTally(self.min_rows, _make_row_reader(data))
        train_classes = classes[data.train_rows]
        for label in labels:
            tally.add(label, data.train_rows[train_classes == label])
        for label in tally.list_small():
            advice = "merge rare classes, or leave their examples out"
            name = f"`{names[label]}`" if names else label
            raise self.refuse_rows(f"class {name} is trained on", advice)

    def check_weights(self, data: Dataset) -> None:
        """Refuses weights of rows or classes that let a few rows dominate the loss."""
        loss = self.scheme.train.loss
        shapes, is_own = data.example_shapes(), isinstance(loss, PluginLoss)
        if isinstance(self.scheme.data, Text | PluginData) and (
            is_own or not isinstance(data, ArrayDataset) or "y" not in shapes
        ):
            return
        if EXAMPLE_WEIGHT not in shapes and not (
            isinstance(loss, CrossEntropy)
            and (isinstance(loss.weights, tuple) or loss.ignore is not None)
        ):
            return
        if isinstance(data, ArrayDataset):
            data = data.unpack(NUM_SAMPLED_BATCHES * self.min_rows)
            arrays = {k: data.arrays[k] for k in {"y", EXAMPLE_WEIGHT} & {*data.arrays}}
            train = {key: x[data.train_rows] for key, x in arrays.items()}
        else:
            batches = map(data.batch_at, range(NUM_SAMPLED_BATCHES))
            train = concat_batches([{**batch, "x": batch["y"]} for batch in batches])
        for name, rows in ((TRAINING, train), (HELD_OUT, data.held_out())):
            if not len(rows["y"]):
                continue
            weights = _weigh_rows(rows, loss)
            # This is Kish's effective sample size. For equal weights, it is their
            # number.
            size = weights.sum() ** 2 / max((weights**2).sum(), np.finfo(float).tiny)
            if round(size) < self.min_rows:
                subject = f"given the weights in the loss, {name} the equivalent of"
                raise self.refuse_rows(subject, "choose more even weights")

    def _count_update_examples(self) -> int | None:
        """Returns the fewest examples in an update, if a policy sets `rows`."""
        axis = find_inter_site_axis(self.scheme)
        if axis is None or all(policy.rows is None for policy in self.policies):
            return None
        if self.min_train_rows:  # An update has all training rows.
            return None
        stretches = [s for s in iter_stretches(self.scheme) if s.axis == axis.name]
        num_steps = min(map(count_update_steps, stretches), default=1)
        return num_steps * int(getattr(self.scheme.data, "batch", 0)) // axis.size

    def _list_model_files(self) -> list[Path]:
        folder = imported.get_folder(self.scheme.model)
        names = *imported.MAX_FILE_BYTES, f"{imported.DOWNLOAD_FOLDER}/*.safetensors"
        return [x for name in names if folder for x in (self.root / folder).glob(name)]

    def _list_weight_files(self, name: str | None) -> list[Path]:
        if name is None:
            return []
        path = self.root / name
        if not path.is_dir():
            return [path]
        return [
            file
            for file in sorted(path.rglob("*"))
            if not (file.is_dir() or any(map(is_hidden, file.relative_to(path).parts)))
        ]


def make_limits(
    scheme: Scheme, root: Path, policies: Sequence[Policy]
) -> DataLimits | None:
    """Combines `policies` with the scheme's own. Returns None if there are none.

    Raises:
        DataError: If a policy cannot be applied to the scheme's kind of data.
    """
    if scheme.policy is not None and find_inter_site_axis(scheme) is not None:
        policies = (*policies, scheme.policy)
    for policy in policies:
        for finding in check_data_kind(scheme, policy):
            raise DataError(f"{finding.message}: use {finding.expected}")
    if any(policy.models is not None for policy in policies):
        folder = imported.get_folder(scheme.model)
        check_pinned(list_model_files(root, folder) if folder else {}, policies)
    return DataLimits(scheme, root, tuple(policies)) if policies else None


def find_usual_values(x: np.ndarray, min_rows: int) -> np.ndarray:
    """Returns for each column the value that fewer than `min_rows` rows lack, if any.

    Such a value is the most common one among the first `2 * min_rows` rows.

    Example:
        >>> find_usual_values(np.array([[1, 7], [0, 7], [0, 8], [0, 7]]), 2).tolist()
        [0, 7]
    """
    found = (np.unique(each, return_counts=True) for each in x[: 2 * min_rows].T)
    return np.array([values[counts.argmax()] for values, counts in found], x.dtype)


def _matches_file(name: Path, pattern: str) -> bool:
    """Returns whether a relative path matches a glob, or is in a directory so named.

    Example:
        >>> [_matches_file(Path("a/b/c.csv"), p) for p in ("a", "a/*", "**/*.csv")]
        [True, False, True]
    """
    parts = PurePosixPath(pattern).parts
    if not any(character in pattern for character in "*?["):
        return bool(pattern) and name.parts[: len(parts)] == parts

    def matches(names: Sequence[str], globs: Sequence[str]) -> bool:
        if not names or not globs:
            return not names and not globs
        if globs[0] == "**":
            return any(matches(names[i:], globs[1:]) for i in range(len(names) + 1))
        return fnmatch.fnmatchcase(names[0], globs[0]) and matches(names[1:], globs[1:])

    return matches(name.parts, parts)


def _make_row_reader(data: ArrayDataset) -> ReadRow:
    """Returns a function from a row's index to a digest, which equal rows share."""

    def read_row(row: int) -> bytes:
        parts = (array[np.array([row])].tobytes() for array in data.arrays.values())
        return hashlib.sha256(b"".join(parts)).digest()

    return read_row


def _weigh_rows(rows: dict[str, Any], loss: object) -> np.ndarray:
    """Returns the weight of each example in the loss."""
    targets = rows["y"]
    weights = np.asarray(rows.get(EXAMPLE_WEIGHT, np.ones(len(targets))), np.float64)
    if not isinstance(loss, CrossEntropy):
        return weights
    if is_one_hot(targets):
        targets = np.argmax(targets, axis=-1)
    by_target = np.asarray(targets != loss.ignore, np.float64)
    if isinstance(loss.weights, tuple):
        by_target *= np.take(loss.weights, targets.astype(np.int64), mode="clip")
    return np.asarray(weights * by_target.reshape(len(targets), -1).sum(axis=1))
