"""A command prints Diamond's warnings as notes, and leaves other warnings alone."""

import warnings

from diamond.runtime.base.console.user_warnings import redirect_warnings, warn_user


def test_a_command_shows_no_line_of_python_with_a_warning():
    notes, others = [], []
    with warnings.catch_warnings(action="always"):
        warnings.showwarning = lambda message, *_: others.append(str(message))
        redirect_warnings(notes.append)
        warn_user("`lora` cannot adapt it")
        warnings.warn("a library's own", stacklevel=1)
    assert (notes, others) == (["warning: `lora` cannot adapt it"], ["a library's own"])
