"""A scheme as the members of its outermost axis see it, on clocks of their own."""

from dataclasses import replace
from typing import Any

from diamond.dsl.vocabulary.centralization import ParameterServer
from diamond.dsl.vocabulary.consistency import Asynchronous, Hogwild, StaleSynchronous
from diamond.dsl.vocabulary.parallelism import Coded, Quorum
from diamond.dsl.vocabulary.phases import phases_of
from diamond.dsl.vocabulary.scheme import Replicas, Scheme

# Rules under which a server applies each member's gradient by itself.
STALE_RULES = (Asynchronous, StaleSynchronous, Hogwild)


def find_outer_replicas(scheme: Scheme) -> Replicas:
    """Returns the `replicas` of the outermost axis, which must have them."""
    [block] = [each for each in scheme.replicas if each.axis == scheme.mesh[0].name]
    return block


def replace_outer_replicas(scheme: Scheme, block: Replicas) -> Scheme:
    """Returns a scheme with other `replicas` over its outermost axis."""
    blocks = (block if each.axis == block.axis else each for each in scheme.replicas)
    return replace(scheme, replicas=tuple(blocks))


def needs_server(block: Replicas) -> bool:
    """Whether members push gradients to a server, instead of meeting in rounds.

    Example:
        >>> needs_server(Replicas("site", consistency=Asynchronous()))
        True
    """
    phases: Any = (*phases_of(block.consistency), *phases_of(block.centralization))
    terms = [block.redundancy, *(phase.value for phase in phases)]
    return any(isinstance(t, (*STALE_RULES, ParameterServer, Coded)) for t in terms)


def count_batch_shards(scheme: Scheme) -> int:
    """Returns into how many different shares the members divide a batch."""
    redundancy = find_outer_replicas(scheme).redundancy
    repeats = redundancy.stragglers + 1 if isinstance(redundancy, Coded) else 1
    return scheme.mesh[0].size // repeats


def resize_members(scheme: Scheme, size: int) -> Scheme:
    """Returns the scheme of fewer members, each with as many examples as before."""
    outermost, *inner = scheme.mesh
    block = find_outer_replicas(scheme)
    if isinstance(block.redundancy, Quorum) and block.redundancy.members > size:
        quorum = replace(block.redundancy, members=size)
        scheme = replace_outer_replicas(scheme, replace(block, redundancy=quorum))
    data: Any = scheme.data
    if hasattr(data, "batch"):
        data = replace(data, batch=data.batch // outermost.size * size)
    return replace(scheme, mesh=(replace(outermost, size=size), *inner), data=data)
