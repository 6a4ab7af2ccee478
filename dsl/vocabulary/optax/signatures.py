"""The optimizers and schedules for schemes, with their arguments.

Those of optax are data in `signatures.json`, so that a scheme is checked without
importing optax, which imports jax. `docs/generate/optax_signatures.py` writes the file
from the installed optax, and lists what it omits.
"""

import json
from collections.abc import Sequence
from dataclasses import MISSING
from pathlib import Path
from typing import Any, Literal

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import ArgumentSpec, Field
from diamond.dsl.vocabulary.optax.ranges import ANY, RANGE_OVERRIDES, RANGES

Kind = Literal["number", "integer", "boolean", "string", "schedule"]
HINTS = {"integer": int, "boolean": bool, "string": str}
# Short names, which the language also accepts, and prefers.
ALIASES = {"learning_rate": "lr"}


@record
class Parameter:
    """An argument of an optax function.

    Attributes:
        name: The name in optax.
        kind: The kind of value; `schedule` is a number or a call of a schedule.
        is_required: Whether optax has no default for it.
        default: Its default; None if there is none, or if the default is None.
        range: Its valid range, if `RANGES` has a different one for its name.
    """

    name: str
    kind: Kind
    is_required: bool = False
    default: float | int | bool | str | None = None
    range: ArgumentSpec | None = None

    @property
    def alias(self) -> str | None:
        """A short name that the language also accepts, such as `lr`."""
        return ALIASES.get(self.name)

    @property
    def short_name(self) -> str:
        """The name that the language prefers."""
        return self.alias or self.name

    @property
    def field(self) -> Field:
        """The same argument as a `Field`, like those of the language's terms."""
        spec = self.range or RANGES.get(self.name, ANY)
        default = MISSING if self.is_required else self.default
        return Field(self.short_name, spec, HINTS.get(self.kind, float), default)


@record
class Signature:
    """An optimizer or a schedule: its name, arguments and module.

    Attributes:
        name: The name in optax, or Diamond's own short form.
        parameters: The arguments, in optax's order.
        module: `optax`, `optax.contrib`, or `diamond` for short forms.
        doc: One line for the reference page, for what optax does not document.
    """

    name: str
    parameters: tuple[Parameter, ...]
    module: str
    doc: str = ""

    def parameter(self, name: str) -> Parameter | None:
        """Returns an argument by its name or its short name."""
        return next((p for p in self.parameters if name in (p.name, p.alias)), None)


def _read_signatures(functions: dict[str, dict[str, Any]]) -> tuple[Signature, ...]:
    signatures = []
    for path, arguments in functions.items():
        module, _, function = path.rpartition(".")
        parameters = tuple(
            Parameter(
                name,
                kind,
                is_required=not default,
                default=default[0] if default else None,
                range=RANGE_OVERRIDES.get((function, name)),
            )
            for name, (kind, *default) in arguments.items()
        )
        signatures.append(Signature(function, parameters, module))
    return tuple(signatures)


_OPTAX = json.loads(Path(__file__).with_name("signatures.json").read_text("utf-8"))
_PEAK = Parameter("peak", "number", is_required=True)
_WARMUP = Parameter("warmup", "integer", is_required=True)
_END = Parameter("end", "number", default=0.0)

OPTIMIZERS = _read_signatures(_OPTAX["optimizers"])
SCHEDULES = (
    *_read_signatures(_OPTAX["schedules"]),
    Signature(
        "warmup_cosine",
        (_PEAK, _WARMUP, _END),
        "diamond",
        "from 0 to `peak` in `warmup` steps, then by half a cosine to `end` at the "
        "end of the run",
    ),
    Signature(
        "warmup_linear",
        (_PEAK, _WARMUP, _END),
        "diamond",
        "from 0 to `peak` in `warmup` steps, then linearly to `end` at the end of the "
        "run",
    ),
    Signature(
        "warmup_stable_decay",
        (_PEAK, _WARMUP, Parameter("decay_steps", "integer", is_required=True), _END),
        "diamond",
        "from 0 to `peak` in `warmup` steps, then constant, then linearly to `end` in "
        "the last `decay_steps` of the run",
    ),
    Signature(
        "cosine",
        (_PEAK, _END),
        "diamond",
        "from `peak` by half a cosine to `end` at the end of the run",
    ),
)


def find_signature(
    name: str, table: Sequence[Signature] = (*OPTIMIZERS, *SCHEDULES)
) -> Signature | None:
    """Returns the optimizer or the schedule of a name, if there is one.

    Example:
        >>> find_signature("sgd").parameter("lr").name
        'learning_rate'
    """
    return next((signature for signature in table if signature.name == name), None)
