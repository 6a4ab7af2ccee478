"""Evaluates a trace again, with its blocks recomputed, looped or replaced.

This does for any model what `apply_blocks` does for a built-in one. The function of
the model, such as its loss, is traced as it is written. Its equations then run again,
except that each chain of blocks (`block_chains.py`) goes where the `LoopSettings` say.
All code before, between and after the blocks stays as it is.
"""

import contextlib
import functools
import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from operator import itemgetter
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax.nnx.traversals import flatten_mapping, unflatten_mapping

from diamond.compiler.backend.compat import is_var, read_atom, run_equations
from diamond.compiler.parallelism.layers.block_loop import (
    BlockFeed,
    LoopSettings,
    get_loop_settings,
    is_looped,
    make_feed,
    mark_block,
    scan_blocks,
    stack_blocks,
)
from diamond.compiler.parallelism.layers.remat import checkpoint_block
from diamond.compiler.parallelism.rows import RowSubset
from diamond.compiler.parallelism.stages.block_paths import BlockParameter, Keys
from diamond.compiler.step.offload.sections import NoSectionsError
from diamond.compiler.step.task import Params, gather_batch
from diamond.runtime.core.models.block_chains import Chain, iter_scanned, iter_unrolled
from diamond.runtime.core.models.blocks import NoLoopError
from diamond.runtime.core.models.eight_bit_layers import replace_products
from diamond.runtime.core.models.modes import Mode, get_mode
from diamond.runtime.core.models.weight_trace import (
    Atom,
    Traced,
    WeightTrace,
    is_gather,
    trace_function,
)

Tree = Any


@dataclass(frozen=True, eq=False)
class TracedBlocks:
    """The blocks of a model, as its parameters. This is a `FunctionalModule.router`.

    Attributes:
        names: The keys of all the model's parameters.
        parameters: Those of its blocks, by their keys within a block.
        layers: The number of the layer that each of some parameters belongs to. Any
            unrolled blocks come first, and are followed by layers that only `remat`
            can use, since they differ or form another list.
        remat: Which activations the layers recompute.
        products: The format of eight bits in which they multiply, or `none`.
        matrices: The parameters that may be multiplied in that format.
    """

    names: frozenset[Keys]
    parameters: Mapping[Keys, BlockParameter]
    layers: Mapping[Keys, int]
    remat: str = "none"
    products: str = "none"
    matrices: frozenset[Keys] = frozenset()

    @property
    def length(self) -> int:
        """The number of blocks."""
        return next((len(x.places) for x in self.parameters.values()), 0)

    @property
    def is_scanned(self) -> bool:
        """Whether the model stacks the parameters of its blocks."""
        return any(x.dim is not None for x in self.parameters.values())

    def __call__(
        self, model: Any, function: Callable[..., Any], params: Params, *args: Any
    ) -> Any:
        """Computes `function(model, params, *args)`."""
        settings = get_loop_settings()
        is_supplied = bool(settings.make_feed or settings.replace_blocks)
        has_products = self.products != "none" and get_mode() == Mode.TRAINING
        arrays = flatten_mapping(params).values()
        # Outside a trace, a loop would be compiled anew in every call.
        is_traced = any(isinstance(x, jax.core.Tracer) for x in arrays)
        is_deep = is_looped(self.length, self.remat) and not self.is_scanned
        has_loop = is_deep and is_traced and settings.is_enabled
        is_changed = is_supplied or has_products or has_loop or settings.marks_blocks
        # Another trace would hide the look-ups from a table that only records them.
        is_recorded = any(isinstance(x, RowSubset) and x.on_lookup for x in arrays)
        if is_recorded or not (is_changed or self.remat != "none"):
            return function(model, params, *args)
        bound = functools.partial(function, model)
        traced = trace_function(bound, self.names, params, *args)
        if has_products:
            traced = self.replace_products(traced)
        chains: list[Chain] = []
        if is_supplied:
            trace, chains = self.find_chains(traced)
        else:
            trace = WeightTrace(traced, self.layers, opens_scans=True)
            if has_loop and not settings.marks_blocks:
                with contextlib.suppress(NoLoopError):
                    chains = self._list_unrolled(trace)
        outputs = _Replay(self, trace, traced, settings).run(chains)
        return jax.tree.unflatten(traced.result, outputs[: traced.result.num_leaves])

    def replace_products(self, traced: Traced) -> Traced:
        """Returns a trace in which the blocks' linear layers multiply in eight bits."""
        names = {keys for x in self.parameters.values() for keys in x.places}
        # A numbered layer with a single matrix may well be the head.
        matrices = [x for x in self.layers if x in self.matrices]
        counts = Counter(self.layers[keys] for keys in matrices)
        names.update(keys for keys in matrices if counts[self.layers[keys]] > 1)
        return replace_products(traced, names & self.matrices, self.products)

    def _list_unrolled(
        self, trace: WeightTrace, compares_rules: bool = False
    ) -> list[Chain]:
        if self.is_scanned:
            return []
        admitted = {*self.parameters.values()}
        return [*iter_unrolled(trace, self.length, admitted, compares_rules)]

    def find_chains(
        self, traced: Traced, compares_rules: bool = False
    ) -> tuple[WeightTrace, list[Chain]]:
        """Returns the chains, if nothing else needs the parameters of the blocks.

        Raises:
            NoLoopError: Otherwise.
        """
        layers = {keys: n for keys, n in self.layers.items() if n < self.length}
        layers = {} if self.is_scanned else layers
        trace = WeightTrace(traced, layers, self.is_scanned)
        chains = self._list_unrolled(trace, compares_rules)
        if self.is_scanned:
            scans = iter_scanned(trace, {*self.parameters.values()})
            chains = [chain for chain in scans if chain.weights]
        if not chains:
            raise NoLoopError("the model does not call all of them in turn")
        read = {trace.names.get(x, ()) for x in find_outside(trace, chains)}
        for parameter in self.parameters.values():
            for keys in sorted(read.intersection(parameter.places)):
                raise NoLoopError(f"code outside its block reads `{'/'.join(keys)}`")
        return trace, chains


