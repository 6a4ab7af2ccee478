"""Finds the blocks of a user's model by its structure, whatever their names.

The candidates are the stacks that a `scan` takes, and each set of sibling subtrees of
the parameters that have equal shapes. The blocks are the first candidate by `_rank`
whose layers compute one function in turn (`models/block_chains.py`). They also get the
other parameters that this function reads, so the model may keep its attention and its
norms in two lists. `remat` asks for less, and takes any numbered layers.
"""

import functools
import math
import re
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import jax
from flax.nnx.traversals import flatten_mapping

from diamond.compiler.parallelism.layers.block_loop import MIN_LOOPED_BLOCKS, is_looped
from diamond.compiler.parallelism.stages.block_paths import (
    BlockMap,
    BlockParameter,
    Keys,
)
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS
from diamond.compiler.step.task import BatchShapes, BlockUse, Params, trace_init
from diamond.dsl.legality.parallelism.pipeline_module import HostObstacle
from diamond.runtime.core.models.block_chains import Chain, iter_scanned, iter_unrolled
from diamond.runtime.core.models.blocks import NoLoopError
from diamond.runtime.core.models.eight_bit_layers import list_rounded
from diamond.runtime.core.models.functional import FunctionalModule
from diamond.runtime.core.models.modes import evaluating
from diamond.runtime.core.models.traced_blocks import TracedBlocks, find_outside
from diamond.runtime.core.models.weight_trace import (
    Traced,
    WeightTrace,
)
from diamond.runtime.core.tasks.objective import Objective, trace_objective

NO_BLOCKS = "it has no repeated layers, neither with equal shapes nor in a `scan`"
NO_REMAT = (
    "`remat` finds no blocks in the model: keep two or more equal layers in a list, "
    "such as an `nnx.List`, or stack them for a `scan`"
)
# Blocks have at least this share of each numbered family of layers that they are in.
# Otherwise, two equal layers within a block of a ResNet would pass for its blocks.
_MIN_SHARE = 1 / 3
Family = list[Keys]  # The places of sibling subtrees.
Parameters = list[BlockParameter]


def find_blocks(
    model: FunctionalModule,
    objective: Objective,
    shapes: BatchShapes,
    remat: str,
    moves_blocks: bool = False,
    products: str = "none",
) -> FunctionalModule:
    """Returns the model with a `router` for its blocks, and with their `block_use`.

    `moves_blocks` says that each block will run as a program of its own, from host
    memory or on the host of a stage.

    Raises:
        ValueError: If `remat` or `products` would have no effect.
    """
    params = trace_init(model.init)
    variables = trace_init(model.variables.init) if model.variables else {}
    sizes = _count_values(params)
    trace_loss = functools.partial(trace_objective, model, objective, shapes)
    training = trace_loss(variables)
    numbered = [*_iter_families(params, _find_stem)]
    reason, path = "", BLOCKS
    try:
        parameters = _choose_parameters(training, params, sizes, numbered)
        path = _choose_path(parameters, params, variables)
    except NoLoopError as error:
        parameters, reason = [], str(error)
    skipped = 0 if isinstance(path, BlockMap) else len(path.split("/")) + 1
    blocks = TracedBlocks(
        frozenset(sizes),
        {x.places[0][skipped:]: x for x in parameters},
        _number_layers(parameters, numbered, sizes),
        remat,
        products,
        list_rounded(model.roles),
    )
    if products != "none" and blocks.replace_products(training).jaxpr is training.jaxpr:
        raise ValueError(
            f"`products = {products}` finds no linear layer in a block of the model: "
            "keep two or more repeated layers in a list, such as an `nnx.List`, or "
            "stack them for a `scan`"
        )
    if remat != "none":
        trace = WeightTrace(training, blocks.layers, opens_scans=True)
        if len(trace.runs) < 2 and not any(iter_scanned(trace, ())):
            raise ValueError(NO_REMAT)
    use = BlockUse(reason, path=path)
    if parameters:
        try:
            with evaluating():
                traces = training, trace_loss({})
        except Exception:  # `check_user_loss` reports a loss that cannot be switched.
            traces = training, trace_loss({})
        use = _describe_use(blocks, traces, path, moves_blocks)
    return model._replace(router=blocks, num_blocks=blocks.length, block_use=use)


def exclude_tables(model: FunctionalModule) -> FunctionalModule:
    """Keeps the loop of a result of `find_blocks` from fetching a table of `rows`."""
    blocks, use = model.router, model.block_use
    assert isinstance(blocks, TracedBlocks)
    inside = {"/".join(keys) for x in blocks.parameters.values() for keys in x.places}
    if not inside.isdisjoint(model.tables):
        use = BlockUse(HostObstacle.NO_PARAMETERS, path=use.path)
    outer = {path.partition("/")[0] for path in model.tables}
    late = tuple(name for name in use.late if name not in outer)
    return model._replace(block_use=use._replace(late=late))


