"""Derives terms of the language from a user's functions, such as models and codecs.

A term is a frozen dataclass of validated arguments that a scheme (a `.diamond` file)
can refer to by name. `make_term` generates one from a function's signature, for the
decorators in `dsl/plugins.py`. All terms of one kind have the same base class, such as
`PluginCodec`, and only that class has capabilities and rows in the engines' tables.
So a plugin may be registered, or defined again, at any time.

A scheme can never import code itself. Only the calling program or the `--plugin` flag
can register functions.
"""

import copy
import dataclasses
import inspect
import typing
from annotationlib import Format
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from inspect import Parameter
from typing import Any, ClassVar, Literal

from diamond.dsl.signatures import read_signature
from diamond.dsl.vocabulary.base.arguments import Term, arg, list_fields
from diamond.dsl.vocabulary.base.type_hints import (
    SCALAR_TYPES,
    find_item_type,
    list_classes,
)
from diamond.dsl.vocabulary.compression import Compression, exclude_arg, feedback_arg
from diamond.dsl.vocabulary.consistency import Consistency
from diamond.dsl.vocabulary.optax import signatures
from diamond.dsl.vocabulary.partition import Partition

_VARIADIC_KINDS = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


@dataclass(frozen=True, slots=True)
class PluginTerm(Term):
    """Base class of generated terms. An instance binds arguments to `function`.

    A subclass may declare settings with `arg`, which all its terms then have. A
    function that has a parameter of such a name gets the value, and sets its default.

    Attributes:
        function: The user's function or module class.
        reserved_names: Parameters that Diamond supplies and a scheme cannot set.
    """

    function: ClassVar[Callable[..., Any]]
    reserved_names: ClassVar[tuple[str, ...]] = ()

    def arguments(self) -> dict[str, Any]:
        """Returns the settings for which the function has parameters."""
        known = read_signature(_get_callee(self.function)).parameters
        names = [field.name for field in dataclasses.fields(self)]
        return {name: getattr(self, name) for name in names if name in known}


def get_term_kind(term: object) -> type:
    """Returns the class under which tables list a term, which is a plugin's base.

    Example:
        >>> get_term_kind(make_term(lambda: None, PluginCodec)()).__name__
        'PluginCodec'
    """
    return type(term).__bases__[0] if isinstance(term, PluginTerm) else type(term)


def get_setting(term: object, name: str, default: Any) -> Any:
    """Returns a setting that only some kinds of term have, or else `default`.

    A plugin's own parameter of that name is not the setting, and may mean anything.

    Example:
        >>> rule = make_term(lambda every=5, state="warm": None, PluginRule)()
        >>> get_setting(rule, "every", 1), get_setting(rule, "state", "keep")
        (5, 'keep')
    """
    if isinstance(term, PluginTerm) and not hasattr(get_term_kind(term), name):
        return default
    return getattr(term, name, default)


def describe_common_defaults(term: PluginTerm) -> str:
    """Returns the defaults that a function gives to the settings of its kind.

    Example:
        >>> describe_common_defaults(make_term(lambda every=5, rate=2: 0, PluginRule)())
        'every=5'
    """
    common = inspect.get_annotations(get_term_kind(term)).keys() & term.arguments()
    return " ".join(
        f"{field.name}={field.default!r}"
        for field in dataclasses.fields(term)
        if field.name in common and field.default is not dataclasses.MISSING
    )


class PluginModel(PluginTerm):
    """A function or class that makes an nnx module from `rngs`, or a PyTorch one."""

    reserved_names: ClassVar = ("self", "rngs")

    @property
    def takes_rngs(self) -> bool:
        """Whether it can make an nnx module."""
        function: Any = self.function
        bases = getattr(function, "__mro__", ())
        if any(base.__module__.startswith("torch.nn.") for base in bases):
            return False  # Its `__init__` may take anything.
        known = read_signature(_get_callee(function)).parameters.values()
        return any(x.name == "rngs" or x.kind is x.VAR_KEYWORD for x in known)

    def make_module(self, rngs: Any) -> Any:
        """Builds the nnx module, initialized from `rngs`."""
        return self.function(**self.arguments(), rngs=rngs)


class PluginSums(PluginTerm):
    """A function `(..., columns) -> diamond.sums(...)`."""

    reserved_names: ClassVar = ("columns",)

    def make_sums(self, columns: Any) -> Any:
        """Returns the user's algorithm for data with these columns."""
        return self.function(**self.arguments(), columns=columns)


class PluginLoss(PluginTerm):
    """A function `(model, batch, ...) -> loss`."""

    reserved_names: ClassVar = ("model", "batch")


class PluginData(PluginTerm):
    """A function that returns a dataset."""

    def open(self) -> Any:
        """Calls the user's function and returns its dataset."""
        return self.function(**self.arguments())


