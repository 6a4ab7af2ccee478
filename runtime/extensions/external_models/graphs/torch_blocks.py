"""Finds the repeated blocks of a PyTorch module, so that each kind is traced once.

This module needs PyTorch. Tracing takes time in proportion to the number of operators,
and most of those are in blocks that differ only in their weights. Such a block is a
*repeat* of the first block like it, its *source*. While the model is traced, a repeat
computes nothing and leaves a mark, which `expand_repeats` then replaces with a copy of
the source's nodes.

That is right only if a block's computation depends on nothing but its attributes and
its arguments. An import verifies the result against PyTorch. A user's own module is not
verified, and its code may do anything, so all of its blocks are traced.
"""

import contextlib
import dataclasses
import functools
import inspect
import itertools
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from typing import Any
from unittest import mock

import numpy as np
import torch
from torch.utils._pytree import tree_flatten, tree_unflatten

from diamond.runtime.extensions.external_models.graphs.graph import (
    Graph,
    Node,
    Ref,
    map_refs,
)

MARK = "diamond_blocks.mark.default"
_CONTENTS = ("_modules", "_parameters", "_buffers")
_PLAIN = torch.Tensor | int | float | str | None
_SCHEMA = "(Tensor x, Tensor[] inputs, str block, str source) -> Tensor"
torch.library.define("diamond_blocks::mark", _SCHEMA)
torch.library.register_fake("diamond_blocks::mark", lambda x, *_: torch.empty_like(x))


def find_blocks(module: Any) -> tuple[str, ...]:
    """Returns the names of a module's blocks.

    A block is an entry of a list, such as `nn.ModuleList` or `nn.Sequential`, that has
    parameters and shares its class with another entry. A single layer of PyTorch, such
    as `nn.Linear`, is no block, and neither is anything within a block.

    In an `nn.ModuleList`, an entry may also be the only one of its class. But if all
    are, they count only in a model without other blocks. Such a list often holds parts
    like an embedding and a head, which must not take the place of the real blocks.
    """
    return _list_blocks(module, "", False) or _list_blocks(module, "", True)


def _list_blocks(module: Any, prefix: str, takes_unlike: bool) -> tuple[str, ...]:
    """Finds blocks. With `takes_unlike`, a list needs no two entries of one class."""
    children = dict(module.named_children())
    counts = Counter(type(child) for key, child in children.items() if key.isdecimal())
    is_list = isinstance(module, torch.nn.ModuleList) and len(children) > 1
    takes_all = is_list and (takes_unlike or len(counts) < len(children))
    names: list[str] = []
    for key, child in children.items():
        is_layer = type(child).__module__.startswith("torch.") and not child._modules
        is_entry = key.isdecimal() and counts[type(child)] > 1
        # A backbone that is listed beside its heads keeps the blocks that it has.
        is_entry = is_entry or (takes_all and not _list_blocks(child, "", False))
        if is_entry and not is_layer and any(True for _ in child.parameters()):
            names.append(prefix + key)
        else:
            names += _list_blocks(child, f"{prefix}{key}.", takes_unlike)
    return tuple(names)


class _HiddenIndex:
    """Stands in for a block's own index, and fails if the block computes with it.

    The blocks of `transformers` store their index, but use it only to address a cache.
    """

    def _fail(self, *_: Any) -> Any:
        raise TypeError("a block reads its own index")

    __bool__ = __eq__ = __hash__ = __format__ = _fail


