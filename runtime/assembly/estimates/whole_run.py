"""Prices a whole run, from its first step until the final model is saved.

The cost model gives the time of the steps. This adds what happens between and after
them, by arithmetic alone, so that the planner can ask it of every candidate. The actor
engine is priced as `serve` runs it.

An array *by link* has a row for uploads and one for downloads. It has a column for each
site, and a last one for the coordinator.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from diamond.compiler.actors.stages import timing
from diamond.compiler.actors.stages.estimates import StageEstimate
from diamond.compiler.actors.wire_format import count_server_bytes
from diamond.compiler.cost.goodput import compute_goodput
from diamond.compiler.cost.money import RunCost, price_tariffs
from diamond.compiler.cost.step_time import StepTime
from diamond.compiler.plan import Plan
from diamond.compiler.plan.transports import FRAME_RATIO
from diamond.dsl.vocabulary import Axis, Pipeline, Scheme
from diamond.dsl.vocabulary.queries import site_hardware as sites
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline, find_hosted_pipeline
from diamond.dsl.vocabulary.queries.members import (
    has_served_gossip,
    has_unpaced_members,
)
from diamond.dsl.vocabulary.queries.roles import replicas_agree_after
from diamond.runtime.assembly.estimates import shares
from diamond.runtime.core.data.compact import estimate_packed_shapes
from diamond.runtime.core.data.python.user_datasets import count_held_out
from diamond.runtime.core.training.session import Session

if TYPE_CHECKING:
    from diamond.runtime.extensions.external_models.pretrained.shards import HubShards

ByLink = Any
_ALONE = Axis("host", 1)  # This stands in if a scheme has no mesh.
# A disk is assumed to write so many bytes a second, as a modest SSD does.
DISK_RATE = 500e6
# A state is assumed to get from its device to the thread that writes it at this rate.
_SNAPSHOT_RATE = 2e9
# A copy keeps the link's queue short, and so fills only this share of its pauses.
_PAUSE_SHARE = 0.7
# A forward pass is taken to need this share of what a step computes for an example.
_FORWARD_SHARE = 1 / 3
# A coordinator takes about this much memory before it holds any array.
_PROGRAM_BYTES = 400e6


class DataSizes(NamedTuple):
    """What the price of a run depends on, beside its scheme and its plan.

    Attributes:
        num_held_out: The number of held-out examples.
        batch_bytes: What a link carries for one packed batch.
        is_pretrained: Whether the run starts from weights that the sites must get.
        hub_shards: The files of those weights, if they are on the Hub.
    """

    num_held_out: int = 0
    batch_bytes: float = 0.0
    is_pretrained: bool = False
    hub_shards: "HubShards | None" = None


class WholeRun(NamedTuple):
    """The price of a run. Most field names are keys of JSON output.

    Attributes:
        run: The cost of the steps, but with the seconds and the money of all `parts`.
        parts: The seconds of `steps` and `evaluations`. If the final model must
            travel, there is also the `end`. Stages have `checkpoints` and `copies` too.
        links: The seconds of a step for which each link of the sites is busy.
        coordinator: Its `sent_bytes`, `received_bytes`, `memory_bytes` and
            `disk_bytes`, if there is one.
        site_disk_bytes: The room that each site needs.
        start_bytes: The most that a site downloads of a pretrained model.
        start_seconds: The time of the slowest such download, which is not in `parts`.
        copies: The bytes of all copies of the stages, and the seconds from the start of
            one to that of the next, if `serve` has no `--copy-every`.
    """

    run: RunCost
    parts: dict[str, float]
    links: dict[str, float]
    coordinator: dict[str, float]
    site_disk_bytes: Sequence[float] = ()
    start_bytes: float = 0.0
    start_seconds: float = 0.0
    copies: tuple[float, float] = 0.0, 0.0

    @property
    def to_the_loss(self) -> RunCost:
        """The cost until the model is trained, which is before it is collected."""
        before = (seconds for part, seconds in self.parts.items() if part != "end")
        return _stretch(self.run, math.fsum(before))

    @property
    def has_late_copy(self) -> bool:
        """Whether the first copy of the stages would arrive after their last step."""
        copied, period = self.copies
        return bool(copied) and period > self.to_the_loss.seconds


def measure_data(session: Session) -> DataSizes:
    """Returns the sizes for `price_whole_run`, which no layout of a scheme changes."""
    batch = estimate_packed_shapes(session.step_shapes, session.data.num_classes)
    size = timing.count_message_bytes(batch)
    has_base = session.scheme.train.pretrained or session.task.load_weights
    hub_shards = None
    if has_base:
        # This is deferred, since a run without a pretrained model needs no extension.
        from diamond.runtime.extensions.external_models.pretrained.shards import (
            find_hub_shards,
        )

        hub_shards = find_hub_shards(session.scheme, session.root)
    return DataSizes(count_held_out(session.data), size, bool(has_base), hub_shards)


def price_stage_runs(
    hosted: HostedPipeline,
    stages: Sequence[StageEstimate],
    step: StepTime,
    steps: int,
) -> list[RunCost]:
    """Returns the cost of so many steps of served stages, at each tariff."""
    scheme = hosted.scheme
    every, _ = _plan_saves(scheme, stages, step.seconds)
    # The loss of any stage returns all to the last checkpoint, as that of a host does
    # on one mesh.
    hosts = replace(
        scheme,
        mesh=(Axis(hosted.axis.name, hosted.num_hosts),),
        train=replace(scheme.train, checkpoint=every),
    )
    goodput = compute_goodput(hosts, step.seconds, "mesh")
    num_devices = hosted.num_hosts * hosted.num_host_devices
    return price_tariffs(scheme, "actors", step, goodput, steps, num_devices)


def price_whole_run(
    scheme: Scheme,
    plan: Plan,
    run: RunCost,
    data: DataSizes,
    stages: Sequence[StageEstimate] = (),
    is_direct: bool = False,
) -> WholeRun:
    """Returns the price of a run, without its compilation.

    Args:
        scheme: The scheme, with all lengths in steps.
        plan: Its plan, or that of its first stage. It says how many steps there are.
        run: The cost of those steps.
        data: The result of `measure_data`.
        stages: The estimate of each stage, if they have hosts of their own.
        is_direct: Whether the messages between those stages bypass the coordinator.
    """
    hosted = find_hosted_pipeline(scheme) if stages else None
    # Replicas have their links as the stages of a pipeline over their axis would.
    hosted = hosted or HostedPipeline(scheme, Pipeline(), scheme.mesh[:1] or (_ALONE,))
    bill = _Bill(hosted._replace(is_direct=is_direct), plan, run, data, stages)
    if stages:
        whole = bill.price_stages()
    elif run.engine == "actors" and has_unpaced_members(scheme):
        whole = bill.price_pushes()
    else:
        whole = bill.price_replicas()
    return whole._replace(run=_stretch(run, math.fsum(whole.parts.values())))


def _stretch(run: RunCost, seconds: float) -> RunCost:
    """Returns the cost of keeping a run's hosts for another number of seconds."""
    if run.money and math.isfinite(seconds):
        run = run._replace(money=run.money * seconds / run.seconds)
    return run._replace(seconds=seconds)


