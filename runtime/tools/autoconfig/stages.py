"""Estimates the cost of pipelines with a host per stage, and lists their partitions.

Such a pipeline runs as under `launch --engine actors` or `serve`, and its costs come
from `compiler/actors/stages/`. Tracing the stages takes seconds. So a pipeline that
differs from the last traced one only in its microbatches or its bits is first *scaled*
from that one by arithmetic, and is traced only if it then looks best.
"""

from collections.abc import Callable, Hashable
from dataclasses import asdict, replace
from typing import Any

import jax

from diamond.compiler.actors.stages.cut import StagePart, cut_model
from diamond.compiler.actors.stages.estimates import StageEstimate, StageEstimator
from diamond.compiler.actors.stages.program import make_stage_scheme
from diamond.compiler.cost.machine import Engine, Machine
from diamond.compiler.cost.money import CHIPS_PER_HOST
from diamond.compiler.parallelism.stages.block_paths import split_block_name
from diamond.compiler.passes import replan
from diamond.compiler.passes.begin_plan import make_mesh_axes
from diamond.compiler.passes.count_memory import count_bytes
from diamond.compiler.passes.run_passes import WholeModel
from diamond.compiler.passes.trace_task import list_tensors
from diamond.compiler.plan import Plan, TensorSpec, Work
from diamond.compiler.program.estimation.estimates import describe_device
from diamond.dsl.vocabulary import NoCompression, Rotated, Scheme
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.dsl.vocabulary.queries.stages import get_bottleneck
from diamond.runtime.assembly.estimates.engines import (
    find_runnable_stages,
    has_stage_hosts,
)
from diamond.runtime.core.tasks.lengths import convert_lengths
from diamond.runtime.core.training.session import Session
from diamond.runtime.tools.autoconfig import pipelines

# The last stage is tried with up to so many segments fewer than in the even cut.
_MAX_RELIEF = 8
# Scaled work counts so many times, or each near tie would be traced.
_CAUTION = 1.02
_VALUE_BITS = {"bf16": 16, "fp32": 32, "fp64": 64}
# A pass reads the weights about so often, however many examples it has.
_WEIGHT_READS = {"forward": 1, "backward": 3}
_Estimate = tuple[Scheme, list[StageEstimate]]


def find_planned_stages(
    scheme: Scheme, engine: Engine | None = None
) -> HostedPipeline | None:
    """Returns the pipeline whose stages are priced on hosts of their own, if any."""
    hosted = find_runnable_stages(scheme)
    if hosted is None or not has_stage_hosts(hosted, engine):
        return None
    # A stage is one process, which reaches only the accelerators of its host.
    return hosted if engine or hosted.num_host_devices <= CHIPS_PER_HOST else None


