"""Exchanges each layer's values separately, so that layers can be offloaded.

With `offload`, state lives in host memory and visits the device one layer at a time, in
that layer's *turn*. Replicas normally pack all their tensors into shared messages,
which would need all layers on the device at once. Here each layer gets messages of its
own.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import jax

from diamond.compiler.exchange.contract import Leaves, Mixer, State
from diamond.compiler.exchange.payloads.uncompressed import merge_leaves
from diamond.compiler.plan import Plan
from diamond.dsl.legality.layers import get_layer_name


def name_layers(plan: Plan) -> list[str]:
    """Returns the name of each tensor's layer, or an empty list without `offload`."""
    tensors = plan.tensors if plan.offload != "none" else ()
    # In a pipeline, a device holds several of the model's repeated blocks, and stacks
    # the same weight of all of them in one array. Such an array is copied between host
    # and device as a whole, and so counts as a layer of its own.
    return [t.path if t.is_stacked else get_layer_name(t.path) for t in tensors]


def mix_by_layer(mixer: Mixer, plan: Plan, indices: Sequence[int]) -> Mixer:
    """Wraps a mixer, which averages over replicas, so that it runs once per layer.

    Each layer gets its own messages. The mixer's state, such as residuals, becomes a
    dict with an entry for each layer's name. `indices` are the positions in
    `plan.tensors` of the tensors that the mixer gets.

    The means are the same as without the wrapper, since compression never groups values
    of different tensors.
    """
    if plan.offload != "parameters":
        return mixer
    layers = list(map(name_layers(plan).__getitem__, indices))

    def split(values: Leaves) -> Iterator[tuple[str, Leaves]]:
        # Other layers' arrays become None instead of being removed, so each array keeps
        # its position in the list. A codec seeds an array's random numbers with that
        # position, and thus draws the same ones as without the wrapper.
        for name in dict.fromkeys(layers):
            yield name, [x if layers[i] == name else None for i, x in enumerate(values)]

    def init(values: Leaves) -> State:
        states = {name: mixer.init(own) for name, own in split(values)}
        return states if jax.tree.leaves(states) else mixer.init(values)

    def mean(values: Leaves, state: State, pattern: int) -> tuple[Leaves, State]:
        means, states, has_state = values, {}, isinstance(state, dict)
        for name, own in split(values):
            old = state[name] if has_state else state
            own, states[name] = mixer.mean(own, old, pattern)
            means = merge_leaves(own, means)
        return means, states if has_state else state

    def call(hook: Any, params: Leaves, state: State) -> State:
        if not isinstance(state, dict):
            return state
        return {name: hook(own, state[name]) for name, own in split(params)}

    begin, on_move = partial(call, mixer.begin), partial(call, mixer.on_outer_move)
    return mixer._replace(init=init, mean=mean, begin=begin, on_outer_move=on_move)
