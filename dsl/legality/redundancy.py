"""What a quorum needs of its axis."""

from collections.abc import Iterator

from diamond.dsl.legality.finding import Finding
from diamond.dsl.vocabulary.parallelism import Quorum
from diamond.dsl.vocabulary.scheme import Scheme


def check_quorum(scheme: Scheme) -> Iterator[Finding]:
    """Checks that a quorum is of the members that can be late, and possible."""
    sizes = {axis.name: axis.size for axis in scheme.mesh}
    for block in scheme.replicas:
        quorum, axis = block.redundancy, block.axis
        if not isinstance(quorum, Quorum) or axis not in sizes:
            continue
        path = ("replicas", axis, "redundancy")
        outermost = scheme.mesh[0].name
        if axis != outermost:
            yield Finding(
                "D170",
                f"`quorum` over `{axis}`, whose members share a program and are never "
                "late for each other",
                path,
                expected=f"`quorum` over the outermost axis, `{outermost}`, or none",
            )
        elif quorum.members > sizes[axis]:
            yield Finding(
                "D170",
                f"`quorum(members = {quorum.members})`, but `{axis}` has "
                f"{sizes[axis]} members",
                (*path, "members"),
                expected=f"at most {sizes[axis]}",
                depends_on=(("mesh", axis),),
            )
