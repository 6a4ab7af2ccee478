"""Compiler pass that schedules replica synchronization within the training step.

Each *agreement* (the sync settings of one mesh axis for a range of steps) becomes one
or more *exchanges*, which fix the tensors to synchronize, the period and the offset.
There are several if the model is split into *fragments* that sync at staggered steps to
lower peak bandwidth, as in Streaming DiLoCo (Douillard et al., 2025).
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
    """Returns `plan` with uniquely named `exchanges` in execution order.

    Gradient exchanges run before the optimizer and parameter exchanges after it. Within
    each group, inner mesh axes come first. `route_exchanges` adds the messages later.
    """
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
    # Names identify compiled collectives, so duplicates get a suffix: `.1`, `.2`, ...
    totals = Counter(exchange.name for exchange in exchanges)
    occurrences: Counter[str] = Counter()
    named_exchanges = []
    for exchange in exchanges:
        name = exchange.name
        occurrences[name] += 1
        suffix = f".{occurrences[name]}" if totals[name] > 1 else ""
        named_exchanges.append(replace(exchange, name=name + suffix))
    return replace(plan, exchanges=tuple(named_exchanges))


def _split_exchange(plan: Plan, agreement: Agreement) -> list[Exchange]:
    """Returns one exchange for each model fragment that has something to sync."""
    # Only the rule's static properties are read, so a stub communicator suffices.
    wire = MessageRecorder().wire(agreement.axis, plan.axis(agreement.axis).size)
    rule = bind_rule(plan, agreement, ExchangeContext(wire, plan.local_tensors))
    num_fragments = count_fragments(agreement)
    # Unread gradients and constant parameters need no sync. They are filtered after
    # splitting, so that freezing a layer does not move others between fragments.
    is_exchanged = [
        tensor.needs_gradient if rule.subject == "gradients" else tensor.is_updated
        for tensor in plan.tensors
    ]
    exchanges = []
    for index, fragment in enumerate(split_into_fragments(plan.tensors, num_fragments)):
        leaves = tuple(leaf for leaf in fragment if is_exchanged[leaf])
        if not leaves and rule.subject == "parameters":
            # Keep the round even for a fully frozen fragment, because variables such as
            # batch statistics may be averaged in it.
            leaves = fragment
        if not leaves:
            continue
        exchange = Exchange(
            name=f"{agreement.axis}.{rule.subject}",
            subject=rule.subject,
            every=rule.every,
            # Stagger the fragments evenly. The last syncs at the period's final step.
            offset=(index + 1) * rule.every // num_fragments - 1,
            agreement=agreement,
            fragment=index,
            leaves=leaves,
            delay=rule.delay,
        )
        exchanges.append(exchange)
    return exchanges


def split_into_fragments(
    tensors: Sequence[TensorSpec], num_fragments: int
) -> tuple[tuple[int, ...], ...]:
    """Assigns the model's layers to fragments in round-robin order.

    Tensors of one layer (see `get_layer_name`) stay together, and each fragment gets
    layers from the entire depth of the model.

    Returns:
        For each fragment, the ascending indices of its tensors.

    Raises:
        ValueError: If there are fewer layers than fragments.

    Example:
        >>> paths = ("blocks/0/w", "blocks/1/b", "blocks/1/w", "head/w")
        >>> split_into_fragments(
        ...     [TensorSpec(path, (2,), "float32") for path in paths], 2
        ... )
        ((0, 3), (1, 2))
    """
    if num_fragments == 1:
        return (tuple(range(len(tensors))),)
    layers = list(dict.fromkeys(get_layer_name(tensor.path) for tensor in tensors))
    if len(layers) < num_fragments:
        raise ValueError(
            f"`fragments = {num_fragments}`, but the model has only {len(layers)} "
            f"layers: {', '.join(layers)}"
        )
    indices: list[list[int]] = [[] for _ in range(num_fragments)]
    for index, tensor in enumerate(tensors):
        indices[layers.index(get_layer_name(tensor.path)) % num_fragments].append(index)
    return tuple(tuple(fragment) for fragment in indices)