def list_cuts(num_blocks: int, num_stages: int, every: int) -> list[tuple[int, ...]]:
    """Returns the numbers of blocks that are worth trying for the stages.

    The head costs the last stage time and memory, and the embedding costs the first
    stage memory. So the cuts relieve those two, and are even in between. A model with
    bottlenecks is cut in whole segments of `every` blocks.

    Example:
        >>> list_cuts(num_blocks=7, num_stages=3, every=1)
        [(2, 2, 3), (1, 3, 3), (2, 3, 2), (1, 4, 2), (3, 3, 1), (2, 4, 1)]
    """

    def spread(total: int, count: int) -> list[int]:
        return [(total + stage) // count for stage in range(count)]

    num_segments = -(-num_blocks // every)
    most, cuts = -(-num_segments // num_stages), []
    for last in range(most, max(most - _MAX_RELIEF, 1) - 1, -1):
        first, *middle = spread(num_segments - last, num_stages - 1)
        relieved = [first - 1, *spread(sum(middle) + 1, len(middle))]
        for segments in [first, *middle], *[relieved] * bool(middle):
            counts = [count * every for count in segments]
            cuts.append((*counts, num_blocks - sum(counts)))
    return [cut for cut in cuts if min(cut) > 0]


class StageTraces:
    """Estimates the stages of candidates, and traces what they share only once.

    Args:
        open_joined: Opens the session of a pipeline's model, as `open_joined_session`.
        machine: The device whose kernels are traced.

    Attributes:
        num_traced: How many pipelines it has traced.
    """

    def __init__(
        self, open_joined: Callable[[HostedPipeline], Session], machine: Machine
    ) -> None:
        self._open_joined, self._device = open_joined, describe_device(machine.name)
        self._sessions: dict[Hashable, Session] = {}
        self._tensors: tuple[TensorSpec, ...] = ()
        self._parts: dict[Hashable, tuple[StagePart, ...]] = {}
        self._estimators: dict[Hashable, StageEstimator] = {}
        self._updates: dict[Hashable, dict[Hashable, StageEstimate]] = {}
        self._layouts: dict[Hashable, list[StageEstimate]] = {}
        self._routed: dict[Hashable, list[StageEstimate]] = {}
        self._latest: dict[Hashable, HostedPipeline] = {}
        self.num_traced = 0

    def has_traced(self, hosted: HostedPipeline) -> bool:
        """Returns whether `estimate` has the stages of a pipeline already."""
        return replan.make_layout_key(hosted.scheme) in self._layouts

    def scale(self, hosted: HostedPipeline) -> _Estimate | None:
        """Like `estimate`, but scaled. None if it is traced, or nothing like it is.

        The memory is a lower bound.
        """
        like = self._latest.get(_make_scaling_key(hosted))
        if like is None or self.has_traced(hosted):
            return None
        codecs = like.pipeline.compression, hosted.pipeline.compression
        if codecs[0] == NoCompression() != codecs[1]:
            return None  # That trace lacks the work of coding, which would look free.
        old = replace(like.scheme, replicas=hosted.scheme.replicas)
        _, stages = self.estimate(like._replace(scheme=old))
        scheme = convert_lengths(hosted.scheme, self._get_session(hosted).data)
        return scheme, [_scale_stage(stage, like, hosted) for stage in stages]

    def estimate(self, hosted: HostedPipeline) -> _Estimate:
        """Returns the scheme with its epochs as steps, and the estimate of each stage.

        The memory leaves out the temporaries of the exchanges.
        """
        session = self._get_session(hosted)
        hosted = hosted._replace(scheme=convert_lengths(hosted.scheme, session.data))
        layout = replan.make_layout_key(hosted.scheme)
        key, scheme = replan.make_message_key(hosted.scheme), make_stage_scheme(hosted)
        if layout not in self._layouts:
            stages = self.trace(hosted, counts_coding=False)
            self._layouts[layout] = self._routed[key] = stages
            self._latest[_make_scaling_key(hosted)] = hosted
            self.num_traced += 1
        # Only their paths are read, which no layout changes.
        self._tensors = self._tensors or list_tensors(session.task)

        def derive(
            shortcut: Callable[..., Plan], stage: StageEstimate
        ) -> StageEstimate:
            whole = WholeModel(self._tensors, stage.part.borrowed)
            return stage._replace(plan=shortcut(stage.plan, scheme, whole))

        if key not in self._routed:
            stages = self._layouts[layout]
            self._routed[key] = [derive(replan.replan_exchanges, x) for x in stages]
        stages = [derive(replan.retime_exchanges, x) for x in self._routed[key]]
        return hosted.scheme, stages

    def trace(self, hosted: HostedPipeline, counts_coding: bool) -> list[StageEstimate]:
        """Returns the estimate of each stage, from traces that other cuts may share."""
        session = self._get_session(hosted)
        pipeline = replace(hosted.pipeline, blocks=(), compression=NoCompression())
        make_key = replan.make_message_key if counts_coding else replan.make_layout_key
        if (key := (make_key(hosted.join_stages()), pipeline)) not in self._estimators:
            sharding = make_mesh_axes(hosted.join_stages()), counts_coding
            self._estimators[key] = StageEstimator(
                task=session.task,
                batch_shapes=session.step_shapes,
                device=self._device,
                counts_coding=counts_coding,
                updates=self._updates.setdefault(sharding, {}),
            )
        return self._estimators[key].estimate(hosted, self._cut(hosted))

    def list_blocks(self, hosted: HostedPipeline) -> list[str]:
        """Returns the values for `blocks = auto`, the one that balances work first."""
        balanced = tuple(len(part.blocks) for part in self._cut(hosted))
        bottleneck = get_bottleneck(hosted.scheme)
        every = bottleneck.every if bottleneck else 1
        cuts = balanced, *list_cuts(sum(balanced), len(balanced), every)
        return [str(list(cut)) for cut in dict.fromkeys(cuts)]

    def count_block_bytes(self, hosted: HostedPipeline) -> int:
        """Returns the bytes of the parameters of the model's first block."""
        task = self._get_session(hosted).task
        path, tensors = task.block_use.path, list_tensors(task)
        places = ((t, split_block_name(path, t.path)) for t in tensors)
        return sum(t.nbytes for t, place in places if place and place[0] == 0)

    def _get_session(self, hosted: HostedPipeline) -> Session:
        key = replan.make_layout_key(hosted.join_stages())
        if key not in self._sessions:
            self._sessions[key] = self._open_joined(hosted)
        return self._sessions[key]

    def _cut(self, hosted: HostedPipeline) -> tuple[StagePart, ...]:
        session = self._get_session(hosted)
        key: Hashable = hosted.axis, hosted.pipeline.blocks
        if hosted.scheme.accelerator and not hosted.pipeline.blocks:
            # The cut follows the memory, in which the codec plays no part.
            layout = replan.make_layout_key(hosted.join_stages())
            key = key, layout, hosted.pipeline.microbatches
        if key not in self._parts:
            self._parts[key] = cut_model(hosted, session.task, session.step_shapes)
        return self._parts[key]


def resize_messages(
    stage: StageEstimate, old: HostedPipeline, new: HostedPipeline
) -> StageEstimate:
    """Returns a stage of `old` with messages for the bits and microbatches of `new`."""
    growth = old.pipeline.microbatches / new.pipeline.microbatches

    def resize(array: Any, cut: int, *, is_gradient: bool) -> Any:
        before = _count_bits(old, cut, is_gradient=is_gradient)
        after = _count_bits(new, cut, is_gradient=is_gradient)
        size = round(growth * after / before * count_bytes(array))
        return jax.ShapeDtypeStruct((size,), "uint8")

    index = stage.part.stage
    return stage._replace(
        activations=[resize(x, index, is_gradient=False) for x in stage.activations],
        gradients=[resize(x, index - 1, is_gradient=True) for x in stage.gradients],
    )


def _count_bits(hosted: HostedPipeline, cut: int, *, is_gradient: bool) -> float:
    """Returns the bits of a value in one message, under `rotated` or no codec."""
    if isinstance(codec := hosted.pipeline.compression, Rotated):
        return pipelines.count_bits(codec, cut, is_gradient=is_gradient)
    return _VALUE_BITS[hosted.scheme.train.precision]


def _make_scaling_key(hosted: HostedPipeline) -> Hashable:
    """Returns what two pipelines must share for one to be scaled from the other."""
    codec = hosted.pipeline.compression
    kind = None if isinstance(codec, Rotated | NoCompression) else codec
    layout = replan.make_layout_key(hosted.join_stages())
    return layout, hosted.axis, hosted.pipeline.blocks, kind


def _scale_stage(
    stage: StageEstimate, old: HostedPipeline, new: HostedPipeline
) -> StageEstimate:
    """Returns what a stage of `old` would cost with the settings of `new`."""
    growth = old.pipeline.microbatches / new.pipeline.microbatches
    weights = sum(t.num_values for t in stage.plan.local_tensors)
    weight_bytes = weights * _VALUE_BITS[stage.plan.precision] / 8
    programs = dict(stage.programs)
    for name in programs.keys() & _WEIGHT_READS:
        work, traffic = programs[name]
        fixed = min(work.product_bytes, _WEIGHT_READS[name] * weight_bytes)
        counts = {key: growth * count for key, count in asdict(work).items()}
        counts["product_bytes"] += (1 - growth) * fixed
        counts["kernels"] = work.kernels
        programs[name] = Work(**{k: _CAUTION * n for k, n in counts.items()}), traffic

    # An unknown part of the temporaries does not grow with the examples.
    least = {name: int(min(growth, 1) * n) for name, n in stage.temporaries.items()}
    for name in least.keys() & _WEIGHT_READS:  # The kept inputs are known to grow.
        least[name] += int(max(growth - 1, 0) * stage.kept)
    return resize_messages(stage, old, new)._replace(
        plan=replace(stage.plan, accumulate=round(stage.plan.accumulate / growth)),
        programs=programs,
        temporaries=least | {"update": stage.temporaries["update"]},
        kept=round(growth * stage.kept),
        products=round(growth * stage.products),
    )
