"""Estimates the bytes on a site's link to its coordinator, for `diamondc explain`.

They differ from those on a mesh, where devices talk to each other. For an all-reduce,
for example, a site uploads its array once and downloads the sum once, however many
sites there are.
"""

import functools
import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from diamond.compiler import plan as planning
from diamond.compiler.plan import ITEM_BYTES, Plan
from diamond.compiler.step.bound_exchanges import bind_exchanges
from diamond.compiler.step.state import find_replica_dims
from diamond.compiler.step.task import SQUARED_NORM
from diamond.dsl.diagnostics.wording import format_bytes, format_table
from diamond.dsl.support import list_objections
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries import members
from diamond.dsl.vocabulary.queries.regime import may_log_norm
from diamond.dsl.vocabulary.queries.roles import get_partition
from diamond.runtime.actors.messages import Layouts, Message, encode_message
from diamond.runtime.actors.rounds.protocol import Instruction, Train
from diamond.runtime.federation.messages.protocol import Piece, SiteDone
from diamond.runtime.federation.network import traffic
from diamond.runtime.federation.replicas.pieces import Pieces


class LinkBytes(NamedTuple):
    """The bytes that one site sends and receives, with headers and acknowledgements."""

    sent: float = 0.0
    received: float = 0.0


class LinkEstimate(NamedTuple):
    """The traffic of one site while all sites take part in the training.

    Attributes:
        exchanges: The mean bytes of one exchange, by its name.
        step: The mean bytes of a step, including those that start and end the rounds.
    """

    exchanges: dict[str, LinkBytes]
    step: LinkBytes


def estimate_link_bytes(
    scheme: Scheme, plan: Plan, *, counts_norm: bool = True
) -> LinkEstimate | None:
    """Returns a site's traffic, or None if the scheme has no rounds among sites.

    The outermost axis must have several replicas that exchange without a parameter
    server. If `counts_norm`, each round's report has the norm of the gradients wherever
    the scheme lets that leave.
    """
    axis = plan.axes[0] if plan.axes else None
    if axis is None or axis.strategy is not None or axis.size == 1 or not plan.steps:
        return None
    if members.needs_server(members.find_outer_replicas(scheme)):
        return None

    exchanges = {}
    per_step = []
    # Each round ends with one exchange, and no two exchanges of an axis fall on the
    # same step. Adding up how often each is due therefore gives the number of rounds.
    num_rounds = 0
    all_bound = bind_exchanges(plan)
    dims = find_replica_dims(plan, all_bound).mixers
    for bound in all_bound:
        exchange = bound.exchange
        num_due = exchange.num_due(plan.steps)
        if exchange.agreement.axis != axis.name or not num_due:
            continue
        # A site may have several devices. If they hold replicas that can differ, the
        # site sends a message for each replica. If the replicas are equal, as along a
        # synchronous axis, one message serves for all.
        inner = [name for name in dims[bound.mixer_key] if name != axis.name]
        copies = math.prod(plan.axis(name).size for name in inner)
        rates = {m.turn: rate for m, rate in exchange.message_rates(plan.steps)}
        # Gossip may have a thousand patterns, which differ only in their partners.
        alike: dict[tuple[planning.Message, ...], float] = defaultdict(float)
        for turn, rate in rates.items():
            messages = exchange.messages_of(turn)
            alike[tuple(replace(m, turn=0, pairs=()) for m in messages)] += rate
        costs = [
            (rate, _count_trips(sent, axis, copies)) for sent, rate in alike.items()
        ]
        per_step += costs
        exchanges[exchange.name] = _add((r * plan.steps / num_due, c) for r, c in costs)
        num_rounds += num_due
    # Some models sum values over all sites within a step, such as the statistics of
    # batch normalization or the total weight by which the loss is divided. Each such
    # sum travels to the coordinator and back in every step.
    sums = [m for t in plan.traffic if axis.name in t.axes for m in t.messages]
    per_step += [(1.0, _count_trips([message], axis, 1)) for message in sums]
    rounds_per_step = 1.0 if sums else num_rounds / plan.steps
    has_norm = counts_norm and may_log_norm(scheme, has_policy=False)
    per_round = _count_round(axis.size, rounds_per_step, has_norm=has_norm)
    per_step.append((rounds_per_step, per_round))
    return LinkEstimate(exchanges, _add(per_step))


