"""Distinguishes the warnings among the notes that a run gives the user.

A note is a line of text that is handed to a `NoteFn`, such as `print` or the method
`note` of a `Progress`. A warning is a `WarningNote`, so that code which shows only
warnings, such as a sweep, can recognize a warning by its type instead of its text.
"""

from collections.abc import Callable

NoteFn = Callable[[str], None]
_PREFIX = "warning: "
# This ends the note that announces the filling of a cache, which can take hours.
FIRST_RUN = "(first run only)"


class WarningNote(str):
    """A note that the user should see even where other notes are dropped.

    Formatting or concatenating it gives a plain `str`, which is no longer a warning. So
    finish the text first, and call `as_warning` last.
    """

    @property
    def message(self) -> str:
        """Returns the text without its leading "warning: "."""
        return self.removeprefix(_PREFIX)


def as_warning(message: object) -> WarningNote:
    """Returns a message as a warning.

    Example:
        >>> as_warning("the file is empty")
        'warning: the file is empty'
    """
    return WarningNote(f"{_PREFIX}{message}")


def pass_warnings(note: Callable[[WarningNote], None]) -> NoteFn:
    """Returns a `NoteFn` that hands only warnings to `note`."""
    return lambda text: note(text) if isinstance(text, WarningNote) else None


def pass_warnings_and_waits(note: NoteFn) -> NoteFn:
    """Works like `pass_warnings`, but also hands on why a first start takes long."""
    warn = pass_warnings(note)
    return lambda text: note(text) if text.endswith(FIRST_RUN) else warn(text)
