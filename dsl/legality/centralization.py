"""Legality rules for the communication topology of a replica axis.

The `centralization` clause of a scheme selects all-reduce, a parameter server or
gossip. Each topology supports only some consistency rules (`synchronous`, `local`, ...)
and some numbers of *members*, the replicas along the axis.

The checks are run by `rules.check_legality` and yield one `Finding` (a diagnostic) per
violation. Clauses can change during a run, so checks iterate over *segments*: step
ranges in which the relevant clauses are constant.
"""

from collections.abc import Iterator
from typing import NamedTuple

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.legality.finding import Finding
from diamond.dsl.legality.timeline import (
    SYNC_CLAUSES,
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

# Values that the arguments of `local` must have under gossip. Any other value requires
# the global mean, which gossip never computes.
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
    """A topology's restriction on the consistency rules or codecs that it accepts.

    Attributes:
        terms: Classes of the accepted rules or codecs.
        choice: Source text of the restricting setting, e.g. `reduce = adasum`.
        reason: Explanation of the restriction, for the error message.
    """

    terms: Terms
    choice: str
    reason: str


def check_supported_rules(scheme: Scheme) -> Iterator[Finding]:
    """Rejects consistency rules, or arguments of `local`, that a topology lacks."""
    for segment in iter_segments(scheme, *SYNC_CLAUSES):
        topology, rule = segment.phases
        support = _find_supported_rules(topology.term)
        if isinstance(rule.term, Auto) or support is None:
            continue
        path = topology.path
        if isinstance(topology.term, AllReduce):
            # Plain all-reduce supports every rule, so point at the argument.
            path = (*path, "reduce")
        if not isinstance(rule.term, support.terms):
            rule_name = term_name(rule.term)
            yield Finding(
                "D054",
                f"`{rule_name}` over `{rule.axis}` cannot be combined with "
                f"`{support.choice}`: {support.reason}",
                rule.path,
                expected=join_words(
                    row.name for row in CONSISTENCY if row.term in support.terms
                ),
                help=f"change one of the two: `allreduce` supports `{rule_name}`",
                labels=((path, f"`{support.choice}` here"),),
            )
        elif isinstance(topology.term, Gossip) and isinstance(rule.term, Local):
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


def _find_supported_rules(topology: object) -> Support | None:
    """Returns a topology's restriction on rules, or None if it accepts them all."""
    match topology:
        case ParameterServer():
            return Support(
                SERVER_RULES,
                "parameter_server",
                "a server only receives gradients, and holds the only copy of the "
                "model",
            )
        case Gossip():
            reason = "neighbours average parameters, not gradients"
            return Support(GOSSIP_RULES, "gossip", reason)
        case AllReduce(reduce="adasum"):
            return Support(
                ADASUM_RULES,
                "reduce = adasum",
                "adasum combines gradients of one step, or displacements of one "
                "exchange",
            )
        case AllReduce(reduce="majority"):
            reason = "members vote on the gradients of one step"
            return Support(MAJORITY_RULES, "reduce = majority", reason)
    return None


POWER_OF_TWO, EVEN = "a power of two", "an even number"
# Maps `(argument, value)` to the axis sizes that it requires, and the reason.
SIZE_CONSTRAINTS = {
    ("reduce", "adasum"): (
        POWER_OF_TWO,
        "adasum combines members in pairs, then pairs of pairs",
    ),
    ("algorithm", "tree"): (
        POWER_OF_TWO,
        "the distance between partners doubles at each level",
    ),
    ("topology", "hypercube"): (
        POWER_OF_TWO,
        "each member has one neighbour per dimension",
    ),
    ("topology", "pairs"): (EVEN, "every member needs a partner in each round"),
}


def check_member_counts(scheme: Scheme) -> Iterator[Finding]:
    """Checks the axis size against pairing patterns and server shard/backup counts."""
    sizes = {axis.name: axis.size for axis in scheme.mesh}
    for phase, term in iter_phases(scheme, AllReduce, Gossip, ParameterServer):
        axis, size = phase.axis, sizes[phase.axis]
        labels = ((("mesh", axis), f"{size} members"),)
        for (name, value), (requirement, reason) in SIZE_CONSTRAINTS.items():
            needs_power = requirement == POWER_OF_TWO
            # Size 1 passes both constraints, because a lone member needs no partner.
            fits = is_power_of_two(size) or (not needs_power and size % 2 == 0)
            if getattr(term, name, None) == value and not fits:
                next_size = 1 << size.bit_length() if needs_power else size + 1
                yield Finding(
                    "D057",
                    f"`{name} = {value}` over `{axis}` does not work for {size} "
                    f"members: {reason}",
                    (*phase.path, name),
                    expected=f"{requirement}, such as {next_size} members",
                    help=f"change the size of `{axis}`, or use another `{name}`",
                    labels=labels,
                )
        if isinstance(term, ParameterServer):
            shards_reason = "a member owns at most one shard"
            backup_reason = "at least one member must be on time"
            for name, count, limit, reason in (
                ("shards", term.shards or 1, size, shards_reason),
                ("backup", term.backup, size - 1, backup_reason),
            ):
                if count > limit:
                    yield Finding(
                        "D057",
                        f"`{name} = {count}` is too large for the {size} members over "
                        f"`{axis}`",
                        (*phase.path, name),
                        expected=f"at most {limit}",
                        help=reason,
                        labels=labels,
                    )


def check_axes_outside_servers(scheme: Scheme) -> Iterator[Finding]:
    """Rejects gradient averaging on an axis outside a parameter server.

    Gradients are reduced from the innermost axis outwards, and the server consumes them
    in its optimizer update before an outer axis could average them.
    """
    for outer, inner in overlapping_segments(scheme, *SYNC_CLAUSES):
        server, _ = inner.phases
        has_server = isinstance(server.term, ParameterServer)
        if has_server and exchanges_gradients(*outer.terms):
            yield Finding(
                "D081",
                f"`{outer.axis}` exchanges gradients, but the inner axis "
                f"`{inner.axis}` has a parameter server, which applies them "
                "immediately",
                outer.rule.path,
                expected=f"`{outer.axis}` to exchange parameters, as `local` does",
                help="swap the two axes in `mesh`, or use `allreduce` inside",
                labels=((server.path, f"`{server.axis}` has a server here"),),
            )
