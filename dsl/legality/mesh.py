"""Rules about the mesh and its axes, and about unimplemented terms.

For text, the checker finds most of this itself, with more precise places. Schemes from
Python only have these rules.
"""

from collections import Counter
from collections.abc import Iterator

from diamond.dsl.diagnostics.wording import did_you_mean, join_words
from diamond.dsl.legality.finding import CLAUSES, Finding, SchemePath, phase_path
from diamond.dsl.vocabulary.arguments import fields_of
from diamond.dsl.vocabulary.parallelism import Ensemble
from diamond.dsl.vocabulary.phases import Auto, phases_of
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import FAMILIES


def check_duplicate_axes(scheme: Scheme) -> Iterator[Finding]:
    """Checks that no axis, and no role of an axis, is declared twice."""
    groups = {
        "mesh": [axis.name for axis in scheme.mesh],
        "replicas": [replicas.axis for replicas in scheme.replicas],
        "parallelism": [parallel.axis for parallel in scheme.parallelism],
        "hardware": [link.axis for link in scheme.hardware],
    }
    for block, names in groups.items():
        for name in [name for name, count in Counter(names).items() if count > 1]:
            message = f"axis `{name}` is declared twice in `{block}`"
            yield Finding("D026", message, (block, name), help="keep one of the two")


def check_unknown_axes(scheme: Scheme) -> Iterator[Finding]:
    """Checks that every axis that a block refers to is in the mesh."""
    names = [axis.name for axis in scheme.mesh]
    roles = [
        *_list_roles(scheme),
        *(("hardware", link.axis) for link in scheme.hardware),
    ]
    for block, axis in roles:
        if axis not in names:
            is_link = block == "hardware"
            yield Finding(
                "D043" if is_link else "D040",
                f"there is no axis `{axis}` in the mesh"
                + (", so its link has no effect" if is_link else ""),
                (block, axis),
                expected=join_words(names) or "an axis that `mesh` declares",
                help=did_you_mean(axis, names) or f"add `{axis} = ...` to `mesh`",
                depends_on=(("mesh",),),
                severity="warning" if is_link else "error",
            )


def _list_roles(scheme: Scheme) -> list[tuple[str, str]]:
    """Returns the blocks that give an axis a role, each with the axis."""
    return [("replicas", replicas.axis) for replicas in scheme.replicas] + [
        ("parallelism", parallel.axis) for parallel in scheme.parallelism
    ]


def check_conflicting_roles(scheme: Scheme) -> Iterator[Finding]:
    """Checks that no axis holds replicas and shards, or members, at once."""
    copied = {replicas.axis for replicas in scheme.replicas}
    for parallel in scheme.parallelism:
        if parallel.axis in copied:
            is_ensemble = isinstance(parallel.strategy, Ensemble)
            role = "members of an ensemble" if is_ensemble else "shards"
            yield Finding(
                "D041",
                f"axis `{parallel.axis}` has two roles, replicas and {role}",
                ("parallelism", parallel.axis),
                help="split it into two axes of `mesh`, one for each role",
                labels=((("replicas", parallel.axis), "replicas over it here"),),
            )


def check_unused_axes(scheme: Scheme) -> Iterator[Finding]:
    """Checks that every axis of more than one member has a role.

    If an unknown axis has a role, nothing is reported here, since that is most likely a
    misspelling of this axis.
    """
    names = {axis.name for axis in scheme.mesh}
    roles = {axis for _, axis in _list_roles(scheme)}
    for axis in scheme.mesh:
        if roles <= names and axis.size > 1 and axis.name not in roles:
            yield Finding(
                "D042",
                f"axis `{axis.name}` of size {axis.size} has no role",
                ("mesh", axis.name),
                expected="a role for each axis of more than one member",
                help=f"add `replicas over {axis.name} {{ }}`, or a strategy over it in "
                "`parallelism`",
                depends_on=(("replicas", axis.name), ("parallelism", axis.name)),
            )


def check_unused_links(scheme: Scheme) -> Iterator[Finding]:
    """Warns of links over axes of size 1."""
    sizes = {axis.name: axis.size for axis in scheme.mesh}
    for link in scheme.hardware:
        if sizes.get(link.axis) == 1:
            yield Finding(
                "D043",
                f"the link of axis `{link.axis}` has no effect: nothing is sent over "
                "an axis of size 1",
                ("hardware", link.axis),
                help="remove the link, or make the axis larger",
                labels=((("mesh", link.axis), "its size"),),
                severity="warning",
            )


MAX_AXES = 16
MAX_PHASES = 100
NOT_IMPLEMENTED = "is part of the language, but this release does not implement it"


def check_size_limits(scheme: Scheme) -> Iterator[Finding]:
    """Checks that a mesh has few axes and a schedule few phases.

    The other rules compare axes and phases pairwise, which would take too long.
    """
    for block in ("mesh", "replicas", "parallelism"):
        parts = getattr(scheme, block)
        if len(parts) > MAX_AXES:
            extra = parts[MAX_AXES]
            yield Finding(
                "D037",
                f"too many: {len(parts)} axes in `{block}`",
                (block, extra.name if block == "mesh" else extra.axis),
                expected=f"at most {MAX_AXES}",
            )
    for replicas in scheme.replicas:
        for clause in CLAUSES:
            count = len(phases_of(getattr(replicas, clause)))
            if count > MAX_PHASES:
                yield Finding(
                    "D037",
                    f"too many: {count} phases of `{clause}`",
                    ("replicas", replicas.axis, clause),
                    expected=f"at most {MAX_PHASES}",
                )


def check_unimplemented_terms(scheme: Scheme) -> Iterator[Finding]:
    """Checks that every term, and every argument of a term, is implemented."""
    for parallel in scheme.parallelism:
        path: SchemePath = ("parallelism", parallel.axis)
        yield from _find_unimplemented(parallel.strategy, "strategy", path)
    for replicas in scheme.replicas:
        if replicas.redundancy is not None:
            path = ("replicas", replicas.axis, "redundancy")
            yield from _find_unimplemented(replicas.redundancy, "redundancy", path)
        for clause in CLAUSES:
            for index, phase in enumerate(phases_of(getattr(replicas, clause))):
                path = phase_path(replicas, clause, index)
                yield from _find_unimplemented(phase.value, clause, path)


def _find_unimplemented(
    term: object, family: str, path: SchemePath
) -> Iterator[Finding]:
    implemented = [row.name for row in FAMILIES[family] if row.is_implemented]
    if isinstance(term, Auto):
        message = f"`{path[-1]}` is `auto`, but this release has no planner"
        yield Finding("D034", message, path, expected=join_words(implemented))
        return
    row = next(row for row in FAMILIES[family] if row.term is type(term))
    if not row.is_implemented:
        yield Finding(
            "D035",
            f"`{row.name}` {NOT_IMPLEMENTED}",
            path,
            expected=join_words(implemented) or None,
        )
    for field in fields_of(type(term)):
        value = getattr(term, field.name)
        if field.spec.family and value is not None:
            yield from _find_unimplemented(
                value, field.spec.family, (*path, field.name)
            )
        elif not field.spec.is_implemented and value != field.default:
            yield Finding(
                "D036",
                f"`{field.name} = {value}` of `{row.name}` {NOT_IMPLEMENTED}",
                (*path, field.name),
                expected=f"`{field.default}`, the default",
            )
