"""Words that Python functions add to the language: models, losses and data.

A scheme never refers to code. A program, or the command's `--plugin`, adds functions,
and a scheme can then use their names like any other term, with typed and checked
arguments.
"""

import dataclasses
import inspect
import typing
from collections.abc import Callable
from dataclasses import MISSING, dataclass
from typing import Any, ClassVar, Literal

from diamond.dsl.vocabulary.arguments import (
    PLAIN_TYPES,
    Term,
    arg,
    classes_of,
    item_type_of,
)


@dataclass(frozen=True, slots=True)
class PluginTerm(Term):
    """The base of all terms that stand for a function.

    Attributes:
        function: The function.
        reserved: The names of its parameters that are not arguments of the term.
    """

    function: ClassVar[Callable[..., Any]]
    reserved: ClassVar[tuple[str, ...]] = ()

    def arguments(self) -> dict[str, Any]:
        """Returns the arguments for the function, by name."""
        names = (field.name for field in dataclasses.fields(self))
        return {name: getattr(self, name) for name in names}


class PluginModel(PluginTerm):
    """A function `(..., rngs) -> module`, or the class of an nnx module."""

    reserved: ClassVar = ("self", "rngs")

    def make_module(self, rngs: Any) -> Any:
        """Returns the module."""
        return self.function(**self.arguments(), rngs=rngs)


class PluginLoss(PluginTerm):
    """A function `(model, batch, ...) -> loss`."""

    reserved: ClassVar = ("model", "batch")

    def compute(self, model: Any, batch: Any) -> Any:
        """Returns the loss."""
        return self.function(model, batch, **self.arguments())


class PluginData(PluginTerm):
    """A function that returns a dataset."""

    def open(self) -> Any:
        """Returns the dataset."""
        return self.function(**self.arguments())


def make_term(function: Callable[..., Any], base: type[PluginTerm]) -> type[PluginTerm]:
    """Returns the term of a function, whose arguments are those of its signature.

    A parameter whose default a scheme cannot express, such as a function, keeps its
    default and is not an argument.

    Raises:
        ValueError: If a parameter without a default has a type that a scheme cannot
            express.

    Example:
        >>> def focal(model, batch, gamma: float = 2.0): ...
        >>> make_term(focal, PluginLoss)(gamma=1)
        Focal(gamma=1)
    """
    # For an nnx module, the signature of the class itself is that of its metaclass.
    called = getattr(function, "__init__") if isinstance(function, type) else function  # noqa: B009
    hints = typing.get_type_hints(called)
    fields = []
    for name, parameter in inspect.signature(called).parameters.items():
        if name in base.reserved or parameter.kind in (
            inspect.Parameter.VAR_POSITIONAL,
            inspect.Parameter.VAR_KEYWORD,
        ):
            continue
        is_required = parameter.default is inspect.Parameter.empty
        default = MISSING if is_required else parameter.default
        hint, choices = hints.get(name, type(default)), ()
        if typing.get_origin(hint) is Literal:
            hint, choices = str, typing.get_args(hint)
        types = {*classes_of(item_type_of(hint) or hint)} - {type(None)}
        if types and types <= {*PLAIN_TYPES}:
            doc = f"`{name}` of `{function.__name__}`"
            fields.append((name, hint, arg(doc, default=default, choices=choices)))
        elif is_required:
            raise ValueError(
                f"`{name}` of `{function.__name__}` needs a default, or a type that a "
                "scheme can express: int, float, bool, str, a tuple or a Literal of "
                "them"
            )
    name = function.__name__[:1].upper() + function.__name__[1:]
    return dataclasses.make_dataclass(
        name,
        fields,
        bases=(base,),
        namespace={"function": staticmethod(function), "__doc__": function.__doc__},
        frozen=True,
        slots=True,
    )
