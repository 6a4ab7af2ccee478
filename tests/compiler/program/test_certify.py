"""The certificate: it holds, and it turns red when plan and program differ."""

from dataclasses import replace
from typing import NamedTuple

import jax
import pytest

from diamond.compiler.plan import MeshAxis, Message, Plan
from diamond.compiler.plan.plan import list_step_variants
from diamond.compiler.program.certificate.certify import CertificateError, certify
from diamond.dsl.vocabulary import (
    Gossip,
    Int8,
    Local,
    NoCompression,
    Scheduled,
    Synchronous,
)
from tests.compiler.programs import program_of, scheme_over
from tests.helpers.schemes import task_of


@pytest.fixture(scope="module")
def program():
    inner = (4, Synchronous(), Int8(block=8))
    return program_of(scheme_over((2, Local(every=3), NoCompression()), inner))


def test_the_compiled_collectives_are_the_planned_ones(program) -> None:
    certificate = program.certify()
    assert certificate.programs == 2
    sent = {(r.exchange, r.axis, r.kind, r.dtype): r.bytes for r in certificate.rows}
    # 53 values in blocks of 8, a leaf at a time: 32 + 8 + 16 + 8 = 64, by 4 chunks.
    assert sent == {
        ("chip.gradients", "chip", "all-to-all", "s8"): 64,
        ("chip.gradients", "chip", "all-to-all", "f32"): 32,
        ("chip.gradients", "chip", "all-gather", "s8"): 16,
        ("chip.gradients", "chip", "all-gather", "f32"): 8,
        ("host.parameters", "host", "all-reduce", "f32"): 4 * 53,
    }


def _with_messages(program, name, messages):
    plan = program.plan
    exchanges = tuple(
        replace(each, messages=messages) if each.name == name else each
        for each in plan.exchanges
    )
    changed = replace(plan, exchanges=exchanges)
    steps = {
        due: program.executables.compile_step_parts(due)
        for due in list_step_variants(plan)
    }
    return certify(changed, steps)


@pytest.mark.parametrize(
    "messages",
    [
        (Message("all-reduce", "f32", 52),),
        (Message("all-gather", "f32", 53),),
        (Message("all-reduce", "s8", 53),),
        (),
    ],
)
def test_a_difference_names_its_exchange(program, messages) -> None:
    with pytest.raises(CertificateError, match=r"exchange `host\.parameters`"):
        _with_messages(program, "host.parameters", messages)


def test_who_sends_to_whom_is_held_too() -> None:
    """The plan of `exponential` against a program that only ever asks its left."""
    gossip = Gossip(topology="exponential")
    program = program_of(scheme_over((4, Synchronous(), NoCompression(), gossip)))
    [exchange] = program.plan.exchanges
    sent = exchange.messages
    assert [each.pairs for each in sent] == [
        ((0, 1), (1, 2), (2, 3), (3, 0)),
        ((0, 2), (1, 3), (2, 0), (3, 1)),
    ]
    program.certify()
    left = tuple(replace(each, pairs=sent[0].pairs) for each in sent)
    with pytest.raises(CertificateError, match="from members 0 to 1, 1 to 2, 2 to 3"):
        _with_messages(program, exchange.name, left)


def test_a_collective_that_no_exchange_planned_is_an_error(program) -> None:
    mesh = program.mesh
    spec = jax.sharding.PartitionSpec(("host", "chip"))

    def sums(x):
        return jax.lax.psum(x, "chip")

    body = jax.shard_map(
        sums, mesh=mesh, in_specs=spec, out_specs=spec, check_vma=False
    )
    stray = jax.jit(body).lower(jax.numpy.ones(8)).compile()
    with pytest.raises(CertificateError, match="no exchange"):
        certify(program.plan, {frozenset(): [stray]})


class Unread(NamedTuple):
    """A compiled program with a collective of which nobody knows who talks to whom."""

    operation: str

    def as_text(self) -> str:
        return f"%r = {self.operation}(%p), replica_groups=mesh['x'=3] {{'x'}}"


@pytest.mark.parametrize("operation", ["f32[0]{0} all-reduce", "s8[8]{0} all-gather"])
def test_a_collective_of_unknown_groups_is_an_error(operation) -> None:
    plan = Plan("tiny", 1, 8, "fp32", axes=(MeshAxis("chip", 4),))
    with pytest.raises(CertificateError, match="cannot parse the replica groups of"):
        certify(plan, {frozenset(): [Unread(operation)]})


def _looping(program, loop):
    """Compiles a loop of sums over `chip`."""
    spec = jax.sharding.PartitionSpec(("host", "chip"))

    def many(x):
        with jax.named_scope("diamond:chip.gradients"):
            return loop(lambda y: jax.lax.psum(y, "chip") * 0.25, x)

    body = jax.shard_map(
        many, mesh=program.mesh, in_specs=spec, out_specs=spec, check_vma=False
    )
    return jax.jit(body).lower(jax.numpy.ones(8)).compile()


def test_a_collective_in_a_loop_of_unknown_length_is_an_error(program) -> None:
    def until_small(once, x):
        return jax.lax.while_loop(lambda y: y[0] > 0.1, once, x)

    looped = _looping(program, until_small)
    with pytest.raises(CertificateError, match="a loop over chip"):
        certify(program.plan, {frozenset(): [looped]})


def test_a_collective_in_a_loop_counts_as_often_as_it_turns(program) -> None:
    def fifty(once, x):
        return jax.lax.fori_loop(0, 50, lambda _, y: once(y), x)

    looped = _looping(program, fifty)
    with pytest.raises(CertificateError, match="the compiled program 50"):
        certify(program.plan, {frozenset(): [looped]})


def test_what_the_run_does_not_reach_is_named() -> None:
    later = Scheduled(((Synchronous(), 10), (Local(every=3), None)))
    program = program_of(scheme_over((2, later, NoCompression()), steps=6))
    certificate = program.certify()
    assert certificate.programs == 1
    assert certificate.left_out == (
        "chip.parameters, first due at step 12, but the run has 6 steps",
    )
    assert f"not checked: {certificate.left_out[0]}" in str(certificate)


def test_turns_that_the_run_does_not_reach_are_named() -> None:
    gossip = (8, Synchronous(), NoCompression(), Gossip("exponential"))
    assert program_of(scheme_over(gossip, steps=2)).certify().left_out == (
        "chip.parameters, pattern 2, which the run never reaches",
    )
    assert program_of(scheme_over(gossip, steps=3)).certify().left_out == ()


def test_equal_programs_of_other_names_are_not_mixed_up_on_the_disk() -> None:
    codec = Int8(block=8)
    first = Scheduled(((codec, 2), (NoCompression(), None)))
    for each, programs in (codec, 1), (first, 2):
        scheme = scheme_over((2, Synchronous(), each))
        assert program_of(scheme).certify().programs == programs


def test_a_step_that_was_certified_is_read_from_the_disk() -> None:
    scheme = scheme_over((2, Synchronous(), Int8(block=4)))
    program_of(scheme).certify()
    program = program_of(scheme, task_of(scheme))  # not the shared, compiled one
    [due] = list_step_variants(program.plan)
    events = []

    def note(event: str, **_) -> None:
        events.append(event.split("/")[-1])

    jax.monitoring.register_event_listener(note)
    try:
        program.executables.compile_step(due)
    finally:
        jax.monitoring.unregister_event_listener(note)
    assert "cache_hits" in events
    assert "cache_misses" not in events
