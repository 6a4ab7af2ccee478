"""Named scopes that link compiled collectives back to the plan.

Collectives are traced under `jax.named_scope`, and the scope survives in jaxpr and HLO
metadata. This lets the compiler attribute each collective to a node of the plan (its
intermediate representation) and verify the predicted traffic. There are six forms:

    diamond:NAME    The collective belongs to the exchange between replicas
                    or parallelism strategy called NAME.
    turns:A,BofN    The collective is in a branch of an N-tick pipeline loop. Stage 0
                    takes the branch A times, stage 1 takes it B times, and so on. With
                    several chunks per stage, each count is a sum over them, as in 2+1.
    stages:1,0      Within that branch, only the chunks with a 1 run the collective,
                    since it belongs to a block that the others lack.
    part:NAME       The branch computes the part of the model called NAME, such as the
                    head. This form serves to count work, not traffic.
    rows:AofB       Only A of the B rows that these products take are the model's, and
                    the others are padding. This form also serves to count work.
    repeats:AofB    A loop whose length depends on the data takes about A/B turns.
"""

import hashlib
import re
from collections.abc import Callable, Sequence
from fractions import Fraction
from typing import Any

from diamond.compiler.plan import MeshAxis, Plan
from diamond.compiler.plan.plan import DueExchanges
from diamond.dsl.vocabulary.registry import term_name

SCOPE = "diamond:"
# The suffix of the scope of what an optimizer sends to see more than its own shards.
OPTIMIZER_SCOPE = "optimizer"
# Around the search for the scales of a product in eight bits.
FINDING_SCALES = "finding_scales"
# These mark an all-to-all that stands for an all-gather or for a reduce-scatter: see
# `exchange/direct_collectives.py`.
DIRECT_GATHER, DIRECT_SCATTER = "direct_gather", "direct_scatter"
# A conditional in this scope seldom holds, so estimates of time leave its work out.
RARE_SCOPE = "seldom"
_BRANCH_PREFIX = "turns:"
_STAGES_PREFIX = "stages:"
_PART_PREFIX = "part:"
_MAX_READABLE_CHARS = 60
_SCOPE_PATTERN = re.compile(SCOPE + r"([\w.]+)")
_BRANCH_PATTERN = re.compile(_BRANCH_PREFIX + r"([0-9,+]+)of([0-9]+)")
_STAGES_PATTERN = re.compile(_STAGES_PREFIX + r"([01,]+)")
_PART_PATTERN = re.compile(_PART_PREFIX + r"(\w+)")


def name_strategy_scope(axis: MeshAxis) -> str:
    """Returns the name that labels a strategy's collectives, e.g. `host.zero`."""
    return f"{axis.name}.{term_name(axis.strategy)}"


def name_update_scope(plan: Plan) -> str:
    """Returns the name that labels the collectives of an update that XLA partitions."""
    return ".".join([*plan.update_axes, OPTIMIZER_SCOPE])


def parse_innermost_scope(name_stack: str) -> str | None:
    """Returns the innermost `diamond:` scope in an op's name stack, or None.

    Example:
        >>> parse_innermost_scope(
        ...     "jit(body)/transpose(jvp(diamond:host.zero))/reduce_scatter"
        ... )
        'host.zero'
    """
    names = _SCOPE_PATTERN.findall(name_stack)
    return names[-1] if names else None


def name_branch_scope(
    counts: Sequence[int], num_ticks: int, num_chunks: int = 1
) -> str:
    """Returns a scope that records how often each pipeline stage takes a branch.

    Args:
        counts: For each chunk of the model, the number of ticks that take the branch.
        num_ticks: Total number of iterations of the pipeline loop.
        num_chunks: The number of chunks per stage, which are assigned round-robin.

    Example:
        >>> parse_branch_fractions(
        ...     "jit(body)/" + name_branch_scope([4, 2], 8) + "/psum"
        ... )
        (Fraction(1, 2), Fraction(1, 4))
    """
    num_stages = len(counts) // num_chunks
    sums = ("+".join(map(str, counts[i::num_stages])) for i in range(num_stages))
    return f"{_BRANCH_PREFIX}{','.join(sums)}of{num_ticks}"


def name_rows_scope(num_used: int, num_rows: int) -> str:
    """Returns a scope for products of `num_rows` rows, of which some are padding."""
    return f"rows:{num_used}of{num_rows}"


