"""The main loop of a member process that pushes to a parameter server.

A member repeatedly pulls the model, computes the gradient of one batch shard, and
pushes it in compressed form. It also evaluates the model on request. The optimizer runs
on the server, so the only training state that a member carries between pushes is its
error feedback residual. See `protocol` for the messages.
"""

from collections.abc import Sequence

import jax

from diamond.compiler.actors.island import Island
from diamond.compiler.actors.wire_format import WireFormat
from diamond.compiler.parallelism.padding import resize_array
from diamond.compiler.step.state import State, drop_dims
from diamond.compiler.step.task import Metrics
from diamond.runtime.actors.job import Job, read_loss, report_non_finite
from diamond.runtime.actors.messages import Array, to_typed
from diamond.runtime.actors.protocol import End, Ready
from diamond.runtime.actors.server.protocol import (
    TO_MEMBER,
    Compute,
    Evaluate,
    Gradient,
    Pull,
)
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.core.data import Batch
from diamond.runtime.core.training.skipped_batches import NonFiniteError

Residual = Array | jax.Array | None  # None if the codec has no error feedback


class ServerMember:
    """A compiled gradient computation, and the loop that serves requests with it.

    Args:
        job: The training session. Its first batch shard is used for warm-up.
        island: The gradient-only program from `build_gradient_island`.
    """

    def __init__(self, job: Job, island: Island) -> None:
        self._island = island
        self._wire_format = WireFormat(job.session.scheme, job.session.plan)
        self._jitted_encode = jax.jit(self._encode)
        state, residual = self._init_state()
        # Warm up twice, because the residual is a host array in the first call and a
        # device array in all later calls.
        for _ in range(2):
            state, residual, *_ = self._compute_push(
                job.read_shard(0), state, residual, shard_id=0
            )

    def run(self, job: Job, link: Link) -> None:
        """Serves requests until the launcher ends the member.

        Raises:
            ConnectionError: If the server is gone.
            RunError: If a loss is NaN or infinite, and the scheme says to stop then.
        """
        state, residual = self._init_state()
        link.send(Ready())
        while True:
            request = to_typed(link.receive(), TO_MEMBER)
            arrays = list(request.arrays)
            if isinstance(request, Evaluate):
                if arrays:
                    state = self._load_model(state, arrays)
                    program = self._island.program
                    link.send(job.evaluate(program, state, request.step))
                link.send(End() if request.ends else Ready())
                continue
            assert isinstance(request, Compute)
            # The request came with the first chunk. Only `hogwild` has further chunks.
            for _ in self._wire_format.pull_chunks[1:]:
                link.send(Pull())
                arrays += link.receive().arrays
            state = self._load_model(state, arrays)
            shard = job.read_to_train(request.shard_id)
            state, residual, metrics, push = self._compute_push(
                shard, state, residual, request.shard_id
            )
            try:
                link.send(Gradient(read_loss(metrics, request.step), push))
            except NonFiniteError as error:
                link.send(report_non_finite(error, job.session.scheme.train))
                residual = self._wire_format.init_residual()

    def _init_state(self) -> tuple[State, Residual]:
        """Returns the initial state and residual."""
        program = self._island.program
        # Frozen parameters are never pulled, so the seed must match the server's.
        state = program.init(jax.random.key(program.scheme.train.seed))
        return state, self._wire_format.init_residual()

    def _load_model(self, state: State, arrays: Sequence[Array]) -> State:
        """Copies pulled arrays, in pull order, into the state on the devices."""
        leaves, treedef = jax.tree.flatten((state.params, state.variables))
        for i, array in zip(self._wire_format.pull_order, arrays, strict=True):
            padded = resize_array(array[None], leaves[i].shape)
            leaves[i] = jax.device_put(padded, leaves[i].sharding)
        params, variables = jax.tree.unflatten(treedef, leaves)
        return state._replace(params=params, variables=variables)

    def _encode(
        self, state: State, residual: Residual, shard_id: int
    ) -> tuple[Sequence[jax.Array], Residual]:
        """Returns the arrays to push after a step, and the new residual."""
        # The member's no-op optimizer stores the gradient as its state. All arrays have
        # a leading replica dim of size 1, which is not sent.
        gradients, variables = drop_dims((state.optimizer, state.variables), 1)
        gradients = self._island.context.padding.to_true(gradients)
        return self._wire_format.encode(gradients, variables, residual, shard_id)

    def _compute_push(
        self, shard: Batch, state: State, residual: Residual, shard_id: int
    ) -> tuple[State, Residual, Metrics, Sequence[Array]]:
        """Returns the new state and residual, the metrics and the arrays to push."""
        # Use the shard's index as the rank, so that dropout masks do not depend on
        # which member computes the shard.
        shard_index = shard_id % len(self._island.full_group)
        pending = self._island.begin_step(state, shard, shard_index)
        state, metrics = self._island.finish_step(pending)
        arrays, residual = self._jitted_encode(state, residual, shard_id)
        return state, residual, metrics, jax.device_get(arrays)
