"""What the devices of a stage compute for one microbatch.

    forward     decodes the previous stage's message, and encodes the next one's
    backward    computes the stage again from the same message, adds to the sums of the
                gradients, and encodes the gradient of its input
    measure     is `forward` for held-out examples, whose metrics the last stage returns

Under `remat`, the backward pass computes one block at a time again, from that block's
input. `forward` therefore also returns those inputs, which are *kept*. Without them,
`backward` would have to compute the stage once more just to find them.

Without `remat`, a stage that has the room keeps its products instead, and `backward`
does not repeat those (`products.py`). Otherwise a microbatch takes no memory on a
device between its two passes, since the host has its message and the kept inputs. The
arithmetic is that of `parallelism/pipeline.py`, so the results equal the mesh engine's.

A message lists the arrays that pass between two blocks. Each has a leading dim for
every mesh axis that splits examples or tokens, so what several devices hold alike, as
under `tensor`, is sent once. If blocks differ, each cut has arrays of its own. Those
may include integers, which take no codec and have no entry in the answer.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import AbstractMesh, PartitionSpec

from diamond.compiler.actors.stages.cut import StageFunction, StagePart
from diamond.compiler.actors.stages.products import CutPasses
from diamond.compiler.actors.stages.slices import SlicedFunction
from diamond.compiler.kernels.quantized_matmul.packing import zero_packed
from diamond.compiler.parallelism.bottleneck import pad_channels
from diamond.compiler.parallelism.sharding import find_full_tensor, shard_tensors
from diamond.compiler.parallelism.stages.messages import (
    StageCodec,
    decode_message,
    encode_message,
)
from diamond.compiler.passes.count_memory import count_bytes
from diamond.compiler.passes.route_exchanges import to_shapes
from diamond.compiler.passes.trace_task import list_tensors
from diamond.compiler.program.measure import make_device_measure
from diamond.compiler.program.peak_memory import count_state_bytes
from diamond.compiler.step.accumulation import split_microbatches
from diamond.compiler.step.context import StepContext
from diamond.compiler.step.model_variables import (
    Variables,
    get_variables_init,
    is_float,
    join_trees,
)
from diamond.compiler.step.offload.gradient import make_section_loss
from diamond.compiler.step.state import add_dims, drop_dims
from diamond.compiler.step.task import Batch, Params, Task, make_zeros, trace_init
from diamond.dsl.vocabulary import NoCompression
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.dsl.vocabulary.queries.stages import (
    get_bottleneck,
    has_token_bits,
    select_cut,
)

Tree = Any
Message = list[Any]  # It is empty where a stage has no neighbor.
# What is kept may take this much memory even where less would keep a stage busy.
_KEPT_BYTES = 2 * 2**30


def limit_under_way(kept_bytes: int, num_stages: int) -> int:
    """Returns how many microbatches may wait for their backward pass at a stage.

    Without a limit, a stage before a slow link would run ahead by a whole step, and
    fill its memory with the `kept_bytes` of each microbatch.

    Example:
        >>> limit_under_way(2**30, num_stages=3), limit_under_way(2**20, num_stages=3)
        (9, 2048)
    """
    # A microbatch is at a device, on an uplink or on a downlink, so three for each
    # stage keep all of those busy. Only small ones need more, to cover the latency.
    return max(3 * num_stages, _KEPT_BYTES // max(kept_bytes, 1))


def find_codec(hosted: HostedPipeline, cut: int) -> StageCodec | None:
    """Returns the codec after the stage `cut`, if that cut exists and has one."""
    codec = hosted.pipeline.compression
    if isinstance(codec, NoCompression) or not 0 <= cut < hosted.axis.size - 1:
        return None
    return select_cut(codec, cut)


class Sums(NamedTuple):
    """What a step's backward passes have added up, with a leading dim for each axis.

    Attributes:
        loss: The mean loss. It stays zero at all stages but the last.
        gradients: One entry for each parameter of the stage, or None if it is frozen.
    """

    loss: jax.Array
    gradients: list[Any]


class StagePasses:
    """The uncompiled passes of a stage, as functions of arrays on its mesh.

    Args:
        context: The stage's own parameters, planned as a model without a pipeline. Its
            mesh may be abstract.
        task: The whole model.
        hosted: The pipeline.
        part: What the stage computes.
        others: Stages on an equal mesh, whose traces of the whole model it may reuse.

    Attributes:
        model: Shards the stage's parameters, and has the whole model's loss.
        summed: The shape of each parameter's entry in `Sums`, on one device.
        scatters_late: Whether ZeRO reduces the sums, and not each microbatch's term.
        keeps_inputs: Whether what is kept are the blocks' inputs, and no products.
        kept_spec: The sharding of what is kept.
    """

    def __init__(
        self,
        context: StepContext,
        task: Task,
        hosted: HostedPipeline,
        part: StagePart,
        others: Sequence[StagePasses] = (),
    ) -> None:
        self._context, self._part, plan = context, part, context.plan
        model = self.model = replace(context.model, task=task)
        self._input_codec = find_codec(hosted, part.stage - 1)
        self._output_codec = find_codec(hosted, part.stage)
        has_codec = hosted.pipeline.compression != NoCompression()
        # A codec rounds a multiple of a gradient differently, and on the mesh engine it
        # sees the gradient before the division by `accumulate`. The loss here already
        # has that division, so `backward` undoes it for as long as gradients travel.
        self._travel_scale = hosted.scheme.train.accumulate if has_codec else 1
        self._bottleneck = get_bottleneck(hosted.scheme)
        zero = model.zero if model.compressed is None else None
        self._scatters_early = zero is not None and zero.stage > 1
        self.scatters_late = zero is not None and zero.stage == 1
        full = [find_full_tensor(tensor, plan.axes) for tensor in plan.tensors]
        self.summed = list(plan.local_tensors) if self._scatters_early else full

        self._hosted, remat = hosted, hosted.scheme.train.remat
        self.keeps_inputs = remat != "none" and not part.is_last
        specs = context.specs
        self.kept_spec = specs.metrics if self.keeps_inputs else specs.per_device
        self._cuts: dict[Any, CutPasses | None] = {}
        # To keep inputs means `remat = full`, which equals `block` without collectives.
        is_full = hosted.num_host_devices == 1 and model.remat == "block"
        alike = [x for x in others if is_full or x.keeps_inputs == self.keeps_inputs]
        self._train: StageFunction | SlicedFunction
        self._measure: StageFunction | SlicedFunction
        if alike:
            self._train, self._measure = alike[0]._train, alike[0]._measure
        else:
            self._train, measure = self._make_functions(task)
            self._measure = others[0]._measure if others else measure

    def _make_functions(self, task: Task) -> tuple[Any, Any]:
        """Returns the whole model's loss and its metrics, as functions of a stage."""
        context, scheme = self._context, self._hosted.scheme
        axes = context.plan.axes
        # These functions see zeros in place of other stages' layers, which only need
        # the shapes that they would have on this device.
        tensors = shard_tensors(list_tensors(task), axes)
        leaves = to_shapes([find_full_tensor(tensor, axes) for tensor in tensors])
        params = jax.tree.unflatten(jax.tree.structure(task.abstract_params()), leaves)
        shapes = join_trees(params, trace_init(get_variables_init(task)))
        assert self.model.loss is not None
        loss = make_section_loss(self.model.loss, task, context.plan.accumulate)
        if self.keeps_inputs:
            # Whatever else a block saved would take a third pass to compute.
            scheme = replace(scheme, train=replace(scheme.train, remat="full"))
        measure = make_device_measure(context._replace(task=task))
        is_estimate = isinstance(context.mesh, AbstractMesh)
        if self._part.form:
            return (
                SlicedFunction(loss, shapes, task, scheme.train.remat, is_estimate),
                SlicedFunction(measure, shapes, task, None, is_estimate),
            )
        make = partial(StageFunction, path=task.block_use.path, is_estimate=is_estimate)
        train = make(loss, shapes, scheme, folds_encoder=True)
        return train, make(measure, shapes, self._hosted.scheme)

    def split_batch(self, batch: Batch) -> Batch:
        """Returns a device's microbatches. Must run inside `shard_map`.

        A weighted loss sums its weights here, so this may communicate with replicas.
        """
        plan = self._context.plan
        parts = split_microbatches(self.model.prepare_batch(batch), plan.accumulate)
        stacked: Batch = add_dims(parts, len(plan.axes))
        return stacked

    def make_sums(self) -> Sums:
        """Returns the zeros with which a step begins."""
        context = self._context
        gradients = context.frozen.drop_gradients(to_shapes(self.summed))
        dtype = jnp.float64 if context.plan.precision == "fp64" else jnp.float32

        def body() -> Any:
            sums = Sums(jnp.zeros((), dtype), make_zeros(gradients))
            return add_dims(sums, len(context.plan.axes))

        sums: Sums = context.shard_map(body, (), context.specs.per_device)()
        return sums

    def trace_ends(self, batches: Batch) -> tuple[Any, Any]:
        """Returns `trace_cut` for the cuts before and after this stage."""
        part = self._part
        before = after = Message(), Message()
        if not part.is_first:
            before = self.trace_cut(batches, part.blocks.start, self._input_codec)
        if not part.is_last:
            after = self.trace_cut(batches, part.blocks.stop, self._output_codec)
        return before, after

    def trace_cut(self, batches: Batch, block: int, codec: StageCodec | None) -> Any:
        """Returns the shapes of the message before a block, and those of its answer."""
        context = self._context

        def body(batches: Batch) -> tuple[Message, Message]:
            batch = drop_dims(batches, len(context.plan.axes))
            first = {name: rows[0] for name, rows in batch.items()}
            x = make_zeros(self._train.trace_input(first, block))
            return self._encode(x, codec), self._encode_gradient(x, x, codec)

        specs = context.specs
        run = context.shard_map(body, (specs.per_device,), specs.metrics)
        return jax.eval_shape(run, batches)

    def trace_held_out(self, batch: Any, block: int) -> Any:
        """Returns the shapes of the message of `measure` before a block."""

        def body(batch: Batch) -> Message:
            x = self._measure.trace_input(batch, block)
            return self._encode(make_zeros(x), codec=None)

        specs = self._context.specs
        in_specs = (specs.for_evaluation(batch),)
        run = self._context.shard_map(body, in_specs, specs.metrics)
        return jax.eval_shape(run, batch)

    def forward(self, model: Any, batches: Batch, index: Any, inputs: Message) -> Any:
        """Returns the message for the next stage, and the inputs or products to keep.

        Args:
            model: The `params` and the `variables` of the state.
            batches: The result of `split_batch`.
            index: Which of those microbatches this is.
            inputs: The message of the previous stage.
        """

        def body(model: Any, batches: Batch, index: Any, inputs: Message) -> Any:
            if cut := self._cut_passes(model, [batches, index, inputs]):
                y, products = cut.forward(model, batches, index, inputs)
                message = self._encode(y, self._output_codec)
                return message, add_dims(products, len(self.kept_spec))
            params, variables, batch = self._read(model, batches, index)
            like = self._train.trace_input(batch, self._part.blocks.start)
            x = self._decode(inputs, like, self._input_codec)
            kept = []

            def keep(x: Tree) -> Tree:
                kept.append(add_dims(x, len(specs.metrics)))
                return x

            y = self._train(self._part, join_trees(params, variables), x, batch, keep)
            message = self._encode(y, self._output_codec)
            return message, kept if self.keeps_inputs else []

        specs = self._context.specs
        out_specs = specs.metrics, self.kept_spec
        run = self._context.shard_map(body, self._list_in_specs(), out_specs)
        return run(model, batches, index, inputs)

    def backward(
        self,
        sums: Sums,
        model: Any,
        batches: Batch,
        index: Any,
        inputs: Message,
        kept: list[Tree],
        gradients: Message,
    ) -> Any:
        """Returns the new sums, and the message for the previous stage.

        `kept` comes from `forward` of the same arguments, and `gradients` is the next
        stage's answer to that.
        """
        context = self._context
        num_axes = len(context.plan.axes)

        def body(sums: Sums, gradients: Message, model: Any, *arguments: Any) -> Any:
            *microbatch, kept = arguments
            given = model, microbatch, gradients, drop_dims(kept, len(self.kept_spec))
            cut = self._cut_passes(model, microbatch)
            results = cut.backward(*given) if cut else self._run_both(*given)[1]
            loss, terms, dx = results
            if self._travel_scale != 1:
                terms = jax.tree.map(
                    lambda x: (x / self._travel_scale).astype(x.dtype), terms
                )
            if self._scatters_early and self.model.zero:
                terms = self.model.zero.reduce_scatter(terms)
            added = Sums(loss, context.frozen.drop_gradients(terms))
            sums = jax.tree.map(jnp.add, drop_dims(sums, num_axes), added)
            codec = self._input_codec
            *_, inputs = microbatch
            x = self._decode(inputs, dx, codec) if has_token_bits(codec) else None
            return add_dims(sums, num_axes), self._encode_gradient(dx, x, codec)

        both = context.specs.per_device, context.specs.metrics
        in_specs = *both, *self._list_in_specs(), self.kept_spec
        run = context.shard_map(body, in_specs, both)
        return run(sums, gradients, model, batches, index, inputs, kept)

    def measure(self, model: Any, batch: Batch, inputs: Message) -> Any:
        """Returns the next stage's message, or at the last stage the metrics by row.

        The message takes no codec. As on the mesh engine, the metrics are thus those of
        the model that `export` writes. The parameters in `model` are one replica's.
        They may have replica dims of size 1, since dropping those outside would copy.
        """
        context, part = self._context, self._part
        shapes = context.trace_stored_params()
        model = (
            jax.tree.map(lambda x, y: x.reshape(y.shape), model[0], shapes),
            model[1],
        )

        def body(model: Any, batch: Batch, inputs: Message) -> Any:
            params, variables = model
            variables = drop_dims(variables, len(context.replica_dims.params))
            layers = join_trees(self.model.to_full(params), variables)
            like = self._measure.trace_input(batch, part.blocks.start)
            x = self._decode(inputs, like, codec=None)
            y = self._measure(part, layers, x, batch)
            return y if part.is_last else self._encode(y, codec=None)

        specs = context.specs
        model_specs = specs.one_replica, specs.state.variables
        in_specs = model_specs, specs.for_evaluation(batch), specs.metrics
        out_specs = specs.eval_batch if part.is_last else specs.metrics
        return context.shard_map(body, in_specs, out_specs)(model, batch, inputs)

    def count_under_way(self, kept_bytes: int) -> int:
        """Returns the most microbatches that wait at once, if each keeps so much."""
        limit = limit_under_way(kept_bytes, self._hosted.axis.size)
        return min(limit, self._context.plan.accumulate)

    def _run_both(
        self, model: Any, microbatch: Any, gradients: Message, kept: Tree = ()
    ) -> Any:
        """Returns the stage's output, and then its loss and its two kinds of gradient.

        `microbatch` has the last three arguments of `forward`. The gradients are those
        of the parameters and of the input.
        """
        part = self._part
        batches, index, inputs = microbatch
        params, variables, batch = self._read(model, batches, index)
        like = self._train.trace_input(batch, part.blocks.start)

        def recall(x: Tree) -> Tree:
            return jax.tree.map(_recall, x, kept.pop(0)) if kept else x

        def run(params: Params, x: Tree) -> Any:
            layers = join_trees(self.model.stop_frozen(params), variables)
            y = self._train(part, layers, x, batch, recall)
            return y["loss"] if part.is_last else y

        decoded = self._decode(inputs, like, self._input_codec)
        y, pull_back = jax.vjp(run, params, decoded)
        dy: Tree
        if part.is_last:
            scale = self.model.loss_scale * self._travel_scale
            loss, dy = y, jnp.full_like(y, scale)
        else:
            floats = [*filter(is_float, y)]
            codec = self._output_codec
            given = iter(self._decode(gradients, floats, codec, is_gradient=True) or ())
            none = partial(np.zeros, dtype=jax.float0)
            loss, dy = 0, [next(given) if is_float(x) else none(x.shape) for x in y]
        return y, (loss, *zero_packed(pull_back(dy)))

    def count_spare_bytes(self) -> int:
        """Returns the room for products and temporaries. A stage without keeps none."""
        if self.keeps_inputs or self._part.is_last:
            return 0
        plan = self._context.plan
        gradients = self._context.frozen.drop_gradients(to_shapes(self.summed))
        # An exchange with other replicas may hold on to the former state.
        needed = min(self._hosted.num_replicas, 2) * count_state_bytes(plan)
        # A microbatch's whole gradients lie beside their sums, which ZeRO may shard.
        zero = self.model.zero if self._scatters_early else None
        num_shards = math.prod(group.size for group in zero.groups) if zero else 1
        needed += (1 + num_shards) * count_bytes(gradients)
        return max(self._part.room - needed, 0)

    def _cut_passes(self, model: Any, microbatch: Any) -> CutPasses | None:
        """Returns the passes that keep their products, if the stage has room for it."""
        if not (spare := self.count_spare_bytes()):
            return None
        key = tuple(map(jax.typeof, jax.tree.leaves(microbatch)))
        if key not in self._cuts:
            _, _, batch = jax.eval_shape(self._read, model, *microbatch[:2])
            encode = partial(self._encode_gradient, codec=self._output_codec)
            sent = self._train.trace_input(batch, self._part.blocks.stop)
            answer = jax.eval_shape(encode, sent, sent)
            cut = CutPasses(self._run_both, model, microbatch, answer)
            needed = cut.estimate_temporaries()
            needed += self.count_under_way(cut.num_bytes) * cut.num_bytes
            self._cuts[key] = cut if needed <= spare else None
        return self._cuts[key]

    def _list_in_specs(self) -> tuple[Any, ...]:
        """Returns the specs of the arguments of `forward`."""
        specs = self._context.specs
        model = specs.state.params, specs.state.variables
        return model, specs.per_device, PartitionSpec(), specs.metrics

    def _read(
        self, model: Any, batches: Batch, index: Any
    ) -> tuple[Params, Variables, Batch]:
        """Returns a device's whole parameters, its variables and one microbatch."""
        context = self._context
        params, variables = drop_dims(model, len(context.replica_dims.params))
        batches = drop_dims(batches, len(context.plan.axes))
        batch = {name: rows[index] for name, rows in batches.items()}
        return self.model.to_full(params), variables, batch

    def _encode(self, x: Tree, codec: StageCodec | None) -> Message:
        """Turns the arrays between two blocks into a message."""
        message = list(x or ())
        for index in self._find_activations(message):
            sent = self._trim(message[index])
            if codec is not None:
                sent = encode_message(codec, sent, is_gradient=False)
            message[index] = sent
        stacked: Message = add_dims(message, len(self._context.specs.metrics))
        return stacked

    def _encode_gradient(self, dx: Tree, x: Tree, codec: StageCodec | None) -> Message:
        """Like `_encode`, for the gradients of `x`. Only bits by token need `x`."""
        message = list(filter(is_float, dx or ()))
        floats = list(filter(is_float, x or ()))
        for index in self._find_activations(message):
            sent = self._trim(message[index])
            if codec is not None:
                own = self._trim(floats[index]) if floats else None
                sent = encode_message(codec, sent, is_gradient=True, activations=own)
            message[index] = sent
        stacked: Message = add_dims(message, len(self._context.specs.metrics))
        return stacked

    def _decode(
        self,
        message: Message,
        like: Tree,
        codec: StageCodec | None,
        *,
        is_gradient: bool = False,
    ) -> Tree:
        """Inverts `_encode`, given the shapes of the arrays. No message gives None."""
        if not message:
            return None
        x = drop_dims(message, len(self._context.specs.metrics))
        for index in self._find_activations(like):
            if codec is not None:
                sent = jax.eval_shape(self._trim, like[index])
                x[index] = decode_message(
                    codec, x[index], sent, is_gradient=is_gradient
                )
            x[index] = pad_channels(x[index], like[index].shape[-1])
        return x

    def _find_activations(self, arrays: Tree) -> list[int]:
        """Returns the positions of the arrays of a cut that a codec may round.

        Equal blocks pass on activations, and perhaps a mixture's routing statistics,
        which have fewer dims. Between unlike blocks, the ranks of activations differ.
        """
        rank = 2 if self._part.form else max((x.ndim for x in arrays), default=0)
        return [at for at, x in enumerate(arrays) if x.ndim >= rank and is_float(x)]

    def _trim(self, x: jax.Array) -> jax.Array:
        """Cuts off the zeros with which a bottleneck's narrow tensor is padded."""
        return x[..., : self._bottleneck.width] if self._bottleneck else x


@jax.custom_jvp
def _recall(x: jax.Array, kept: jax.Array) -> jax.Array:
    """Returns the kept value of `x`, which is thus differentiated but not computed."""
    return kept


_recall.defjvp(lambda values, tangents: (values[1], tangents[0]))
