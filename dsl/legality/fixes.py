"""Changes to a scheme that a finding can propose, each with the words for it.

A rule cannot know whether its way out conflicts with some other setting. It therefore
lists several, from the best one to the most drastic. `rules.py` applies each to the
scheme, and prints only those that the other rules accept.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.legality.finding import Fix, SchemePath
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary.base.arguments import Term
from diamond.dsl.vocabulary.parallelism import Zero
from diamond.dsl.vocabulary.phases import Scheduled
from diamond.dsl.vocabulary.queries.roles import iter_strategies, list_zero_axes
from diamond.dsl.vocabulary.scheme import Axis, Parallel, Replicas, Scheme
from diamond.dsl.vocabulary.training import Call

# Each value that is tried costs a check of the whole scheme.
_MAX_VALUES = 4
# No divisor is looked for beyond this, since a mistyped count may be huge.
_MAX_DIVISOR = 4096


def apply_fix(scheme: Scheme, fix: Fix) -> Scheme:
    """Returns the scheme with the changes of a fix, or as it is if a term refuses."""
    changed = scheme
    try:
        for path, value in fix.edits:
            changed = _put(changed, path, value)
    except ValueError:  # A value is outside the range of its argument.
        return scheme
    return changed


def breaks_weights(scheme: Scheme, fix: Fix) -> bool:
    """Returns whether a fix changes the model that pretrained weights belong to.

    No legality rule notices that, since none reads the weights' files.
    """
    settings = {path[1] for path, _ in fix.edits if path[0] == "model"}
    return scheme.train.pretrained is not None and bool(settings - {"context"})


def _put(node: Any, path: SchemePath, value: object) -> Any:
    """Returns a part of a scheme with `value` at a path below it."""
    if not path:
        return value
    key, rest = path[0], path[1:]
    if isinstance(node, Scheduled):
        term, length = node.phases[int(key)]
        phase = _put(term, rest, value), length
        return Scheduled(_put(node.phases, (key,), phase))
    if isinstance(node, tuple) and key.isdigit():
        index = int(key)
        return (*node[:index], _put(node[index], rest, value), *node[index + 1 :])
    if isinstance(node, tuple):
        return tuple(_put_on_axis(item, key, rest, value) for item in node)
    return replace(node, **{key: _put(getattr(node, key), rest, value)})


def _put_on_axis(item: Any, axis: str, path: SchemePath, value: Any) -> Any:
    """Like `_put`, for an entry of the mesh or a role, if it belongs to `axis`."""
    if isinstance(item, Axis):
        return Axis(axis, value) if item.name == axis else item
    if item.axis != axis:
        return item
    if not isinstance(item, Parallel):
        return _put(item, path, value)
    # Two strategies that share an axis have no argument in common.
    has_argument = hasattr(item.strategy, path[0])
    return _put(item, ("strategy", *path), value) if has_argument else item


def _locate(path: SchemePath, preposition: str) -> tuple[str, str]:
    """Returns the name of a setting, and the words for where it stands."""
    name = next(key for key in reversed(path) if not key.isdigit())
    if path[0] not in ("parallelism", "replicas"):
        return name, f"{preposition} `{path[-2]}`"
    phases = (f" in phase {int(key) + 1}" for key in path if key.isdigit())
    return name, f"over `{path[1]}`{''.join(phases)}"


def write(path: SchemePath, value: object) -> Fix:
    """Returns the fix that gives a setting another value.

    Example:
        >>> write(("parallelism", "lane", "method"), "all_to_all").text
        'write `method = all_to_all` over `lane`'
    """
    name, place = _locate(path, "in")
    text = format_term(value) if isinstance(value, Term) else str(value).lower()
    return Fix(f"write `{name} = {text}` {place}", ((path, value),))


def remove(path: SchemePath, default: object = None) -> Fix:
    """Returns the fix that leaves a setting at its default."""
    name, place = _locate(path, "from")
    return Fix(f"remove `{name}` {place}", ((path, default),))


def combine(first: Fix, second: Fix) -> Fix:
    """Returns the fix that makes one change and then another."""
    return Fix(f"{first.text}, and {second.text}", first.edits + second.edits)


def write_nearest(
    path: SchemePath, number: int, values: Iterable[int]
) -> tuple[Fix, ...]:
    """Returns fixes for the few of `values` that are closest to the present number."""
    nearest = sorted(values, key=lambda value: (abs(value - number), -value))
    return tuple(write(path, value) for value in nearest[:_MAX_VALUES])


def write_multiple(path: SchemePath, number: int, divisor: int) -> tuple[Fix, ...]:
    """Returns fixes that make a setting a multiple of `divisor`."""
    first = max(number // divisor - 1, 1)
    multiples = (factor * divisor for factor in range(first, first + _MAX_VALUES))
    return write_nearest(path, number, multiples)


def list_divisors(number: int) -> list[int]:
    """Returns the divisors of a number, without any that are huge."""
    return [x for x in range(1, min(number, _MAX_DIVISOR) + 1) if number % x == 0]


def resize(axis: Axis, sizes: Iterable[int]) -> tuple[Fix, ...]:
    """Returns fixes that give an axis one of `sizes`, but never a single device."""
    return write_nearest(("mesh", axis.name), axis.size, (x for x in sizes if x > 1))


def use_optimizer(path: SchemePath, name: str) -> Fix:
    """Returns the fix that takes an optimizer which suits every layout."""
    optimizer = Call(name, (("lr", 1e-3),))
    return Fix(f"use another optimizer, such as `{name}`", ((path, optimizer),))


def assign_axes(
    text: str, scheme: Scheme, names: Sequence[str], *roles: Parallel | Replicas
) -> Fix:
    """Returns the fix that takes their roles from some axes, and adds `roles`."""
    old: tuple[Parallel | Replicas, ...] = (*scheme.parallelism, *scheme.replicas)
    new = [role for role in old if role.axis not in names] + list(roles)
    clauses = tuple(role for role in new if isinstance(role, Parallel))
    blocks = tuple(role for role in new if isinstance(role, Replicas))
    return Fix(text, ((("parallelism",), clauses), (("replicas",), blocks)))


def use_zero(scheme: Scheme, names: Sequence[str], stage: int = 3) -> Fix:
    """Returns the fix that gives axes to `zero` alone, whether or not there is one."""
    zeros = {axis.name: zero for axis, zero in iter_strategies(scheme, Zero)}
    zero = next(iter(zeros.values()), Zero(stage))
    listed = join_words(names, last="and")
    text = f"use `{format_term(zero)}` over {listed}"
    if zeros.keys() >= set(names):
        text = f"keep only `zero` over {listed}"
    elif zeros:
        axes = ", ".join(x.name for x in scheme.mesh if x.name in (*zeros, *names))
        text = f"give {listed} to `zero` alone, as in `{format_term(zero)} over {axes}`"
    clauses = (Parallel(zeros.get(name, zero), name) for name in names)
    return assign_axes(text, scheme, names, *clauses)


def shrink_zero(scheme: Scheme, clause: Parallel) -> tuple[Fix, ...]:
    """Returns the fix that drops a clause, if it is one of several axes of `zero`."""
    if not isinstance(clause.strategy, Zero) or len(list_zero_axes(scheme)) < 2:
        return ()
    others = tuple(each for each in scheme.parallelism if each != clause)
    return (Fix(f"take `{clause.axis}` out of `zero`", ((("parallelism",), others),)),)


def reset_zero(scheme: Scheme, argument: str) -> Fix:
    """Returns the fix that leaves an argument of `zero` at its default."""
    paths = (("parallelism", axis.name, argument) for axis in list_zero_axes(scheme))
    edits = tuple((path, getattr(Zero, argument)) for path in paths)
    return Fix(f"remove `{argument}` from `zero`", edits)


def use_replicas(scheme: Scheme, names: Sequence[str]) -> Fix:
    """Returns the fix that gives axes to plain replicas."""
    text = f"use replicas over {join_words(names, last='and')}"
    return assign_axes(text, scheme, names, *map(Replicas, names))


def remove_axes(scheme: Scheme, names: Sequence[str]) -> Fix:
    """Returns the fix that does without some axes and their roles."""
    noun = "axis" if len(names) == 1 else "axes"
    fix = assign_axes(f"drop the {noun} {join_words(names, last='and')}", scheme, names)
    mesh = tuple(axis for axis in scheme.mesh if axis.name not in names)
    return Fix(fix.text, (*fix.edits, (("mesh",), mesh)))


def move_axes(scheme: Scheme, names: Sequence[str], before: str) -> Fix:
    """Returns the fix that puts some axes just outside another one."""
    moved = [axis for axis in scheme.mesh if axis.name in names]
    others = [axis for axis in scheme.mesh if axis.name not in names]
    index = next((i for i, axis in enumerate(others) if axis.name == before), 0)
    text = f"put {join_words(names, last='and')} before `{before}` in `mesh`"
    return Fix(text, ((("mesh",), (*others[:index], *moved, *others[index:])),))


def replace_strategy(
    scheme: Scheme, axis: str, strategy: object = None
) -> tuple[Fix, ...]:
    """Returns the ways to do without the strategy of an axis.

    If `strategy` is a `zero`, they concern all of its axes.
    """
    if not isinstance(strategy, Zero):
        fixes = use_zero(scheme, [axis]), use_replicas(scheme, [axis])
        return (*fixes, remove_axes(scheme, [axis]))
    names = [each.name for each in list_zero_axes(scheme)]
    return use_replicas(scheme, names), remove_axes(scheme, names)
