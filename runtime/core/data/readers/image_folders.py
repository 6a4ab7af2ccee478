"""Finds the image files of a directory, and the class that each one belongs to."""

import glob
import re
from collections.abc import Sequence
from pathlib import Path

from PIL import Image

from diamond.dsl.diagnostics.wording import format_count
from diamond.runtime.base.console.hazards import as_hazard
from diamond.runtime.core.data.dataset import LogFn, fold_name, no_log
from diamond.runtime.core.data.paths import find_files, is_hidden
from diamond.runtime.core.data.rules import CURRENT, Rules
from diamond.runtime.failures import DataError
from diamond.runtime.upgrade import raw_images

# Pillow can write or identify these formats, but cannot decode them.
UNREADABLE_FORMATS = ("BUFR", "GRIB", "HDF5", "MPEG", "PALM", "PDF")
# Files with these extensions often lie among images, and are none.
SIDE_FILES = {
    *(".txt", ".md", ".csv", ".tsv", ".json", ".jsonl", ".xml", ".yaml", ".yml"),
    *(".html", ".log", ".db", ".ini", ".xmp", ".aae"),
}
_UNREADABLE = (
    "whose extension is not one that Pillow reads: convert them to JPEG or PNG"
)
_LOOSE = "which is outside the directories of the classes: move them there"
# This pattern finds the name of a split, also within `seg_train`, `training_set` or
# `val2017`.
_SPLIT = r"(?i)(?:.*[\W_])?(?:{})(?:set|data)?(?:[\W_\d].*)?"
TRAINING_SPLIT = re.compile(_SPLIT.format("train|training"))
HELD_OUT_SPLIT = re.compile(
    _SPLIT.format("val|valid|validation|dev|eval|evaluation|test|testing|holdout")
)


def list_images(
    root: Path, name: str, log: LogFn, rules: Rules = CURRENT, max_lost: float = 1.0
) -> tuple[list[Path], list[str]]:
    """Returns the sorted images in the subdirectories of `name`, and their classes.

    Raises:
        DataError: If there are none, the subdirectories are splits, or more than the
            share `max_lost` would be skipped.
    """
    directory = root / name
    found = find_files(root, f"{glob.escape(name)}/*/**/*")
    paths = select_images(found, directory, log, rules)
    visible = _select_visible(found, directory, rules)
    unreadable = _list_unreadable(visible, paths)
    _check_skipped(unreadable, len(paths), max_lost, _UNREADABLE)
    if not paths:
        raise DataError(
            f"{directory} has no images: expected one subdirectory per class"
        )
    if loose := select_images(
        sorted(filter(Path.is_file, directory.iterdir())), directory, rules=rules
    ):
        _check_skipped([*loose, *unreadable], len(paths), max_lost, _LOOSE)
        log(
            f"skipping {format_count(len(loose), 'image')} outside the directories of "
            f"the classes, such as {loose[0]}"
        )
    parts = [path.relative_to(directory).parts for path in paths]
    classes = [part[0] for part in parts]
    names = sorted(set(classes))
    if not rules.reads_raw_images:
        _refuse_splits(name, names, is_nested=all(len(part) > 2 for part in parts))
    if len(names) == 1:
        log(
            f"all images of `{name}` have one class, `{names[0]}`: each of its "
            "subdirectories is a class"
        )
    spellings: dict[str, str] = {}
    for each in names:
        if (first := spellings.setdefault(fold_name(each), each)) != each:
            message = (
                f"the classes `{first}` and `{each}` look alike: if they are one "
                "class, merge their directories"
            )
            log(as_hazard("alike_classes", message))
    return paths, classes


def _select_visible(paths: Sequence[Path], directory: Path, rules: Rules) -> list[Path]:
    hides = raw_images.is_hidden if rules.reads_raw_images else is_hidden
    return [p for p in paths if not any(map(hides, p.relative_to(directory).parts))]


def _list_unreadable(paths: Sequence[Path], images: Sequence[Path]) -> list[Path]:
    """Returns the files that may be images, but are not among `images`."""
    known = {*images}
    others = [x for x in paths if x not in known and x.suffix.lower() not in SIDE_FILES]
    # A file beside an image of its name is a label, or another copy of the photo.
    stems = {image.with_suffix("") for image in images} if others else set()
    return [path for path in others if path.with_suffix("") not in stems]


def _check_skipped(
    skipped: Sequence[Path], num_kept: int, max_lost: float, advice: str
) -> None:
    if len(skipped) > max_lost * (total := len(skipped) + num_kept):
        raise DataError(
            f"{len(skipped):,} of {total:,} images would be skipped, such as "
            f"{skipped[0]}, {advice}, or accept the loss with `max_lost = 100 %`"
        )


def _refuse_splits(directory: str, names: Sequence[str], *, is_nested: bool) -> None:
    """Raises if subdirectories such as `train` and `val` would become classes."""
    training = [name for name in names if TRAINING_SPLIT.fullmatch(name)]
    held_out = [name for name in names if HELD_OUT_SPLIT.fullmatch(name)]
    # A directory `train` among other classes, and without a `val`, probably shows
    # railway trains.
    if not training or not (held_out or (is_nested and len(names) == 1)):
        return
    # A few such names among many, as `bullet_train` and `test_tube`, are classes too.
    if not is_nested and 2 * len({*training, *held_out}) <= len(names):
        return
    settings = f'`files = "{Path(directory, training[0])}"`'
    # The last name is suggested, since `val` sorts after `test`, whose images may lack
    # labels.
    if held_out:
        settings += f' and `held_out = "{Path(directory, held_out[-1])}"`'
    raise DataError(
        f"`{Path(directory, training[0])}` looks like a split of the data, but would "
        f"become a class: set {settings}, with one subdirectory per class; if it is a "
        "class, rename it"
    )


def select_images(
    paths: Sequence[Path], directory: Path, log: LogFn = no_log, rules: Rules = CURRENT
) -> list[Path]:
    """Keeps the non-hidden paths under `directory` that have an image extension.

    Example:
        >>> names = "a/.b/c.png", "a/d.PNG", "a/Thumbs.db"
        >>> select_images([Path(name) for name in names], Path("a"))
        [PosixPath('a/d.PNG')]
    """
    # Files are chosen by their extension, so that a corrupt image raises an error later
    # instead of being silently skipped.
    formats = Image.registered_extensions()
    suffixes = {ext for ext, name in formats.items() if name not in UNREADABLE_FORMATS}
    visible = _select_visible(paths, directory, rules)
    if skipped := [path for path in visible if path.suffix.lower() not in suffixes]:
        log(
            f"skipping {format_count(len(skipped), 'file')} without an image "
            f"extension, such as {skipped[0]}"
        )
    return [path for path in visible if path.suffix.lower() in suffixes]