def _plan_saves(
    scheme: Scheme, stages: Sequence[StageEstimate], step_seconds: float
) -> tuple[int, float]:
    """Returns the steps between the stages' checkpoints, and the seconds of each."""
    held = (_count_held_bytes(stage.plan) for stage in stages)
    write = max(state for _, _, state, _ in held) / DISK_RATE
    seconds = max(shares.SAVE_SECONDS, shares.TRAINING_PER_SAVE * write)
    timed = math.ceil(seconds / step_seconds)
    return min(timed, scheme.train.checkpoint or timed), write


def _count_held_bytes(plan: Plan) -> tuple[float, float, float, float]:
    """Returns a site's trained parameters, its model, its state, and what is frozen.

    Each of the first three includes the one before. The model adds any running average,
    and the state adds the optimizer and what the exchanges remember.
    """
    trained, local = (
        sum(tensor.nbytes for tensor in tensors if not tensor.is_frozen)
        for tensors in (plan.tensors, plan.local_tensors)
    )
    model = trained * (1 if plan.average_decay is None else 2)
    kept = sum(item.bytes for item in plan.memory if ": state of " in item.name)
    # The plan has those of one device, which are sharded like the parameters.
    state = model + (plan.optimizer_bytes + kept) * trained / max(local, 1)
    return trained, model, state, sum(x.nbytes for x in plan.tensors) - trained


