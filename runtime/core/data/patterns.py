"""Says which names a file pattern stands for, beyond the wildcards of a glob.

Nothing here opens a file, so a folder and a bucket's listing follow the same rules.
"""

import re
from collections.abc import Iterable, Sequence
from pathlib import PurePath

from diamond.runtime.failures import DataError

MAX_NAMES = 200_000
LIST = re.compile(r"\{([^{}]*,[^{}]*)\}")
RANGE = re.compile(r"\{(\d{1,9})\.\.(\d{1,9})\}")
# `map` leaves copies of a saved data set's rows in its folder, under such names.
_OF_DATASETS = re.compile(r"cache-[0-9a-f]{16}\w*\.arrow|(state|dataset_info)\.json")
_OF_TOKENS = {".bin": (".idx",), ".ds": (".ds.index", ".ds.metadata", ".ds.loss")}


def expand_pattern(
    pattern: str, kinds: Sequence[re.Pattern[str]] = (RANGE, LIST)
) -> list[str]:
    """Returns a pattern for each choice in its braces, as a shell would.

    Raises:
        DataError: If there are too many.

    Example:
        >>> expand_pattern("{web,code}/{09..10}.bin")
        ['web/09.bin', 'code/09.bin', 'web/10.bin', 'code/10.bin']
    """
    pending, expanded = [pattern], list[str]()
    while pending:
        text = pending.pop()
        if not (match := next(filter(None, (x.search(text) for x in kinds)), None)):
            expanded.append(text)
            continue
        head, tail = text[: match.start()], text[match.end() :]
        pending += [head + choice + tail for choice in reversed(_list_choices(match))]
        if len(pending) + len(expanded) > MAX_NAMES:
            raise DataError(f"`{pattern}` lists over {MAX_NAMES:,} names: use `*`")
    return [*dict.fromkeys(expanded)]


def _list_choices(braces: re.Match[str]) -> list[str]:
    if braces.re is LIST:
        return [choice.strip() for choice in braces[1].split(",")]
    first, last = sorted(braces.groups(), key=int)
    numbers = range(int(first), int(last) + 1)[: MAX_NAMES + 1]
    return [str(number).zfill(len(first)) for number in numbers]


def list_completions(name: str) -> list[str]:
    """Returns the patterns to try in turn for a name that may be less than a file's.

    Megatron names its data by what comes before `.bin`, and the library `datasets` by
    the folder that `save_to_disk` has written.
    """
    if name.endswith("**"):
        return [name]
    return [name, f"{name}.bin", f"{name}/data-*-of-*.arrow"]


def list_side_files[AnyPath: PurePath](path: AnyPath) -> list[AnyPath]:
    """Returns the files in which another program describes its file of tokens."""
    return [path.with_suffix(suffix) for suffix in _OF_TOKENS.get(path.suffix, ())]


def drop_side_files[AnyPath: PurePath](paths: Iterable[AnyPath]) -> list[AnyPath]:
    """Leaves out the files that only describe or repeat others among `paths`.

    Example:
        >>> names = "a.bin", "a.idx", "b.idx", "data.arrow", "state.json"
        >>> [x.name for x in drop_side_files(map(PurePath, names))]
        ['a.bin', 'b.idx', 'data.arrow']
    """
    paths = list(paths)
    extras = {path for path in paths if _OF_DATASETS.fullmatch(path.name)}
    saved = {x.parent for x in paths if x.suffix == ".arrow" and x not in extras}
    sides = {path for path in extras if path.parent in saved}
    sides.update(side for path in paths for side in list_side_files(path))
    return [path for path in paths if path not in sides]
