"""A real server: it has the only model, and members push gradients when they have them.

A member reads the parameters r, and pushes the gradient g of its examples at r:

    p = C(g + e)        e <- g + e - p

Under `asynchronous`, `stale_synchronous` and `hogwild` each push is an update. With N
members, and tau the updates since r was read, over N:

    damped:  p <- p / max(tau, 1)
    dc:      p <- p + strength p p (x - r)
    x <- x + (the optimizer's update for p) / N

The update is divided and not the gradient, whose scale Adam would undo. N updates are a
step of the optimizer's schedules. Under `synchronous` an update is that for the mean of
a step's pushes, and is not divided. Batch statistics move towards those of the members
by the same weight; counters advance as the member's have.

Cost: a push is one payload, a pull the parameters that are trained, uncompressed; both
carry the model's other variables. The server keeps what each member has read.
Special cases: N pushes at the same r under plain `sgd` are one synchronous step.
Pitfalls: momenta decay with each update, so N times as often as on a mesh.

References: those of the rules, in `compiler/exchange/consistency/`.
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
    block_counts,
    encode_with_residual,
    with_block_counts,
)
from diamond.compiler.exchange.payloads.uncompressed import (
    find_uncompressed,
    select_leaves,
)
from diamond.compiler.exchange.tables import CODECS, make_codec
from diamond.compiler.exchange.wire import mesh_wire
from diamond.compiler.islands.island import Island
from diamond.compiler.passes.trace_task import plan_scheme
from diamond.compiler.plan import Plan
from diamond.compiler.random_bits import Stream, make_key
from diamond.compiler.step.clip_and_accumulate import with_clipping
from diamond.compiler.step.state import StateArrays
from diamond.compiler.step.task import BatchShapes, Task
from diamond.dsl.vocabulary import Hogwild, Local, Replicas, Scheme
from diamond.dsl.vocabulary.members import (
    STALE_RULES,
    count_batch_shards,
    find_outer_replicas,
    needs_server,
    replace_outer_replicas,
)

NUM_HOGWILD_CHUNKS = 4

# An optimizer that changes nothing, and whose state is the last gradient.
KEEP_GRADIENT = optax.GradientTransformation(
    optax.tree.zeros_like,
    lambda gradients, state, params=None: (optax.tree.zeros_like(gradients), gradients),
)


class Push(NamedTuple):
    """A member's gradient as the server has it.

    Attributes:
        arrays: What was sent; see `Traffic.encode`.
        read: The model's leaves as the member has read them.
        age: Steps since then: updates over the updates of a step.
        rank: The member's.
    """

    arrays: Sequence[Any]
    read: Sequence[Any]
    age: float
    rank: int


class WireFormat:
    """What crosses between a member and the server.

    A model is a list of leaves here: its parameters, then its other variables.

    Attributes:
        shards: The indices of the leaves of each pull. Under `hogwild` there are
            several, between which the server goes on updating.
        push_bytes: Bytes of a push.
        pull_bytes: Bytes of all pulls for one gradient.
    """

    def __init__(self, scheme: Scheme, plan: Plan) -> None:
        block, tensors = find_outer_replicas(scheme), plan.tensors
        self._codec = codec = make_codec(block.compression)
        self._shapes = [jax.ShapeDtypeStruct(t.shape, t.dtype) for t in tensors]
        sent = frozenset(i for i, tensor in enumerate(tensors) if tensor.needs_gradient)
        exclude = getattr(block.compression, "exclude", ())
        skipped = sent if codec.is_exact else find_uncompressed(tensors, codec, exclude)
        self._plain, self._coded = sent.intersection(skipped), sent.difference(skipped)
        shapes = tuple(tensors[index].shape for index in sorted(self._coded))
        self._bucket = make_bucket(shapes, block=codec.block)
        self._seed = mesh_wire(block.axis, 1, seed=plan.seed).seed_for(Stream.ROUNDING)
        form, _ = jax.eval_shape(self._encode, self._shapes, None, 0)
        self._form: Any = jax.tree.structure(form)

        num = NUM_HOGWILD_CHUNKS if isinstance(block.consistency, Hogwild) else 1
        self.pull_chunks = [
            [i for i in range(chunk, len(tensors), num) if tensors[i].is_updated]
            for chunk in range(num)
        ]
        self.pull_chunks[0] += range(len(tensors), len(tensors) + len(plan.variables))
        self.push_bytes = _count_bytes([*jax.tree.leaves(form), *plan.variables])
        trained = [tensor for tensor in tensors if tensor.is_updated]
        self.pull_bytes = _count_bytes([*trained, *plan.variables])

    def init_residual(self) -> Any:
        """Returns e before a member's first push; None without feedback."""
        if not (self._codec.feedback and self._coded):
            return None
        return np.zeros(self._bucket.elements, self._shapes[0].dtype)

    def encode(
        self, gradients: Tree, variables: Tree, residual: Any, shard_id: Any
    ) -> tuple[Leaves, Any]:
        """Returns the arrays of a push, and the new residual.

        Args:
            gradients: Like the parameters.
            variables: The model's other variables, after it has computed the loss.
            residual: e.
            shard_id: The number of the examples, by which random codecs draw.
        """
        form, residual = self._encode(jax.tree.leaves(gradients), residual, shard_id)
        return jax.tree.leaves((form, variables)), residual

    def decode(self, arrays: Sequence[Any]) -> tuple[Leaves, Leaves]:
        """Returns the gradients of a push, 0 for frozen tensors, and its variables."""
        num = self._form.num_leaves
        payload, gradients = jax.tree.unflatten(self._form, arrays[:num])
        if self._coded:
            vector = self._codec.decode(payload, self._shapes[0].dtype)
            indices = sorted(self._coded)
            for i, leaf in zip(
                indices, unpack(vector, self._bucket, indices), strict=True
            ):
                gradients[i] = leaf
        pairs = zip(gradients, self._shapes, strict=True)
        gradients = [jnp.zeros_like(shape) if g is None else g for g, shape in pairs]
        return gradients, list(arrays[num:])

    def _encode(
        self, gradients: Leaves, residual: Any, shard_id: Any
    ) -> tuple[Any, Any]:
        payload = None
        if self._coded:
            payload, residual = encode_with_residual(
                pack(select_leaves(gradients, self._coded), self._bucket),
                residual,
                with_block_counts(self._codec, block_counts(self._codec, self._bucket)),
                make_key(self._seed, shard_id, 0),
            )
        return (payload, select_leaves(gradients, self._plain)), residual


