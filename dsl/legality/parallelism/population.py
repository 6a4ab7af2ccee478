"""Legality rules for population-based training and the hyperparameters it varies."""

from collections.abc import Iterator

from diamond.dsl.legality.finding import Finding, warn_no_effect
from diamond.dsl.vocabulary.optax.signatures import find_signature
from diamond.dsl.vocabulary.optax.varied import OPTIMIZER_PATH, can_vary_in_state
from diamond.dsl.vocabulary.parallelism import Population
from diamond.dsl.vocabulary.queries.roles import iter_strategies
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.training import Call
from diamond.dsl.vocabulary.vary import Domain, Range

USE_SWEEP = "try its values with `diamondc sweep` and no population"


def check_numbers(scheme: Scheme) -> Iterator[Finding]:
    """Requires ranges of numbers in which the members of one program can differ."""
    for axis, _ in iter_strategies(scheme, Population):
        clause = f"`population over {axis.name}`"
        if not scheme.vary:
            yield Finding(
                "D192",
                f"the members of {clause} would all be the same, since nothing varies",
                ("parallelism", axis.name),
                expected="a `vary` block",
                help="add one such as `vary { train.optimizer.lr = 1e-4 .. 1e-1 log }`",
                depends_on=(("vary",),),
            )
        for domain in scheme.vary:
            if obstacle := _find_obstacle(scheme, domain):
                reason, help = obstacle
                yield Finding(
                    "D192",
                    f"{clause} cannot vary `{domain.path}`: {reason}",
                    ("vary", domain.path),
                    help=help,
                    labels=((("parallelism", axis.name), "the population"),),
                    depends_on=(("train", "optimizer"),),
                    is_unbuilt=help == USE_SWEEP,
                )


def _find_obstacle(scheme: Scheme, domain: Domain) -> tuple[str, str] | None:
    """Returns why a population cannot take `domain`, and what to do about it."""
    if not domain.path.startswith(OPTIMIZER_PATH):
        return "members share one program, and differ only in the optimizer", USE_SWEEP
    if not can_vary_in_state(scheme, domain.path):
        constant = _explain_constant(scheme.train.optimizer, domain.path)
        reason = "it is not a real number that the optimizer reads at every step"
        return constant or (reason, USE_SWEEP)
    if not isinstance(domain, Range):
        return "it moves numbers by small steps", "write a range, `LOW .. HIGH`"
    return None


def _explain_constant(optimizer: Call, path: str) -> tuple[str, str] | None:
    """Recognizes the two constants that a small change to the scheme makes state."""
    name, signature = path.removeprefix(OPTIMIZER_PATH), find_signature(optimizer.name)
    parameter = signature and signature.find_parameter(name)
    if not parameter or parameter.kind not in ("number", "schedule"):
        return None
    value = dict(optimizer.arguments).get(parameter.name, parameter.default)
    if isinstance(value, Call):
        return "it is a schedule", f"vary an argument of `{value.name}`"
    if value is None:
        return f"`{optimizer.name}` has none", f"give the optimizer any `{name}`"
    return None


def check_rounds(scheme: Scheme) -> Iterator[Finding]:
    """Warns about a population that never gets to replace a member."""
    for axis, population in iter_strategies(scheme, Population):
        steps = scheme.train.steps
        if population.replace and isinstance(steps, int) and population.every >= steps:
            yield warn_no_effect(
                f"`population over {axis.name}` replaces no member: it first would "
                f"after {population.every} steps, and the run has only {steps}",
                ("parallelism", axis.name, "every"),
                f"`every` below {steps}, or `replace = 0` for random search",
            )
