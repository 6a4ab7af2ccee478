"""Warns if the one-time download and tokenization of a corpus will take long.

The estimate has to come before any file is read, so it rests on their names and sizes.
"""

from collections.abc import Mapping
from pathlib import Path

from diamond.compiler.backend.cores import count_cores
from diamond.dsl.diagnostics.wording import format_bytes, format_seconds
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.core.data.readers.records import COMPRESSED_SUFFIXES

# A core encodes about so many bytes of text a second, with a tokenizer and without.
TOKENIZER_RATE, BYTES_RATE = 1e6, 5e7
LINK_RATE = 12.5e6  # A download is assumed to get 100 Mbit/s.
COMPRESSION = 3  # Text is about so many times as large as its compressed file.
# Each source is judged by itself, and several of this length add up to hours.
LONG_SECONDS = 15 * 60
ADVICE = "`diamondc tokenize` prepares text once for all hosts, which then skip this"


def warn_of_long_start(
    sizes: Mapping[Path, int], has_tokenizer: bool, log: NoteFn, downloads: bool = False
) -> None:
    """Warns if it takes long to tokenize files of these sizes, after any download."""
    packed = (*COMPRESSED_SUFFIXES, ".parquet")
    text = sum(n * (COMPRESSION if x.suffix in packed else 1) for x, n in sizes.items())
    seconds = text / (TOKENIZER_RATE if has_tokenizer else BYTES_RATE) / count_cores()
    seconds += downloads * sum(sizes.values()) / LINK_RATE
    if seconds >= LONG_SECONDS:
        work = "download (at 100 Mbit/s) and tokenize" if downloads else "tokenize"
        fact = f"this host must first {work} {format_bytes(sum(sizes.values()))}"
        log(as_warning(f"{fact}, for roughly {format_seconds(seconds)}: {ADVICE}"))
