"""Legality rules for the `data` block of a scheme.

These rules look only at file names and settings and never open a file, so a scheme can
be checked on a machine that does not have the data. The `check_*` functions are run by
`rules.check_legality` and yield one `Finding` (a diagnostic) per violation. The runtime
reuses the `find_*` functions when it opens the files.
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
    for argument, message, help in find_file_name_problems(scheme.data):
        yield Finding("D141", message, ("data", argument), help=help)


def check_held_out(scheme: Scheme) -> Iterator[Finding]:
    """Warns if a table's `group` or `time` column cannot affect the held-out split."""
    table = scheme.data
    if not isinstance(table, Table):
        return
    if table.group and table.time:
        yield warn_no_effect(
            "`time` has no effect beside `group`, which decides what is held out",
            ("data", "time"),
            "one of the two",
            ((("data", "group"), "`group` here"),),
        )
    # Rows are only split off if `held_out` is a positive fraction, not a file name.
    has_fraction = isinstance(table.held_out, float | int) and table.held_out > 0
    for name in ("group", "time"):
        if getattr(table, name) and not has_fraction:
            held_out = "files are" if isinstance(table.held_out, str) else "nothing is"
            yield warn_no_effect(
                f"`{name}` has no effect: {held_out} held out",
                ("data", name),
                "a share as `held_out`, such as 10 %",
                ((("data", "held_out"), "`held_out` here"),),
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
            "`separator` is a token of a tokenizer, but this `text` has none",
            path,
            help="add `tokenizer`, or leave `separator` out",
        )
    for parallel in scheme.parallelism:
        if isinstance(parallel.strategy, Expert | Pipeline | Sequence):
            name = term_name(parallel.strategy)
            yield Finding(
                "D149",
                f"`separator` cannot be combined with `{name} over {parallel.axis}`, "
                "whose attention knows no documents",
                path,
                help="leave `separator` out, or use `tensor` or `zero` over "
                f"`{parallel.axis}`",
                labels=((("parallelism", parallel.axis), f"`{name}` here"),),
            )


def find_file_name_problems(term: Data | None) -> Iterator[tuple[str, str, str]]:
    """Yields `(argument, message, fix)` for each invalid path of a data source.

    Example:
        >>> next(find_file_name_problems(Arrays(file="table.csv")))[1]
        '`table.csv` is neither a .npz nor a .npy file'
    """
    path_arguments: tuple[str, ...] = ()
    if isinstance(term, Text | Table | Images):
        path_arguments = ("files", "tokenizer", "held_out")
    elif isinstance(term, Arrays):
        if problem := _find_suffix_problem(term):
            yield problem
            return
        # `targets` is a second file next to a .npy file, but a key within a .npz file.
        is_npy = PurePath(term.file).suffix == ".npy"
        path_arguments = ("file", "targets" if is_npy else "held_out")
    for argument in path_arguments:
        # Not every source has every argument, and `held_out` may be a fraction.
        name = getattr(term, argument, None)
        if isinstance(name, str) and (reason := find_path_problem(name)):
            yield argument, f"`{name}` {reason}", "use files in the scheme's folder"


def _find_suffix_problem(term: Arrays) -> tuple[str, str, str] | None:
    """Returns `(argument, message, fix)` if the NumPy file types do not match."""
    suffix = PurePath(term.file).suffix
    if suffix not in (".npz", ".npy"):
        fix = "use `data table` for columns, or save arrays with `numpy.savez`"
        return "file", f"`{term.file}` is neither a .npz nor a .npy file", fix
    if suffix == ".npy" and PurePath(term.targets).suffix != ".npy":
        fix = 'name the .npy file of the targets with `targets = "FILE.npy"`'
        message = f"`{term.file}` only holds the inputs"
        return "targets", message, f'{fix}, not "{term.targets}"'
    held_out = term.held_out
    if isinstance(held_out, str) and {suffix, PurePath(held_out).suffix} != {".npz"}:
        message = f"`{held_out}` cannot be held out of `{term.file}`"
        return "held_out", message, "use two .npz files, or a share such as 10 %"
    return None


def find_path_problem(name: str) -> str | None:
    """Returns the reason why a scheme may not read `name`, or None if it may.

    Schemes can come from untrusted sources, so they are confined to their directory.
    The test is purely lexical and does not resolve symbolic links.

    Example:
        >>> find_path_problem("../corpus.txt"), find_path_problem("corpus/*.txt")
        ("is outside the scheme's folder", None)
    """
    if "://" in name:
        return "is a URL, but data are only read from files"
    if "\0" in name or not name:
        return "is not a file name"
    path = PurePath(name)
    if path.is_absolute() or ".." in path.parts:
        return "is outside the scheme's folder"
    return None
