"""The form of an operation's table of implementations."""

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import jax

# A `NamedTuple` of all that an implementation is compiled for, as one device sees it.
# Its first field grows with the batch, and its `describe()` names it for a user.
type Case = Any


def _accept(case: Case, where: Any) -> str:
    return ""


@dataclass(frozen=True, eq=False, kw_only=True)
class Implementation:
    """One way to compute an operation.

    Attributes:
        name: A word that is unique in its table.
        description: Its name in a sentence for users.
        function: Has the same signature in all rows of a table.
        kind: The start of the kinds of device that can run it, or "" for all. One that
            has a kind depends on libraries and drivers, and so must pass a trial.
        find_obstacle: Says why no device of a kind can use it for a case, or gives "".
        find_objection: Says why this process cannot use it, or gives "". It gets a
            local device of the kind, or None.
        count_flops: Gives the FLOPs of a primitive that hides its products from a
            trace, by the case and the primitive's name, and 0 for any other.
        list_notes: Gives what `explain` must add about a case.
        is_slow: Whether a run warns if an accelerator gets it.
    """

    name: str
    description: str
    function: Callable[..., Any]
    kind: str = ""
    find_obstacle: Callable[[Case, str], str] = _accept
    find_objection: Callable[[Case, jax.Device | None], str] = _accept
    count_flops: Callable[[Case, str], int] | None = None
    list_notes: Callable[[Case], Sequence[str]] = lambda case: ()
    is_slow: bool = False


class Trial(NamedTuple):
    """A comparison of an implementation with what defines its operation.

    Attributes:
        compute: Maps an input to pairs of an actual and an expected array.
        inputs: What to call that with. They must all have the same shapes.
    """

    compute: Callable[[Any], Sequence[tuple[jax.Array, jax.Array]]]
    inputs: Sequence[Any] = (None,)


@dataclass(frozen=True, eq=False, kw_only=True)
class Operation:
    """An operation, and its implementations.

    Attributes:
        name: Its word in messages, and in the name of its environment variable.
        implementations: The preferred ones come first, and the last takes any case.
        settings: For each value of the variable, the first row that it allows. The
            first value is the default.
        make_trial: Builds the trial of a function for a case, if any row has a kind.
    """

    name: str
    implementations: tuple[Implementation, ...]
    settings: Mapping[str, Implementation]
    make_trial: Callable[[Callable[..., Any], Case], Trial] | None = None

    @property
    def variable(self) -> str:
        """The name of the environment variable that selects among the rows."""
        return f"DIAMOND_{self.name.upper()}"

    @property
    def default(self) -> str:
        """The setting that holds without the variable."""
        return next(iter(self.settings))

    @property
    def portable_setting(self) -> str:
        """The assignment to the variable with which no trial is needed."""
        portable = (word for word, row in self.settings.items() if not row.kind)
        return f"{self.variable}={next(portable)}"

    def read_setting(self) -> str:
        """Returns the value of the variable, or else the default.

        Raises:
            ValueError: If it has an unknown value.
        """
        setting = os.environ.get(self.variable) or self.default
        if setting not in self.settings:
            known = " or ".join(f"`{word}`" for word in self.settings)
            raise ValueError(f"{self.variable} is {setting!r}: set it to {known}")
        return setting
