"""Legality rules for the `data` block of a scheme.

These rules look only at file names and settings and never open a file, so a scheme can
be checked on a machine that does not have the data. The runtime reuses
`check_data_paths` and `find_path_problem` when it opens the files.
"""

from collections.abc import Iterator
from pathlib import PurePath

from diamond.dsl.diagnostics.source import is_url
from diamond.dsl.legality.finding import Finding, warn_no_effect
from diamond.dsl.vocabulary import Chats, Transformer
from diamond.dsl.vocabulary.data import (
    Arrays,
    Data,
    Table,
    Text,
    find_unweighted_step,
    get_path_arguments,
)
from diamond.dsl.vocabulary.external_models.imported import Imported
from diamond.dsl.vocabulary.phases import DataLength, Percent, Scheduled
from diamond.dsl.vocabulary.queries.regime import has_clusters
from diamond.dsl.vocabulary.queries.roles import find_person_column
from diamond.dsl.vocabulary.scheme import Scheme

RESERVED_VARIABLES = "messages", "tools", "add_generation_prompt"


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
    subject = "files are" if isinstance(table.held_out, str) else "nothing is"
    for argument, column in (("group", table.group), ("time", table.time)):
        has_other_use = argument == "group" and (
            has_clusters(scheme.model) or find_person_column(scheme)
        )
        if column and not splits_rows and not has_other_use:
            yield warn_no_effect(
                f"`{argument}` has no effect: {subject} held out",
                ("data", argument),
                "a fraction for `held_out`, such as 10 %"
                + ", or `errors = clustered` in the model"
                * (argument == "group" and hasattr(scheme.model, "errors")),
                ((("data", "held_out"), "`held_out` here"),),
            )
    if splits_rows and table.group and table.time:
        yield warn_no_effect(
            "`time` has no effect: `group` takes precedence for the held-out split",
            ("data", "time"),
            "either `group` or `time`",
            ((("data", "group"), "`group` here"),),
        )


def check_unused_inputs(scheme: Scheme) -> Iterator[Finding]:
    """Warns if `inputs` selects an array by name from a single-array .npy file."""
    data = scheme.data
    if isinstance(data, Arrays) and data.file.endswith(".npy") and data.inputs != "x":
        yield warn_no_effect(
            "`inputs` of `arrays` has no effect: a .npy file has only one array",
            ("data", "inputs"),
            "no `inputs`, or a .npz file",
        )


def check_text(scheme: Scheme) -> Iterator[Finding]:
    """Checks the prerequisites of `context`, and of `split_files`."""
    text = scheme.data
    match text, scheme.model:
        case Chats(context=int(size)), Transformer(context=most) if size > most:
            message = f"rows of {size:,} tokens exceed the model's `context`, {most:,}"
            fix = "lower it, or remove `context` from `model`"
            yield Finding("D050", message, ("data", "context"), help=fix)
    if not isinstance(text, Text):
        return
    if text.context is not None and scheme.model is not None:
        message = "for a built-in model, `context` is a setting of `model`"
        yield Finding("D022", message, ("data", "context"), help="move it there")
    if text.separator is None and text.split_files:
        message = "`split_files` has no effect without a `separator`"
        yield warn_no_effect(message, ("data", "split_files"), "a `separator`")


def check_separator(scheme: Scheme) -> Iterator[Finding]:
    """Requires a tokenizer for a named `separator`. An imported model has its own."""
    text, is_imported = scheme.data, isinstance(scheme.model, Imported)
    if not isinstance(text, Text) or not isinstance(text.separator, str):
        return
    if text.tokenizer is None and not is_imported:
        yield Finding(
            "D149",
            "`separator` requires a `tokenizer`",
            ("data", "separator"),
            help="add `tokenizer`, or for files of tokens give the token's number",
        )


def check_chats(scheme: Scheme) -> Iterator[Finding]:
    """Rejects a field or a variable that is named twice, and one that Diamond sets."""
    if not isinstance(chats := scheme.data, Chats):
        return
    variables = [variable.name for variable in chats.variables]
    for setting, names in (("fields", chats.fields), ("variables", variables)):
        for index, name in enumerate(names):
            path = ("data", setting, str(index))
            if name in names[:index]:
                message = f"`{setting}` has `{name}` twice"
                yield Finding("D050", message, path, help="remove one")
            elif setting == "variables" and name in RESERVED_VARIABLES:
                message = f"the template gets `{name}` from each conversation"
                yield Finding("D050", message, path, help="remove this variable")


