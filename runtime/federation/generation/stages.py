"""Computes one stage's part of a language model, for the new tokens of a text.

A stage reads the arrays of its training state where they lie, and writes none of them.
As in an evaluation, its activations take no codec, so the text is that of the model
which `export` writes. The coordinator has the same objects, only for their shapes.
"""

from abc import ABC, abstractmethod
from functools import cached_property
from typing import Any

import jax
import numpy as np
from flax.nnx.traversals import flatten_mapping, unflatten_mapping

from diamond.compiler.actors.stages.cut import StageFunction, StagePart
from diamond.compiler.actors.stages.slices import SlicedFunction
from diamond.compiler.backend.compat import use_fp32_products
from diamond.compiler.kernels.precision import widen_to_fp32
from diamond.compiler.program.measure import trace_model
from diamond.compiler.step.task import Batch, Params
from diamond.dsl.vocabulary.data import Chats, Text
from diamond.dsl.vocabulary.external_models.hugging_face import count_positions
from diamond.dsl.vocabulary.external_models.imported import Imported
from diamond.dsl.vocabulary.models import Transformer
from diamond.runtime.actors.messages import Array, Layouts
from diamond.runtime.actors.stages.job import StageJob
from diamond.runtime.core.training.session import Session
from diamond.runtime.federation.generation.protocol import Decode
from diamond.runtime.inference import decoders
from diamond.runtime.inference.trained_run import TrainedRun, build_model

# A text may have this many tokens even if the rows of training are shorter. Without any
# limit, a long chat could take the memory that a site needs to train.
MIN_POSITIONS = 4096


def generates_text(session: Session) -> bool:
    """Returns whether a pipeline has a language model that its stages can sample."""
    scheme = session.scheme
    if not isinstance(scheme.data, Text | Chats):
        return False
    if isinstance(scheme.model, Imported):
        # A loss of the user's own hides the model's logits.
        return session.task.predictions is not None
    return isinstance(scheme.model, Transformer)


def open_stage_decoder(job: StageJob) -> StageDecoder:
    """Returns the decoder of a pipeline that `generates_text`. Nothing is traced."""
    session = job.session
    config = session.scheme.model
    if isinstance(config, Transformer):
        return CachedStageDecoder(session, config)
    return PlainStageDecoder(session, has_unlike_blocks=bool(job.parts[0].form))


class StageDecoder(ABC):
    """Describes what crosses each cut of a model, and computes one of its stages.

    Attributes:
        num_positions: The most tokens of a text.
        vocab_size: The number of tokens that the model knows.
        max_chunk: The most tokens of one message.
        has_cache: Whether a token costs less than a whole row.
        reads_variables: Whether its `layers` have the model's buffers too.
    """

    num_positions: int
    vocab_size: int
    max_chunk: int
    has_cache: bool
    reads_variables: bool

    def list_inputs(self, part: StagePart, num_tokens: int) -> Layouts:
        """Returns the arrays that a stage gets for some tokens."""
        return [] if part.is_first else self._list_cut(part.blocks.start, num_tokens)

    def list_outputs(self, part: StagePart, num_tokens: int) -> Layouts:
        """Returns the arrays that a stage sends for some tokens."""
        return [] if part.is_last else self._list_cut(part.blocks.stop, num_tokens)

    @abstractmethod
    def _list_cut(self, block: int, num_tokens: int) -> Layouts:
        """Returns the arrays that cross the cut before a block."""

    @abstractmethod
    def compute(self, part: StagePart, layers: Params, request: Decode) -> list[Array]:
        """Returns the arrays for the next stage. `part` is the same in all calls.

        The last stage returns the logits at the end of the text, and nothing before.
        """

    @abstractmethod
    def clear(self) -> None:
        """Frees what is kept of the text."""


class CachedStageDecoder(StageDecoder):
    """Computes the built-in transformer as one machine does, in at least fp32."""

    has_cache = True
    reads_variables = False

    def __init__(self, session: Session, config: Transformer) -> None:
        self._session = session
        self._config = config
        self._layers: decoders.CachedLayers | None = None
        self._width = config.boundary.width if config.boundary else config.width
        longest = max(config.context, MIN_POSITIONS)
        self.num_positions = count_positions(config) or longest
        self.vocab_size = session.task.abstract_params()["embed"].shape[0]
        self.max_chunk = decoders.CHUNK_TOKENS

    def _list_cut(self, block: int, num_tokens: int) -> Layouts:
        is_fp64 = self._session.scheme.train.precision == "fp64"
        return [("float64" if is_fp64 else "float32", (1, num_tokens, self._width))]

    def compute(self, part: StagePart, layers: Params, request: Decode) -> list[Array]:
        """Adds the tokens to the stage's cache."""
        cached = self._layers = self._layers or self.build_layers(part)
        cached.reserve(request.length)
        x = cached.pass_blocks(layers, request.tokens, request.start, *request.arrays)
        if not part.is_last:
            return [x[..., : self._width]]
        if request.stop < request.length:
            return []
        return [np.asarray(cached.compute_logits(layers, x))]

    def build_layers(self, part: StagePart) -> decoders.CachedLayers:
        """Builds the model that `sample` would load, from the shapes of its weights."""
        session = self._session
        train = session.scheme.train
        tensors = {}
        narrow = {}
        for tensor in session.plan.tensors:
            name = tensor.path.replace("/", ".")
            tensors[name] = jax.ShapeDtypeStruct(tensor.shape, tensor.dtype)
            if tensors[name].dtype.itemsize < 4:
                narrow[name] = session.task.packings.get(tensor.path)
        run = TrainedRun(
            directory=session.root,
            scheme=session.scheme,
            step=0,
            tensors=tensors,
            has_user_loss=False,
            narrow=narrow,
        )
        # Merging the adapters would take a second copy of the stage.
        model, shapes = build_model(run, merges=False)
        return decoders.CachedLayers(
            decoders.limit_window(self._config, train),
            model,
            shapes=shapes,
            blocks=part.blocks,
            precision=train.precision,
        )

    def clear(self) -> None:
        """Frees the cache."""
        if self._layers:
            self._layers.clear()


