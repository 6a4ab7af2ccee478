"""Plans the collectives that copy model states in population-based training."""

import functools
from dataclasses import replace
from typing import Any

import jax
import numpy as np

from diamond.compiler.exchange.wire import MessageRecorder
from diamond.compiler.parallelism.population import count_words, find_population_axis
from diamond.compiler.parallelism.zero_compressed import make_compressed_reduce_scatter
from diamond.compiler.passes.count_memory import init_states, list_stored_tensors
from diamond.compiler.passes.route_exchanges import to_shapes
from diamond.compiler.plan import Message, Plan
from diamond.compiler.step.bound_exchanges import bind_exchanges
from diamond.compiler.step.frozen import find_frozen_leaves
from diamond.dsl import vocabulary


def plan_copies(plan: Plan) -> Plan:
    """Returns `plan` with `copies` filled in. Must run after `place_exchanges`."""
    axis = find_population_axis(plan.axes)
    if axis is None:
        return plan
    assert isinstance(axis.strategy, vocabulary.Population)
    message = Message("all-reduce", "u32", count_words(_list_member_state(plan)))
    return replace(plan, copies=(message,) * axis.strategy.count_replaced(axis.size))


def _list_member_state(plan: Plan) -> list[Any]:
    """Returns the shapes of one device's state, but for what all members share."""
    frozen = find_frozen_leaves(plan)
    params = to_shapes(plan.local_tensors)
    state = [
        frozen.split(to_shapes(list_stored_tensors(plan)))[0],
        to_shapes(plan.optimizer_tensors),
        to_shapes(plan.variables),
        None if plan.average_decay is None else frozen.split(params)[0],
    ]
    if reduce_scatter := make_compressed_reduce_scatter(plan.axes, plan.tensors):
        dtype = np.dtype("float64" if plan.precision == "fp64" else "float32")
        state.append(jax.eval_shape(functools.partial(reduce_scatter.init, dtype)))
    rules: dict[str, Any] = {}
    mixers: dict[str, Any] = {}
    for bound in bind_exchanges(plan, MessageRecorder().wire):
        rule, mixer = jax.eval_shape(functools.partial(init_states, bound), params)
        rules.setdefault(bound.rule_key, rule)
        mixers.setdefault(bound.mixer_key, mixer)
    return [*state, rules, mixers]
