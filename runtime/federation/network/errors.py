"""Declares the ways in which a connection fails, and cleans a peer's texts.

A site dials again after an `UnreachableError`, and gives up after a `RefusedError`.
"""

from diamond.dsl.diagnostics.wording import shorten
from diamond.runtime.failures import SetupError

MAX_TEXT_LENGTH = 500


class UnreachableError(ConnectionError):
    """The coordinator cannot be reached now, and a later attempt may succeed."""


class RefusedError(SetupError):
    """One end does not accept the other, and trying again will not change that."""


class ForeignServerError(UnreachableError):
    """A server with another certificate has answered, and was sent nothing.

    That may pass, as when it is the login page of a wireless network.
    """


class ClosedError(Exception):
    """One of the ends has closed the stream on purpose."""


class AbsentError(Exception):
    """The coordinator has stopped waiting for a site, which may connect anew."""


class TransferError(ConnectionError):
    """A large message has failed in a way that a new connection can mend."""


def clean_text(text: str) -> str:
    r"""Returns a peer's text as one short line that has no control characters.

    Example:
        >>> clean_text("was\n\x1b[2Jdropped")
        'was ?[2Jdropped'
    """
    line = " ".join(shorten(text, MAX_TEXT_LENGTH).split())
    return "".join(char if char.isprintable() else "?" for char in line)