def _relay(up: Any, down: Any, is_direct: bool = False) -> ByLink:
    """Returns the bytes by link, given what each site uploads and downloads."""
    own = np.array(np.broadcast_arrays(up, down), float)
    return np.column_stack([own, own.sum(axis=1)[::-1] * (not is_direct)])


class _Bill:
    """Adds up the parts of one run. The arguments are those of `price_whole_run`."""

    def __init__(
        self,
        hosted: HostedPipeline,
        plan: Plan,
        run: RunCost,
        data: DataSizes,
        stages: Sequence[StageEstimate],
    ) -> None:
        self._hosted, self._plan, self._run = hosted, plan, run
        self._data, self._stages = data, stages
        self._train = hosted.scheme.train
        self._sites = np.arange(hosted.num_hosts)
        # All replicas are alike, so only the sites of the first one are counted.
        self._plans = [stage.plan for stage in stages] or [plan]
        held = self._repeat([*map(_count_held_bytes, self._plans)])
        self._trained, self._model, self._state, self._frozen = held
        every = self._train.evaluate
        self._num_evaluations = math.ceil(plan.steps / every) if every else 1
        self._forward = _FORWARD_SHARE * run.step.compute / plan.batch
        self._parts = {"steps": run.seconds}
        self._carried = _relay(0 * self._sites, 0)

    def price_replicas(self) -> WholeRun:
        """Prices a mesh, or sites that each hold the whole model."""
        plan, count = self._plan, self._num_evaluations
        is_served = self._run.engine == "actors"
        rounds = timing.list_rounds(plan) if plan.axes else []
        if is_served:  # Sites evaluate only at the end of a round.
            count = min(count, 1 + sum(x.num_due(plan.steps - 1) for x in rounds))
        # Replicas that differ send their models without a codec, and get the mean.
        first = rounds[0].every if rounds and is_served else self._train.evaluate or 1
        scheme = self._hosted.scheme
        num_means = {
            "evaluations": 0 if replicas_agree_after(scheme, first) else count - 1,
            "end": 0 if replicas_agree_after(scheme, plan.steps) else 1,
        }
        model = FRAME_RATIO * self._model
        means = {part: n * model for part, n in num_means.items() if rounds and n > 0}
        self._parts["evaluations"] = count * self._data.num_held_out * self._forward
        for part, sent in means.items():
            for up, down in (sent, 0), (0, sent):
                self._send(part, _relay(up, down, is_direct=not is_served))
        if not is_served:
            return WholeRun(self._run, self._parts, {}, {})
        busy, messages = self._exchange()
        # Any site may be the one that supplies the model, so the slowest is assumed.
        slowest = self._time(_relay(model, 0))[0, :-1].argmax()
        self._send("end", _relay(model * (self._sites == slowest), 0))
        whole = self._state[0] + self._frozen[0]
        memory = 2 * whole + max(messages, model.sum() * bool(means))
        return self._finish(busy, memory, whole + model[0])

    def price_pushes(self) -> WholeRun:
        """Prices members that push to the launcher, which has the whole state."""
        count, size = self._num_evaluations, len(self._sites)
        self._parts["evaluations"] = count * self._data.num_held_out * self._forward
        pushed, pulled = count_server_bytes(self._hosted.scheme, self._plan) or (0, 0)
        sent = _relay(np.full(size, pushed), pulled)
        self._carried += self._plan.steps * sent
        trained = self._trained[0]
        local = sum(x.nbytes for x in self._plan.local_tensors if not x.is_frozen)
        optimizer = self._plan.optimizer_bytes * trained / max(local, 1)
        # Under gossip, it has every replica beside their mean.
        num_replicas = size * has_served_gossip(self._hosted.scheme)
        state = num_replicas * (trained + optimizer) + self._model[0] + optimizer
        # It holds what each member has pulled, and copies the state to save it.
        memory = 2 * state + size * trained + self._frozen[0]
        disk = (4 + bool(self._train.keep)) * state + self._frozen[0]
        whole = self._finish(self._time(sent), memory, disk)
        # No single link sets the pace, since a slow member only pushes less often.
        return whole._replace(links={}, site_disk_bytes=())

    def price_stages(self) -> WholeRun:
        """Prices sites that each hold one stage."""
        hosted, size = self._hosted, len(self._stages)
        up, down = self._repeat(timing.count_step_bytes(hosted, self._stages))
        # The sites with data send the batch in the pauses of their other messages.
        has_data = np.isin(self._sites, hosted.readers)
        up[has_data] += self._data.batch_bytes / len(hosted.readers)
        down[~has_data] += self._data.batch_bytes / hosted.num_replicas
        step = _relay(up, down, hosted.is_direct)
        self._carried += self._plan.steps * step
        busy, messages = self._exchange()
        busy += self._time(step, hosted.axis)
        self._parts["steps"] *= max(1, busy.max() / self._run.step.seconds)
        # The model is that of the first replica, or else the mean of all.
        takes_mean = self._plans[0].axes[0].is_loose and not hosted.quorum
        supplies = (self._sites < size) | takes_mean
        others = FRAME_RATIO * self._trained * supplies * (self._sites >= size)
        self._evaluate_stages(others)
        copies = self._save_and_copy(busy)
        uploads = self._model * supplies
        self._send("end", _relay(FRAME_RATIO * uploads, 0))
        model, copy = self._model[:size].sum(), self._state[:size].sum()
        self._parts["end"] += model / DISK_RATE
        if self._train.adapt:  # Every site then gets the adapters of all stages.
            self._send("end", _relay(0 * self._sites, FRAME_RATIO * model))
        # Uploads wait on the disk, and are averaged one array at a time, in float64.
        arrays = (x.nbytes for p in self._plans for x in p.tensors if not x.is_frozen)
        largest = max(arrays, default=0) * (3 + supplies.sum() / size)
        memory = largest + max(step[1, -1] + messages, others.sum())
        # Beside the copies that it keeps, the disk has the uploads and the checkpoint
        # of the next copy, or of the final model.
        disk = (2 + bool(self._train.keep)) * copy + max(
            2 * copy, uploads.sum() + model
        )
        disk += 0 if self._data.is_pretrained else self._frozen[:size].sum()
        return self._finish(busy, memory, disk)._replace(copies=copies)

    def _evaluate_stages(self, parameters: Any) -> None:
        """Adds the evaluations.

        For each evaluation, the sites send their `parameters` to the first replica.
        """
        hosted, plan, size = self._hosted, self._plans[0], len(self._stages)
        if not (count := self._data.num_held_out):
            return
        rows = plan.batch // hosted.num_replicas // plan.accumulate
        times = self._num_evaluations
        parameters = times * parameters
        times += self._data.is_pretrained and self._train.evaluate is not None
        is_active = self._sites < size
        into = FRAME_RATIO * rows * self._repeat([x.held_out for x in self._stages])
        into *= is_active
        microbatch = _relay(np.roll(into, -1), into, hosted.is_direct)
        links = self._time(microbatch, hosted.axis)
        compute = self._forward * rows * hosted.num_replicas
        # The first microbatch crosses one link after the other. The rest follow at the
        # pace of the busiest link or device, but only a step's worth at a time.
        link = sites.find_link(hosted.scheme, hosted.axis.name)
        trip = links[:, :-1].sum() + 2 * size * sites.find_slowest_rates(link).latency
        pace = max(links.max(), compute, trip / max(plan.accumulate, 2 * size))
        number = math.ceil(count / rows)
        self._parts["evaluations"] = times * (max(trip, pace) + (number - 1) * pace)
        self._carried += times * number * microbatch
        arriving = self._repeat(parameters.reshape(-1, size).sum(axis=0)) * is_active
        for sent_bytes in _relay(parameters, 0), _relay(0, arriving):
            self._send("evaluations", sent_bytes)

    def _save_and_copy(self, busy: ByLink) -> tuple[float, float]:
        """Adds the stages' pauses for checkpoints, and what copies take from steps.

        Returns the `copies` of `WholeRun`.
        """
        step, steps = max(self._run.step.seconds, busy.max()), self._plan.steps
        every, write = _plan_saves(self._hosted.scheme, self._stages, step)
        self._parts["checkpoints"] = self._time_pauses(math.ceil(steps / every), write)
        # From the first checkpoint on, one copy at a time fills the links' pauses.
        copy = _relay(FRAME_RATIO * self._state * (self._sites < len(self._plans)), 0)
        free = np.maximum(_PAUSE_SHARE * (1 - busy / step), shares.COPY_SHARE)
        seconds = (self._time(copy) / free).max()
        period = max(seconds, every * step)
        count = max(steps - every, 0) * step / period
        # A copy takes from the steps what the pauses lack of its share. Its pieces may
        # also be just ahead of each microbatch's activations and gradients.
        load = busy.max() / step
        lacking = max(shares.COPY_SHARE - _PAUSE_SHARE * (1 - load), 0)
        delays = 2 * self._plans[0].accumulate * shares.COPY_DELAY_SECONDS / step
        slowdown = min(lacking + delays, shares.COPY_SHARE) * load
        self._parts["copies"] = slowdown * count * seconds
        self._carried += count * copy
        return count * copy[1, -1], period

    def _time_pauses(self, count: int, write: float) -> float:
        """Returns the wait for `count` checkpoints that each take `write` seconds."""
        # A write goes on beside all forward passes of a step but the last.
        num_microbatches = self._plans[0].accumulate
        # The step's computing includes filling and draining the pipeline.
        turn = self._run.step.compute / (num_microbatches + len(self._plans) - 1)
        hidden = _FORWARD_SHARE * turn * (num_microbatches - 1)
        pause = max(self._state.max() / _SNAPSHOT_RATE, write - hidden)
        # An evaluation waits for its checkpoint, and the first has the frozen weights.
        num_awaited = min(count, self._num_evaluations)
        first = self._frozen.max() / DISK_RATE
        return float(first + num_awaited * write + (count - num_awaited) * pause)

    def _exchange(self) -> tuple[ByLink, float]:
        """Adds the replicas' bytes. Returns a step's seconds, and a round's uploads."""
        sizes = [*map(timing.count_round, self._plans)]
        scheme = self._hosted.scheme
        if not self._stages and (pushes := count_server_bytes(scheme, self._plan)):
            sizes = [pushes]
        sent = _relay(*self._repeat(sizes))
        self._carried += self._plan.steps * sent
        rate = max(map(timing.find_round_rate, self._plans))
        return self._time(sent, self._hosted.axes[0]), rate and sent[1, -1] / rate

    def _finish(self, busy: ByLink, memory: float, disk: float) -> WholeRun:
        names = *(f"site {site}" for site in self._sites), "the coordinator"
        links = {
            f"the {('upload', 'download')[way]} of {names[end]}": seconds
            for (way, end), seconds in np.ndenumerate(busy)
        }
        sizes = *self._carried[:, -1], _PROGRAM_BYTES + memory, disk
        keys = "sent_bytes", "received_bytes", "memory_bytes", "disk_bytes"
        needs = dict(zip(keys, sizes, strict=True))
        base = self._repeat(self._count_base_bytes())
        disks = (4 + bool(self._train.keep)) * self._state + self._frozen + base
        return WholeRun(
            run=self._run,
            parts=self._parts,
            links=links,
            coordinator=needs,
            site_disk_bytes=[*disks],
            start_bytes=base.max(),
            start_seconds=self._time(_relay(0, FRAME_RATIO * base, True)).max(),
        )

    def _count_base_bytes(self) -> list[float]:
        """Returns what each stage, or a replica, gets from the weights' publisher."""
        if shards := self._data.hub_shards:
            parts = [[stage.part.paths] for stage in self._stages] or [[]]
            return [float(shards.count_bytes(each)) for each in parts]
        # Weights are usually published in 16 bits.
        return [2.0 * x.num_parameters * self._data.is_pretrained for x in self._plans]

    def _send(self, part: str, sent: ByLink) -> None:
        """Adds a transfer for which all wait. The slowest link decides its time."""
        self._parts[part] = self._parts.get(part, 0.0) + self._time(sent).max()
        self._carried += sent

    def _time(self, sent: ByLink, axis: Axis | None = None) -> ByLink:
        """Returns the seconds on the `link` of an axis, or on the slowest of any."""
        hosted = self._hosted
        if axis is None:
            return np.max([self._time(sent, each) for each in hosted.axes], axis=0)
        rates = [sites.find_host_rates(hosted, axis, int(x)) for x in self._sites]
        rates += [sites.find_slowest_rates(sites.find_coordinator_link(hosted.scheme))]
        return 8 * sent / np.transpose([(x.up, x.down) for x in rates])

    def _repeat(self, by_stage: Any) -> Any:
        """Turns the figures of each stage into an array whose last dim is by site."""
        return np.array(by_stage, float)[self._sites % len(self._plans)].T