def is_deep(model: FunctionalModule) -> bool:
    """Returns whether a model has enough layers of equal shapes for a loop."""
    families = _iter_families(trace_init(model.init), _describe_shapes)
    return any(is_looped(len(family), "none") for family in families)


def list_unlike_blocks(model: FunctionalModule) -> FunctionalModule:
    """Lets hosts cut a result of `find_blocks` between the layers of a list.

    Stages on hosts of their own compile each block for itself if they have to. So all
    layers of the list count, even those that compute another function than the rest.
    """
    blocks, use, params = model.router, model.block_use, trace_init(model.init)
    assert isinstance(blocks, TracedBlocks)
    sizes = _count_values(params)
    places = [x.places for x in blocks.parameters.values()]
    chained = {keys for x in places for keys in x}
    is_plain = all(x[0][-2:] != x[-1][-2:] for x in places)

    def may_be_blocks(family: Family) -> bool:
        inside = {keys for place in family for keys in _list_leaves(place, sizes)}
        are_tables = {*map("/".join, inside)} <= {*model.tables}
        # Plain layers that are alike, such as a head's, yield to compound ones.
        yields = is_plain and _rank(family, sizes)[0]
        return len(family[0]) > 1 and (chained <= inside or yields) and not are_tables

    lists = _iter_families(params, lambda name, _: name.isdecimal() or None)
    candidates = filter(may_be_blocks, lists)
    if not (family := max(candidates, key=lambda x: _rank(x, sizes), default=None)):
        return model
    layers = {keys: int(x[-1]) for x in family for keys in _list_leaves(x, sizes)}
    path, count = "/".join(family[0][:-1]), max(layers.values()) + 1
    if chained == layers.keys() and path == use.path:
        blocks = replace(blocks, layers=layers)
    else:
        blocks = replace(blocks, parameters={}, layers=layers)
        use = BlockUse("they compute different functions", path=path)
    use = use._replace(number=count)
    return model._replace(router=blocks, num_blocks=count, block_use=use)


def _find_stem(name: str, subtree: Any) -> Hashable:
    """Returns a name without its numbers, or None if it has none."""
    return re.sub(r"\d+", "0", name) if re.search(r"\d", name) else None


def _describe_shapes(name: str, subtree: Any) -> Hashable:
    leaves, treedef = jax.tree.flatten(subtree)
    return treedef, *((x.shape, x.dtype) for x in leaves)


def _iter_families(
    tree: Any, describe: Callable[[str, Any], Hashable], keys: Keys = ()
) -> Iterator[Family]:
    """Yields each set of siblings with one description, the outer ones first."""
    families: dict[Hashable, Family] = {}
    children = tree.items() if isinstance(tree, Mapping) else ()
    for name, subtree in children:
        families.setdefault(describe(name, subtree), []).append((*keys, name))
    yield from (x for key, x in families.items() if key is not None and len(x) > 1)
    for name, subtree in children:
        yield from _iter_families(subtree, describe, (*keys, name))


def _list_leaves(place: Keys, names: Iterable[Keys]) -> list[Keys]:
    return [keys for keys in names if keys[: len(place)] == place]


def _count_values(params: Params) -> dict[Keys, int]:
    return {keys: math.prod(x.shape) for keys, x in flatten_mapping(params).items()}


def _weigh(family: Family, sizes: Mapping[Keys, int]) -> int:
    return sum(sizes[keys] for place in family for keys in _list_leaves(place, sizes))


def _rank(family: Family, sizes: Mapping[Keys, int]) -> tuple[bool, int]:
    """Puts layers that consist of layers before plain ones, such as those of a head."""
    depths = (len(keys) - len(x) for x in family for keys in _list_leaves(x, sizes))
    return max(depths, default=0) > 1, _weigh(family, sizes)


def _choose_parameters(
    traced: Traced, params: Params, sizes: Mapping[Keys, int], numbered: list[Family]
) -> Parameters:
    """Returns those of the best candidate that is a chain, or raises NoLoopError."""

    def weigh(parameters: Parameters) -> int:
        return sum(sizes[keys] for keys in {y for x in parameters for y in x.places})

    scans = iter_scanned(WeightTrace(traced, {}, opens_scans=True), None)
    stacks = ([*dict.fromkeys(chain.weights.values())] for chain in scans)
    scanned = max(stacks, key=weigh, default=[])
    reason = ""
    families = _iter_families(params, _describe_shapes)
    for family in sorted(families, key=lambda x: _rank(x, sizes), reverse=True):
        around = (x for x in numbered if any(_list_leaves(y, family) for y in x))
        least = _MIN_SHARE * max((_weigh(x, sizes) for x in around), default=0)
        # Parameters from other lists may join those of a small family.
        if _weigh(family, sizes) < max(weigh(scanned), least * _MIN_SHARE):
            continue
        try:
            if weigh(parameters := _match_family(traced, family, sizes)) >= least:
                return parameters
        except NoLoopError as error:
            names = " and ".join(f"`{'/'.join(keys)}`" for keys in family[:2])
            reason = reason or f"{error} (see {names})"
    if not scanned:
        raise NoLoopError(reason or NO_BLOCKS)
    return scanned


