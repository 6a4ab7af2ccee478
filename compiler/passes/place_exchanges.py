"""Place exchanges: turn agreements into exchanges, in the order of the step.

A model may be exchanged in fragments, at different steps. The tensors of a layer stay
together: those whose paths agree up to the first component with a digit in it (or,
without one, in the first component). Layers are dealt out to the fragments in turn, so
that each fragment has layers from the whole depth of the model.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from diamond.compiler.exchange.contract import ExchangeContext
from diamond.compiler.exchange.wire import MessageRecorder
from diamond.compiler.plan import Agreement, Exchange, Plan, TensorSpec
from diamond.compiler.step.bound_exchanges import bind_rule, count_fragments
from diamond.dsl.legality.models import get_layer_name


def place_exchanges(plan: Plan) -> Plan:
    """Orders exchanges: gradients inside out, then parameters inside out."""
    depth = {axis.name: index for index, axis in enumerate(plan.axes)}
    exchanges = [
        exchange
        for agreement in plan.agreements
        for exchange in _split_exchange(plan, agreement)
    ]
    exchanges.sort(
        key=lambda exchange: (
            exchange.subject == "parameters",
            -depth[exchange.agreement.axis],
            exchange.agreement.start,
        )
    )
    # Exchanges that would share a name are numbered.
    totals = Counter(exchange.name for exchange in exchanges)
    numbers: Counter[str] = Counter()
    named = []
    for exchange in exchanges:
        name = exchange.name
        numbers[name] += 1
        suffix = f".{numbers[name]}" if totals[name] > 1 else ""
        named.append(replace(exchange, name=name + suffix))
    return replace(plan, exchanges=tuple(named))


def _split_exchange(plan: Plan, agreement: Agreement) -> list[Exchange]:
    """Returns the exchanges of an agreement: one a fragment of the model."""
    wire = MessageRecorder().wire(agreement.axis, plan.axis(agreement.axis).size)
    rule = bind_rule(plan, agreement, ExchangeContext(wire, plan.local_tensors))
    num_fragments = count_fragments(agreement)
    # Fragments are those of the whole model, so that they do not depend on what the
    # optimizer freezes. That takes no part: gradients that nobody reads, and parameters
    # that stay equal since they never change.
    is_exchanged = [
        tensor.needs_gradient if rule.subject == "gradients" else tensor.is_updated
        for tensor in plan.tensors
    ]
    fragments = []
    for fragment in split_into_fragments(plan.tensors, num_fragments):
        leaves = tuple(index for index in fragment if is_exchanged[index])
        # A meeting of copies takes place even if nothing in its fragment is trained:
        # the variables of their layers may be averaged then.
        is_meeting = rule.subject == "parameters"
        fragments.append(leaves or (fragment if is_meeting else ()))
    return [
        Exchange(
            name=f"{agreement.axis}.{rule.subject}",
            subject=rule.subject,
            every=rule.every,
            offset=(number + 1) * rule.every // num_fragments - 1,
            agreement=agreement,
            fragment=number,
            leaves=leaves,
            delay=rule.delay,
        )
        for number, leaves in enumerate(fragments)
        if leaves
    ]


def split_into_fragments(
    tensors: Sequence[TensorSpec], fragments: int
) -> tuple[tuple[int, ...], ...]:
    """Returns the indices of each fragment's tensors.

    Raises:
        ValueError: If there are fewer layers than fragments.

    Example:
        >>> paths = ("blocks/0/w", "blocks/1/b", "blocks/1/w", "head/w")
        >>> split_into_fragments(
        ...     [TensorSpec(path, (2,), "float32") for path in paths], 2
        ... )
        ((0, 3), (1, 2))
    """
    if fragments == 1:
        return (tuple(range(len(tensors))),)
    layers = list(dict.fromkeys(get_layer_name(tensor.path) for tensor in tensors))
    if len(layers) < fragments:
        raise ValueError(
            f"`fragments = {fragments}`, but the model has {len(layers)} layers to cut "
            f"it at: {', '.join(layers)}"
        )
    indices: list[list[int]] = [[] for _ in range(fragments)]
    for index, tensor in enumerate(tensors):
        indices[layers.index(get_layer_name(tensor.path)) % fragments].append(index)
    return tuple(tuple(fragment) for fragment in indices)