class PluginCodec(PluginTerm, Compression):
    """A function that returns `encode` and `decode`, for blocks of values."""

    block: int = arg(
        "number of values that are encoded together", default=256, minimum=1
    )
    feedback: bool = feedback_arg()
    exclude: tuple[str, ...] = exclude_arg()

    def fit_to_token(self, width: int) -> PluginCodec:
        """Lowers `block` to a token's width, if the function is told its block."""
        if "block" not in self.arguments():
            return self
        settings: dict[str, Any] = {"block": min(self.block, width)}
        return dataclasses.replace(self, **settings)


class PluginRule(PluginTerm, Consistency):
    """A function that returns the parts of a consistency rule."""

    reserved_names: ClassVar = ("replicas",)
    every: int = arg(
        "steps between exchanges, or epochs over each client's own examples",
        default=1,
        unit="steps",
        minimum=1,
        allows_client_epochs=True,
    )
    delay: int = arg(
        "steps between sending and receiving, up to `every`",
        default=0,
        unit="steps",
        minimum=0,
    )
    batch_statistics: str = arg(
        "whether replicas `average` their batch statistics in each round, or each "
        "`keep`s its own",
        default="average",
        choices=("average", "keep"),
    )

    def make_functions(self, num_replicas: int) -> Any:
        """Returns what the user's function returns; see `name_functions`."""
        return _call_with_replicas(self, num_replicas)


class PluginTopology(PluginTerm):
    """A function `(replicas, ...) -> matrix` of the weights of gossip."""

    reserved_names: ClassVar = ("replicas",)

    def make_matrix(self, num_replicas: int) -> Any:
        """Returns what the user's function returns, without checking it."""
        return _call_with_replicas(self, num_replicas)


def _call_with_replicas(term: PluginTerm, num_replicas: int) -> Any:
    arguments = term.arguments()
    if "replicas" in read_signature(term.function).parameters:
        arguments["replicas"] = num_replicas
    return term.function(**arguments)


def name_functions(
    functions: Sequence[Callable[..., Any]],
) -> dict[str, Callable[..., Any]]:
    """Returns the two to four functions of a rule by their roles.

    Three functions are `init, exchange, correct` or `init, send, receive`. Their
    numbers of parameters tell which. If those fit neither, the second one's name does,
    so that an error can name the right function.

    Example:
        >>> list(name_functions([print, lambda params, state, key, peers: 0, print]))
        ['init', 'exchange', 'correct']
    """
    has_peers = len(functions) == 2
    if len(functions) == 3:
        _, second, third = functions
        if _takes(second, 3) and _takes(third, 4):
            has_peers = False
        else:
            name = getattr(second, "__name__", "")
            has_peers = name == "exchange" or (name != "send" and _takes(second, 4))
    roles = ("exchange",) if has_peers else ("send", "receive")
    return dict(zip(("init", *roles, "correct"), functions, strict=False))


def _takes(function: Callable[..., Any], num_arguments: int) -> bool:
    try:
        read_signature(function).bind(*range(num_arguments))
    except TypeError:
        return False
    return True


# In a step's metrics, the numbers that a rule logs have this prefix. They are 0 in a
# step without a round, so `RULE_ROUNDS`, which is otherwise 1, is needed for a mean.
RULE_METRIC, RULE_ROUNDS = "rule/", "rule_rounds"
# Codecs know each scalar in a rule's message by this name.
SCALAR_PATH = "(scalar)"


def exclude_scalars(codec: Any) -> Any:
    """Returns a codec that sends a message's scalars exactly.

    A scalar would fill a whole block, and a rule often scales all its values by it.
    """
    if not hasattr(codec, "exclude"):
        return codec
    return dataclasses.replace(codec, exclude=(*codec.exclude, SCALAR_PATH))


def _partition_arg() -> Any:
    """Declares `partition`, for data that can be split across sites."""
    return arg(
        "split of the examples across sites; by default, all sites sample from all "
        "data",
        default=None,
        family="partition",
    )


class _PluginOptimizer(PluginTerm):
    # These are as in optax, whatever their type hints.
    reserved_names: ClassVar = ("lr", "learning_rate", "mask")


def make_signature(name: str, function: Callable[..., Any]) -> signatures.Signature:
    """Describes a function that returns an optimizer, as those of optax are."""
    kinds: dict[type, Any] = {cls: k for k, cls in signatures.PYTHON_TYPES.items()}
    fields = {f.name: f for f in list_fields(make_term(function, _PluginOptimizer))}
    declared, rows = read_signature(function).parameters, []
    for key, parameter in declared.items():
        is_required = parameter.default is Parameter.empty
        default = parameter.default if type(parameter.default) in SCALAR_TYPES else None
        if key in _PluginOptimizer.reserved_names:
            row = ("mask", "string") if key == "mask" else ("learning_rate", "schedule")
            rows.append(signatures.Parameter(*row, is_required, default))  # type: ignore[arg-type]
        elif (field := fields.get(key)) and not find_item_type(field.hint):
            types = field.scalar_types
            kind: Any = "number" if float in types else kinds[types[0]]
            rows += [signatures.Parameter(key, kind, is_required, default, field.spec)]
        elif field and is_required:
            raise ValueError(f"`{key}` of `{name}` is a tuple, so it needs a default")

    def call(**arguments: Any) -> Any:
        names = signatures.ALIASES if "lr" in declared else {}
        return function(**{names.get(key, key): x for key, x in arguments.items()})

    return signatures.Signature(name, tuple(rows), "", function=call)


