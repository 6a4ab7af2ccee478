"""Tells a user's model and loss whether they train or are evaluated.

Outside NNX's own layers, code learns that from a *switch*, which is an argument or a
field with one of the usual names. An evaluation sets all switches. Training only fills
in those that have no value, so a model trains as its author wrote it.

The mode is a context, since a loss is called from many places, some of which have only
a stand-in for the model. A model keeps the mode in which it was rebuilt
(`switched_modules.py`).
"""

import contextlib
import contextvars
import enum
import inspect
from collections.abc import Callable, Iterator
from typing import Any

from diamond.dsl.signatures import read_signature
from diamond.runtime.base.console.user_warnings import warn_user

# This is the value of each switch in training. An evaluation has the opposite one.
SWITCHES = {
    **dict.fromkeys(("train", "training", "is_train", "is_training"), True),
    "enable_dropout": True,
    **dict.fromkeys(("deterministic", "inference", "use_running_average"), False),
}
# In a loss, a name such as `deterministic` may well mean something else.
LOSS_SWITCHES = ("train", "training", "is_training")
Switches = dict[str, tuple[int | None, Any]]  # Each has its position and its default.


class Mode(enum.IntEnum):
    """What the model is called for.

    `OVERRIDING` is an evaluation by a loss that has no switch. Such a loss is written
    for training, so even a switch that it passes to the model is replaced.
    """

    TRAINING = 0
    EVALUATION = 1
    OVERRIDING = 2


_mode = contextvars.ContextVar("mode", default=Mode.TRAINING)
_is_returned = contextvars.ContextVar("is_returned", default=False)
_doubts = contextvars.ContextVar[list[str] | None]("doubts", default=None)


def get_mode() -> Mode:
    """Returns the mode of the code that is being traced."""
    return _mode.get()


@contextlib.contextmanager
def evaluating(mode: Mode = Mode.EVALUATION) -> Iterator[None]:
    """Evaluates the models that are rebuilt, and the losses that are called, within."""
    token = _mode.set(max(mode, get_mode()))
    try:
        yield
    finally:
        _mode.reset(token)


@contextlib.contextmanager
def returning() -> Iterator[None]:
    """Rebuilds models for the user to keep, unless an evaluation asks for them."""
    token = _is_returned.set(get_mode() == Mode.TRAINING)
    try:
        with evaluating():
            yield
    finally:
        _is_returned.reset(token)


def is_returned() -> bool:
    """Returns whether the model that is being rebuilt goes to the user."""
    return _is_returned.get()


@contextlib.contextmanager
def report_doubts() -> Iterator[None]:
    """Warns once of each `note_doubt` within, however often the model is traced."""
    doubts: list[str] = []
    token = _doubts.set(doubts)
    try:
        yield
    finally:
        _doubts.reset(token)
    for message in dict.fromkeys(doubts):
        warn_user(message)


def note_doubt(message: str) -> None:
    """Notes that a model may not train as its author expects."""
    if (doubts := _doubts.get()) is not None:
        doubts.append(message)


def choose_value(switch: str, mode: Mode) -> bool:
    """Returns the value that a switch has in a mode."""
    return SWITCHES[switch] == (mode == Mode.TRAINING)


def find_switches(function: Callable[..., Any], num_bound: int = 0) -> Switches:
    """Returns the switches among a function's parameters after the first `num_bound`.

    Example:
        >>> find_switches(lambda self, x, train=True, inference="exact": x, 1)
        {'train': (1, True)}
    """
    try:
        parameters = list(read_signature(function).parameters.values())[num_bound:]
    except TypeError, ValueError:  # Some C callables have no signature.
        return {}
    return {
        each.name: (index if each.kind != each.KEYWORD_ONLY else None, each.default)
        for index, each in enumerate(parameters)
        if each.name in SWITCHES
        and each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY)
        and (each.default is each.empty or isinstance(each.default, bool | None))
    }


def find_loss_switches(loss: Callable[..., Any]) -> Switches:
    """Returns the switches that a loss takes after the model and the batch."""
    found = find_switches(loss, 2)
    return {name: found[name] for name in LOSS_SWITCHES if name in found}


def choose_evaluation(loss: Callable[..., Any]) -> Mode:
    """Returns the mode in which a user's loss is evaluated."""
    return Mode.EVALUATION if find_loss_switches(loss) else Mode.OVERRIDING


def set_switches(
    switches: Switches, mode: Mode, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Returns the arguments of a call, with the switches that the mode decides.

    Example:
        >>> switches = find_switches(lambda x, train=True: x)
        >>> set_switches(switches, Mode.EVALUATION, (1.0,), {})
        ((1.0,), {'train': False})
        >>> set_switches(switches, Mode.OVERRIDING, (1.0, True), {})
        ((1.0, False), {})
    """
    positional, keywords = list(args), dict(kwargs)
    for name, (index, default) in switches.items():
        value = choose_value(name, mode)
        if index is not None and index < len(args):
            if mode == Mode.OVERRIDING and isinstance(args[index], bool):
                positional[index] = value
        elif name in kwargs:
            if mode == Mode.OVERRIDING and isinstance(kwargs[name], bool):
                keywords[name] = value
        elif mode != Mode.TRAINING or default is inspect.Parameter.empty:
            keywords[name] = value
        elif bool(default) != value:
            note_doubt(
                f"`{name}` keeps its default of {default} in training, so the model "
                "may train without dropout and with fixed batch statistics: make "
                f"{value} the default, or have your loss pass `{name}` to the model"
            )
    return tuple(positional), keywords


def pass_mode(loss: Callable[..., Any]) -> Callable[[Any, Any], Any]:
    """Returns a user's loss as a function of the model and the batch alone."""
    switches = find_loss_switches(loss)

    def call(model: Any, batch: Any) -> Any:
        return loss(model, batch, **set_switches(switches, get_mode(), (), {})[1])

    return call if switches else loss
