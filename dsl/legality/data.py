"""Rules about the names of data files, which need not exist yet."""

from collections.abc import Iterator
from pathlib import PurePath

from diamond.dsl.legality.finding import Finding, warn_no_effect
from diamond.dsl.vocabulary.data import Arrays, Data, Images, Table, Text
from diamond.dsl.vocabulary.parallelism import Expert, Pipeline, Sequence
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import term_name


def check_file_names(scheme: Scheme) -> Iterator[Finding]:
    """Checks that data files have a supported type and are in the scheme's folder."""
    for argument, message, help in find_file_name_problems(scheme.data):
        yield Finding("D141", message, ("data", argument), help=help)


def check_held_out(scheme: Scheme) -> Iterator[Finding]:
    """Warns of columns that should decide which rows are held out, but cannot."""
    term = scheme.data
    if not isinstance(term, Table):
        return
    if term.group and term.time:
        yield warn_no_effect(
            "`time` has no effect beside `group`, which decides what is held out",
            ("data", "time"),
            "one of the two",
            ((("data", "group"), "`group` here"),),
        )
    has_share = isinstance(term.held_out, float | int) and term.held_out > 0
    for name in ("group", "time"):
        if getattr(term, name) and not has_share:
            held_out = "files are" if isinstance(term.held_out, str) else "nothing is"
            yield warn_no_effect(
                f"`{name}` has no effect: {held_out} held out",
                ("data", name),
                "a share as `held_out`, such as 10 %",
                ((("data", "held_out"), "`held_out` here"),),
            )


def check_separator(scheme: Scheme) -> Iterator[Finding]:
    """Checks that the scheme supports tokens that only attend to their own document."""
    term = scheme.data
    if not isinstance(term, Text) or term.separator is None:
        return
    path = ("data", "separator")
    if term.tokenizer is None:
        yield Finding(
            "D149",
            "`separator` is a token of a tokenizer, but this `text` has none",
            path,
            help="add `tokenizer`, or leave `separator` out",
        )
    for parallel in scheme.parallelism:
        if isinstance(parallel.strategy, Expert | Pipeline | Sequence):
            word = term_name(parallel.strategy)
            yield Finding(
                "D149",
                f"`separator` cannot be combined with `{word} over {parallel.axis}`, "
                "whose attention knows no documents",
                path,
                help="leave `separator` out, or use `tensor` or `zero` over "
                f"`{parallel.axis}`",
                labels=((("parallelism", parallel.axis), f"`{word}` here"),),
            )


def find_file_name_problems(term: Data | None) -> Iterator[tuple[str, str, str]]:
    """Yields each argument with an unsupported file name, the reason, and the fix.

    Example:
        >>> next(find_file_name_problems(Arrays(file="table.csv")))[1]
        '`table.csv` is neither a .npz nor a .npy file'
    """
    if isinstance(term, Text | Table | Images) and term.files is not None:
        yield from _check_folder("files", term.files)
    if isinstance(term, Text) and term.tokenizer is not None:
        yield from _check_folder("tokenizer", term.tokenizer)
    if isinstance(term, Table) and isinstance(term.held_out, str):
        yield from _check_folder("held_out", term.held_out)
    if not isinstance(term, Arrays):
        return
    kind, targets = PurePath(term.file).suffix, PurePath(term.targets).suffix
    if kind not in (".npz", ".npy"):
        message = f"`{term.file}` is neither a .npz nor a .npy file"
        yield (
            "file",
            message,
            "use `data table` for columns, or save arrays with `numpy.savez`",
        )
    elif kind == ".npy" and targets != ".npy":
        help = "name the .npy file of the targets with `targets = "
        help += f'"FILE.npy"`, not "{term.targets}"'
        yield "targets", f"`{term.file}` only holds the inputs", help
    elif isinstance(term.held_out, str) and {kind, PurePath(term.held_out).suffix} != {
        ".npz"
    }:
        message = f"`{term.held_out}` cannot be held out of `{term.file}`"
        yield "held_out", message, "use two .npz files, or a share such as 10 %"
    else:
        yield from _check_folder("file", term.file)
        if isinstance(term.held_out, str):
            yield from _check_folder("held_out", term.held_out)
        if kind == ".npy":
            yield from _check_folder("targets", term.targets)


def _check_folder(argument: str, name: str) -> Iterator[tuple[str, str, str]]:
    reason = find_path_problem(name)
    if reason:
        yield argument, f"`{name}` {reason}", "use files in the scheme's folder"


def find_path_problem(name: str) -> str | None:
    """Returns why a name is not that of a file in the scheme's folder, or None.

    A scheme may come from somebody else, so it cannot read files elsewhere.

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
