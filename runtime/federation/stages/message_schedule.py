"""Predicts the messages between the stages, down to their number and their shapes.

A stage sends its messages in no fixed order, since that depends on when others arrive.
But each instruction of the coordinator calls for a fixed sequence of messages on each
*route*, which is a sender, its recipients and a topic. An `Allowance` holds what the
instructions so far have called for and has not been sent yet. The next instruction is
accepted only after a step's forward passes, so that is at most the messages of two
steps, and the batches of a round.
"""

import json
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.compiler.actors.stages.cut import find_holders
from diamond.compiler.actors.stages.passes import find_codec
from diamond.compiler.actors.stages.program import StageProgram
from diamond.compiler.program.batches import count_examples
from diamond.compiler.step.task import BatchShapes, resize_batch
from diamond.runtime.actors.messages import DTYPES, Layouts, is_count
from diamond.runtime.actors.rounds.protocol import Instruct, Instruction, StageMessage
from diamond.runtime.actors.stages import evaluation, step
from diamond.runtime.actors.stages.job import StageJob
from diamond.runtime.core.data.compact import list_packed_layouts
from diamond.runtime.core.data.dataset import make_batch_shapes
from diamond.runtime.core.data.python.user_datasets import count_held_out
from diamond.runtime.federation.stages.exchanges import StageExchanges, Update

BATCH = "batch"
EXAMPLES = "held-out examples"


class Route(NamedTuple):
    """The fields that tell one sequence of messages from all others."""

    sender: int
    to: tuple[int, ...]
    topic: str


class Form(NamedTuple):
    """The arrays that one message may have.

    Attributes:
        choices: Their possible layouts.
        may_narrow: Whether an array may also have a type that converts to the given one
            without loss.
    """

    choices: Sequence[Layouts]
    may_narrow: bool = False

    def fits(self, layouts: Layouts) -> bool:
        """Returns whether arrays of `layouts` have this form."""
        for choice in self.choices:
            if [shape for _, shape in choice] == [shape for _, shape in layouts]:
                pairs = zip(layouts, choice, strict=True)
                return all(
                    x == y or (self.may_narrow and np.can_cast(DTYPES[x], DTYPES[y]))
                    for (x, _), (y, _) in pairs
                )
        return False


MessagesByRoute = dict[Route, list[Form]]


class MessageSchedule(NamedTuple):
    """The messages of all stages, by the occasion that calls for them.

    Attributes:
        start: Once after each start of training, the first site of a replica that may
            evaluate sends the held-out examples to its other stages.
        step: These are sent in each step, and include one batch for each replica.
        evaluation: These are sent in each evaluation.
    """

    start: MessagesByRoute
    step: MessagesByRoute
    evaluation: MessagesByRoute

    def list_forms(self, recipient: int) -> list[Form]:
        """Returns the messages that a site gets on all three occasions together."""
        routes = (pair for messages in self for pair in messages.items())
        return [x for route, forms in routes if recipient in route.to for x in forms]


def plan_messages(
    job: StageJob, get_program: Callable[[int], StageProgram], has_own_data: bool
) -> MessageSchedule:
    """Derives the messages of a pipeline by tracing its first stage.

    Any stage knows what crosses every cut, so the other stages are traced only if
    they own a parameter that later stages read too, or if there are replicas. With
    `has_own_data`, each replica gets its batches from its first site, not from site 0.
    """
    first = get_program(0)
    sites = range(len(job.parts))
    context = first.island.context
    passes = first.passes
    shapes = first.island.program.executables.batch_shapes
    specs = context.specs
    in_specs = (specs.for_batch(shapes),)
    split = context.shard_map(passes.split_batch, in_specs, specs.per_device)
    batches = jax.eval_shape(split, dict(shapes))
    messages = _plan_shared_parameters(job, get_program)
    count = context.plan.accumulate
    for site in sites[1:]:
        block = job.parts[site].blocks.start
        codec = find_codec(job.hosted, cut=site - 1)
        forward, backward = passes.trace_cut(batches, block, codec)
        messages[Route(site - 1, (site,), step.ACTIVATIONS)] = [
            _to_form(forward)
        ] * count
        messages[Route(site, (site - 1,), step.GRADIENTS)] = [
            _to_form(backward)
        ] * count
    if job.hosted.shares_norm:
        # A squared norm has the shape of the loss, and the type of the gradients.
        norm = _to_form(jax.eval_shape(passes.make_sums).loss)._replace(may_narrow=True)
        for site in sites:
            others = tuple(x for x in sites if x != site)
            messages[Route(site, others, step.NORM)] = [norm]
    batch = _to_packed_form(shapes)
    messages = _repeat_for_replicas(job, messages, batch, has_own_data=has_own_data)
    if not (num_held_out := count_held_out(job.session.data)):
        return MessageSchedule({}, messages, {})
    examples = _to_packed_form(make_batch_shapes(shapes, num_held_out))
    start = {Route(0, tuple(sites[1:]), EXAMPLES): [examples]}
    evaluated = _plan_evaluation(job, first, num_held_out)
    if job.hosted.quorum:  # Any replica may be the one that evaluates.
        start, evaluated = (_repeat_for_replicas(job, x) for x in (start, evaluated))
        return MessageSchedule(start, messages, evaluated)
    return MessageSchedule(start, messages, _plan_means(job, get_program) | evaluated)


