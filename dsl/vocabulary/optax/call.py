"""An optimizer or a schedule as plain data, which needs no import of optax."""

from diamond.dsl.records import record
from diamond.dsl.vocabulary.optax.signatures import find_signature
from diamond.dsl.vocabulary.phases import Percent


@record
class Call:
    """An unevaluated call to an optax optimizer or schedule.

    Attributes:
        name: An optax function such as `adamw`, or a Diamond schedule such as
            `warmup_cosine`. The name is validated later, with the rest of the scheme.
        arguments: `(keyword, value)` pairs. A value is a scalar, or a nested `Call` for
            a schedule. A schedule's lengths may also be `Epochs`, `Tokens` or a
            `Percent`. The alias `lr` is normalized to `learning_rate`.

    Raises:
        TypeError: If a value is not a scalar or a `Call`.

    Example:
        >>> Call("adam", (("lr", 1e-3),)).arguments
        (('learning_rate', 0.001),)
    """

    name: str
    arguments: tuple[tuple[str, float | int | bool | str | Percent | Call], ...] = ()

    def __post_init__(self) -> None:
        for name, value in self.arguments:
            if not isinstance(value, (bool, int, float, str, Percent, Call)):
                raise TypeError(
                    f"`{name}` of `{self.name}` must be a number, a boolean, a "
                    f"string or a call, not {type(value).__name__}"
                )
        # Normalize aliases so that both spellings compare and hash equal.
        signature = find_signature(self.name)
        parameters = signature.parameters if signature else ()
        full_names = {parameter.alias: parameter.name for parameter in parameters}
        arguments = [(full_names.get(key, key), value) for key, value in self.arguments]
        object.__setattr__(self, "arguments", tuple(arguments))