@contextlib.contextmanager
def skip_repeats(module: Any, function: Any, empties: bool = True) -> Iterator[Any]:
    """Yields a `function` to trace, in which the module's repeats only leave marks.

    PyTorch spends time on each tensor of a module, even one that no call reads. With
    `empties`, only the first block of each kind keeps its layers, and the function
    raises an error if another is called in a new way, such as with a mask where the
    first had none. Without it, that block is traced, and becomes a source too.

    Outside a trace, a repeat returns its input.
    """
    blocks = {name: module.get_submodule(name) for name in find_blocks(module)}
    indices = _find_indices(blocks)
    uses = Counter(map(id, module.state_dict(keep_vars=True).values()))
    forms = {
        name: _describe_block(block, indices)
        for name, block in blocks.items()
        # A shared tensor goes by one name, which renaming would get wrong.
        if all(uses[id(x)] == 1 for x in block.state_dict(keep_vars=True).values())
    }
    kinds = {name: [*forms.values()].index(form) for name, form in forms.items()}
    emptied = {name for at, name in enumerate(kinds) if empties and kinds[name] != at}

    def call(*tensors: Any) -> Any:
        traced: dict[str, Any] = {}
        called: set[str] = set()
        with contextlib.ExitStack() as stack:
            for layer, key in indices:
                stack.enter_context(mock.patch.object(layer, key, _HiddenIndex()))
            for name, kind in kinds.items():
                forward = _refuse_call if name in emptied else blocks[name].forward
                stub = functools.partial(
                    _call_block, traced, called, kind, name, forward
                )
                stack.enter_context(mock.patch.object(blocks[name], "forward", stub))
            outputs = function(*tensors)
        # Blocks may go unused, as those of an image encoder do on text. But the model
        # may also have looped over the layers of an emptied block, and found none.
        used = {kinds[name] for name in called}
        for name in emptied - called:
            if kinds[name] in used or isinstance(blocks[name], Iterable):
                _refuse_call()
        return outputs

    with contextlib.ExitStack() as stack:
        for name, key in itertools.product(emptied, _CONTENTS):
            stack.enter_context(mock.patch.dict(vars(blocks[name])[key], clear=True))
        yield call


def _refuse_call(*args: Any, **kwargs: Any) -> None:
    raise ValueError("a block is used in another way than the first one of its kind")


def _find_indices(blocks: Mapping[str, Any]) -> set[tuple[Any, str]]:
    """Returns the layer and the name of each attribute that is its block's index."""
    found, others = {}, set()
    for name, block in blocks.items():
        parent, _, index = name.rpartition(".")
        for path, layer in block.named_modules():
            for key, value in vars(layer).items():
                if type(value) is int and value == int(index):
                    found[layer, key] = parent, path, key
                else:
                    others.add((parent, path, key))
    # A setting such as the number of heads equals the index in one block only.
    others.update(place for place, n in Counter(found.values()).items() if n == 1)
    return {attribute for attribute, place in found.items() if place not in others}


def _describe_block(block: Any, indices: Container[tuple[Any, str]]) -> list[Any]:
    """Returns a block's layers and attributes, without its weights and its index."""
    saved = set(map(id, block.state_dict(keep_vars=True).values()))

    def describe(value: Any) -> Any:
        if isinstance(value, torch.nn.Module):
            return type(value)
        if isinstance(value, Mapping):
            return {key: describe(x) for key, x in value.items()}
        if isinstance(value, list | tuple):
            return [describe(x) for x in value]
        if isinstance(value, functools.partial):  # Equal ones compare as unequal.
            return describe([value.func, value.args, value.keywords])
        if inspect.ismethod(value):
            return describe([value.__func__, value.__self__])
        if id(value) in saved:
            return value.shape, value.dtype, value.requires_grad
        if hasattr(value, "__array__"):  # It becomes a constant of the graph.
            return value.shape, value.dtype, np.asarray(value).tobytes()
        return value

    return [
        describe(
            [layer, {k: x for k, x in vars(layer).items() if (layer, k) not in indices}]
        )
        for layer in block.modules()
    ]


