"""Issues warnings at the line of the user's program that led to them.

The depth of Diamond's own calls varies, so no fixed `stacklevel` would find that line.
"""

import inspect
import warnings


def warn_user(message: str) -> None:
    """Like `warnings.warn`, at the innermost caller outside of Diamond."""
    frame, level = inspect.currentframe(), 1
    while frame and frame.f_globals.get("__name__", "").startswith("diamond."):
        frame, level = frame.f_back, level + 1
    warnings.warn(message, stacklevel=level)
