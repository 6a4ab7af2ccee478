"""Legality rules for the `data` block of a scheme.

These rules look only at file names and settings and never open a file, so a scheme can
be checked on a machine that does not have the data. The runtime reuses
`check_data_paths` and `find_path_problem` when it opens the files.
"""

from collections.abc import Iterator
from pathlib import PurePath

from diamond.dsl.legality.finding import Finding, warn_no_effect
from diamond.dsl.vocabulary.data import Arrays, Data, Images, Table, Text
from diamond.dsl.vocabulary.parallelism import Expert, Pipeline, Sequence
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import term_name


def check_file_names(scheme: Scheme) -> Iterator[Finding]:
    """Rejects unsupported file types and paths outside the scheme's directory."""
    return check_data_paths(scheme.data)


def check_held_out(scheme: Scheme) -> Iterator[Finding]:
    """Warns if a table's `group` or `time` column cannot affect the held-out split."""
    table = scheme.data
    if not isinstance(table, Table):
        return
    # Rows are only split off if `held_out` is a positive fraction, not a file name.
    splits_rows = isinstance(table.held_out, float | int) and table.held_out > 0
    if not splits_rows:
        subject = "files are" if isinstance(table.held_out, str) else "nothing is"
        for name in ("group", "time"):
            if getattr(table, name):
                yield warn_no_effect(
                    f"`{name}` has no effect: {subject} held out",
                    ("data", name),
                    "a fraction for `held_out`, such as 10 %",
                    ((("data", "held_out"), "`held_out` here"),),
                )
    elif table.group and table.time:
        yield warn_no_effect(
            "`time` has no effect: `group` takes precedence for the held-out split",
            ("data", "time"),
            "either `group` or `time`",
            ((("data", "group"), "`group` here"),),
        )


def check_separator(scheme: Scheme) -> Iterator[Finding]:
    """Checks the prerequisites of document masking.

    With a `separator` token, attention stays within each document. This requires a
    tokenizer and is not implemented for expert, pipeline or sequence parallelism.
    """
    text = scheme.data
    if not isinstance(text, Text) or text.separator is None:
        return
    path = ("data", "separator")
    if text.tokenizer is None:
        yield Finding(
            "D149",
            "`separator` requires a `tokenizer`",
            path,
            help="add `tokenizer`, or remove `separator`",
        )
    for parallel in scheme.parallelism:
        if isinstance(parallel.strategy, Expert | Pipeline | Sequence):
            name = term_name(parallel.strategy)
            yield Finding(
                "D149",
                f"`separator` cannot be combined with `{name} over {parallel.axis}`, "
                "which does not support document masking",
                path,
                help="remove `separator`, or use `tensor` or `zero` over "
                f"`{parallel.axis}`",
                labels=((("parallelism", parallel.axis), f"`{name}` here"),),
            )


def check_data_paths(source: Data | None) -> Iterator[Finding]:
    """Yields an error for each invalid path of a data source.

    Example:
        >>> next(check_data_paths(Arrays(file="table.csv"))).message
        '`table.csv` is neither a .npz nor a .npy file'
    """
    path_arguments: tuple[str, ...] = ()
    if isinstance(source, Text | Table | Images):
        path_arguments = ("files", "tokenizer", "held_out")
    elif isinstance(source, Arrays):
        if problem := _find_suffix_problem(source):
            yield problem
            return
        # `targets` is a second file next to a .npy file, but a key within a .npz file.
        is_npy = PurePath(source.file).suffix == ".npy"
        path_arguments = ("file", "targets" if is_npy else "held_out")
    for argument in path_arguments:
        # Not every source has every argument, and `held_out` may be a fraction.
        name = getattr(source, argument, None)
        if isinstance(name, str) and (reason := find_path_problem(name)):
            fix = "use files in the scheme's directory"
            yield Finding("D141", f"`{name}` {reason}", ("data", argument), help=fix)


def _find_suffix_problem(source: Arrays) -> Finding | None:
    """Returns an error if the NumPy file types are unsupported or do not match."""
    suffix = PurePath(source.file).suffix
    held_out = source.held_out
    if suffix not in (".npz", ".npy"):
        message = f"`{source.file}` is neither a .npz nor a .npy file"
        fix = "use `data table` for columns, or save arrays with `numpy.savez`"
        return Finding("D141", message, ("data", "file"), help=fix)
    if suffix == ".npy" and PurePath(source.targets).suffix != ".npy":
        message = f"`{source.file}` only contains the inputs"
        fix = f'specify the targets with `targets = "FILE.npy"`, not "{source.targets}"'
        return Finding("D141", message, ("data", "targets"), help=fix)
    if isinstance(held_out, str) and not suffix == PurePath(held_out).suffix == ".npz":
        message = f"`{held_out}` cannot be used as held-out data for `{source.file}`"
        fix = "use two .npz files, or a fraction such as 10 %"
        return Finding("D141", message, ("data", "held_out"), help=fix)
    return None


def find_path_problem(name: str) -> str | None:
    """Returns the reason why a scheme may not read `name`, or None if it may.

    Schemes can come from untrusted sources, so they are confined to their directory.
    The test is purely lexical and does not resolve symbolic links.

    Example:
        >>> find_path_problem("../corpus.txt"), find_path_problem("corpus/*.txt")
        ("is outside the scheme's directory", None)
    """
    if "://" in name:
        return "is a URL, but only local files are supported"
    if "\0" in name or not name:
        return "is not a file name"
    path = PurePath(name)
    if path.is_absolute() or ".." in path.parts:
        return "is outside the scheme's directory"
    return None
