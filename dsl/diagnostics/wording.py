"""Text helpers for user-facing messages: spelling suggestions, lists and tables.

The front end, the compiler and the command line share these helpers so that their
messages read alike. By convention, names in messages are quoted in backticks.
"""

import difflib
from collections.abc import Iterable, Sequence

# Maps names from other frameworks to Diamond's, for pairs that fuzzy matching would
# miss. They are only suggested, never accepted.
SYNONYMS = {
    "accuracy": "cross_entropy",
    "adagrad_w": "adamw",
    "all_reduce": "allreduce",
    "batch_size": "batch",
    "bfloat16": "bf16",
    "beta1": "b1",
    "beta2": "b2",
    "betas": "b1",
    "codec": "compression",
    "compress": "compression",
    "dataset": "data",
    "depth": "layers",
    "epochs": "steps",
    "float16": "fp16",
    "float32": "fp32",
    "float64": "fp64",
    "fp8": "fp8_e4m3",
    "frequency": "every",
    "fsdp": "zero",
    "half": "fp16",
    "hidden_size": "width",
    "int4": "nf4",
    "interval": "every",
    "eps_root": "eps",
    "epsilon": "eps",
    "iterations": "steps",
    "learning_rate": "lr",
    "max_steps": "steps",
    "mse": "mean_squared_error",
    "network": "hardware",
    "num_heads": "heads",
    "num_layers": "layers",
    "period": "every",
    "ps": "parameter_server",
    "seq_len": "context",
    "seq_length": "context",
    "sync": "synchronous",
    "wd": "weight_decay",
    "training": "train",
    "xent": "cross_entropy",
}


def find_nearest(word: str, words: Iterable[str]) -> str | None:
    """Returns the entry of `words` that `word` was most likely meant to be.

    `SYNONYMS` is consulted first, then case-insensitive fuzzy matching. Returns None if
    no entry is similar enough.

    Example:
        >>> find_nearest("evry", ["every", "outer"]), find_nearest("zebra", ["every"])
        ('every', None)
        >>> find_nearest("num_layers", ["layers", "width"])
        'layers'
    """
    candidates = list(words)
    synonym = SYNONYMS.get(word.lower())
    if synonym in candidates:
        return synonym
    # Iterate in reverse so that the first candidate wins if two differ only in case.
    by_lower = {candidate.lower(): candidate for candidate in reversed(candidates)}
    # Matching is quadratic in the length, so truncate absurdly long input.
    matches = difflib.get_close_matches(word.lower()[:64], by_lower, n=1, cutoff=0.6)
    return by_lower[matches[0]] if matches else None


def did_you_mean(word: str, words: Iterable[str]) -> str | None:
    """Returns a "did you mean" hint for `word`, or None if nothing similar exists."""
    nearest = find_nearest(word, words)
    return None if nearest is None else f"did you mean `{nearest}`?"


def join_words(words: Iterable[str], last: str = "or") -> str:
    """Joins backtick-quoted words with commas, using `last` as the final conjunction.

    Example:
        >>> join_words(["ring", "tree", "auto"])
        '`ring`, `tree` or `auto`'
    """
    quoted = [f"`{word}`" for word in words]
    if len(quoted) < 2:
        return "".join(quoted)
    return f"{', '.join(quoted[:-1])} {last} {quoted[-1]}"


def format_count(count: int, noun: str) -> str:
    """Formats a count and a noun, appending "s" unless the count is 1.

    Example:
        >>> format_count(1, "file"), format_count(2, "file")
        ('1 file', '2 files')
    """
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def escape_text(text: str) -> str:
    """Escapes control characters, which could steer a terminal."""
    return "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)


def shorten(text: str, limit: int = 40) -> str:
    """Truncates `text` to at most `limit` characters, including the ellipsis.

    Example:
        >>> shorten("abcdef", 4)
        'abc…'
    """
    return text if len(text) <= limit else text[: limit - 1] + "…"


def format_table(rows: Sequence[Sequence[str]]) -> list[str]:
    """Formats rows of equal length as lines with left-aligned columns.

    Example:
        >>> format_table([["a", "10"], ["site", "2"]])
        ['a     10', 'site  2']
    """
    widths = [max(len(cell) for cell in column) for column in zip(*rows, strict=True)]
    lines = []
    for row in rows:
        cells = [cell.ljust(width) for cell, width in zip(row, widths, strict=True)]
        lines.append("  ".join(cells).rstrip())
    return lines


def format_bytes(num_bytes: float) -> str:
    """Formats a size with a binary unit prefix.

    Example:
        >>> format_bytes(1536), format_bytes(999.7 * 1024)
        ('1.5 KiB', '999.7 KiB')
    """
    return _format_scaled(num_bytes, 1024, ["B", "KiB", "MiB", "GiB", "TiB"])


def format_si(value: float, unit: str) -> str:
    """Formats a value with an SI unit prefix.

    Example:
        >>> format_si(2.5e9, "bit/s")
        '2.5 Gbit/s'
    """
    return _format_scaled(value, 1000, [unit, *(prefix + unit for prefix in "kMGTP")])


def format_seconds(seconds: float) -> str:
    """Formats a time with three digits, in the unit that suits it.

    Example:
        >>> [format_seconds(x) for x in (0, 0.0021, 90, 1500, 9000, 1e6, 1e9)]
        ['0 s', '2.1 ms', '90 s', '25 min', '2.5 h', '11.6 d', '11,574 d']
    """
    if seconds == float("inf"):
        return "for ever"
    for unit, size in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * size:
            count = seconds / size
            return f"{count:.3g} {unit}" if count < 100 else f"{count:,.0f} {unit}"
    if seconds >= 0.9995 or not seconds:
        return f"{seconds:.3g} s"
    return f"{seconds * 1e3:.3g} ms" if seconds >= 1e-4 else f"{seconds * 1e6:.3g} us"


def format_money(amount: float, currency: str) -> str:
    """Formats an estimated amount, without the digits that it cannot have.

    Example:
        >>> [format_money(x, "EUR") for x in (0.00123, 4.5, 12345.6)]
        ['0.0012 EUR', '4.50 EUR', '12,346 EUR']
    """
    style = ",.0f" if amount >= 100 else ".2f" if amount >= 0.1 else ".2g"
    return f"{amount:{style}} {currency}"


def _format_scaled(value: float, base: int, units: list[str]) -> str:
    for unit in units[:-1]:
        if abs(value) < base:
            # Three digits would print 999.5 to 1023 in scientific notation.
            digits = 4 if abs(value) >= 999.5 else 3
            return f"{value:.{digits}g} {unit}"
        value /= base
    return f"{value:.3g} {units[-1]}"
