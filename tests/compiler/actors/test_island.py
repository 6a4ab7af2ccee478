"""A member with a mesh of its own takes the steps that it takes on the common one."""

import threading

import jax
import numpy as np
import pytest

from diamond.compiler.actors.collectives import evaluate_collective
from diamond.compiler.actors.island import Island
from diamond.compiler.actors.wire_format import WireFormat
from diamond.compiler.exchange import registry as tables
from diamond.dsl.vocabulary import (
    Asynchronous,
    Gossip,
    Int8,
    Local,
    NoCompression,
    ParameterServer,
    PowerSgd,
    Sign,
    Synchronous,
)
from diamond.dsl.vocabulary.queries.members import STALE_RULES
from tests.compiler.programs import program_of, scheme_over
from tests.helpers.products import CENTRALIZATIONS, CODECS, RULES
from tests.helpers.schemes import examples_of, task_of, tiny_batch

STEPS = 7


class Relay:
    """Connects members that run in threads, and counts what they send."""

    def __init__(self, size: int) -> None:
        self.parts = [None] * size
        self.num_bytes = 0
        self.barrier = threading.Barrier(size, timeout=60)

    def connect(self, rank):
        def exchange(is_last, contributions):
            self.parts[rank] = contributions
            self.barrier.wait()
            if rank == 0:
                sent = [contribution for part in self.parts for contribution in part]
                self.num_bytes += sum(
                    contribution.operand.nbytes for contribution in sent
                )
            answers = [
                evaluate_collective(part)[rank]
                for part in zip(*self.parts, strict=True)
            ]
            self.barrier.wait()
            return answers

        return exchange


def train_islands(scheme, task, program):
    """Returns the mean of all members' parameters, and the bytes that they sent."""
    size = scheme.mesh[0].size
    per_island = len(program.mesh.devices.flat) // size
    shapes = program.executables.batch_shapes
    relay, results = Relay(size), [None] * size

    def train(rank):
        devices = jax.devices()[rank * per_island :][:per_island]
        island = Island(scheme, task, program.plan, shapes, devices)
        state = island.program.init(jax.random.key(0))
        for step in range(STEPS):
            batch = tiny_batch(step, examples_of(scheme))
            share = len(batch["x"]) // size
            rows = slice(rank * share, (rank + 1) * share)
            pending = island.begin_step(
                state, {n: v[rows] for n, v in batch.items()}, rank
            )
            state, _ = island.finish_step(
                pending, island.full_group, relay.connect(rank)
            )
        results[rank] = jax.tree.map(np.asarray, island.program.params(state))

    threads = [threading.Thread(target=train, args=(r,)) for r in range(size)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return jax.tree.map(lambda *copies: np.mean(copies, 0), *results), relay.num_bytes


CASES = {
    "two phases": [(3, Synchronous(), Int8(block=8))],
    "fragments": [(2, Local(every=2, fragments=2, delay=1), Sign())],
    "gossip": [(4, Local(every=2), Int8(block=8, feedback=False), Gossip())],
    "factors": [(2, Synchronous(), PowerSgd(rank=1)), (2, Synchronous(), Int8())],
}

# Every codec, and every rule and centralization whose members meet in rounds.
OTHERS = [
    *([(3, Synchronous(), codec)] for codec in CODECS),
    *(
        [(3, rule, Int8(block=8))]
        for rule in RULES
        if not isinstance(rule, STALE_RULES)
    ),
    *(
        [(4, Synchronous(), NoCompression(), center)]
        for center in CENTRALIZATIONS
        if not isinstance(center, ParameterServer)
    ),
]


@pytest.mark.fast_cases("two phases")
@pytest.mark.parametrize(
    "axes",
    [
        *(pytest.param(axes, id=name) for name, axes in CASES.items()),
        *(pytest.param(axes, marks=pytest.mark.slow) for axes in OTHERS),
    ],
)
def test_islands_do_and_send_what_the_plan_says(axes) -> None:
    scheme = scheme_over(*axes)
    task = task_of(scheme)
    program = program_of(scheme, task)
    state = program.init(jax.random.key(0))
    for step in range(STEPS):
        state, _ = program.step(state, tiny_batch(step, examples_of(scheme)))
    expected = jax.tree.map(np.asarray, program.params(state))
    params, num_bytes = train_islands(scheme, task, program)
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, atol=2e-7), params, expected
    )
    planned = sum(
        message.operand_bytes
        for exchange in program.plan.exchanges
        if exchange.agreement.axis == scheme.mesh[0].name
        for step in exchange.due_steps(STEPS)
        for message in exchange.messages_of(exchange.pattern_at(step))
    )
    assert num_bytes == planned * scheme.mesh[0].size


@pytest.mark.parametrize(
    "codec", [c for c in CODECS if type(c) in tables.CODECS], ids=str
)
def test_a_push_is_what_the_plan_lets_one_member_send_to_another(codec) -> None:
    program = program_of(scheme_over((2, Asynchronous(), codec)))
    traffic, [exchange] = (
        WireFormat(program.scheme, program.plan),
        program.plan.exchanges,
    )
    gradients = [np.ones(tensor.shape, tensor.dtype) for tensor in program.plan.tensors]
    arrays, _ = jax.eval_shape(
        traffic.encode, gradients, None, traffic.init_residual(), 0
    )
    sent = sum(array.size * array.dtype.itemsize for array in arrays)
    assert sent == traffic.push_bytes == sum(m.operand_bytes for m in exchange.messages)