def _match_family(traced: Traced, family: Family, names: Iterable[Keys]) -> Parameters:
    """Returns the parameters of a family's chain, or raises `NoLoopError`."""

    def trace_layers(layers: Sequence[Sequence[Keys]]) -> WeightTrace:
        numbers = {keys: n for n, layer in enumerate(layers) for keys in layer}
        return WeightTrace(traced, numbers)

    leaves = [sorted(_list_leaves(place, names)) for place in family]
    called = [
        leaves[n] for n in dict.fromkeys(x.layer for x in trace_layers(leaves).runs)
    ]
    errors = []
    # A first or last layer of the same shapes may be used in another way.
    for layers in (called, called[1:], called[:-1], called[1:-1]):
        if len(layers) < 2:
            continue
        try:
            for chain in iter_unrolled(trace_layers(layers), len(layers), None, True):
                own = map(BlockParameter, zip(*layers, strict=True))
                parameters = sorted({*own, *chain.weights.values()})
                places = [keys for x in parameters for keys in x.places]
                if len({*places}) < len(places):
                    raise NoLoopError("they share parameters")
                return parameters
        except NoLoopError as error:
            errors.append(error)
    raise errors[0] if errors else NoLoopError("they are not called in turn")


def _choose_path(parameters: Parameters, params: Params, variables: Params) -> str:
    """Returns the path of a list that holds just the blocks, or else a `BlockMap`."""
    first, length = parameters[0].places[0], len(parameters[0].places)
    learned = flatten_mapping(params)
    arrays = [*learned, *flatten_mapping(variables)]
    for depth in range(1, len(first) - 1):
        parent = first[:depth]
        inside = _list_leaves(parent, arrays)
        # The variables move with their blocks, so all blocks must have the same.
        names = {keys[depth + 1 :] for keys in inside}
        lists = {
            BlockParameter(tuple((*parent, str(n), *name) for n in range(length)))
            for name in names
        }
        places = {keys for x in lists for keys in x.places}
        own = {x for x in lists if x.places[0] in learned}
        is_list = places == {*inside} and own == {*parameters}
        if is_list and not any("/" in key for key in parent):
            return "/".join(parent)
    key = "stacked_blocks"
    while key in params or key in variables:
        key += "_"
    return BlockMap(key, tuple(parameters))


def _number_layers(
    parameters: Parameters, numbered: list[Family], names: Iterable[Keys]
) -> dict[Keys, int]:
    """Returns `TracedBlocks.layers`."""
    taken = {keys for x in parameters for keys in x.places}
    layers = {
        keys: n for x in parameters if x.dim is None for n, keys in enumerate(x.places)
    }
    count = len(parameters[0].places) if parameters else 0
    for family in numbered:
        for place in family:
            leaves = _list_leaves(place, names)
            # Beside real blocks, a plain layer such as `Dense_0` is likely the head.
            is_plain = all(len(keys) <= len(place) + 1 for keys in leaves)
            if taken.isdisjoint(leaves) and not (parameters and is_plain):
                layers |= dict.fromkeys(leaves, count)
                taken.update(leaves)
                count += 1
    return layers


def _describe_use(
    blocks: TracedBlocks, traces: Iterable[Traced], path: str, moves_blocks: bool
) -> BlockUse:
    """Finds out whether a loop could supply the parameters in all of some traces."""
    early = {BLOCKS}
    try:
        for traced in traces:
            trace, chains = blocks.find_chains(traced, compares_rules=True)
            if moves_blocks:
                _check_movable(blocks, trace, chains)
            inputs = [x for chain in chains for x in chain.inputs]
            outputs = {x for chain in chains for x in chain.outputs}
            needed = trace.find_needed(inputs, outputs)
            early |= {keys[0] for x, keys in trace.names.items() if x in needed}
    except NoLoopError as error:
        return BlockUse(str(error), path=path)
    inside = {keys for x in blocks.parameters.values() for keys in x.places}
    late = {keys[0] for keys in blocks.names - inside} - early
    # A `scan` is a loop at any depth, and gathering its stacks whole saves no time.
    length = MIN_LOOPED_BLOCKS if blocks.is_scanned else blocks.length
    return BlockUse("", is_looped(length, blocks.remat), tuple(sorted(late)), path)


def _check_movable(
    blocks: TracedBlocks, trace: WeightTrace, chains: list[Chain]
) -> None:
    """Raises `NoLoopError` unless each block can be a program of its own."""
    if blocks.is_scanned:  # Hosts hold whole arrays, and not rows of them.
        raise NoLoopError("their parameters are stacked for a `scan`")
    outside = find_outside(trace, chains)
    for chain in chains:
        # These programs divide all that passes between them by its examples.
        rows = {x.aval.shape[:1] for x in chain.entries}
        if len(rows) > 1 or not outside.isdisjoint(chain.outputs - {*chain.exits}):
            raise NoLoopError(
                "each has a further result, such as batch statistics or a loss term"
            )