def find_outside(trace: WeightTrace, chains: list[Chain]) -> set[Atom]:
    """Returns the variables that the code around the chains reads or computes."""
    inputs = [x for chain in chains for x in chain.inputs]
    outputs = {x for chain in chains for x in chain.outputs}
    return trace.find_needed([*trace.roots, *inputs], outputs)


class _Replay:
    """One evaluation of a trace. A value is computed once something needs it."""

    def __init__(
        self,
        blocks: TracedBlocks,
        trace: WeightTrace,
        traced: Traced,
        settings: LoopSettings,
    ) -> None:
        self._blocks, self._trace, self._settings = blocks, trace, settings
        self._params, self._values = traced.params, trace.values
        self._names = {x: keys for keys, x in blocks.parameters.items()}
        self._remat, self._example = blocks.remat, trace.values[traced.data[-1]]
        self._spans: dict[int, int] = {}
        self._scans: dict[int, Chain] = {}
        if settings.marks_blocks:
            # A later run is code after the blocks, which reads their parameters.
            order = [run.layer for run in trace.runs]
            count = len(order) - order[::-1].index(max(order)) if order else 0
            self._spans = {at: n for at, n in _find_spans(trace).items() if n < count}
        elif self._remat != "none":
            self._spans = _find_spans(trace)
            scans = iter_scanned(trace, ())
            self._scans = {trace.makers[next(iter(x.outputs))]: x for x in scans}

    def run(self, chains: list[Chain]) -> list[Any]:
        """Returns the outputs of the trace."""
        outside = find_outside(self._trace, chains)
        for chain in chains:
            self._compute(chain.inputs)
            # Results by block are stacked, so only those that are read are kept.
            read = outside.difference(chain.exits)
            results = [x for x in chain.results if not read.isdisjoint(x[1])]
            self._run_chain(replace(chain, results=results), chain is chains[-1])
        self._compute(self._trace.roots)
        run_equations((x for x in self._trace.equations if not x.outvars), self._values)
        return [read_atom(x, self._values) for x in self._trace.outputs]

    def _compute(self, atoms: list[Atom]) -> None:
        trace, values = self._trace, self._values
        missing = trace.find_needed(atoms, values).difference(values)
        positions = sorted({trace.makers[x] for x in missing})
        for span, group in itertools.groupby(positions, self._find_span):
            if span is not None and self._settings.marks_blocks:
                with mark_block(trace.runs[span].layer):
                    run_equations([trace.equations[at] for at in group], values)
                continue
            if span is not None:
                self._recompute([*group])
                continue
            for position in group:
                equation = trace.equations[position]
                if position in self._scans:
                    self._run_chain(self._scans[position])
                elif is_gather(equation):
                    x = read_atom(equation.invars[0], values)
                    values[equation.outvars[0]] = gather_batch(x)
                else:
                    run_equations([equation], values)

    def _find_span(self, position: int) -> int | None:
        is_apart = position in self._scans or is_gather(self._trace.equations[position])
        return None if is_apart else self._spans.get(position)

    def _recompute(self, positions: list[int]) -> None:
        """Runs the equations of a layer under `remat`."""
        trace, values = self._trace, self._values
        equations, inside = [trace.equations[at] for at in positions], set(positions)
        made = [x for equation in equations for x in equation.outvars]
        read = (x for each in equations for x in each.invars if is_var(x))
        operands = {x: values[x] for x in read if x in values}
        saved = [x for x in operands if x in trace.activations]
        results = [x for x in made if not inside.issuperset(trace.readers[x])]

        def run(activations: list[Any]) -> list[Any]:
            own = operands | dict(zip(saved, activations, strict=True))
            run_equations(equations, own)
            return [own[x] for x in results]

        outputs = checkpoint_block(run, self._remat)([values[x] for x in saved])
        values.update(zip(results, outputs, strict=True))

    def _read(self, atom: Atom) -> Any:
        value = read_atom(atom, self._values)
        return value if is_var(atom) else jnp.asarray(value, atom.aval.dtype)

    def _apply_block(
        self, chain: Chain, weights: Tree, own: list[Any], x: list[Any]
    ) -> tuple[list[Any], list[Any]]:
        """Returns what a block passes to the next, and its further results."""
        known = {each: self._read(atom) for each, atom in chain.shared.items()}
        known |= self._prepare_weights(chain, weights)
        known.update(zip([*chain.own, *chain.entries], [*own, *x], strict=True))
        run_equations(chain.equations, known)
        results = [read_atom(y, known) for y, _ in chain.results]
        return [read_atom(y, known) for y in chain.carried], results

    def _run_chain(self, chain: Chain, is_last: bool = False) -> None:
        """Runs the blocks of a chain, whose inputs have been computed."""
        values, apply = self._values, functools.partial(self._apply_block, chain)
        stacks = [_join(map(self._read, atoms)) for atoms in chain.own.values()]
        x = [*map(self._read, chain.entries.values())]
        if chain.weights and self._settings.replace_blocks is not None:
            x, results = self._replace_blocks(chain, stacks, x)
        elif self._remat == "offload":  # See `is_looped`.
            rows = []
            for index in range(chain.length):
                block = functools.partial(apply, {}, [*map(itemgetter(index), stacks)])
                x, row = checkpoint_block(block, self._remat)(x)
                rows.append(row)
            results = stack_blocks(rows)
        else:
            feed = self._make_feed(chain)
            x, results = scan_blocks(apply, feed, stacks, x, self._remat)
            if is_last:
                x, late = feed.finish(x)
                for keys, array in flatten_mapping(late).items():
                    param = self._params[keys]
                    values[param] = array.astype(param.aval.dtype)
        for (_, targets), stack in zip(chain.results, results, strict=True):
            rows = [stack] if len(targets) == 1 else [*jnp.unstack(stack)]
            values.update(zip(targets, rows, strict=True))
        values.update(zip(chain.exits, x, strict=True))

    def _replace_blocks(
        self, chain: Chain, stacks: list[Any], x: list[Any]
    ) -> tuple[list[Any], list[Any]]:
        """Gives `replace_blocks` a block, and returns the exits and further results."""
        settings, index = self._settings, self._settings.block_index
        # A row of a stack would have a derivative of the size of the whole stack.
        weights = (
            settings.block if self._blocks.is_scanned else self._read_block(chain, 0)
        )
        # A counter or a key need not pass between stages, since each can compute it.
        counters = chain.select_counters(self._trace)
        is_counter = [each in counters.entries for each in chain.entries]
        exits: list[Any] = []
        inputs: list[Any] = []
        if counters.entries:
            exits, inputs = jax.lax.scan(
                lambda x, own: (self._apply_block(counters, {}, own, x)[0], x),
                [*itertools.compress(x, is_counter)],
                stacks,
                length=chain.length,
            )

        def merge(counted: list[Any], passed: list[Any]) -> list[Any]:
            parts = iter(passed), iter(counted)
            return [next(parts[flag]) for flag in is_counter]

        def select_passed(x: list[Any]) -> list[Any]:
            return [y for y, flag in zip(x, is_counter, strict=True) if not flag]

        def apply(carry: Tree) -> Tree:
            x = merge([stack[index] for stack in inputs], carry[0])
            own = [stack[index] for stack in stacks]
            x, rows = self._apply_block(chain, weights, own, x)
            pairs = zip(carry[1], rows, strict=True)
            return select_passed(x), [stack.at[index].set(row) for stack, row in pairs]

        # The further results travel with the activations, and each block fills its row.
        results = [
            jnp.zeros((chain.length, *y.aval.shape), y.aval.dtype)
            for y, _ in chain.results
        ]
        if any(y.ndim > max(each.ndim for each in x) for y in results):
            raise NoSectionsError("the code after them reads the activations of each")
        pairs = zip(chain.entries.values(), x, strict=True)
        x = [
            y if self._trace.is_activation(atom) else self._vary(y) for atom, y in pairs
        ]
        assert settings.replace_blocks is not None
        carry = select_passed(x), [*map(self._vary, results)]
        passed, results = settings.replace_blocks(apply, carry)
        return merge(exits, passed), results

    def _vary(self, x: jax.Array) -> jax.Array:
        """Returns `x`, which under a `vmap` over the examples then has their dim."""
        return jnp.where(self._example.ravel()[0] == 0, x, x)

    def _make_feed(self, chain: Chain) -> BlockFeed:
        if not chain.weights:
            return BlockFeed(np.zeros(chain.length), lambda *_: {})
        count = 1 if self._blocks.is_scanned else chain.length
        blocks = [self._read_block(chain, index) for index in range(count)]
        return (self._settings.make_feed or make_feed)(blocks)

    def _read_block(self, chain: Chain, index: int) -> Tree:
        """Returns the arrays that the model holds for a block."""
        return unflatten_mapping(
            {
                self._names[x]: self._values[self._params[x.places[index]]]
                for x in chain.weights.values()
            }
        )

    def _prepare_weights(self, chain: Chain, block: Tree) -> dict[Atom, Any]:
        """Gives a block's parameters the types and layouts that its function takes."""
        arrays, weights = flatten_mapping(block), {}
        for x, parameter in chain.weights.items():
            dtype = self._params[parameter.places[0]].aval.dtype
            array = arrays[self._names[parameter]].astype(dtype).astype(x.aval.dtype)
            weights[x] = array.transpose(chain.transposes.get(x, range(array.ndim)))
        return weights


def _join(arrays: Iterable[Any]) -> Any:
    """Stacks the arrays of all blocks. A single array is a stack already."""
    first, *rest = arrays
    return jnp.stack([first, *rest]) if rest else first


def _find_spans(trace: WeightTrace) -> dict[int, int]:
    """Returns the number of the run that each position inside a layer belongs to."""
    runs = trace.runs
    if len(runs) < 2:
        return {}
    gaps = [b.first - a.last - 1 for a, b in itertools.pairwise(runs)]
    # The outer ends have no neighbor, and are taken to be like the nearest inner ones.
    ends = [
        run.last + trace.rank_ends(run, gap)[0]
        for run, gap in zip(runs, [*gaps, gaps[-1]], strict=True)
    ]
    before = runs[0].first - (runs[1].first - ends[0])
    start = trace.steps[before] if before >= 0 else trace.steps[0] - 1
    for at in trace.steps[max(before, 0) : runs[0].first]:
        if trace.list_sources(trace.equations[at].invars):  # It is the embedding's.
            start = at
    bounds = itertools.pairwise([start, *(trace.steps[end] for end in ends)])
    return {at: n for n, (a, b) in enumerate(bounds) for at in range(a + 1, b + 1)}
