"""Reads and writes the index of a corpus that `diamondc tokenize` has tokenized.

    NAME.tokenstore           The index, in JSON, which a scheme names as its `files`.
    NAME/CONTENT-N.tokens     The pieces of tokens, exactly as `store.py` makes them.

The index has the summary of every piece, so a run starts without reading any token. It
gives the same shards as the text would, and thus the same batches. The manual's page on
corpora describes the fields, and `assembly/tokenizing.py` fills a store.
"""

import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from diamond.dsl.diagnostics.wording import escape_text
from diamond.runtime.base.storage.untrusted_json import check_count, parse_json
from diamond.runtime.core.data.corpus import token_files
from diamond.runtime.core.data.corpus.encoder import BETWEEN, TextEncoder
from diamond.runtime.core.data.corpus.sequence import Summary, TokenSequence, TokenSpan
from diamond.runtime.core.data.corpus.store import Record, Shard, Tally, add_case
from diamond.runtime.core.data.paths import find_file
from diamond.runtime.failures import DataError, as_data_error

SUFFIX = ".tokenstore"
TOKEN_SUFFIXES = (*token_files.SUFFIXES, SUFFIX)  # Such files need no tokenizing.
FORMAT = 1
# JSON that has another shape than expected raises one of these when it is used.
DAMAGE = (ValueError, TypeError, LookupError, AttributeError, OverflowError)
REPEAT = "repeat the `diamondc tokenize` that wrote the store"


def format_index(encoder: TextEncoder, receipts: Sequence[Any] | None) -> bytes:
    """Returns the index of shards with these receipts, or of an incomplete store."""
    cases: Tally = {}
    for receipt in receipts or ():
        for kind, (count, place) in receipt["cases"].items():
            add_case(cases, kind, 0, place, count)
    index: dict[str, Any] = {"format": FORMAT, **encoder.settings}
    index["cases"] = {kind: [count, place] for kind, (count, _, place) in cases.items()}
    index["shards"] = receipts and [receipt["pieces"] for receipt in receipts]
    return json.dumps(index).encode()


def parse_index(data: bytes, name: object, encoder: TextEncoder) -> Any:
    """Returns an index, or raises `DataError` unless `encoder` makes such tokens."""
    with as_data_error(f"{name} is damaged", DAMAGE, f"delete it, and {REPEAT}"):
        index = parse_json(data)
        if (number := check_count(index["format"])) != FORMAT:
            raise DataError(f"{name} has the format {number}: upgrade diamondc")
        settings = {BETWEEN: "nothing"} | encoder.settings
        index.setdefault(BETWEEN, "nothing")
        if "record" not in index["cases"]:  # Plain files have nothing between them.
            del settings[BETWEEN]
        for key, value in settings.items():
            if index[key] != value:
                raise DataError(
                    f"{name} was tokenized with other settings: its `{key}` is "
                    f"{json.dumps(index[key])}, not {json.dumps(value)}; use the "
                    "settings that made it, or `diamondc tokenize` to another --out"
                )
    return index


def read_shards(path: Path, encoder: TextEncoder, data: bytes = b"") -> list[Shard]:
    """Returns the shards that an index lists, without looking at their pieces.

    `data` has the index itself, if it is not to be read from `path`.

    Raises:
        DataError: If the store is incomplete, damaged, or not of `encoder`'s settings.
    """
    with as_data_error(f"{path} cannot be read", (OSError, *DAMAGE), REPEAT):
        index = parse_index(data or path.read_bytes(), path, encoder)
        if index["shards"] is None:
            raise DataError(f"{path} is incomplete: {REPEAT}, with every --part")
        shards = [_make_shard(path, pieces, encoder) for pieces in index["shards"]]
        tally = shards[0].record.tally
        for kind, (count, place) in index["cases"].items():
            # The message of this one kind expects a comma in the place itself.
            comma = ", " if kind == "bytes" else ""
            tally[kind] = check_count(count), 0, comma + escape_text(place)
    return shards


def check_pieces(shards: Sequence[Shard], root: Path) -> None:
    """Raises `DataError` if a piece on the disk is missing, cut, or outside `root`."""
    for piece in (x for shard in shards for x in shard.tokens.spans):
        assert isinstance(piece, TokenSpan)
        size = piece.path.stat().st_size if piece.path.is_file() else None
        if size != piece.size * piece.dtype.itemsize:
            raise DataError(f"{piece.path} is missing or cut: copy it, or {REPEAT}")
        find_file(root, str(piece.path.relative_to(root)))


def _make_shard(path: Path, listed: Mapping[str, Any], encoder: TextEncoder) -> Shard:
    # The index stands for the shard's files. It gets no digest of its own, since the
    # summaries identify the tokens.
    record = Record([""])
    pieces = []
    for name, facts in listed.items():
        # An index may come from anyone, and must not lead out of its folder.
        if not re.fullmatch(r"[0-9a-f]+-\d+\.tokens", name):
            raise ValueError("the name of a piece is not valid")
        record.pieces.append([*Summary._make(map(int, facts)), 0])
        size = check_count(facts[0])
        pieces.append(TokenSpan(path.with_suffix("") / name, encoder.dtype, 0, size))
    return Shard([path], TokenSequence(pieces), record)