class PlainStageDecoder(StageDecoder):
    """Computes an imported model on a whole row, in the precision of its training.

    The model is causal, so a new token changes no activation of an earlier one. A stage
    therefore keeps its inputs, and only those of the new tokens cross a link.
    """

    has_cache = False
    reads_variables = True

    def __init__(self, session: Session, *, has_unlike_blocks: bool) -> None:
        self._has_unlike_blocks = has_unlike_blocks
        self._session = session
        self.num_positions = self.max_chunk = session.row_shapes["x"].shape[1]
        self.vocab_size = session.data.num_classes or 0
        self._cuts: dict[int, list[jax.ShapeDtypeStruct]] = {}
        precision = session.scheme.train.precision
        trace = use_fp32_products(jax.default_backend(), precision)(self._trace)
        self._run = jax.jit(trace, static_argnums=0)
        self._row = np.full((1, self.num_positions), -1, np.int32)
        self._inputs: list[Array] = []

    @cached_property
    def _function(self) -> StageFunction | SlicedFunction:
        """The logits at one position, cut as the loss is in training."""
        task = self._session.task
        assert task.predictions is not None
        predict = task.predictions.predict

        def compute_logits(layers: Params, batch: Batch) -> Any:
            return [widen_to_fp32(predict(layers, batch)[0, batch["last"][0]])]

        shapes = trace_model(task)
        if self._has_unlike_blocks:
            return SlicedFunction(compute_logits, shapes, task, remat=None)
        scheme = self._session.scheme
        return StageFunction(compute_logits, shapes, scheme, task.block_use.path)

    def _make_batch(self, length: int) -> dict[str, Any]:
        return {"x": self._row.copy(), "last": np.array([length - 1], np.int32)}

    def _trace_cut(self, block: int) -> list[jax.ShapeDtypeStruct]:
        if block not in self._cuts:
            self._cuts[block] = self._function.trace_input(self._make_batch(1), block)
        return self._cuts[block]

    def _select_tokens(self, array: Array, start: int, stop: int) -> Array:
        """Returns a view of some tokens, or all of an array with no clear such dim."""
        dims = [i for i, size in enumerate(array.shape) if size == self.num_positions]
        # The width of `[1, tokens, width]` may well equal the number of tokens.
        if len(dims) == 1 or (array.ndim == 3 and dims == [1, 2]):
            return array[(slice(None),) * dims[0] + (slice(start, stop),)]
        return array

    def _list_cut(self, block: int, num_tokens: int) -> Layouts:
        layouts = []
        for like in self._trace_cut(block):
            sent = self._select_tokens(np.broadcast_to(0, like.shape), 0, num_tokens)
            layouts.append((like.dtype.name, sent.shape))
        return layouts

    def compute(self, part: StagePart, layers: Params, request: Decode) -> list[Array]:
        """Enters the new tokens into the row, and computes all of it."""
        start = request.start
        stop = request.stop
        self._row[0, start:] = -1  # This is the padding of an imported model.
        self._row[0, start:stop] = request.tokens
        if not (part.is_first or self._inputs):
            cut = self._trace_cut(part.blocks.start)
            self._inputs = [np.zeros(like.shape, like.dtype) for like in cut]
        for kept, new in zip(self._inputs, request.arrays, strict=True):
            self._select_tokens(kept, start, stop)[...] = new
        batch = self._make_batch(stop)
        outputs = [*map(np.asarray, self._run(part, layers, self._inputs, batch))]
        if part.is_last:
            return outputs if stop == request.length else []
        return [self._select_tokens(array, start, stop) for array in outputs]

    def _trace(self, part: StagePart, layers: Params, x: Any, batch: Batch) -> Any:
        shapes = flatten_mapping(trace_model(self._session.task))
        # A training state has further dims of size 1.
        arrays = {
            path: array.reshape(shapes[path].shape)
            for path, array in flatten_mapping(layers).items()
        }
        return self._function(part, unflatten_mapping(arrays), x or None, batch)

    def clear(self) -> None:
        """Frees the kept inputs."""
        self._inputs = []
