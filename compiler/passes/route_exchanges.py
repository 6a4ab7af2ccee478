"""Route exchanges: choose how each mean is formed, and list its messages.

The messages are recorded by tracing the same code that is compiled later.
"""

from dataclasses import replace
from typing import Any

import jax
import numpy as np

from diamond.compiler.exchange.contract import Leaves
from diamond.compiler.exchange.wire import MessageRecorder
from diamond.compiler.plan import Exchange, Message, Plan, TensorSpec
from diamond.compiler.step.bound_exchanges import bind_exchange
from diamond.compiler.step.model_variables import average_floats


def route_exchanges(plan: Plan) -> Plan:
    """Gives each exchange its route, the reason, its patterns and its messages."""
    return replace(plan, exchanges=tuple(_route(plan, e) for e in plan.exchanges))


def _route(plan: Plan, exchange: Exchange) -> Exchange:
    mixer = bind_exchange(plan, exchange).mixer
    messages = []
    for pattern in dict.fromkeys(mixer.cycle):
        for message in _record_messages(plan, exchange, pattern):
            is_own = message.axis == exchange.agreement.axis
            axis = "" if is_own else message.axis
            messages.append(replace(message, turn=pattern, axis=axis))
    return replace(
        exchange,
        cycle=mixer.cycle,
        route=mixer.route,
        reason=mixer.reason,
        messages=tuple(messages),
    )


def _record_messages(plan: Plan, exchange: Exchange, pattern: int) -> list[Message]:
    """Traces an exchange over a wire that records its messages."""
    recorder = MessageRecorder()
    bound = bind_exchange(plan, exchange, recorder.wire)
    mixer, server = bound.mixer, bound.mixer.server

    def exchange_values(values: Leaves) -> Any:
        mean, _ = mixer.mean(values, mixer.init(values), pattern)
        return mean, server.pull(mean[0], values) if server else None

    jax.eval_shape(exchange_values, select_shapes(plan.local_tensors, exchange.leaves))
    if bound.carries_variables:
        variables = select_shapes(plan.variables, range(len(plan.variables)))
        jax.eval_shape(lambda state: average_floats(state, bound.wire), variables)
    value_messages = list(recorder.messages)
    if bound.rule.optimizer_state == "average":
        floats = [t for t in plan.optimizer_tensors if t.dtype.startswith("float")]
        state = select_shapes(tuple(floats), range(len(floats)))
        jax.eval_shape(lambda s: average_floats(s, bound.wire), state)
    # They are marked, since they are not sent at steps where an outer axis resets the
    # state.
    state_messages = recorder.messages[len(value_messages) :]
    return value_messages + [
        replace(message, is_optimizer_state=True) for message in state_messages
    ]


def select_shapes(tensors: tuple[TensorSpec, ...], indices: Any) -> Leaves:
    """Returns the shapes and types of some tensors."""
    selected = [tensors[index] for index in indices]
    return [jax.ShapeDtypeStruct(t.shape, np.dtype(t.dtype)) for t in selected]