def _call_block(
    traced: dict[str, Any],
    called: set[str],
    kind: int,
    name: str,
    forward: Callable[..., Any],
    /,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Stands in for a block's `forward`. `traced` has the sources by form of call."""
    # A mark names its source by the block alone, and so cannot tell two calls apart.
    if name in called:
        _refuse_call()
    called.add(name)
    leaves = _list_leaves((args, kwargs))
    inputs = [x for x in leaves if isinstance(x, torch.Tensor)]
    if not inputs or not all(isinstance(x, _PLAIN) for x in leaves):
        return forward(*args, **kwargs)
    ids = list(map(id, inputs))
    form = repr((kind, [*map(_describe_value, leaves)], [*map(ids.index, ids)]))
    mark = torch.ops.diamond_blocks.mark
    if not torch.compiler.is_exporting():
        # No copy of the source will run, so a block with another mask is no repeat.
        form += repr(ids[1:])
        mark = _skip_mark
    if form in traced:
        source, tree, rest, _ = traced[form]
        return tree_unflatten([mark(inputs[0], inputs, name, source), *rest], tree)
    result = forward(*args, **kwargs)
    (first, *rest), tree = tree_flatten(result)
    # A mark stands for one tensor like the first input. So a block is no source if it
    # returns more, or stores something in an argument, such as keys that others share.
    pairs = itertools.zip_longest(leaves, _list_leaves((args, kwargs)))
    gives_more = any(x is not None for x in rest) or any(a is not b for a, b in pairs)
    if gives_more or _describe_value(first) != _describe_value(inputs[0]):
        return result
    # The further inputs are kept, so that no other tensor can get the same `id`.
    traced[form] = name, tree, rest, inputs[1:]
    return tree_unflatten([mark(first, inputs, name, name), *rest], tree)


def _skip_mark(x: Any, *_: Any) -> Any:
    return x


def _list_leaves(value: Any) -> list[Any]:
    """Returns the keys and values in nested lists and mappings, between brackets."""
    items = [*value.items()] if isinstance(value, Mapping) else value
    if isinstance(items, list | tuple):
        return ["(", *itertools.chain(*map(_list_leaves, items)), ")"]
    return [value]


def _describe_value(x: Any) -> Any:
    return (str(x.shape), x.dtype) if isinstance(x, torch.Tensor) else x


def expand_repeats(graph: Graph) -> Graph:
    """Returns a graph in which copies of their sources' nodes replace the marks."""
    nodes: list[Node] = []
    renamed: dict[Ref, Ref] = {}
    sources: dict[str, tuple[range, Node]] = {}
    copied: dict[str, Ref] = {}
    start, updates = 0, graph.updates

    def rename(ref: Ref) -> Ref:
        return renamed.get(ref, ref)

    for index, node in enumerate(graph.nodes):
        node = node._replace(args=map_refs(rename, node.args))
        if node.op != MARK:
            renamed[Ref("node", index)] = Ref("node", len(nodes))
            nodes.append(node)
            continue
        block, source = node.args["block"], node.args["source"]
        if block == source:
            own = (i for i in range(start, len(nodes)) if nodes[i].block == block)
            sources[block] = range(next(own, len(nodes)), len(nodes)), node
            renamed[Ref("node", index)] = node.args["x"]
        else:
            span, mark = sources[source]
            move = _copy_nodes(nodes, span, mark.args["inputs"], node)
            renamed[Ref("node", index)] = move(mark.args["x"])
            for name in (name for name in updates if name.startswith(f"{source}.")):
                copied[move(Ref("tensor", name)).key] = move(rename(updates[name]))
        start = len(nodes)
    return dataclasses.replace(
        graph,
        nodes=nodes,
        outputs=[*map(rename, graph.outputs)],
        updates=map_refs(rename, updates) | copied,
    )


def _copy_nodes(
    nodes: list[Node], span: range, inputs: Sequence[Ref], mark: Node
) -> Callable[[Ref], Ref]:
    """Appends a source's nodes for a repeat, and returns how its references changed."""
    block, source = mark.args["block"], mark.args["source"]
    moved = dict(zip(inputs, mark.args["inputs"], strict=True))

    def move(ref: Ref) -> Ref:
        if ref.kind == "tensor" and ref.key.startswith(f"{source}."):
            return Ref("tensor", block + ref.key.removeprefix(source))
        return moved.get(ref, ref)  # type: ignore[no-any-return]

    for index in span:
        node = nodes[index]
        moved[Ref("node", index)] = Ref("node", len(nodes))
        nodes.append(node._replace(args=map_refs(move, node.args), block=block))
    return move
