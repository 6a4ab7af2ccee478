"""What a member does at a server: pulls the model, and pushes a gradient."""

import itertools
from collections.abc import Sequence
from typing import Any

import jax

from diamond.compiler.islands.island import Island
from diamond.compiler.islands.server import WireFormat
from diamond.compiler.step.state import State, drop_dims
from diamond.runtime.islands.job import Job, read_loss
from diamond.runtime.islands.messages import Array, Message
from diamond.runtime.islands.transports.interface import Link


class Worker:
    """The compiled work of a member.

    Args:
        job: What is trained.
        island: From `build_worker`.
    """

    def __init__(self, job: Job, island: Island) -> None:
        self._island = island
        self._wire_format = wire_format = WireFormat(
            job.session.scheme, job.session.plan
        )
        # An island's arrays have a leading dim for its place.
        self._encode = jax.jit(
            lambda arrays, *others: wire_format.encode(*drop_dims(arrays, 1), *others)
        )
        state, residual = self._start()
        for _ in range(2):  # the second time with a residual that is on the devices
            state, residual, _ = self._differentiate(job, state, residual, 0)

    def run(self, job: Job, link: Link) -> None:
        """Does what the server says until the run ends."""
        state, residual = self._start()
        link.send(Message({"kind": "sit"}))
        while True:
            message = link.receive()
            order, arrays = message.header, list(message.arrays)
            if order["kind"] == "evaluate":
                state = self._load(state, arrays)
                link.send(job.evaluate(self._island.program, state, order["step"]))
                link.send(Message({"kind": "end" if order["ends"] else "sit"}))
                continue
            for _ in self._wire_format.pull_chunks[1:]:
                link.send(Message({"kind": "pull"}))
                arrays += link.receive().arrays
            state = self._load(state, arrays)
            state, residual, push = self._differentiate(
                job, state, residual, order["lot"]
            )
            link.send(push)

    def _start(self) -> tuple[State, Any]:
        """Returns a state with the frozen parameters, which are never pulled."""
        program = self._island.program
        state = program.init(jax.random.key(program.scheme.train.seed))
        return state, self._wire_format.init_residual()

    def _load(self, state: State, arrays: Sequence[Array]) -> State:
        leaves, tree = jax.tree.flatten((state.params, state.variables))
        for i, array in zip(
            itertools.chain(*self._wire_format.pull_chunks), arrays, strict=True
        ):
            leaves[i] = jax.device_put(array[None], leaves[i].sharding)
        params, variables = jax.tree.unflatten(tree, leaves)
        return state._replace(params=params, variables=variables)

    def _differentiate(
        self, job: Job, state: State, residual: Any, shard_id: int
    ) -> tuple[State, Any, Message]:
        # By its share and not its place, so that dropout does not depend on who it is.
        step, share = divmod(shard_id, len(self._island.full_group))
        pending = self._island.begin_step(state, job.read_shard(shard_id), share)
        state, metrics = self._island.finish_step(pending)
        arrays, residual = self._encode(
            (state.optimizer, state.variables), residual, shard_id
        )
        said = {"kind": "push", "loss": read_loss(metrics, step)}
        return state, residual, Message(said, jax.device_get(arrays))
