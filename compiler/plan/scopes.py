"""The names that collectives carry from the plan into compiled programs.

diamond:NAME        the exchange or the strategy that a collective belongs to
turns:A,BofN        it stands in a branch, which stage 0 of a pipeline takes in A of the
                    N iterations of a loop, and stage 1 in B of them

They are metadata, which JAX's compilation cache ignores: it would return a program with
the names of another. So the module's own name, which the cache does compare, is made of
the names of all its exchanges and strategies.
"""

import hashlib
import re
from collections.abc import Callable, Sequence
from fractions import Fraction
from typing import Any, TypeVar

from diamond.compiler.plan import MeshAxis, Plan
from diamond.compiler.plan.plan import DueExchanges
from diamond.dsl.vocabulary.tables import term_name

SCOPE = "diamond:"
F = TypeVar("F", bound=Callable[..., Any])
_TURNS = "turns:"
_MAX_LENGTH = 60
_NAME = re.compile(SCOPE + r"([\w.]+)")
_TAKEN = re.compile(_TURNS + r"([0-9,]+)of([0-9]+)")


def strategy_scope(axis: MeshAxis) -> str:
    """Names what a strategy sends: `axis.strategy`."""
    return f"{axis.name}.{term_name(axis.strategy)}"


def parse_innermost_scope(text: str) -> str | None:
    """Returns the innermost name in the metadata of an operation, if there is one.

    Example:
        >>> parse_innermost_scope(
        ...     "jit(body)/transpose(jvp(diamond:host.zero))/reduce_scatter"
        ... )
        'host.zero'
    """
    names = _NAME.findall(text)
    return names[-1] if names else None


def branch_scope(counts: Sequence[int], turns: int) -> str:
    """Names a branch by how often each stage takes it.

    Args:
        counts: For each stage, the iterations in which it takes the branch.
        turns: Iterations of the loop.

    Example:
        >>> parse_branch_fractions("jit(body)/" + branch_scope([4, 2], 8) + "/psum")
        (Fraction(1, 2), Fraction(1, 4))
    """
    return f"{_TURNS}{','.join(map(str, counts))}of{turns}"


def parse_branch_fractions(text: str) -> tuple[Fraction, ...]:
    """Returns the share of a loop's iterations in which each stage runs an operation.

    It is that of the innermost branch; empty outside of branches, where all devices run
    it every time.
    """
    branches = _TAKEN.findall(text)
    if not branches:
        return ()
    counts, turns = branches[-1]
    return tuple(Fraction(int(count), int(turns)) for count in counts.split(","))


def name_program(run: F, plan: Plan, due: DueExchanges) -> F:
    """Renames a function after what it sends; its compiled module gets the same name.

    Args:
        run: The function; it is changed, and returned.
        plan: The plan.
        due: The exchanges that it carries out, with their turns.
    """
    exchanges = [e.name for e in plan.exchanges if e.name in dict(due)]
    run.__name__ = module_name([*exchanges, *(item.name for item in plan.traffic)])
    return run


def module_name(names: Sequence[str]) -> str:
    """Returns an identifier for some names: the first ones, and a hash of all.

    Example:
        >>> module_name(["chip.gradients", "host.zero"])
        'step_chip_gradients_host_zero_a52ba806'
    """
    text = " ".join(names)
    digest = hashlib.sha256(text.encode()).hexdigest()[:8]
    return "_".join(["step", *re.findall(r"\w+", text[:_MAX_LENGTH]), digest])