def make_term(function: Callable[..., Any], base: type[PluginTerm]) -> type[PluginTerm]:
    """Creates a dataclass with one field per configurable parameter of `function`.

    A parameter is configurable if its type is a scalar, a tuple of scalars or a
    `Literal` of scalars. Other parameters always keep their defaults.

    Args:
        function: The user's function or module class.
        base: The kind of term, such as `PluginModel`.

    Raises:
        ValueError: If a parameter is required but not configurable.

    Example:
        >>> def focal(model, batch, gamma: float = 2.0): ...
        >>> make_term(focal, PluginLoss)(gamma=1)
        Focal(gamma=1)
    """
    callee = _get_callee(function)
    hints = typing.get_type_hints(callee, format=Format.FORWARDREF)
    common_fields = _copy_common_fields(base)
    required_fields: list[tuple[str, Any, Any]] = []
    optional_fields: list[tuple[str, Any, Any]] = []
    for name, parameter in read_signature(callee).parameters.items():
        if name in base.reserved_names or parameter.kind in _VARIADIC_KINDS:
            continue
        is_required = parameter.default is Parameter.empty
        description = f"`{name}` of `{function.__name__}`"
        # A rule may use this name for a setting of its own, with other values.
        if name == "batch_statistics" and parameter.default not in ("average", "keep"):
            common_fields.pop(name, None)
        if name in common_fields:
            field = common_fields.pop(name)
            field.default = dataclasses.MISSING if is_required else parameter.default
            fields = required_fields if is_required else optional_fields
            fields.append((name, field.type, field))
            continue
        # Without an annotation, infer the type from the default.
        hint, constraints = _unwrap_literal(hints.get(name, type(parameter.default)))
        if name in ("function", "arguments") and _is_configurable(hint):
            raise ValueError(f"{description} has a name that Diamond uses: rename it")
        if is_required and not _is_configurable(hint):
            raise ValueError(
                f"{description} needs a default, or a type that a scheme can "
                "express: int, float, bool, str, or a tuple or Literal of these"
            )
        if is_required:
            required_fields.append((name, hint, arg(description, **constraints)))
        elif _is_configurable(hint):
            field = arg(description, default=parameter.default, **constraints)
            optional_fields.append((name, hint, field))
    optional_fields += [(name, x.type, x) for name, x in common_fields.items()]
    if base is PluginData and "partition" not in read_signature(callee).parameters:
        optional_fields.append(("partition", Partition | None, _partition_arg()))
    class_name = function.__name__[:1].upper() + function.__name__[1:]
    return dataclasses.make_dataclass(
        class_name,
        # Unlike keyword-only parameters, required dataclass fields must come first.
        required_fields + optional_fields,
        bases=(base,),
        namespace={"function": staticmethod(function), "__doc__": function.__doc__},
        frozen=True,
        slots=True,
    )


def _get_callee(function: Any) -> Any:
    # `inspect.signature` of an nnx module class would describe its metaclass.
    return function.__init__ if inspect.isclass(function) else function


def _copy_common_fields(base: type[PluginTerm]) -> dict[str, Any]:
    """Returns the settings that `base` declares, as new fields with their types."""
    fields = {}
    for name, hint in inspect.get_annotations(base).items():
        if isinstance(getattr(base, name), dataclasses.Field):
            fields[name] = copy.copy(getattr(base, name))
            fields[name].type = hint
    return fields


def _unwrap_literal(hint: object) -> tuple[object, dict[str, Any]]:
    """Splits `Literal["a", "b"]` into `str` and the equivalent keywords of `arg`."""
    if typing.get_origin(hint) is not Literal:
        return hint, {}
    values = typing.get_args(hint)
    if all(isinstance(value, int) for value in values):
        return type(values[0]), {"allowed_numbers": values}
    return str, {"choices": values}


def _is_configurable(hint: object) -> bool:
    """Whether a hint is a scalar type or a tuple of scalars, possibly optional."""
    element_hint = find_item_type(hint) or hint
    classes = [cls for cls in list_classes(element_hint) if cls is not type(None)]
    return bool(classes) and all(cls in SCALAR_TYPES for cls in classes)
