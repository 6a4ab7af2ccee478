"""Rules about centralization: supported consistency rules and axis sizes."""

from collections.abc import Iterator
from typing import NamedTuple

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.legality.finding import Finding
from diamond.dsl.legality.phases import SYNC_CLAUSES
from diamond.dsl.legality.timeline import (
    iter_phases,
    iter_segments,
    overlapping_segments,
)
from diamond.dsl.vocabulary.centralization import AllReduce, Gossip, ParameterServer
from diamond.dsl.vocabulary.consistency import Average, Local
from diamond.dsl.vocabulary.phases import Auto
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import CONSISTENCY, term_name
from diamond.dsl.vocabulary.traits import (
    ADASUM_RULES,
    GOSSIP_RULES,
    MAJORITY_RULES,
    SERVER_RULES,
    Terms,
    exchanges_gradients,
    is_power_of_two,
)

# Arguments of `local` that need the mean of all copies, which gossip does not compute:
# with gossip, they must have these values.
GOSSIP_LOCAL_ARGUMENTS = {
    "outer": Average(),
    "state": "keep",
    "fragments": 1,
    "delay": 0,
    "merge": 0.0,
    "progress": "merge",
    "correction": None,
}


class Support(NamedTuple):
    """The rules or codecs that a centralization works with.

    Attributes:
        terms: Their types.
        choice: The centralization, or its argument that excludes the others.
        reason: The reason.
    """

    terms: Terms
    choice: str
    reason: str


def check_supported_rules(scheme: Scheme) -> Iterator[Finding]:
    """Checks that a centralization supports its axis's consistency rule."""
    for segment in iter_segments(scheme, *SYNC_CLAUSES):
        center, rule = segment.phases
        support = _find_supported_rules(center.term)
        if isinstance(rule.term, Auto) or support is None:
            continue
        path = center.path
        if isinstance(center.term, AllReduce):
            path = (*path, "reduce")
        if not isinstance(rule.term, support.terms):
            word = term_name(rule.term)
            yield Finding(
                "D054",
                f"`{word}` over `{rule.axis}` cannot be combined with "
                f"`{support.choice}`: {support.reason}",
                rule.path,
                expected=join_words(
                    row.name for row in CONSISTENCY if row.term in support.terms
                ),
                help=f"change one of the two: `allreduce` supports `{word}`",
                labels=((path, f"`{support.choice}` here"),),
            )
        elif isinstance(center.term, Gossip) and isinstance(rule.term, Local):
            for argument, value in GOSSIP_LOCAL_ARGUMENTS.items():
                if getattr(rule.term, argument) != value:
                    yield Finding(
                        "D054",
                        f"`{argument}` of `local` over `{rule.axis}` cannot be "
                        "combined with `gossip`: it needs the mean of all copies, "
                        "which gossip does not compute",
                        (*rule.path, argument),
                        expected=f"no `{argument}`",
                        help="leave it out, or use `allreduce`",
                        labels=((path, "`gossip` here"),),
                    )


def _find_supported_rules(center: object) -> Support | None:
    """Returns the rules that a centralization supports; None if it supports all."""
    match center:
        case ParameterServer():
            return Support(
                SERVER_RULES,
                "parameter_server",
                "a server only receives gradients, and holds the only copy of the "
                "model",
            )
        case Gossip():
            return Support(
                GOSSIP_RULES,
                "gossip",
                "neighbours average parameters, not gradients",
            )
        case AllReduce(reduce="adasum"):
            return Support(
                ADASUM_RULES,
                "reduce = adasum",
                "adasum combines gradients of one step, or displacements of one "
                "exchange",
            )
        case AllReduce(reduce="majority"):
            return Support(
                MAJORITY_RULES,
                "reduce = majority",
                "members vote on the gradients of one step",
            )
    return None


POWER = "a power of two"
# Values of arguments that only support some numbers of members: the argument, its
# value, the numbers and the reason.
SIZES = (
    (
        "reduce",
        "adasum",
        POWER,
        "adasum combines members in pairs, then pairs of pairs",
    ),
    ("algorithm", "tree", POWER, "the distance between partners doubles at each level"),
    ("topology", "hypercube", POWER, "each member has one neighbour per dimension"),
    (
        "topology",
        "pairs",
        "an even number",
        "every member needs a partner in each round",
    ),
)


def check_member_counts(scheme: Scheme) -> Iterator[Finding]:
    """Checks that a centralization works for its number of members."""
    sizes = {axis.name: axis.size for axis in scheme.mesh}
    for phase, term in iter_phases(scheme, AllReduce, Gossip, ParameterServer):
        axis, size = phase.axis, sizes[phase.axis]
        members = ((("mesh", axis), f"{size} members"),)
        for name, value, sizes_that_fit, reason in SIZES:
            needs_power = sizes_that_fit == POWER
            # One member, a power of two, needs no partner.
            fits = is_power_of_two(size) or (not needs_power and size % 2 == 0)
            if getattr(term, name, None) == value and not fits:
                next_fit = 1 << size.bit_length() if needs_power else size + 1
                yield Finding(
                    "D057",
                    f"`{name} = {value}` over `{axis}` does not work for {size} "
                    f"members: {reason}",
                    (*phase.path, name),
                    expected=f"{sizes_that_fit}, such as {next_fit} members",
                    help=f"change the size of `{axis}`, or use another `{name}`",
                    labels=members,
                )
        if isinstance(term, ParameterServer):
            shards = "a member owns at most one shard"
            backup = "at least one member must be on time"
            for name, count, limit, reason in (
                ("shards", term.shards or 1, size, shards),
                ("backup", term.backup, size - 1, backup),
            ):
                if count > limit:
                    yield Finding(
                        "D057",
                        f"`{name} = {count}` is too large for the {size} members over "
                        f"`{axis}`",
                        (*phase.path, name),
                        expected=f"at most {limit}",
                        help=reason,
                        labels=members,
                    )


def check_axes_outside_servers(scheme: Scheme) -> Iterator[Finding]:
    """Checks that no axis outside a parameter server exchanges gradients."""
    for outer, inner in overlapping_segments(scheme, *SYNC_CLAUSES):
        server = inner.phases[0]
        if exchanges_gradients(*outer.terms) and isinstance(
            server.term, ParameterServer
        ):
            yield Finding(
                "D081",
                f"`{outer.axis}` exchanges gradients, but the inner axis "
                f"`{inner.axis}` has a parameter server, which applies them "
                "immediately",
                outer.phases[1].path,
                expected=f"`{outer.axis}` to exchange parameters, as `local` does",
                help="swap the two axes in `mesh`, or use `allreduce` inside",
                labels=((server.path, f"`{server.axis}` has a server here"),),
            )
