"""Runs a graph in step with PyTorch, and compares the two after every block.

The graph gets only the model's input, and passes its own values from block to block, so
wrong wiring shows as a wrong block. Where a block's result differs from PyTorch's only
by rounding, PyTorch's takes its place, so that rounding does not pile up with depth.
Any larger difference is carried on to the logits.

A block is a *repeat* if an earlier one has the same nodes and gets the same masks. On a
long row, both sides may skip the repeats, which are then compared on a short row. The
graph under test is not trusted to say which those are: the short row's graph must agree
on the nodes, and PyTorch on the masks.

Both sides read a block's weights at about the same time, which makes one pass over the
disk. This module needs no PyTorch. `weightless.py` runs that side.
"""

import functools
import itertools
from collections import Counter, deque
from collections.abc import Hashable, Iterable
from dataclasses import replace
from typing import Any, NamedTuple
from unittest import mock

import jax
import numpy as np

from diamond.compiler.backend.compat.compilation import UNOPTIMIZED
from diamond.runtime.extensions.external_models.graphs.graph import (
    GraphModel,
    Node,
    Ref,
    map_refs,
)
from diamond.runtime.extensions.external_models.graphs.interpreter import run_graph
from diamond.runtime.extensions.external_models.graphs.operators.table import OPERATORS
from diamond.runtime.extensions.external_models.graphs.subgraphs import (
    Subgraph,
    cut_subgraphs,
)
from diamond.runtime.extensions.external_models.imported.sliced_weights import (
    SLICED_OPERATORS,
    SlicedWeights,
)

# The graph's logits may differ from PyTorch's by this fraction of the largest logit.
# Rounding errors stay far below it, and a wrong graph lies far above.
TOLERANCE = 1e-3
# Up to the first of these fractions, a block's difference counts as rounding. Beyond
# the second, the block is refused at once.
ROUNDING, BLOCK_TOLERANCE = 1e-4, 1e-2
# A subgraph that reads fewer values takes longer to compile than to run.
_SMALL_SUBGRAPH = 2**20
_run_unoptimized = jax.jit(run_graph, static_argnums=0, compiler_options=UNOPTIMIZED)
_attend = OPERATORS["scaled_dot_product_attention"]


class Repeat(NamedTuple):
    """The subgraph of a block, and the name of the first block of its kind."""

    subgraph: Subgraph
    source: str


def list_repeats(model: GraphModel) -> list[Repeat]:
    """Returns the repeats that only map the result of the block before to their own."""
    graph = model.graphs["eval"]
    subgraphs = cut_subgraphs(model, graph)
    calls = Counter(subgraph.block for subgraph in subgraphs)
    sources: dict[Hashable, str] = {}
    repeats = []
    for before, subgraph in itertools.pairwise(subgraphs):
        learned = tuple(subgraph.reads[at] for at in subgraph.learned)
        kind = subgraph.graph, *(ref for ref in subgraph.reads if ref not in learned)
        # A subgraph may end with code that the model runs between two blocks.
        makers = [
            graph.nodes[x.key].block
            for x in (*learned, *subgraph.writes)
            if x.kind == "node"
        ]
        is_plain = learned == before.writes and makers == [before.block, subgraph.block]
        if kind in sources and is_plain and before.block and calls[subgraph.block] == 1:
            repeats.append(Repeat(subgraph, sources[kind]))
        sources.setdefault(kind, subgraph.block)
    return repeats


def confirm_repeats(repeats: Iterable[Repeat], verified: GraphModel) -> list[Repeat]:
    """Returns the repeats that are of their source's kind in `verified` too."""
    sources = {subgraph.block: source for subgraph, source in list_repeats(verified)}
    # Two kinds may be one on a short row, which makes a source itself a repeat there.
    return [
        repeat
        for repeat in repeats
        if sources.get(repeat.subgraph.block)
        == sources.get(repeat.source, repeat.source)
    ]


