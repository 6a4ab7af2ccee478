"""Wire format and update rule of the parameter server of `--engine actors`.

The server holds the only parameters and optimizer state. A member (worker process)
pulls the parameters, computes the gradient of its batch shard, and pushes it back in
compressed form. This module compiles both sides: `build_worker` the gradient
computation, `WireFormat` the messages, and `make_update` the server's optimizer step.
The protocol that connects them is in `runtime/islands/server/`.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from diamond.compiler.exchange.contract import Leaves, Tree
from diamond.compiler.exchange.payloads.bucket import make_bucket, pack, unpack
from diamond.compiler.exchange.payloads.compressed_mean import (
    encode_with_residual,
    find_block_counts,
    with_block_counts,
)
from diamond.compiler.exchange.payloads.uncompressed import (
    find_uncompressed,
    select_leaves,
)
from diamond.compiler.exchange.tables import CODECS, make_codec
from diamond.compiler.exchange.wire import mesh_wire
from diamond.compiler.islands.collectives import Array
from diamond.compiler.islands.island import Island
from diamond.compiler.passes.trace_task import plan_scheme
from diamond.compiler.plan import Plan
from diamond.compiler.random_bits import Stream, make_key
from diamond.compiler.step.clip_and_accumulate import with_clipping
from diamond.compiler.step.state import StateArrays
from diamond.compiler.step.task import BatchShapes, Task
from diamond.dsl.vocabulary import Hogwild, Local, Replicas, Scheme, members

# `hogwild` pulls the model in several chunks, so that reads interleave with updates.
NUM_HOGWILD_CHUNKS = 4

# A no-op optimizer that stores the gradient as its state. It lets a worker reuse the
# ordinary training step to compute gradients.
STORE_GRADIENT = optax.GradientTransformation(
    optax.tree.zeros_like,
    lambda gradients, state, params=None: (optax.tree.zeros_like(gradients), gradients),
)


class Push(NamedTuple):
    """A gradient received by the server.

    Attributes:
        arrays: The message payload, from `WireFormat.encode`.
        pulled: The model's leaves at the time of the member's first pull.
        staleness: Steps since that pull, possibly fractional.
        rank: The member's index along the outermost mesh axis.
    """

    arrays: Sequence[Array]
    pulled: Sequence[Array]
    staleness: float
    rank: int


class WireFormat:
    """Encodes pushes and lays out pulls.

    The model is treated as a flat list of leaves: the parameters, followed by
    non-parameter variables such as batch statistics.

    Attributes:
        pull_chunks: Leaf indices for each pull message. There is a single chunk except
            under `hogwild`. Frozen parameters are in no chunk.
        pull_order: The concatenation of `pull_chunks`.
        push_bytes: Payload size of one push.
        pull_bytes: Total payload size of the pulls for one gradient.
    """

    def __init__(self, scheme: Scheme, plan: Plan) -> None:
        replicas = members.find_outer_replicas(scheme)
        tensors = plan.tensors
        self._codec = codec = make_codec(replicas.compression)
        self._shapes = [jax.ShapeDtypeStruct(t.shape, t.dtype) for t in tensors]
        # Gradients that the codec skips are sent as they are. All others are packed
        # into one flat bucket and compressed together.
        sent = frozenset(i for i, tensor in enumerate(tensors) if tensor.needs_gradient)
        exclude = getattr(replicas.compression, "exclude", ())
        raw = sent if codec.is_exact else find_uncompressed(tensors, codec, exclude)
        self._raw, self._compressed = sent.intersection(raw), sent.difference(raw)
        shapes = tuple(tensors[index].shape for index in sorted(self._compressed))
        self._bucket = make_bucket(shapes, block=codec.block)
        wire = mesh_wire(replicas.axis, 1, seed=plan.seed)
        self._seed = wire.derive_seed(Stream.ROUNDING)
        encoded, _ = jax.eval_shape(self._encode, self._shapes, None, 0)
        self._treedef: Any = jax.tree.structure(encoded)

        # Parameters are spread over the chunks round-robin. Variables go in the first.
        stride = NUM_HOGWILD_CHUNKS if isinstance(replicas.consistency, Hogwild) else 1
        self.pull_chunks = [
            [i for i in range(chunk, len(tensors), stride) if tensors[i].is_updated]
            for chunk in range(stride)
        ]
        self.pull_chunks[0] += range(len(tensors), len(tensors) + len(plan.variables))
        self.pull_order = [index for chunk in self.pull_chunks for index in chunk]
        self.push_bytes = _count_bytes([*jax.tree.leaves(encoded), *plan.variables])
        trained = [tensor for tensor in tensors if tensor.is_updated]
        self.pull_bytes = _count_bytes([*trained, *plan.variables])

    def init_residual(self) -> Any:
        """Returns the zero error feedback residual, or None if the codec uses none."""
        if not (self._codec.feedback and self._compressed):
            return None
        return np.zeros(self._bucket.size, self._shapes[0].dtype)

    def encode(
        self, gradients: Tree, variables: Tree, residual: Any, shard_id: int
    ) -> tuple[Leaves, Any]:
        """Compresses a gradient plus its residual for sending.

        Args:
            gradients: Pytree with the structure of the parameters.
            variables: Non-parameter variables after the forward pass.
            residual: Error feedback residual from `init_residual` or the previous call.
            shard_id: Id of the batch shard, which seeds stochastic rounding.

        Returns:
            The flat list of arrays to send, and the new residual.
        """
        encoded, residual = self._encode(jax.tree.leaves(gradients), residual, shard_id)
        return jax.tree.leaves((encoded, variables)), residual

    def decode(self, arrays: Sequence[Array]) -> tuple[Leaves, Leaves]:
        """Returns the gradient leaves (zero if frozen) and variables of a push."""
        num_encoded = self._treedef.num_leaves
        payload, gradients = jax.tree.unflatten(self._treedef, arrays[:num_encoded])
        if self._compressed:
            vector = self._codec.decode(payload, self._shapes[0].dtype)
            indices = sorted(self._compressed)
            leaves = unpack(vector, self._bucket, indices)
            for i, leaf in zip(indices, leaves, strict=True):
                gradients[i] = leaf
        pairs = zip(gradients, self._shapes, strict=True)
        gradients = [jnp.zeros_like(shape) if g is None else g for g, shape in pairs]
        return gradients, list(arrays[num_encoded:])

    def _encode(
        self, gradients: Leaves, residual: Any, shard_id: int
    ) -> tuple[Any, Any]:
        """Returns `((compressed payload, uncompressed leaves), new residual)`."""
        payload = None
        if self._compressed:
            payload, residual = encode_with_residual(
                pack(select_leaves(gradients, self._compressed), self._bucket),
                residual,
                with_block_counts(
                    self._codec, find_block_counts(self._codec, self._bucket)
                ),
                make_key(self._seed, shard_id, 0),
            )
        return (payload, select_leaves(gradients, self._raw)), residual


def describe_pushes(scheme: Scheme, plan: Plan) -> str:
    """Describes server traffic for `diamondc explain`; "" if there is no server."""
    if not plan.axes or plan.axes[0].strategy is not None:
        return ""
    replicas = members.find_outer_replicas(scheme)
    if not members.needs_server(replicas) or type(replicas.compression) not in CODECS:
        return ""
    wire_format = WireFormat(scheme, plan)
    return (
        "with --engine actors, a parameter server replaces all traffic over "
        f"{replicas.axis}; per gradient:\n"
        f"  pushed to the server  {wire_format.push_bytes:,} B\n"
        f"  pulled from it        {wire_format.pull_bytes:,} B"
    )


def build_worker(
    scheme: Scheme, task: Task, batch_shapes: BatchShapes, devices: Sequence[jax.Device]
) -> Island:
    """Builds a single-member program that only computes gradients.

    Its step never communicates over the outermost axis, leaves the parameters
    unchanged, and returns the gradient in `state.optimizer`. The arguments are as for
    `Island`.
    """
    outermost, *inner = scheme.mesh
    # Plan with `local`, whose only communication over the axis is the parameter
    # exchange, and then remove that exchange.
    independent = Replicas(outermost.name, consistency=Local(every=1))
    mesh = (replace(outermost, size=members.count_batch_shards(scheme)), *inner)
    worker_scheme = replace(
        members.replace_outer_replicas(scheme, independent), mesh=mesh
    )
    plan = plan_scheme(worker_scheme, task, batch_shapes)
    exchanges = tuple(e for e in plan.exchanges if e.agreement.axis != outermost.name)
    # Clipping and parameter averaging happen on the server.
    plan = replace(plan, exchanges=exchanges, clip=None, average_decay=None)
    task = task._replace(optimizer=STORE_GRADIENT)
    return Island(scheme, task, plan, batch_shapes, devices)


def make_update(
    scheme: Scheme, task: Task, plan: Plan, wire_format: WireFormat
) -> Callable[[StateArrays, Sequence[Push], int], StateArrays]:
    """Builds the server's optimizer step.

    Under `synchronous`, the mean of a step's pushes makes one ordinary update. Under
    `asynchronous`, `stale_synchronous` and `hogwild`, every push is an update scaled by
    1 / N, for N members. With plain SGD, N pushes computed at the same parameters then
    equal one synchronous step. Momentum, however, decays N times per step. See
    `compiler/exchange/consistency/` for the rules and their references.

    Returns:
        A jittable function `(state, pushes, step) -> state`. `pushes` are averaged into
        one update, and `step` is the position in the optimizer's schedules.
    """
    replicas = members.find_outer_replicas(scheme)
    num_members = scheme.mesh[0].size
    rule: Any = replicas.consistency
    update_scale = 1 / num_members if isinstance(rule, members.STALE_RULES) else 1.0
    compensation = getattr(rule, "compensation", "none")
    has_gradient = [tensor.needs_gradient for tensor in plan.tensors]
    optimizer = with_clipping(task.optimizer, scheme.train.clip, (), has_gradient)
    rank_weights = np.ones(num_members)
    if getattr(replicas.centralization, "weights", "equal") == "examples":
        examples = np.array(task.site_examples)
        rank_weights = num_members * examples / examples.sum()

    def compensate(gradients: Leaves, params: Leaves, push: Push) -> Leaves:
        """Applies staleness compensation and the member's weight to a gradient."""
        compensated = []
        for i, grad in enumerate(gradients):
            if compensation == "damped":
                grad = grad / jnp.maximum(push.staleness, 1).astype(grad.dtype)
            elif compensation == "dc":
                # DC-ASGD: a Taylor step, with grad * grad in place of the Hessian.
                grad = grad + rule.strength * grad * grad * (params[i] - push.pulled[i])
            compensated.append(grad * jnp.asarray(rank_weights, grad.dtype)[push.rank])
        return compensated

    def merge(value: jax.Array, pulled: jax.Array, *pushed: jax.Array) -> jax.Array:
        """Merges the members' values of a non-parameter variable into the server's."""
        # Counters advance by the member's increment. Batch statistics move towards the
        # members' mean, scaled like the parameter update.
        if not jnp.issubdtype(value.dtype, jnp.floating):
            return value + (pushed[0] - pulled)
        return value + update_scale * (sum(pushed) / len(pushed) - value)

    def update(state: StateArrays, pushes: Sequence[Push], step: int) -> StateArrays:
        param_leaves, params_treedef = jax.tree.flatten(state.params)
        gradients, pushed_variables = [], []
        for push in pushes:
            gradient, variables = wire_format.decode(push.arrays)
            gradients.append(compensate(gradient, param_leaves, push))
            pushed_variables.append(variables)
        mean = jax.tree.map(lambda *leaves: sum(leaves) / len(pushes), *gradients)

        opt_state = set_schedule_step(state.optimizer, step)
        updates, opt_state = optimizer.update(
            jax.tree.unflatten(params_treedef, mean), opt_state, state.params
        )
        # Scale the update rather than the gradient, whose scale Adam would undo.
        updates = optax.tree.scale(update_scale, updates)
        params = optax.apply_updates(state.params, updates)

        values, variables_treedef = jax.tree.flatten(state.variables)
        pulled_variables = list(pushes[0].pulled[len(param_leaves) :])
        values = jax.tree.map(merge, values, pulled_variables, *pushed_variables)
        merged = jax.tree.unflatten(variables_treedef, values)
        return StateArrays(params, opt_state, rules={}, mixers={}, variables=merged)

    return update


def set_schedule_step(opt_state: Tree, step: int) -> Tree:
    """Sets the count of every `ScaleByScheduleState` in `opt_state` to `step`.

    Schedules follow the number of examples consumed. Optax's own count would run ahead
    whenever an update covers less than a global batch.
    """

    def is_schedule(node: Any) -> bool:
        return isinstance(node, optax.ScaleByScheduleState)

    def set_count(node: Any) -> Any:
        # Adding to `count * 0` preserves the count's shape and sharding.
        return node._replace(count=node.count * 0 + step) if is_schedule(node) else node

    return jax.tree.map(set_count, opt_state, is_leaf=is_schedule)


def _count_bytes(arrays: Sequence[Any]) -> int:
    return sum(int(np.prod(a.shape)) * jnp.dtype(a.dtype).itemsize for a in arrays)
