"""Begin plan: what the scheme and the shapes say, before any pass decides anything."""

from typing import NamedTuple

from diamond.compiler.plan import MeshAxis, Plan, StrategyTraffic, TensorSpec, is_tight
from diamond.compiler.plan.agreements import merge_schedules
from diamond.dsl.legality.sites import find_site_axis
from diamond.dsl.vocabulary import Coded, Ensemble, Quorum, Scheme


class TaskShapes(NamedTuple):
    """What the compiler learns from tracing a task, without running it.

    Attributes:
        tensors: The parameters, in the tree's order, with the axes they are sharded
            over.
        traffic: What the strategies of parallelism send.
        has_own_optimizer: Whether the optimizer is the caller's, and not the scheme's.
        optimizer_tensors: The arrays of a device's optimizer's state, in the tree's
            order: a server's shard where there is one.
        optimizer_bytes: Bytes of the optimizer's state on one device.
        batch: Examples a step, over all members.
        batch_bytes: Bytes of one device's share of a batch.
        variables: What the model carries beside its parameters, such as batch
            statistics.
        site_examples: The number of examples of each site; empty without sites.
    """

    tensors: tuple[TensorSpec, ...]
    traffic: tuple[StrategyTraffic, ...]
    has_own_optimizer: bool
    optimizer_tensors: tuple[TensorSpec, ...]
    optimizer_bytes: int
    batch: int
    batch_bytes: int
    variables: tuple[TensorSpec, ...] = ()
    site_examples: tuple[int, ...] = ()


def begin_plan(scheme: Scheme, shapes: TaskShapes) -> Plan:
    """Returns a plan that holds what the scheme and the shapes say, and no more."""
    order = [axis.name for axis in scheme.mesh]
    average = scheme.train.average
    blocks = sorted(scheme.replicas, key=lambda block: order.index(block.axis))
    return Plan(
        name=scheme.name,
        steps=scheme.train.steps,
        batch=shapes.batch,
        precision=scheme.train.precision,
        accumulate=scheme.train.accumulate,
        remat=scheme.train.remat,
        clip=scheme.train.clip,
        average_decay=None if average is None else average.decay,
        optimizer=None if shapes.has_own_optimizer else scheme.train.optimizer,
        optimizer_tensors=shapes.optimizer_tensors,
        optimizer_bytes=shapes.optimizer_bytes,
        batch_bytes=shapes.batch_bytes,
        axes=make_mesh_axes(scheme, shapes.site_examples),
        tensors=shapes.tensors,
        variables=shapes.variables,
        traffic=shapes.traffic,
        agreements=tuple(a for block in blocks for a in merge_schedules(block)),
        seed=scheme.train.seed,
    )


def make_mesh_axes(
    scheme: Scheme, site_examples: tuple[int, ...] = ()
) -> tuple[MeshAxis, ...]:
    """Returns the mesh of a scheme: sizes, strategies, links, and what is loose."""
    site_axis = find_site_axis(scheme)
    links = {link.axis: link for link in scheme.hardware}
    strategies = {block.axis: block.strategy for block in scheme.parallelism}
    repeats = {
        block.axis: block.redundancy.stragglers + 1
        for block in scheme.replicas
        if isinstance(block.redundancy, Coded)
    }
    loose = {
        agreement.axis
        for block in scheme.replicas
        for agreement in merge_schedules(block)
        if not is_tight(agreement)
    }
    # The members of an ensemble never agree at all.
    loose |= {name for name, term in strategies.items() if isinstance(term, Ensemble)}
    quorums = {b.axis for b in scheme.replicas if isinstance(b.redundancy, Quorum)}
    return tuple(
        MeshAxis(
            name=axis.name,
            size=axis.size,
            is_loose=axis.name in loose,
            has_quorum=axis.name in quorums,
            bandwidth=links[axis.name].bandwidth if axis.name in links else None,
            latency=links[axis.name].latency if axis.name in links else None,
            strategy=strategies.get(axis.name),
            examples=site_examples if axis == site_axis else (),
            repeats=repeats.get(axis.name, 1),
        )
        for axis in scheme.mesh
    )
