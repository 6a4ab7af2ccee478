"""Reads the file of a scheme, and reports files that are not text."""

import os
import stat

from diamond.dsl.diagnostics.diagnostic import Diagnostic, DiagnosticError, SchemeError
from diamond.dsl.diagnostics.source import Source, Span
from diamond.dsl.syntax.lexer import MAX_BYTES, check_size

KINDS = (
    (stat.S_ISDIR, "a directory"),
    (stat.S_ISFIFO, "a named pipe"),
    (stat.S_ISSOCK, "a socket"),
    (stat.S_ISCHR, "a device"),
    (stat.S_ISBLK, "a device"),
)
SCRIPT_HELP = (
    "give a `.diamond` file, and models of your own with `--plugin`; "
    "only `diamondc launch` takes scripts"
)


def read_source(path: str | os.PathLike[str]) -> Source:
    """Reads a scheme's file, without the byte order mark that some editors add.

    Raises:
        SchemeError: If it is missing, not a regular file, too large, not UTF-8, or a
            Python script.

    Example:
        >>> read_source("nowhere.diamond")
        Traceback (most recent call last):
        diamond.SchemeError: nowhere.diamond: D001 cannot read ...
    """
    name = os.fspath(path)
    if name.endswith(".py"):  # which would be an error at each of its lines
        raise _unreadable(name, "it is a Python script, not a scheme", SCRIPT_HELP)
    try:
        data = _read_bytes(name)
        check_size(len(data))
        return Source(name, data.decode("utf-8-sig"))
    except DiagnosticError as refusal:
        raise SchemeError((refusal.diagnostic,), Source(name, "")) from None
    except UnicodeDecodeError as error:
        raise _not_text(name, error) from None
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else str(error)
        raise _unreadable(name, (reason or "unknown reason").lower()) from None


def _read_bytes(name: str) -> bytes:
    # O_NONBLOCK, so that opening a named pipe does not wait for a writer.
    flags = os.O_RDONLY | getattr(os, "O_NONBLOCK", 0) | getattr(os, "O_BINARY", 0)
    handle = os.open(name, flags)
    try:
        _check_kind(os.fstat(handle).st_mode)
        with open(handle, "rb", closefd=False) as file:
            return file.read(MAX_BYTES + 1)
    finally:
        os.close(handle)


def _check_kind(mode: int) -> None:
    if not stat.S_ISREG(mode):
        kinds = (words for is_kind, words in KINDS if is_kind(mode))
        raise ValueError(f"it is {next(kinds, 'not a regular file')}")


def _unreadable(name: str, reason: str, advice: str | None = None) -> SchemeError:
    diagnostic = Diagnostic("D001", f"cannot read `{name}`: {reason}", help=advice)
    return SchemeError((diagnostic,), Source(name, ""))


def _not_text(name: str, error: UnicodeDecodeError) -> SchemeError:
    data = error.object
    index = len(data[: error.start].decode("utf-8"))
    diagnostic = Diagnostic(
        "D003",
        f"byte 0x{data[error.start]:02X} is not UTF-8",
        Span(index, index + 1),
        help="save the file as UTF-8",
    )
    return SchemeError((diagnostic,), Source(name, data.decode("utf-8", "replace")))
