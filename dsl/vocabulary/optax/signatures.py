"""Signatures of the optimizers and schedules that a `.diamond` file can call.

Importing optax would import JAX and make `diamondc check` slow, so optax's signatures
are stored in `signatures.json`. `docs/generate/optax_signatures.py` generates that file
from the installed optax, and lists the functions and arguments that it omits.
"""

import json
from collections.abc import Callable, Sequence
from dataclasses import MISSING
from pathlib import Path
from typing import Any, Literal

from diamond.dsl.records import record
from diamond.dsl.vocabulary.base.arguments import Field
from diamond.dsl.vocabulary.base.constraints import ArgumentSpec
from diamond.dsl.vocabulary.optax.ranges import RANGE_OVERRIDES, RANGES, UNBOUNDED

ParameterKind = Literal["number", "integer", "boolean", "string", "schedule"]
PYTHON_TYPES = {"integer": int, "boolean": bool, "string": str}
# Short keywords that the language accepts in addition to optax's.
ALIASES = {"learning_rate": "lr"}
# These optimizers take a `weight_decay` that optax does not give them. As in PyTorch,
# it is *coupled*: that multiple of the weights is added to the gradient, and so passes
# through the momentum. The decay of `adamw` shrinks the weights directly instead.
COUPLED_DECAY = ("adam", "rmsprop", "sgd")


@record
class Parameter:
    """One argument of an optax function.

    Attributes:
        name: The keyword in optax.
        kind: The type of value. `"schedule"` accepts a number or a schedule.
        is_required: Whether optax has no default.
        default: optax's default value. Also None if the argument is required.
        range_override: Replaces the valid range that `RANGES` lists for `name`.
    """

    name: str
    kind: ParameterKind
    is_required: bool = False
    default: float | int | bool | str | None = None
    range_override: ArgumentSpec | None = None

    @property
    def alias(self) -> str | None:
        """A short name that the language also accepts, such as `lr`."""
        return ALIASES.get(self.name)

    @property
    def short_name(self) -> str:
        """The alias if there is one, otherwise the name. Used in all output."""
        return self.alias or self.name

    @property
    def field(self) -> Field:
        """This parameter as a `Field`, for validation like any built-in argument."""
        spec = self.range_override or RANGES.get(self.name, UNBOUNDED)
        default = MISSING if self.is_required else self.default
        return Field(self.short_name, spec, PYTHON_TYPES.get(self.kind, float), default)


@record
class Signature:
    """The signature of an optimizer or a schedule.

    Attributes:
        name: The function's name, e.g. `adamw`.
        parameters: The arguments, in the order in which a scheme may give them.
        module: `optax`, `optax.contrib`, or `diamond` for a schedule defined below.
        doc: Summary for the language reference. Empty for optax's functions.
        function: The user's function under `@diamond.optimizer`, which has no `module`.
    """

    name: str
    parameters: tuple[Parameter, ...]
    module: str
    doc: str = ""
    function: Callable[..., Any] | None = None

    def find_parameter(self, name: str) -> Parameter | None:
        """Returns the parameter with this name or alias, or None."""
        return next((p for p in self.parameters if name in (p.name, p.alias)), None)


def _parse_signatures(functions: dict[str, dict[str, Any]]) -> tuple[Signature, ...]:
    """Parses `{"module.function": {argument: [kind, default]}}`.

    A required argument is stored as `[kind]`, without a default.
    """
    signatures = []
    for path, arguments in functions.items():
        module, _, function = path.rpartition(".")
        parameters = [
            Parameter(
                name,
                kind,
                is_required=not default,
                default=default[0] if default else None,
                range_override=RANGE_OVERRIDES.get((function, name)),
            )
            for name, (kind, *default) in arguments.items()
        ]
        if function in COUPLED_DECAY:
            parameters.append(Parameter("weight_decay", "number"))
        signatures.append(Signature(function, tuple(parameters), module))
    return tuple(signatures)


_OPTAX_SIGNATURES = json.loads(
    Path(__file__).with_name("signatures.json").read_text("utf-8")
)
_PEAK = Parameter("peak", "number", is_required=True)
_WARMUP = Parameter("warmup", "integer", is_required=True)
_END = Parameter("end", "number", default=0.0)

# `@diamond.optimizer` adds to this list.
OPTIMIZERS = list(_parse_signatures(_OPTAX_SIGNATURES["optimizers"]))
# Unlike optax's schedules, Diamond's take their total length from `train.steps`.
SCHEDULES = (
    *_parse_signatures(_OPTAX_SIGNATURES["schedules"]),
    Signature(
        "warmup_cosine",
        (_PEAK, _WARMUP, _END),
        "diamond",
        "linear warmup to `peak` over `warmup` steps, then cosine decay to `end`",
    ),
    Signature(
        "warmup_linear",
        (_PEAK, _WARMUP, _END),
        "diamond",
        "linear warmup to `peak` over `warmup` steps, then linear decay to `end`",
    ),
    Signature(
        "warmup_stable_decay",
        (_PEAK, _WARMUP, Parameter("decay_steps", "integer", is_required=True), _END),
        "diamond",
        "linear warmup to `peak` over `warmup` steps, then constant, then linear decay "
        "to `end` over the last `decay_steps` steps",
    ),
    Signature("cosine", (_PEAK, _END), "diamond", "cosine decay from `peak` to `end`"),
)


def find_signature(name: str, table: Sequence[Signature] = ()) -> Signature | None:
    """Returns the signature called `name` in `table`, by default in both, or None.

    Example:
        >>> find_signature("sgd").find_parameter("lr").name
        'learning_rate'
    """
    rows = table or (*OPTIMIZERS, *SCHEDULES)
    return next((signature for signature in rows if signature.name == name), None)


def is_own_optimizer(name: str) -> bool:
    """Whether `name` is the user's optimizer, of which only tracing tells anything."""
    return any(row.function for row in OPTIMIZERS if row.name == name)