def describe_link(scheme: Scheme, plan: Plan) -> str:
    """Returns the estimate as a table, or "" if it is of no interest.

    It is of interest if the data is partitioned among sites, or if the scheme declares
    a bandwidth for the outermost axis, unless `serve` refuses it.
    """
    if list_objections(scheme, "serve"):
        return ""
    estimate = estimate_link_bytes(scheme, plan)
    if estimate is None or not (get_partition(scheme) or plan.axes[0].bandwidth):
        return ""
    rows = [["", "sent", "received"]]
    figures = {f"each {name}": x for name, x in estimate.exchanges.items()}
    for name, figure in (figures | {"per step, on average": estimate.step}).items():
        rows.append([name, *map(format_bytes, figure)])
    title = f"with `serve`, bytes on the link of each site of `{plan.axes[0].name}`"
    note = "with headers; without heartbeats, evaluations and states for new sites"
    return "\n  ".join([title, *format_table(rows), note])


def _count_trips(
    messages: Sequence[planning.Message], axis: planning.MeshAxis, copies: int
) -> LinkBytes:
    """Returns the traffic of a step's collectives through the coordinator.

    The estimate assumes that the inputs of all collective operations of one kind, such
    as all the all-reduces, are uploaded together and share their headers.
    """
    batches: dict[str, Layouts] = defaultdict(list)
    for message in messages:
        if message.axis in ("", axis.name):
            rows = axis.size if message.kind in ("all-to-all", "reduce-scatter") else 1
            shape = rows, copies * message.elements // rows
            dtype = f"uint{8 * ITEM_BYTES[message.dtype]}"
            batches[message.kind].append((dtype, shape))
    up: list[int] = []
    down: list[int] = []
    for kind, layouts in batches.items():
        pieces = Pieces([(kind, False, ())] * len(layouts), layouts, axis.size)
        up += (_count_piece(tuple(piece)) for piece in pieces.sent)
        down += (_count_piece(tuple(piece)) for piece in pieces.received)
    return _add_network(up, down)


def _count_round(
    num_sites: int, rounds_per_step: float, *, has_norm: bool
) -> LinkBytes:
    """Counts the instruction that starts a round, and the report that ends it."""
    length = round(1 / rounds_per_step) if rounds_per_step else 0
    given = Instruction(group=tuple(range(num_sites)), shard_ids=(1000,) * length)
    done = SiteDone(metrics={SQUARED_NORM: math.pi} if has_norm else None, loss=math.pi)
    return _add_network([_count_header(done)], [_count_header(Train(given))])


def _count_header(message: Message) -> int:
    return len(encode_message(message)[0])


# Nearly all pieces of a large model are alike.
@functools.lru_cache
def _count_piece(layouts: tuple[tuple[str, tuple[int, ...]], ...]) -> int:
    # The header is measured with empty arrays, since the pieces of a large model may
    # not fit in this machine's memory.
    empty = [np.empty((0, shape[1]), dtype) for dtype, shape in layouts]
    payload = sum(np.dtype(t).itemsize * math.prod(shape) for t, shape in layouts)
    return _count_header(Piece(empty)) + payload


def _add_network(up: Sequence[int], down: Sequence[int]) -> LinkBytes:
    """Returns the network's bytes for messages of these sizes, sent and received."""

    def count(sizes: Sequence[int], opposite: Sequence[int]) -> int:
        frames = sum(map(traffic.estimate_frame_bytes, sizes))
        return frames + sum(map(traffic.estimate_acknowledgement_bytes, opposite))

    return LinkBytes(count(up, down), count(down, up))


def _add(terms: Iterable[tuple[float, LinkBytes]]) -> LinkBytes:
    """Returns the sum of byte counts, each multiplied by its weight."""
    weighted = [(weight * x.sent, weight * x.received) for weight, x in terms]
    return LinkBytes(*map(sum, zip(*weighted, strict=True)))