def parse_used_share(name_stack: str) -> Fraction:
    """Returns the share of an operation's rows that are no padding.

    Example:
        >>> parse_used_share(f"jit(body)/{name_rows_scope(4, 5)}"), parse_used_share("")
        (Fraction(4, 5), Fraction(1, 1))
    """
    return _parse_fraction("rows", name_stack)


def name_repeats_scope(turns: Fraction) -> str:
    """Returns a scope for `while` loops that each take about this many turns."""
    return f"repeats:{turns.numerator}of{turns.denominator}"


def count_turns(equation: Any) -> Fraction:
    """Returns the expected turns of a `while` loop, or 1 if no scope gives them."""
    if equation.primitive.name != "while":
        return Fraction(1)
    return _parse_fraction("repeats", str(equation.source_info.name_stack))


def _parse_fraction(form: str, name_stack: str) -> Fraction:
    found = re.search(rf"{form}:([0-9]+)of([0-9]+)", name_stack)
    return Fraction(int(found[1]), int(found[2])) if found else Fraction(1)


def name_stages_scope(takes_part: Sequence[bool]) -> str:
    """Returns a scope for code within a branch that only some of the chunks run."""
    return _STAGES_PREFIX + ",".join(str(int(flag)) for flag in takes_part)


def parse_branch_fractions(name_stack: str) -> tuple[Fraction, ...]:
    """Returns, per pipeline stage, the fraction of ticks at which an op runs.

    Decodes the innermost `name_branch_scope`, and any `name_stages_scope`. The result
    is empty outside any branch, meaning that every device runs the op at every tick.
    """
    branches = _BRANCH_PATTERN.findall(name_stack)
    if not branches:
        return ()
    text, num_ticks = branches[-1]
    stages = [stage.split("+") for stage in text.split(",")]
    counts = [int(count) for chunk in zip(*stages, strict=True) for count in chunk]
    for flags in _STAGES_PATTERN.findall(name_stack):
        counts = [n * int(f) for n, f in zip(counts, flags.split(","), strict=True)]
    counts = [sum(counts[stage :: len(stages)]) for stage in range(len(stages))]
    # Exact fractions give whole counts when callers multiply by the trip count.
    return tuple(Fraction(count, int(num_ticks)) for count in counts)


def name_part_scope(part: str) -> str:
    """Returns a scope that names the part of a model that a pipeline's branch runs."""
    return _PART_PREFIX + part


def parse_innermost_part(name_stack: str) -> str | None:
    """Returns the part that the innermost `name_part_scope` names, or None."""
    parts = _PART_PATTERN.findall(name_stack)
    return parts[-1] if parts else None


def list_branch_scopes(name_stack: str) -> list[tuple[str, str]]:
    """Returns each pipeline branch in a name stack, as its part and its whole scope.

    The part of a `name_stages_scope` is "".

    Example:
        >>> list_branch_scopes("part:F/turns:3,0of3/jvp(stages:1,0)/mul")
        [('F', 'part:F/turns:3,0of3'), ('', 'stages:1,0')]
    """
    parts = f"{_PART_PATTERN.pattern}/{_BRANCH_PATTERN.pattern}"
    matches = re.finditer(f"{parts}|{_STAGES_PATTERN.pattern}", name_stack)
    return list(dict.fromkeys((found[1] or "", found[0]) for found in matches))


def name_program[StepFn: Callable[..., Any]](
    step_fn: StepFn, plan: Plan, due: DueExchanges
) -> StepFn:
    """Names a step function, and hence its XLA module, after the scopes it contains.

    JAX's compilation cache ignores metadata, so it could return an otherwise identical
    executable with another program's scopes. The module name is part of the cache key
    and prevents that.

    Args:
        step_fn: Function about to be jitted. Its `__name__` is modified in place.
        plan: Plan that the function implements.
        due: `(name, pattern)` of the exchanges that the function runs.

    Returns:
        `step_fn` itself.
    """
    scopes = [
        exchange.name for exchange in plan.exchanges if exchange.name in dict(due)
    ]
    scopes += [traffic.name for traffic in plan.traffic]
    step_fn.__name__ = _make_module_name(scopes)
    return step_fn


def _make_module_name(names: Sequence[str]) -> str:
    """Builds an identifier from a readable prefix of `names` and a hash of them all.

    Example:
        >>> _make_module_name(["chip.gradients", "host.zero"])
        'step_chip_gradients_host_zero_a52ba806'
    """
    text = " ".join(names)
    digest = hashlib.sha256(text.encode()).hexdigest()[:8]
    return "_".join(["step", *re.findall(r"\w+", text[:_MAX_READABLE_CHARS]), digest])
