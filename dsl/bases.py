"""Follows `extends` from a file to its base, and from there to any further ones.

Files are read only through `Source.read_base`, which a text from another machine lacks.
`merge` has the rules by which their trees become one.
"""

import glob
import os
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import reduce
from pathlib import Path
from typing import NamedTuple, NoReturn

from diamond.dsl.diagnostics.diagnostic import Diagnostic, SchemeError
from diamond.dsl.diagnostics.source import Source, Span
from diamond.dsl.diagnostics.wording import shorten
from diamond.dsl.legality.finding import Finding, SchemePath
from diamond.dsl.merge import merge_files
from diamond.dsl.source_map import ParsedSource, SourceMap
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.parser import parse
from diamond.dsl.syntax.spans import shift_spans
from diamond.dsl.vocabulary.data import get_path_arguments
from diamond.dsl.vocabulary.external_models.imported import get_folder
from diamond.dsl.vocabulary.queries.base_model import get_adapter_folder
from diamond.dsl.vocabulary.queries.roles import PARTY, SITE
from diamond.dsl.vocabulary.scheme import Scheme

MAX_BASES = 16


def parse_with_bases(source_map: SourceMap) -> ParsedSource:
    """Parses the file of a new source map and its chain of bases, and merges them.

    Raises:
        SchemeError: If one of the files has no tree, or a base cannot be read.
    """
    files: list[tree.File] = []
    errors: tuple[Diagnostic, ...] = ()
    source, start = source_map.file, 0
    try:
        while True:
            file, found = parse(source)
            if start:
                # An error without a place gets the base's start, which names the base.
                file, found = shift_spans((file, found), start)
                found = tuple(
                    replace(x, span=x.span or Span(start, start)) for x in found
                )
            errors += found
            if file is None:
                raise SchemeError(())  # The reason is among the `errors`.
            files.append(file)
            if file.base is None:
                break
            source = _read_base(file.base, (source_map.file, *source_map.bases))
            source_map = replace(source_map, bases=(*source_map.bases, source))
            start = source_map.start_offsets()[-1]
    except SchemeError as error:
        local = (
            x if x.source else source_map.to_local_spans(x)
            for x in (*errors, *error.diagnostics)
        )
        raise SchemeError(tuple(local), source_map.file) from None
    gaps = tuple(diagnostic.span or Span(0, 0) for diagnostic in errors)
    return ParsedSource(reduce(merge_files, reversed(files)), source_map, errors, gaps)


def _read_base(path: tree.String, chain: Sequence[Source]) -> Source:
    """Returns the base of the last file in a chain, or raises a `SchemeError`."""

    def refuse(message: str, help_text: str) -> NoReturn:
        raise SchemeError((Diagnostic("D018", message, path.span, help=help_text),))

    if (read := chain[-1].read_base) is None:
        refuse(
            "only a file on this machine can extend another",
            "use the text that `diamondc compile --emit scheme` prints",
        )
    if len(chain) > MAX_BASES:
        refuse(
            f"more than {MAX_BASES} bases build on each other",
            "extend a file that is nearer to the first base",
        )
    try:
        base = read(path.value)
    except SchemeError as error:
        [reason] = error.diagnostics
        if reason.span and error.source:  # The base has a byte that is not UTF-8.
            source = replace(error.source, read_base=read)
            raise SchemeError((replace(reason, source=source),)) from None
        help_text = (
            "name a `.diamond` file by its path from this one's folder; if a run's "
            "base is lost, `diamondc compile RUN --emit scheme` prints the whole scheme"
        )
        refuse(reason.message, reason.help or help_text)
    if os.path.realpath(base.name) in (os.path.realpath(x.name) for x in chain):
        names = " extends ".join(f"`{each.name}`" for each in (*chain, base))
        refuse(f"a file cannot build on itself: {names}", "remove one `extends`")
    return base


class _InheritedPath(NamedTuple):
    """A path that a base in another folder names.

    Attributes:
        setting: The place of the path in the scheme.
        pattern: The path as it is written.
        folder: The base's folder.
        own_folder: That of the file that is loaded, from which the path starts.
    """

    setting: SchemePath
    pattern: str
    folder: Path
    own_folder: Path


def check_inherited_paths(scheme: Scheme, source_map: SourceMap) -> Iterator[Finding]:
    """Warns of data that a base names, and that lies beside it but not beside the file.

    Paths start from the folder of the file, which data may not leave.
    """
    for path in _iter_inherited_paths(scheme, source_map):
        # The first part is enough, since the files may not have been written yet.
        first = path.pattern.partition("/")[0].replace("**", "*")
        if _match_files(first, path.folder) and not _match_files(
            first, path.own_folder
        ):
            yield Finding(
                "D018",
                f"`{shorten(path.pattern)}` lies beside this base, but paths start "
                f"from the folder of `{source_map.file.name}`",
                path.setting,
                help=f"add `--data-root {path.folder}`, or move the scheme beside its "
                "base",
                severity="warning",
            )


def check_ambiguous_paths(scheme: Scheme, source_map: SourceMap) -> Iterator[Finding]:
    """Rejects a base's path that matches other files beside it than beside the file.

    The base's author has meant the former, and the run would read the latter.
    """
    name = source_map.file.name
    for path in _iter_inherited_paths(scheme, source_map):
        base_files = _match_files(path.pattern, path.folder)
        own_files = base_files and _match_files(path.pattern, path.own_folder)
        if own_files and own_files != base_files:
            yield Finding(
                "D018",
                f"`{shorten(path.pattern)}` is ambiguous: it lies both beside this "
                f"base and beside `{name}`",
                path.setting,
                help=f"repeat the setting in `{name}` to read what lies there, or add "
                f"`--data-root {path.folder}` to read the base's files",
            )


def _iter_inherited_paths(
    scheme: Scheme, source_map: SourceMap
) -> Iterator[_InheritedPath]:
    own_folder = Path(source_map.file.name).parent
    for setting, pattern in _list_paths(scheme).items():
        # A list or a term is inherited as a whole, so the setting's span decides.
        span = source_map.spans.get(setting[:2])
        if not isinstance(pattern, str) or not span or not source_map.is_in_base(span):
            continue
        folder = Path(source_map.sources[source_map.source_index(span)].name).parent
        if folder != own_folder:
            yield _InheritedPath(setting, pattern, folder, own_folder)


def _list_paths(scheme: Scheme) -> dict[SchemePath, str | float | None]:
    """Returns the settings that can name files or folders."""
    data = get_path_arguments(scheme.data)
    return {
        **{("data", *name.split(".")): value for name, value in data.items()},
        ("model", "folder"): get_folder(scheme.model),
        ("train", "pretrained"): scheme.train.pretrained,
        ("train", "adapt", "start"): get_adapter_folder(scheme),
    }


def _match_files(pattern: str, folder: Path) -> set[str]:
    """Returns the real paths that a pattern matches for any site or party."""
    pattern = pattern.replace(SITE, "[0-9]*").replace(PARTY, "[0-9]*")
    names = glob.iglob(pattern, root_dir=folder, recursive=True)  # noqa: PTH207
    return {os.path.realpath(folder / name) for name in names}