def _repeat_for_replicas(
    job: StageJob,
    first: MessagesByRoute,
    batch: Form | None = None,
    *,
    has_own_data: bool = False,
) -> MessagesByRoute:
    """Returns the messages of the first replica for all, with their batches."""
    messages = MessagesByRoute()
    num_stages = len(job.parts)
    for start in range(0, job.hosted.num_hosts, num_stages):
        for (sender, to, topic), forms in first.items():
            messages[Route(start + sender, tuple(start + x for x in to), topic)] = forms
        if batch:
            reader = start if has_own_data else 0
            others = (x for x in range(start, start + num_stages) if x != reader)
            messages[Route(reader, tuple(others), BATCH)] = [batch]
    return messages


def _plan_means(
    job: StageJob, get_program: Callable[[int], StageProgram]
) -> MessagesByRoute:
    """Returns the messages that bring replicas which may differ to the first one."""
    messages = MessagesByRoute()
    num_stages = len(job.parts)
    if job.session.plan.axes[0].is_loose:
        for site in range(num_stages, job.hosted.num_hosts):
            stage = job.hosted.grid.locate(site).stage
            own = get_program(stage).island.program
            shapes = own.executables.padding.to_stored(own.task.abstract_params())
            trained, _ = own.executables.frozen.split(shapes)
            messages[Route(site, (stage,), evaluation.REPLICA)] = [_to_form(trained)]
    return messages


def _plan_shared_parameters(
    job: StageJob, get_program: Callable[[int], StageProgram]
) -> MessagesByRoute:
    """Returns a step's messages about trained parameters that several stages read."""
    messages: MessagesByRoute = {}
    holders = find_holders(job.parts)
    for tensor in job.session.plan.tensors:
        if tensor.path not in holders or not tensor.needs_gradient:
            continue
        owner, *others = holders[tensor.path]
        program = get_program(owner)
        own = program.island.program
        leaf = [x.path for x in own.plan.tensors].index(tensor.path)
        value = _to_form(jax.tree.leaves(own.abstract_state.params)[leaf])
        route = Route(owner, tuple(others), step.SHARED_PARAMETER)
        messages.setdefault(route, []).append(value)
        gradient = _to_form(jax.eval_shape(program.passes.make_sums).gradients[leaf])
        for other in others:
            route = Route(other, (owner,), step.SHARED_GRADIENT)
            messages.setdefault(route, []).append(gradient)
    return messages


