"""Words one round of an exchange between replicas in the terms of the scheme.

The collectives and the rule's phases come from the trace. The lines around them, such
as `codes = int8.encode(grads)`, take their names from the plan.
"""

import itertools
from collections.abc import Iterator
from dataclasses import replace

from diamond.compiler.plan import Exchange
from diamond.compiler.program.explanation.roles import (
    describe_codec,
)
from diamond.compiler.program.listing.folding import merge_collectives
from diamond.compiler.program.listing.nodes import (
    Body,
    Collective,
    Nested,
    Node,
    Phase,
    Statement,
    has_collectives,
)
from diamond.dsl import vocabulary
from diamond.dsl.vocabulary.plugins import PluginRule
from diamond.dsl.vocabulary.registry import term_name


def word_round(exchange: Exchange, body: Body) -> Body:
    """Names the values of a round, and words its phases in the scheme's terms."""
    agreement = exchange.agreement
    rule = term_name(agreement.consistency)
    subject = "grads" if exchange.subject == "gradients" else "params"
    value = "update" if Phase("contribute") in body else subject
    send, receive = name_round_functions(exchange)
    statements = {
        "view": Statement(f"params = {rule}.view(params)", "after a simulated delay"),
        "contribute": Statement(f"update = {send}({subject})"),
        "apply_mean": Statement(f"{subject} = {receive}({subject}, {value})"),
    }
    before: Body = ()
    after: Body = ()
    if Phase("exchange") in body:
        value, function = "message", f"{rule}.exchange"
        before = (Statement(f"message = {function}({subject})", "until it sends"),)
        after = (Statement(f"{subject} = {function}(message)", "the rest of it"),)
    sends = [i for i, node in enumerate(body) if _is_part_of_mean(node)]
    worded: list[Node] = []
    for index, node in enumerate(body):
        if sends and index == sends[0]:
            mean = _word_mean(exchange, body[index : sends[-1] + 1], value)
            worded += (*before, *mean, *after)
        elif sends and sends[0] < index <= sends[-1]:
            continue
        elif isinstance(node, Phase) and node.name in statements:
            worded.append(statements[node.name])
        elif has_collectives((node,)):
            worded.append(node)
    return merge_collectives(worded)


def word_corrections(exchange: Exchange, body: Body) -> Body:
    """Words what a rule does to the gradients or the parameters of every step."""
    rule = exchange.agreement.consistency
    name = term_name(rule)
    if isinstance(rule, vocabulary.Local) and rule.correction is not None:
        name = term_name(rule.correction)
    return tuple(
        Statement(f"{value} = {name}.correct({value})")
        for value in ("grads", "params")
        if Phase(f"correct_{value}") in body
    )


def name_round_functions(exchange: Exchange) -> tuple[str, str]:
    """Returns the names of a rule's functions before and after its mean."""
    rule = exchange.agreement.consistency
    name = term_name(rule)
    if isinstance(rule, PluginRule):
        return f"{name}.send", f"{name}.receive"
    return f"{name}.contribute", f"{name}.apply_mean"


def _is_part_of_mean(node: Node) -> bool:
    if isinstance(node, Nested):
        return any(map(_is_part_of_mean, node.body))
    return isinstance(node, Collective) and node.phase in ("mean", "exchange")


def _word_mean(exchange: Exchange, body: Body, value: str) -> Iterator[Node]:
    """Yields the collectives that average `value`, and the work around them."""
    agreement = exchange.agreement
    topology = agreement.centralization
    codec = describe_codec(agreement.compression) and term_name(agreement.compression)
    if getattr(topology, "masked", False):
        codec = "masked"  # The masks apply to integers, which any codec has made.
    is_gossip = isinstance(topology, vocabulary.Gossip)
    has_peers = is_gossip or exchange.route in ("ring", "tree")
    operand = "codes" if codec else value
    result = "received" if has_peers else operand
    decoded = f"{codec}.decode({result})" if codec else result
    reduce = "mix" if is_gossip else getattr(topology, "reduce", "mean")
    if getattr(topology, "weights", "equal") != "equal":
        reduce = f"weighted_{reduce}"

    nodes = _rename(body, operand, result)
    collectives = [x for x in nodes if isinstance(x, Collective)]
    functions = [getattr(node, "function", "") for node in nodes]
    are_floats = all("f" in x.dtype for x in collectives)
    if reduce == "mean" and set(functions) == {"psum"} and are_floats and not codec:
        yield from (replace(x, function="pmean") for x in collectives)
        return
    encode = [Statement(f"codes = {codec}.encode({value})")] if codec else []
    yield from encode
    steps = [name for name, _ in itertools.groupby(functions) if name != "psum"]
    if steps != ["all_to_all", "all_gather"]:
        arguments = f"{value}, {decoded}" if has_peers else decoded
        yield from (*nodes, Statement(f"{value} = {reduce}({arguments})"))
        return
    # The mean takes two phases, between which a device has only its own chunk.
    second = functions.index("all_gather")
    yield from nodes[:second]
    yield Statement(f"{value} = {reduce}({decoded})", "of this device's chunk")
    yield from (*encode, *nodes[second:])
    if codec:
        yield Statement(f"{value} = {decoded}")


def _rename(body: Body, operand: str, result: str) -> Body:
    """Returns only the collectives of a mean, which then have these names."""
    nodes: list[Node] = []
    for node in body:
        if isinstance(node, Collective):
            nodes.append(replace(node, operand=operand, result=result))
        elif isinstance(node, Nested) and has_collectives(node.body):
            nodes.append(replace(node, body=_rename(node.body, operand, result)))
    return tuple(nodes)