class Comparison:
    """One run of a model's graph for evaluation, on the input `x`.

    The blocks of `skipped`, which come from `list_repeats`, pass on their input.

    Attributes:
        blocks: The blocks that can be compared. A block that the model comes back to
            after other code cannot, and is checked by what follows it.
        expected: The caller puts here the arrays that a block returns in PyTorch.
        skipped: Those repeats, by the names of their blocks. The caller may remove one
            that the graph has yet to reach.
    """

    def __init__(
        self,
        model: GraphModel,
        weights: SlicedWeights,
        x: Any,
        skipped: Iterable[Repeat] = (),
    ) -> None:
        self.skipped = {repeat.subgraph.block: repeat for repeat in skipped}
        self._model, self._weights = model, weights
        self._graph = model.graphs["eval"]
        # `cut_subgraphs` cuts wherever the nodes' block changes. With these labels,
        # each node with a large weight becomes a subgraph too, and all tensors become
        # inputs.
        nodes = [
            node._replace(block=f"{node.block}#{at if self._is_sliced(node) else ''}")
            for at, node in enumerate(self._graph.nodes)
        ]
        subgraphs = cut_subgraphs(model, replace(self._graph, nodes=nodes))
        self._num_readers = Counter(ref for x in subgraphs for ref in x.reads)
        # The last subgraph has no nodes, and only reads the logits.
        spans = itertools.groupby(subgraphs[:-1], lambda x: x.block.partition("#")[0])
        self._spans = deque((block, [*span]) for block, span in spans)
        self._values = {Ref("input", 0): x}
        self._suspect = ""
        calls = Counter(block for block, _ in self._spans)
        self.blocks = [block for block in model.blocks if calls[block] == 1]
        self.expected: dict[str, list[Any]] = {}

    def advance(self, until: str | None = None) -> None:
        """Runs the graph up to a block, and raises `ValueError` at a wrong one."""
        while self._spans and self._spans[0][0] != until:
            block, subgraphs = self._spans.popleft()
            if repeat := self.skipped.get(block):
                [position] = repeat.subgraph.learned
                [result] = repeat.subgraph.writes
                self._values[result] = self._values[repeat.subgraph.reads[position]]
            for subgraph in subgraphs:
                if not repeat:
                    results = self._run(subgraph)
                    self._values.update(zip(subgraph.writes, results, strict=True))
                self._num_readers.subtract(subgraph.reads)
                live = (x for x in self._values.items() if self._num_readers[x[0]])
                self._values = dict(live)
            written = (ref for subgraph in subgraphs for ref in subgraph.writes)
            self._compare(block, [ref for ref in written if ref in self._values])

    def finish(self, logits: Any) -> str:
        """Says how far the logits differ, or raises `ValueError` if that is too far."""
        self.advance()
        difference = np.abs(np.asarray(self._read(self._graph.outputs[0])) - logits)
        finding = f"the graph's logits differ from PyTorch's by {difference.max():.1e}"
        if not difference.max() <= TOLERANCE * np.abs(logits).max():
            raise ValueError(finding + self._suspect)
        return finding

    def _is_sliced(self, node: Node) -> bool:
        if node.op.partition(".")[0] not in SLICED_OPERATORS:
            return False
        name = node.args["weight"].key
        return name in self._weights.tensors and self._weights.is_large(name)

    def _read(self, ref: Ref) -> Any:
        if ref.kind == "tensor":
            value = self._model.tensors[ref.key].value
            return self._weights.read(ref.key) if value is None else value
        is_constant = ref.kind == "constant"
        return self._graph.constants[ref.key] if is_constant else self._values[ref]

    def _run(self, subgraph: Subgraph) -> Any:
        node = self._graph.nodes[subgraph.indices[-1]]
        if subgraph.writes and self._is_sliced(node):
            operator = getattr(self._weights, node.op.partition(".")[0])
            args = {**node.args, "weight": node.args["weight"].key}
            return [operator(**map_refs(self._read, args))]
        inputs = [*map(self._read, subgraph.reads)]
        is_small = sum(x.size for x in jax.tree.leaves(inputs)) < _SMALL_SUBGRAPH
        run = _run_unoptimized if is_small else run_graph
        rows = {} if is_small else {"scaled_dot_product_attention": _attend_by_heads}
        with jax.default_matmul_precision("highest"), mock.patch.dict(OPERATORS, rows):
            outputs, _ = run(subgraph.graph, inputs, {}, jax.random.key(0))
        # Otherwise the weights of many subgraphs might wait in JAX's queue.
        return jax.block_until_ready(outputs)

    def _compare(self, block: str, results: list[Ref]) -> None:
        """Compares the values that a block passes on with PyTorch's."""
        least = []
        for expected in self.expected.pop(block, ()):
            # A graph does not record which of these values the block has returned, and
            # which it has stored, as Gemma 4 does with its keys. So the closest counts.
            alike = (k for k in results if np.shape(self._values[k]) == expected.shape)
            errors = {ref: _measure_error(self._values[ref], expected) for ref in alike}
            for ref in sorted(errors, key=errors.__getitem__)[:1]:
                least.append(errors[ref])
                if errors[ref] <= ROUNDING:
                    self._values[ref] = expected
        # One match is enough, since the graph lacks any result that nothing reads.
        if not (error := min(least, default=0)) <= BLOCK_TOLERANCE:
            fact = f"`{block}` differs from PyTorch's by {error:.1e} of its output"
            raise ValueError(f"the graph's block {fact}{self._suspect}")
        if error > ROUNDING and not self._suspect:
            self._suspect = f", and the first block that differs is `{block}`"


@functools.wraps(_attend)
def _attend_by_heads(**args: Any) -> Any:
    """Attends with one head at a time, since the scores of all may take gigabytes."""
    count = args["query"].shape[-3]
    arrays = {name: x for name, x in args.items() if np.ndim(x) > 2}

    def attend(head: Any) -> Any:
        # Several heads may share their keys and values, and all may share the mask.
        own = {k: x.take(head * x.shape[-3] // count, -3) for k, x in arrays.items()}
        return _attend(**args | own | {"enable_gqa": False})

    return jax.numpy.moveaxis(jax.lax.map(attend, np.arange(count)), 0, -3)


def _measure_error(found: Any, expected: Any) -> float:
    """Returns the largest difference, relative to the values of the same token."""
    # In a trained model, a few tokens have values that are thousands of times larger
    # than the rest. As a common scale, they would hide an error in all other tokens.
    sizes = np.abs(expected)
    scales = sizes.max(-1, keepdims=True)
    errors = np.abs(np.asarray(found) - expected).max(-1, keepdims=True)
    # The floor is for features that an activation has all set to zero, or nearly so.
    return float((errors / scales.clip(sizes.mean() / 10 or 1)).max())