def _plan_evaluation(
    job: StageJob, first: StageProgram, num_held_out: int
) -> MessagesByRoute:
    """Returns the messages with which the held-out examples pass through the stages."""
    own = first.island.program
    num_microbatches = first.island.context.plan.accumulate
    rows = resize_batch(own.executables.batch_shapes, num_microbatches, 1)
    count = -(-num_held_out // count_examples(rows))
    messages = MessagesByRoute()
    num_sites = len(job.parts)
    for site, part in enumerate(job.parts[1:], 1):
        form = _to_form(first.passes.trace_held_out(dict(rows), part.blocks.start))
        messages[Route(site - 1, (site,), evaluation.HELD_OUT)] = [form] * count
    num_receipts = count - evaluation.count_under_way(num_microbatches, num_sites)
    messages[Route(num_sites - 1, (0,), evaluation.RECEIPT)] = [
        Form([[]])
    ] * num_receipts
    return messages


def _to_form(arrays: Any) -> Form:
    return Form([[(x.dtype.name, x.shape) for x in jax.tree.leaves(arrays)]])


def _to_packed_form(shapes: BatchShapes) -> Form:
    return Form(list_packed_layouts(shapes), may_narrow=True)


class BatchForecast:
    """Tracks the batch shards that are sent to one replica's stages ahead of need.

    Those are the rest of the round, so that no replica waits for the steps of site 0,
    and the shard that should begin the next round.

    Example:
        >>> forecast = BatchForecast(num_replicas=2)
        >>> forecast.advance((0, 2)), forecast.advance((2,)), forecast.advance((8,))
        ((0, [0, 2, 4]), (0, []), (1, [8, 10]))
    """

    def __init__(self, num_replicas: int) -> None:
        self._stride = num_replicas
        self._sent: list[int] = []

    def advance(self, shard_ids: Sequence[int]) -> tuple[int, list[int]]:
        """Returns how many sent shards an instruction skips, and the ids now due."""
        wanted = [*shard_ids, shard_ids[-1] + self._stride]
        sent = self._sent
        self._sent = wanted[1:]
        is_right = sent == wanted[: len(sent)]
        return (0, wanted[len(sent) :]) if is_right else (len(sent), wanted)


class Allowance:
    """The messages and updates that one site may still send and get, until a rollback.

    At the coordinator, a connection's thread spends what the main thread grants, so a
    lock guards both.

    A delayed exchange goes on during later steps, but ends before the next one begins,
    so a site's contributions always come in the order of the steps.

    Args:
        message_schedule: The messages of all sites.
        site: The site's index.
        get_plan: Returns its stage's exchanges in a group of the given size.
        num_replicas: The size of a complete group.
    """

    def __init__(
        self,
        message_schedule: MessageSchedule,
        site: int,
        get_plan: Callable[[int], StageExchanges],
        num_replicas: int,
    ) -> None:
        self._message_schedule = message_schedule
        self._site = site
        self._get_plan = get_plan
        self._updates = deque[Update]()
        self._unanswered: Update | None = None
        self._left: dict[Route, deque[Form]] = defaultdict(deque)
        self._batches = BatchForecast(num_replicas)
        self._generation = 0
        self._lock = threading.Lock()

    def grant(self, message: Instruct, *, only_sent: bool = False) -> None:
        """Adds the site's messages under an instruction, or only outgoing ones."""
        message_schedule = self._message_schedule
        given = message.instruction
        self._generation = message.generation or 0
        due = []
        if given.restores or given.catches_up:
            due.append(message_schedule.start)
        if given.evaluates:
            due.append(message_schedule.evaluation)
        if given.shard_ids:
            self._updates += self._list_updates(given.step, given)
            count = {BATCH: len(self._batches.advance(given.shard_ids)[1])}
            due.append(
                {r: x * count.get(r.topic, 1) for r, x in message_schedule.step.items()}
            )
        with self._lock:
            for route, forms in (pair for messages in due for pair in messages.items()):
                is_received = self._site in route.to and not only_sent
                if route.sender == self._site or is_received:
                    self._left[route].extend(forms)

    def spend(self, header: Mapping[str, Any], layouts: Layouts) -> None:
        """Ticks off a message, of which nothing has been checked yet.

        If none is called for, this raises `ValueError` with a text that begins with
        "sent", so that the caller can put the sender's name before it.
        """
        sender, to, topic = map(header.get, Route._fields)
        is_list = isinstance(to, list | tuple) and all(map(is_count, to))
        is_current = header.get("generation") == self._generation
        if not (len(header) == 5 and is_current and is_count(sender) and is_list):
            raise ValueError("sent `post` with other fields than the plan has")
        with self._lock:
            left = self._left.get(
                Route(header["sender"], tuple(header["to"]), str(topic))
            )
            if not left:
                raise ValueError("sent a `post` that no step calls for")
            if not left.popleft().fits(layouts):
                raise ValueError(f"sent `{topic}` with other arrays than the plan has")

    def is_due(self, message: StageMessage) -> bool:
        """Returns whether the instructions call for another message on this route."""
        return bool(self._left.get(Route(message.sender, message.to, message.topic)))

    def forget_messages(self, kept_topic: str | None) -> None:
        """Stops waiting for the messages of other topics, which may bypass this end."""
        with self._lock:
            for route in [x for x in self._left if x.topic != kept_topic]:
                del self._left[route]

    @property
    def owes_activations(self) -> bool:
        """Whether the site has yet to send the activations of some microbatch."""
        with self._lock:
            route = Route(self._site, (self._site + 1,), step.ACTIVATIONS)
            return bool(self._left.get(route))

    def spend_update(self, header: Mapping[str, Any], layouts: Layouts) -> None:
        """Ticks off a contribution, or raises `ValueError` like `spend`."""
        # A site that ran ahead would have its inputs combined with another batch's.
        if self._unanswered or not self._updates:
            raise ValueError("sent an update that no step calls for")
        self._unanswered = self._updates.popleft()
        planned = self._unanswered.message
        # As JSON, the tuples of the plan equal the lists in which they arrive.
        sent, due = (json.dumps(x, sort_keys=True) for x in (header, planned.header))
        if sent != due or layouts != planned.layouts:
            raise ValueError("sent another update than the plan has")

    def answer(self) -> Layouts | None:
        """Notes that results have come, and returns the layouts due, if any are."""
        planned = self._unanswered
        self._unanswered = None
        return planned.results if planned else None

    def regroup(self, given: Instruction) -> bool:
        """Begins any unanswered call anew in another group. Says if there was one."""
        if (old := self._unanswered) is None:
            return False
        again = (x for x in self._list_updates(old.step, given) if x.call >= old.call)
        later = (x for x in self._updates if x.step > old.step)
        self._updates = deque([*again, *later])
        self._unanswered = None
        return True

    def _list_updates(self, step: int, given: Instruction) -> list[Update]:
        # A replica that is alone sends nothing, and so needs no plan.
        if len(given.group) < 2:
            return []
        return self._get_plan(len(given.group)).list_updates(step, given.attempt)