def check_sources(scheme: Scheme) -> Iterator[Finding]:
    """Checks the sources of a corpus, both those that are mixed and those held out."""
    text = scheme.data
    if not isinstance(text, Text):
        return
    if text.files is not None and text.sources:
        message = "`files` and `sources` both name the text to train on"
        fix = "make the files one of the sources, or remove `sources`"
        yield Finding("D157", message, ("data", "files"), help=fix)
    held_out = text.held_out if isinstance(text.held_out, tuple) else ()
    for setting, terms in (("sources", text.sources), ("held_out", held_out)):
        for index, term in enumerate(terms):
            path = "data", setting, str(index)
            if any(other.name == term.name for other in terms[:index]):
                message = f"`{setting}` has two sources named `{term.name}`"
                yield Finding("D157", message, (*path, "name"), help="rename one")
            if setting == "held_out" and term.weight != 1:
                message = "`weight` has no effect on text that is held out"
                yield warn_no_effect(message, (*path, "weight"), "no `weight`")
        # Both divide the rows of one text among sites, or sample from them.
        if terms and (text.partition or scheme.train.privacy):
            other = "`partition`" if text.partition else "`privacy`"
            message = f"a list of sources in `{setting}` with {other}"
            fix = f"use one file pattern, or remove {other}"
            yield Finding("D157", message, ("data", setting), help=fix, is_unbuilt=True)
    weights = [source.weight for source in text.sources]
    lengths = [n for x in weights if isinstance(x, Scheduled) for _, n in x.phases]
    # Lengths in tokens, epochs or shares of the run are checked once the data is open.
    has_steps = weights and not any(
        isinstance(n, DataLength | Percent) for n in lengths
    )
    if has_steps and (step := find_unweighted_step(weights)) is not None:
        message = f"no source has a `weight` above 0 after {step:,} steps"
        yield Finding("D157", message, ("data", "sources"), help="raise one")


def check_text_column(scheme: Scheme) -> Iterator[Finding]:
    """Checks that a table's `text` and an imported model come together, and alone."""
    table, path = scheme.data, ("data", "text")
    if not isinstance(table, Table):
        return
    if bool(table.text) != isinstance(scheme.model, Imported):
        message = "the table has no `text` for the imported model"
        fix = "add `text = COLUMN`, or use `data images` for a model of images"
        if table.text:
            message = "`text` needs the tokenizer of an imported model"
            fix = 'run `diamondc import`, and write `model imported { folder = "DIR" }`'
        yield Finding("D050", message, path, help=fix, depends_on=(("model",),))
    for name in ("inputs", "categories", "key", "scale", "missing"):
        is_set = getattr(table, name) not in (getattr(Table, name), ())
        if table.text and is_set and (name, table.missing) != ("missing", "drop"):
            message = f"`text` is the only input, and cannot be used with `{name}`"
            yield Finding("D050", message, ("data", name), help=f"remove `{name}`")


def check_data_paths(source: Data | None) -> Iterator[Finding]:
    """Yields an error for each invalid path of a data source.

    Example:
        >>> next(check_data_paths(Arrays(file="table.csv"))).message
        '`table.csv` is neither a .npz nor a .npy file'
    """
    if isinstance(source, Arrays) and (finding := _find_suffix_problem(source)):
        yield finding
        return
    for argument, name in get_path_arguments(source).items():
        # An argument may be unset, and `held_out` may be a fraction.
        if isinstance(name, str) and (reason := find_path_problem(name)):
            fix = advise_path(name, "files")
            yield Finding(
                "D141", f"`{name}` {reason}", ("data", *argument.split(".")), help=fix
            )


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
    if isinstance(held_out, str) and (
        suffix != ".npz" or PurePath(held_out).suffix != ".npz"
    ):
        message = f"`{held_out}` cannot be used as held-out data for `{source.file}`"
        fix = "use two .npz files, or a fraction such as 10 %"
        return Finding("D141", message, ("data", "held_out"), help=fix)
    return None


def advise_path(name: str, noun: str) -> str:
    """Returns the way out of a problem that `find_path_problem` has found."""
    advice = f"use {noun} in the scheme's directory"
    if is_url(name):
        advice += ", or below a bucket's folder that `--data-root` names"
    elif _leaves_directory(name):
        advice += ", or pass another as `--data-root` and write the path from there"
    return advice


def find_path_problem(name: str) -> str | None:
    """Returns the reason why a scheme may not read `name`, or None if it may.

    Schemes can come from untrusted sources, so they are confined to their directory.
    The test is purely lexical and does not resolve symbolic links.

    Example:
        >>> find_path_problem("../corpus.txt"), find_path_problem("corpus/*.txt")
        ("is outside the scheme's directory", None)
    """
    if is_url(name):
        return "is a URL, but a scheme names only paths"
    if "\0" in name or not name:
        return "is not a file name"
    if _leaves_directory(name):
        return "is outside the scheme's directory"
    return None


def _leaves_directory(name: str) -> bool:
    path = PurePath(name)
    return path.is_absolute() or ".." in path.parts
