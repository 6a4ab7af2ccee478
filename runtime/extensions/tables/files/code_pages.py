"""Asks chardet whether text that is not Unicode is in Windows-1252, as Excel writes it.

No other code page is ever chosen, since most bytes are valid in all of them and a wrong
one would change the names of categories in silence. chardet's favourite is only
offered.
"""

import re
from collections.abc import Iterable

from diamond.runtime.base.system.extras import explain_missing_extra

ENCODING_ADVICE = 'save it as UTF-8, or name its encoding, as in `encoding = "cp1251"`'
# These are what Windows uses in most of the world.
CODE_PAGES = (
    *("cp1250", "cp1251", "cp1252", "cp1253", "cp1254", "cp1255", "cp1256", "cp1257"),
    *("cp932", "gb18030", "cp949", "big5"),
)
# The numbers and English words of a table would drown the words that tell.
_WORD = re.compile(rb"(?<![A-Za-z])[A-Za-z]*+[\x80-\xff][A-Za-z\x80-\xff]*")
_MAX_SEARCHED_BYTES = 2**23
# chardet judges a text as a whole, and would miss a part in UTF-8 or in another script.
_FOREIGN_PART = re.compile(rb"[\xc2-\xdf][\x80-\xbf]|[\x80-\xff]{3}")
# On a few words, the confidences differ by chance. So another code page only counts
# if it has this many times the confidence, and this much more.
_FACTOR, _MARGIN = 2, 0.01


def advise_on_encoding(chunks: Iterable[bytes]) -> str | None:
    """Returns what the user has to do, or None if the text reads as Windows-1252."""
    with explain_missing_extra("data", "a table that is not Unicode needs chardet"):
        import chardet
    words: dict[bytes, None] = {}
    num_searched, has_foreign_part = 0, False
    for chunk in (chunk for chunk in chunks if not chunk.isascii()):
        has_foreign_part = has_foreign_part or bool(_FOREIGN_PART.search(chunk))
        if num_searched < _MAX_SEARCHED_BYTES:
            words |= dict.fromkeys(_WORD.findall(chunk))
            num_searched += len(chunk)
    sample = b" ".join(words)
    found = chardet.detect_all(
        sample, ignore_threshold=True, include_encodings=CODE_PAGES
    )
    least = (found[0]["confidence"] - _MARGIN) / _FACTOR
    close = [x["encoding"] or "cp1252" for x in found if x["confidence"] >= least]
    if sample.decode("cp1252", "ignore") in (
        sample.decode(x, "replace") for x in close
    ):
        return ENCODING_ADVICE if has_foreign_part else None
    return (
        'save it as UTF-8, or name its encoding: `encoding = "cp1252"` suits Western '
        f'Europe, and a guess from its letters is `encoding = "{close[0].lower()}"`'
    )
