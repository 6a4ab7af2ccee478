"""Legality rules for the communication topology of a replica axis.

The `centralization` clause of a scheme selects all-reduce, a parameter server or
gossip. Each supports only some consistency rules (`synchronous`, `local`, ...)
and some numbers of *members*, the replicas along the axis.

Clauses can change during a run, so checks iterate over *stretches*: step ranges in
which the relevant clauses are constant.
"""

from collections.abc import Iterator
from typing import NamedTuple

from diamond.dsl.legality import fixes
from diamond.dsl.legality.finding import Finding, SchemePath, join_term_names
from diamond.dsl.legality.timeline import (
    get_axis_size,
    iter_nested_stretches,
    iter_phases,
    iter_stretches,
    list_optimizing_servers,
)
from diamond.dsl.vocabulary.centralization import AllReduce, Gossip, ParameterServer
from diamond.dsl.vocabulary.consistency import (
    Asynchronous,
    Bmuf,
    Consistency,
    Local,
    Nesterov,
    Pipelined,
    SlowMo,
    Synchronous,
)
from diamond.dsl.vocabulary.phases import Auto
from diamond.dsl.vocabulary.plugins import PluginRule
from diamond.dsl.vocabulary.queries.traits import (
    ADASUM_RULES,
    GOSSIP_RULES,
    MAJORITY_RULES,
    Terms,
    is_power_of_two,
)
from diamond.dsl.vocabulary.registry import CONSISTENCY
from diamond.dsl.vocabulary.scheme import Scheme

# Values that the arguments of `local` must have under gossip. Any other value requires
# the global mean, which gossip never computes.
GOSSIP_LOCAL_ARGUMENTS = {
    "state": "keep",
    "fragments": 1,
    "delay": 0,
    "merge": 0.0,
    "unsent": "reset",
    "progress": "merge",
    "correction": None,
    "first_moment_every": None,
    "second_moment_every": None,
}

# The mixing matrices of a ring and a chain have eigenvalues e down to about -1/3. Where
# a round's local steps converge, an outer optimizer then amplifies the disagreement of
# neighbours if its gain, lr / (1 - momentum), is above 1 - 1/e.
MAX_RING_GAIN = 4


class Restriction(NamedTuple):
    """A centralization's restriction on the consistency rules or codecs of its axis.

    Attributes:
        allowed: Classes of the accepted rules or codecs.
        setting: Source text of the restricting setting, e.g. `reduce = adasum`.
        reason: Explanation of the restriction, for the error message.
        subpath: Location of the setting within the clause, if it is an argument.
        is_unbuilt: Whether the others only lack support.
        nearest: The accepted rule that comes closest to the others.
    """

    allowed: Terms
    setting: str
    reason: str
    subpath: SchemePath = ()
    is_unbuilt: bool = False
    nearest: Consistency = Synchronous()


def check_supported_rules(scheme: Scheme) -> Iterator[Finding]:
    """Rejects consistency rules that the centralization does not support."""
    for stretch in iter_stretches(scheme):
        centralization, consistency = stretch.centralization, stretch.consistency
        restriction = _find_rule_restriction(centralization.term)
        if restriction is None or isinstance(consistency.term, Auto):
            continue
        if isinstance(consistency.term, PluginRule) and restriction.subpath:
            continue  # `own_rules.py` gives the reason against another `reduce`.
        if not isinstance(consistency.term, restriction.allowed):
            path = (*centralization.path, *restriction.subpath)
            fix = fixes.write(centralization.path, AllReduce())
            yield Finding(
                "D054",
                f"`{consistency.name}` over `{stretch.axis}` cannot be combined with "
                f"`{restriction.setting}`: {restriction.reason}",
                consistency.path,
                expected=join_term_names(CONSISTENCY, restriction.allowed),
                fixes=(fix, fixes.write(consistency.path, restriction.nearest)),
                labels=((path, f"`{restriction.setting}` here"),),
            )


def check_local_under_gossip(scheme: Scheme) -> Iterator[Finding]:
    """Rejects arguments of `local` that need the mean of all replicas."""
    for stretch in iter_stretches(scheme):
        gossip, local = stretch.centralization, stretch.consistency
        if not (isinstance(gossip.term, Gossip) and isinstance(local.term, Local)):
            continue
        for argument, value in GOSSIP_LOCAL_ARGUMENTS.items():
            if getattr(local.term, argument) != value:
                yield Finding(
                    "D054",
                    f"`{argument}` of `local` over `{local.axis}` cannot be "
                    "combined with `gossip`: it needs the mean of all replicas, "
                    "which gossip does not compute",
                    (*local.path, argument),
                    expected=f"no `{argument}`",
                    fixes=(
                        fixes.remove((*local.path, argument), value),
                        fixes.write(gossip.path, AllReduce()),
                    ),
                    labels=(gossip.label,),
                    is_unbuilt=True,
                )


