"""The language as earlier releases had it, and the helpers that all old forms use.

Each layer has one module `deprecated`, and docs/reference/public.md lists their
contents. This one is imported on the way to the command line, so it imports nothing
slow.
"""

import functools
import importlib
import warnings
from collections.abc import Callable, Mapping

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

# module -> {name in that module: the full name to use}
MovedNames = Mapping[str, Mapping[str, str]]

MOVED: MovedNames = {
    "diamond.dsl.diagnostics": {
        "Diagnostic": "diamond.Diagnostic",
        "SchemeError": "diamond.SchemeError",
    },
    "diamond.dsl.distillation": {"student_of": "diamond.student_of"},
    "diamond.dsl.include": {"preset": "diamond.preset"},
}
# term -> {old name of an argument: its name}
RENAMED_ARGUMENTS = {"delays": {"law": "distribution"}}
# term -> (position, the arguments that began there). Today's argument at that position
# takes the types given last, which none of the old values had.
MOVED_ARGUMENTS: dict[str, tuple[int, tuple[str, ...], tuple[type, ...]]] = {
    "text": (2, ("held_out",), (str, type(None))),
    "train": (8, ("evaluate", "checkpoint"), (str,)),
}
# (term, argument) -> the largest value that still loads, with a warning
OLD_MAXIMA = {
    ("bmuf", "momentum"): 1.0,
    ("dgc", "momentum"): 1.0,
    ("nesterov", "momentum"): 1.0,
    ("slowmo", "momentum"): 1.0,
    ("transformer", "expansion"): 1e9,  # No model beyond this fitted into memory.
}
# The first release had no ranges for optax's arguments. Outside their ranges, these
# raised or gave NaN all the same.
_NEVER_TRAINED = {
    "decay_steps",
    "div_factor",
    "eta",
    "final_div_factor",
    "rank",
    "warmup",
}
_DECAY_RATES = {"b1", "b2", "b3", "adam_b1", "adam_b2", "decay", "momentum", "rho"}
# Adam's bias correction divides by 1 - b1 and by 1 - b2. These optimizers get by.
_TRAINED_WITH_ONE = {
    "b1": "acprop adopt lion novograd simplified_ademamix",
    "b2": "acprop adabelief adamax adamaxw adopt lion novograd yogi",
}


def warn_deprecated(old: str, new: str, stacklevel: int = 3) -> None:
    """Warns of an old form, by default at the caller of the function that took it."""
    message = f"{old} is deprecated: use {new}"
    warnings.warn(message, DeprecationWarning, stacklevel=stacklevel)


def import_moved(moved: MovedNames, module: str, name: str) -> "Any":
    """Returns an attribute that `module` no longer has, for its `__getattr__`.

    Raises:
        AttributeError: If no release had it there.
    """
    if f"{module}.{name}" in moved:
        return importlib.import_module(f"{module}.{name}")
    new = moved.get(module, {}).get(name)
    if new is None:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    warn_deprecated(f"`{module}.{name}`", f"`{new}`", stacklevel=4)
    new_module, _, attribute = new.rpartition(".")
    return getattr(importlib.import_module(new_module), attribute)


def make_alias(old: str, new: str) -> property:
    """Returns a property that warns of the name `old` and reads the attribute `new`."""

    def read(self: object) -> "Any":
        warn_deprecated(f"`{old}`", f"`{new}`")
        return getattr(self, new)

    return property(read, doc=f"Deprecated: use `{new}`.")


def rename_argument(term: str, name: str) -> str:
    """Returns today's name of a term's argument.

    Example:
        >>> rename_argument("delays", "law"), rename_argument("delays", "mean")
        ('distribution', 'mean')
    """
    return RENAMED_ARGUMENTS.get(term, {}).get(name, name)


def accept_old_arguments[T](cls: type[T]) -> type[T]:
    """Lets a term's class take its arguments by their old names and positions."""
    term: Any = cls
    word = cls.__name__.lower()
    renamed = RENAMED_ARGUMENTS.get(word, {})
    position, moved, new_types = MOVED_ARGUMENTS.get(word, (0, (), ()))
    init: Callable[..., None] = term.__init__

    @functools.wraps(init)
    def init_old(self: object, /, *args: object, **kwargs: object) -> None:
        tail = args[position:]
        if 0 < len(tail) <= len(moved) and not isinstance(tail[0], new_types):
            names = moved[: len(tail)]
            if kwargs.keys().isdisjoint(names):
                old = f"`{names[0]}` as argument {position + 1} of `{cls.__name__}`"
                warn_deprecated(old, " and ".join(f"`{name}=`" for name in names))
                args = args[:position]
                kwargs.update(zip(names, tail, strict=True))
        for old, new in renamed.items():
            if old not in kwargs:
                continue
            # `dataclasses.replace` passes every field beside the changed one.
            if new in kwargs and not kwargs.keys() >= term.__dataclass_fields__.keys():
                raise TypeError(f"{cls.__name__}(): pass `{new}` without `{old}`")
            warn_deprecated(f"`{old}` of `{cls.__name__}`", f"`{new}`")
            kwargs[new] = kwargs.pop(old)
        init(self, *args, **kwargs)

    term.__init__ = init_old
    for old, new in renamed.items():
        setattr(cls, old, make_alias(old, new))
    return cls


def was_term_value(term: str, argument: str, value: object) -> bool:
    """Whether a value that is outside its range trained in an earlier release."""
    maximum = OLD_MAXIMA.get((term, argument))
    return (
        maximum is not None and isinstance(value, int | float) and 0 < value <= maximum
    )


def was_optax_value(function: str, argument: str, value: object) -> bool:
    """Like `was_term_value`, for an argument of an optimizer or a schedule.

    Example:
        >>> was_optax_value("sgd", "momentum", 1.0), was_optax_value("adam", "b1", 1.0)
        (True, False)
    """
    if not isinstance(value, int | float) or not abs(value) < 2**63:
        return False
    if value >= 2 and argument in _DECAY_RATES:
        return False  # It diverges within steps, and is a typo: `b2 = 999`.
    if value == 1 and argument in _TRAINED_WITH_ONE:
        return function in _TRAINED_WITH_ONE[argument].split()
    if argument == "transition_steps":
        return "onecycle" not in function
    # That schedule is younger than the ranges.
    return argument not in _NEVER_TRAINED and function != "warmup_stable_decay"
