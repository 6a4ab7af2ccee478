"""Gives the columns of each file the names that the user's scheme has for them.

Files may spell a column in another case than the scheme does, as `Age` for `age`. A
site may also have a wholly different name for it. The site states such names in its
*description*, the file that it passes with `--site-data` (`tables/description.py`). The
files are not changed: each open file only gets a mapping from the scheme's names to its
own, its `aliases`.
"""

import collections
from collections.abc import Collection, Sequence

from diamond.dsl.diagnostics.wording import did_you_mean, join_words, shorten
from diamond.dsl.vocabulary.site_data import SiteColumn
from diamond.runtime.core.data.dataset import fold_name
from diamond.runtime.extensions.tables.files.columns import (
    MAX_LISTED_COLUMNS,
    classify_type,
)
from diamond.runtime.extensions.tables.files.source import (
    RowBlock,
    TableFile,
    replace_files,
)
from diamond.runtime.failures import DataError


def unify_names(
    blocks: list[RowBlock], names: Sequence[str], described: Collection[SiteColumn]
) -> list[RowBlock]:
    """Returns the blocks with each column under one name in all files.

    A column is spelled as in `names`, the columns that the scheme mentions, or else as
    in the first file. `described` has the columns that the site's description of its
    data renames or converts.

    Raises:
        DataError: If a file lacks one of the `described` columns.
    """
    spellings = {fold_name(x): x for x in (*(x.name for x in described), *names)}
    terms = {spellings[fold_name(term.name)]: term for term in described}
    taken = set(map(fold_name, terms))

    def rename(file: TableFile) -> TableFile:
        own = file.reader.schema.names
        counts = collections.Counter(map(fold_name, own))
        renamed, aliases = _match_described(file, terms), {}
        for name in own:
            if name in renamed:
                aliases[renamed[name]] = name
            elif (folded := fold_name(name)) in taken:
                # The site's description gives this name to another column, so the
                # file's own column of that name gets no alias, and the scheme cannot
                # use it.
                continue
            elif counts[folded] == 1:
                # The name is respelled only if no other column of the file differs from
                # it just in case. A file with both `x` and `X` thus keeps two columns.
                aliases[spellings.setdefault(folded, name)] = name
            else:
                aliases[name] = name
        constants = {
            renamed.get(name, name): value
            for name, value in file.constants.items()
            if name in renamed or fold_name(name) not in taken
        }
        return file._replace(aliases=aliases, constants=constants, described=terms)

    return replace_files(blocks, rename)


def _match_described(file: TableFile, terms: dict[str, SiteColumn]) -> dict[str, str]:
    """Maps the file's spelling of each described column to the scheme's name."""
    renamed, names = dict[str, str](), list(dict.fromkeys(file.names))
    for name, term in terms.items():
        own = term.own_name
        alike = [x for x in names if fold_name(x) == fold_name(own)]
        if own not in names and len(alike) != 1:
            listing = join_words(map(shorten, names[:MAX_LISTED_COLUMNS]), "and")
            raise DataError(
                f"{file.path} has no column `{own}`, which the description gives for "
                f"`{name}`: {did_you_mean(own, names) or f'it begins with {listing}'}"
            )
        own = own if own in names else alike[0]
        if renamed.setdefault(own, name) != name:
            raise DataError(
                f"{file.path}: the description gives `{own}` for both `{renamed[own]}` "
                f"and `{name}`: keep one"
            )
        is_plain = classify_type(file.find_type(own)) in ("numbers", "text")
        if (term.codes or term.changes_unit) and not is_plain:
            raise DataError(
                f"{file.path}: column `{own}` has type {file.find_type(own)}, which "
                "takes no codes or unit: remove them from the description"
            )
    return renamed