def check_outer_gain(scheme: Scheme) -> Iterator[Finding]:
    """Warns of an outer optimizer that can drive gossiping neighbours apart."""
    for stretch in iter_stretches(scheme):
        size = get_axis_size(scheme, stretch.axis)
        match stretch.centralization.term, stretch.consistency.term:
            case (
                Gossip(topology="ring" | "chain" as topology),
                Local(outer=Nesterov() | SlowMo() | Bmuf() as outer),
            ) if size > 3:
                momentum = 1 - 1 / size if outer.momentum is None else outer.momentum
                gain = round(outer.lr / (1 - momentum), 6)
                if gain > MAX_RING_GAIN:
                    yield Finding(
                        "D220",
                        f"the outer optimizer over `{stretch.axis}` can drive the "
                        f"neighbours of a {topology} apart: its `lr / (1 - momentum)` "
                        f"is {gain:.3g}",
                        (*stretch.consistency.path, "outer"),
                        expected=f"at most {MAX_RING_GAIN}",
                        help="lower its `momentum`, or use `topology = exponential`",
                        labels=(stretch.centralization.label,),
                        severity="warning",
                    )


def _find_rule_restriction(centralization: object) -> Restriction | None:
    """Returns a centralization's restriction on rules, or None if it has none."""
    match centralization:
        case Gossip():
            reason = (
                "its races need one copy of the parameters that all replicas write to, "
                "but under gossip each has its own"
            )
            return Restriction(GOSSIP_RULES, "gossip", reason, nearest=Asynchronous())
        case AllReduce(reduce="adasum"):
            return Restriction(
                ADASUM_RULES,
                "reduce = adasum",
                "adasum needs gradients or parameter deltas from the same step",
                subpath=("reduce",),
            )
        case AllReduce(reduce="majority"):
            reason = "replicas vote on the gradients of one step"
            return Restriction(MAJORITY_RULES, "reduce = majority", reason, ("reduce",))
        case AllReduce(reduce) if centralization.is_robust:
            return Restriction(
                (Synchronous, Pipelined, Local),
                f"reduce = {reduce}",
                "a robust mean needs rounds, after which all replicas are equal",
                subpath=("reduce",),
            )
    return None


# Settings that pair up members, as `(argument, value)`, and why they limit the count.
PAIRING_REASONS = {
    ("reduce", "adasum"): "adasum combines replicas in pairs, then pairs of pairs",
    ("algorithm", "tree"): "the distance between partners doubles at each level",
    ("topology", "hypercube"): "each replica has one neighbour per dimension",
}


def check_member_counts(scheme: Scheme) -> Iterator[Finding]:
    """Requires a power of two as the axis size of each pairing."""
    for phase, term in iter_phases(scheme, AllReduce, Gossip):
        size = get_axis_size(scheme, phase.axis)
        # A power of two suits every pairing. That includes 1, because a lone member
        # needs no partner.
        if is_power_of_two(size):
            continue
        for (argument, value), reason in PAIRING_REASONS.items():
            if getattr(term, argument, None) != value:
                continue
            larger = 2 ** size.bit_length()
            yield Finding(
                "D057",
                f"`{argument} = {value}` over `{phase.axis}` does not support {size} "
                f"replicas: {reason}",
                (*phase.path, argument),
                expected=f"a power of two, such as {larger} replicas",
                fixes=(
                    fixes.write(("mesh", phase.axis), larger),
                    fixes.remove(
                        (*phase.path, argument), getattr(type(term), argument)
                    ),
                ),
                labels=((("mesh", phase.axis), f"{size} replicas"),),
            )


def check_server_counts(scheme: Scheme) -> Iterator[Finding]:
    """Checks a parameter server's `shards` and `backup` against the axis size."""
    for phase, server in iter_phases(scheme, ParameterServer):
        size = get_axis_size(scheme, phase.axis)
        limits = (
            ("shards", server.shards, size, "a replica owns at most one shard"),
            ("backup", server.backup, size - 1, "at least one replica must be on time"),
        )
        for argument, count, limit, reason in limits:
            if count is not None and count > limit:
                yield Finding(
                    "D057",
                    f"`{argument} = {count}` is too large for the {size} replicas over "
                    f"`{phase.axis}`",
                    (*phase.path, argument),
                    expected=f"at most {limit}",
                    help=reason,
                    labels=((("mesh", phase.axis), f"{size} replicas"),),
                )


def check_axes_outside_servers(scheme: Scheme) -> Iterator[Finding]:
    """Rejects gradient averaging on an axis outside a parameter server.

    Gradients are reduced from the innermost axis outwards, and the server consumes them
    in its optimizer update before an outer axis could average them.
    """
    optimizing = list_optimizing_servers(scheme)
    for outer, inner in iter_nested_stretches(scheme):
        server = inner.centralization
        if server in optimizing and outer.exchanges_gradients:
            yield Finding(
                "D081",
                f"`{outer.axis}` exchanges gradients, but the inner axis "
                f"`{inner.axis}` has a parameter server, which applies them "
                "immediately",
                outer.consistency.path,
                expected=f"`{outer.axis}` to exchange parameters, as `local` does",
                fixes=(
                    fixes.move_axes(scheme, [inner.axis], outer.axis),
                    fixes.write(server.path, AllReduce()),
                    fixes.use_replicas(scheme, [inner.axis]),
                ),
                labels=((server.path, f"`{inner.axis}` has a server here"),),
            )