def describe_pushes(scheme: Scheme, plan: Plan) -> str:
    """Says what crosses to a real server; "" for a scheme that has none."""
    if not plan.axes or plan.axes[0].strategy is not None:
        return ""
    block = find_outer_replicas(scheme)
    if not needs_server(block) or type(block.compression) not in CODECS:
        return ""
    wire_format = WireFormat(scheme, plan)
    return (
        f"with --engine actors, a real server replaces all that crosses {block.axis}; "
        "for each gradient\n"
        f"  pushed to the server  {wire_format.push_bytes:,} B\n"
        f"  pulled from it        {wire_format.pull_bytes:,} B"
    )


def plan_worker(scheme: Scheme, task: Task, batch_shapes: BatchShapes) -> Plan:
    """Returns the plan of members that compute gradients, and never meet each other."""
    outermost, *inner = scheme.mesh
    # Under `local` nothing but the exchange crosses the axis, and that is taken out.
    apart = Replicas(outermost.name, consistency=Local(every=1))
    mesh = (replace(outermost, size=count_batch_shards(scheme)), *inner)
    scheme = replace(replace_outer_replicas(scheme, apart), mesh=mesh)
    plan = plan_scheme(scheme, task, batch_shapes)
    inside = tuple(e for e in plan.exchanges if e.agreement.axis != outermost.name)
    return replace(plan, exchanges=inside, clip=None, average_decay=None)


def build_worker(
    scheme: Scheme, task: Task, batch_shapes: BatchShapes, devices: Sequence[jax.Device]
) -> Island:
    """Returns an island whose step leaves its gradient as the optimizer's state."""
    plan = plan_worker(scheme, task, batch_shapes)
    task = task._replace(optimizer=KEEP_GRADIENT)
    return Island(scheme, task, plan, batch_shapes, devices)


def make_update(
    scheme: Scheme, task: Task, plan: Plan, wire_format: WireFormat
) -> Callable[[StateArrays, Sequence[Push], Any], StateArrays]:
    """Returns (the server's state, pushes, steps so far) -> its next state."""
    block, size = find_outer_replicas(scheme), scheme.mesh[0].size
    rule: Any = block.consistency
    weight = 1 / size if isinstance(rule, STALE_RULES) else 1.0
    compensation = getattr(rule, "compensation", "none")
    are_read = [tensor.needs_gradient for tensor in plan.tensors]
    optimizer = with_clipping(task.optimizer, scheme.train.clip, (), are_read)
    factors = np.ones(size)
    if getattr(block.centralization, "weights", "equal") == "examples":
        factors = size * np.array(task.site_examples) / sum(task.site_examples)

    def correct(g: jax.Array, x: jax.Array, read: jax.Array, push: Push) -> jax.Array:
        if compensation == "damped":
            g = g / jnp.maximum(push.age, 1).astype(g.dtype)
        if compensation == "dc":
            g = g + rule.strength * g * g * (x - read)
        return g * jnp.asarray(factors, g.dtype)[push.rank]

    def move(value: jax.Array, read: jax.Array, *pushed: jax.Array) -> jax.Array:
        if not jnp.issubdtype(value.dtype, jnp.floating):
            return value + (pushed[0] - read)
        return value + weight * (sum(pushed) / len(pushed) - value)

    def update(state: StateArrays, pushes: Sequence[Push], step: Any) -> StateArrays:
        x, tree = jax.tree.flatten(state.params)
        gradients, pushed = zip(
            *(wire_format.decode(p.arrays) for p in pushes), strict=True
        )
        pairs = list(zip(gradients, pushes, strict=True))
        mean = [
            sum(correct(g[i], x[i], push.read[i], push) for g, push in pairs)
            / len(pairs)
            for i in range(len(x))
        ]
        updates, opt_state = optimizer.update(
            jax.tree.unflatten(tree, mean),
            set_schedule_step(state.optimizer, step),
            state.params,
        )
        params = optax.apply_updates(state.params, optax.tree.scale(weight, updates))
        values, tree = jax.tree.flatten(state.variables)
        variables = map(move, values, pushes[0].read[len(x) :], *pushed)
        return StateArrays(
            params, opt_state, {}, {}, jax.tree.unflatten(tree, variables)
        )

    return update


def set_schedule_step(opt_state: Tree, step: Any) -> Tree:
    """Returns an optimizer's state at another step of its schedules.

    Schedules go by examples, of which an update has fewer than a step of all members.
    """

    def has_schedule(node: Any) -> bool:
        return isinstance(node, optax.ScaleByScheduleState)

    return jax.tree.map(
        # The product keeps the count's shape and sharding.
        lambda node: (
            node._replace(count=node.count * 0 + step) if has_schedule(node) else node
        ),
        opt_state,
        is_leaf=has_schedule,
    )


def _count_bytes(arrays: Sequence[Any]) -> int:
    return sum(int(np.prod(a.shape)) * jnp.dtype(a.dtype).itemsize for a in arrays)
