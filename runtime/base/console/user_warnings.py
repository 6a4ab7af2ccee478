"""Issues warnings at the line of the user's program that led to them.

The depth of Diamond's own calls varies, so no fixed `stacklevel` would find that line.
"""

import inspect
import warnings

from diamond.dsl.diagnostics.diagnostic import DiamondWarning as DiamondWarning
from diamond.runtime.base.system.notes import NoteFn, as_warning


def warn_user(message: str) -> None:
    """Like `warnings.warn`, at the innermost caller outside of Diamond."""
    frame, level = inspect.currentframe(), 1
    own = "diamond.", "contextlib"  # The latter calls Diamond's context managers.
    while frame and frame.f_globals.get("__name__", "").startswith(own):
        frame, level = frame.f_back, level + 1
    warnings.warn(message, DiamondWarning, stacklevel=level)


def redirect_warnings(note: NoteFn) -> None:
    """Hands Diamond's warnings to `note`, for a command, which has no user's line."""
    show = warnings.showwarning
    warnings.showwarning = lambda message, *args, **kwargs: (
        note(as_warning(message))
        if isinstance(message, DiamondWarning)
        else show(message, *args, **kwargs)
    )
