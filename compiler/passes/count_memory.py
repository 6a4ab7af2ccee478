"""Count memory: the bytes that a device holds, but for activations."""

import functools
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import jax
import numpy as np

from diamond.compiler.exchange.wire import MessageRecorder
from diamond.compiler.parallelism.sharding import drop_gathered_axes
from diamond.compiler.parallelism.zero_compressed import (
    is_compressed_zero,
    make_compressed_reduce_scatter,
)
from diamond.compiler.plan import MemoryItem, Plan, TensorSpec, local_tensor
from diamond.compiler.step.bound_exchanges import BoundExchange, bind_exchanges
from diamond.dsl import vocabulary


def count_memory(plan: Plan) -> Plan:
    """Lists parameters, gradients, optimizer, exchange states and batch, in bytes.

    Activations are no part of it, since XLA decides about them: `activation_memory.py`
    estimates them.
    """
    sizes = {axis.name: axis.size for axis in plan.axes}
    kept = [
        local_tensor(drop_gathered_axes(tensor, plan.axes), sizes)
        for tensor in plan.tensors
    ]
    # Gradients that are compressed on their way to shards are held whole until then.
    gradient_sizes = {a.name: 1 if is_compressed_zero(a) else a.size for a in plan.axes}
    gradients = [
        local_tensor(tensor, gradient_sizes)
        for tensor in plan.tensors
        if tensor.needs_gradient
    ]
    items = [
        MemoryItem("parameters", count_bytes(_make_shapes(plan, kept))),
        MemoryItem("gradients", count_bytes(_make_shapes(plan, gradients))),
        MemoryItem(_name_optimizer(plan), plan.optimizer_bytes),
    ]
    compressed = make_compressed_reduce_scatter(plan.axes, plan.tensors)
    if compressed is not None:
        residuals = jax.eval_shape(lambda: compressed.init(_dtype(plan)))
        if size := count_bytes(residuals):
            items.append(MemoryItem(f"{compressed.key}: state of compression", size))

    if plan.average_decay is not None:
        average = count_bytes(_make_shapes(plan, plan.local_tensors))
        items.append(MemoryItem("average of parameters", average))
    if plan.variables:
        variables = [
            jax.ShapeDtypeStruct(each.shape, np.dtype(each.dtype))
            for each in plan.variables
        ]
        items.append(MemoryItem("other variables", count_bytes(variables)))

    params = _make_shapes(plan, plan.local_tensors)
    counted: set[str] = set()
    for bound in bind_exchanges(plan, MessageRecorder().wire):
        rule, mixer = jax.eval_shape(functools.partial(_init_states, bound), params)
        rule_name = f"{bound.exchange.name}: state of consistency"
        for key, state, name in (
            (f"rule {bound.rule_key}", rule, rule_name),
            (f"mixer {bound.mixer_key}", mixer, name_mixer_state(bound)),
        ):
            # Several exchanges may share a state.
            if key not in counted and count_bytes(state):
                items.append(MemoryItem(name, count_bytes(state)))
            counted.add(key)
    items.append(MemoryItem("batch", plan.batch_bytes))
    return replace(plan, memory=tuple(items))


def name_mixer_state(bound: BoundExchange) -> str:
    """Names a mixer's state by its clause: a gossip has its own, others a codec's."""
    centralization = bound.exchange.agreement.centralization
    clause = (
        "centralization"
        if isinstance(centralization, vocabulary.Gossip)
        else "compression"
    )
    return f"{bound.exchange.name}: state of {clause}"


def _name_optimizer(plan: Plan) -> str:
    """Names the optimizer's state: all of it, or what a server's member owns."""
    for agreement in plan.agreements:
        centralization = agreement.centralization
        if isinstance(centralization, vocabulary.ParameterServer):
            shards = centralization.shards or plan.axis(agreement.axis).size
            return f"optimizer, one of {shards} shards" if shards > 1 else "optimizer"
    return "optimizer"


def _init_states(bound: BoundExchange, params: list[Any]) -> tuple[Any, Any]:
    local = [params[index] for index in bound.exchange.leaves]
    server = bound.mixer.server
    mean = [server.local_shard(local)] if server else local
    return bound.rule.init(local, mean), bound.mixer.init(local)


def _make_shapes(
    plan: Plan, tensors: Sequence[TensorSpec]
) -> list[jax.ShapeDtypeStruct]:
    dtype = _dtype(plan)
    return [jax.ShapeDtypeStruct(tensor.shape, dtype) for tensor in tensors]


def _dtype(plan: Plan) -> np.dtype[Any]:
    return np.dtype("float64" if plan.precision == "fp64" else "float32")


def count_bytes(tree: Any) -> int:
    """Returns the bytes of a tree's arrays, of real ones or of shapes; keys count too.

    Example:
        >>> count_bytes([jax.ShapeDtypeStruct((2, 3), jax.numpy.dtype("float32"))])
        24
    """
    leaves = jax.tree.leaves(tree)
    return sum(int(leaf.size) * leaf.dtype.itemsize for leaf in leaves)
