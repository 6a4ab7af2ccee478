"""Derives terms of the language from user-defined models, losses and data functions.

A term is a frozen dataclass of validated arguments that a scheme (a `.diamond` file)
can refer to by name. `make_term` generates one from a function's signature, for the
decorators `@diamond.model`, `@diamond.loss` and `@diamond.data`.

A scheme can never import code itself. Only the calling program or the `--plugin` flag
can register functions.
"""

import dataclasses
import inspect
import typing
from collections.abc import Callable
from dataclasses import MISSING, dataclass
from typing import Any, ClassVar, Literal

from diamond.dsl.vocabulary.arguments import Term, arg
from diamond.dsl.vocabulary.type_hints import (
    SCALAR_TYPES,
    classes_of,
    item_type_of,
)


@dataclass(frozen=True, slots=True)
class PluginTerm(Term):
    """Base class of generated terms. An instance binds arguments to `function`.

    Attributes:
        function: The user's function or module class.
        reserved_names: Parameters that Diamond supplies and a scheme cannot set.
    """

    function: ClassVar[Callable[..., Any]]
    reserved_names: ClassVar[tuple[str, ...]] = ()

    def arguments(self) -> dict[str, Any]:
        """Returns the bound keyword arguments."""
        names = (field.name for field in dataclasses.fields(self))
        return {name: getattr(self, name) for name in names}


class PluginModel(PluginTerm):
    """A function `(..., rngs) -> module`, or the class of an nnx module."""

    reserved_names: ClassVar = ("self", "rngs")

    def make_module(self, rngs: Any) -> Any:
        """Builds the nnx module, initialized from `rngs`."""
        return self.function(**self.arguments(), rngs=rngs)


class PluginLoss(PluginTerm):
    """A function `(model, batch, ...) -> loss`."""

    reserved_names: ClassVar = ("model", "batch")

    def compute(self, model: Any, batch: Any) -> Any:
        """Evaluates the user's loss with the bound arguments."""
        return self.function(model, batch, **self.arguments())


class PluginData(PluginTerm):
    """A function that returns a dataset."""

    def open(self) -> Any:
        """Calls the user's function and returns its dataset."""
        return self.function(**self.arguments())


def make_term(function: Callable[..., Any], base: type[PluginTerm]) -> type[PluginTerm]:
    """Creates a dataclass with one field per configurable parameter of `function`.

    A parameter is configurable if its type is a scalar, a tuple of scalars or a
    `Literal` of strings. Other parameters always keep their defaults.

    Args:
        function: The user's function or module class.
        base: `PluginModel`, `PluginLoss` or `PluginData`.

    Raises:
        ValueError: If a parameter is required but not configurable.

    Example:
        >>> def focal(model, batch, gamma: float = 2.0): ...
        >>> make_term(focal, PluginLoss)(gamma=1)
        Focal(gamma=1)
    """
    # `inspect.signature` of an nnx module class would describe its metaclass.
    target = getattr(function, "__init__") if isinstance(function, type) else function  # noqa: B009
    hints = typing.get_type_hints(target)
    fields = []
    for name, parameter in inspect.signature(target).parameters.items():
        variadic_kinds = (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        if name in base.reserved_names or parameter.kind in variadic_kinds:
            continue
        is_required = parameter.default is inspect.Parameter.empty
        default = MISSING if is_required else parameter.default
        # Without an annotation, infer the type from the default.
        hint, choices = hints.get(name, type(default)), ()
        if typing.get_origin(hint) is Literal:
            hint, choices = str, typing.get_args(hint)
        types = {*classes_of(item_type_of(hint) or hint)} - {type(None)}
        if types and types <= {*SCALAR_TYPES}:
            doc = f"`{name}` of `{function.__name__}`"
            fields.append((name, hint, arg(doc, default=default, choices=choices)))
        elif is_required:
            raise ValueError(
                f"`{name}` of `{function.__name__}` needs a default, or a type that a "
                "scheme can express: int, float, bool, str, a tuple or a Literal of "
                "them"
            )
    # A required keyword-only parameter may follow an optional one, but a dataclass
    # needs its required fields first. The sort is stable.
    fields.sort(key=lambda field: field[2].default is not MISSING)
    name = function.__name__[:1].upper() + function.__name__[1:]
    return dataclasses.make_dataclass(
        name,
        fields,
        bases=(base,),
        namespace={"function": staticmethod(function), "__doc__": function.__doc__},
        frozen=True,
        slots=True,
    )
