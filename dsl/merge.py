"""Merges the syntax tree of a file with that of the base that it `extends`.

A statement of the file replaces the base's statement for the same setting, axis, link
or constant. Values are never merged: a list, a call or a schedule replaces the base's
whole. Like overrides, this happens before checking, so neither file need be complete,
and what one file repeats within itself is left for the checker to report.
"""

import contextlib
import graphlib
from collections.abc import Sequence
from dataclasses import replace

from diamond.dsl.syntax import tree
from diamond.dsl.syntax.printer import format_key
from diamond.dsl.vocabulary.queries.roles import may_share_axis
from diamond.dsl.vocabulary.vary import shorten_path


def merge_files(base: tree.File, child: tree.File) -> tree.File:
    """Returns the tree that `child` stands for. It keeps the child's name.

    Example:
        >>> from diamond.dsl.diagnostics.source import Source
        >>> from diamond.dsl.syntax.parser import parse
        >>> from diamond.dsl.syntax.printer import format_statement
        >>> texts = "train { steps = 9; seed = 1 }", "train { steps = 5 }"
        >>> merged = merge_files(*(parse(Source("a", text))[0] for text in texts))
        >>> [format_statement(each) for each in merged.blocks[0].statements]
        ['steps = 5', 'seed = 1']
    """
    blocks = _release_axes(base.blocks, child.blocks)
    inherited = {block.path: index for index, block in enumerate(blocks)}
    for block in child.blocks:
        if (index := inherited.pop(block.path, None)) is None:
            blocks.append(block)
        else:
            blocks[index] = _merge_blocks(blocks[index], block)
    names = {let.name.text for let in child.constants}
    kept = [let for let in base.constants if let.name.text not in names]
    return replace(child, items=(*kept, *child.constants, *blocks))


def sort_constants(file: tree.File) -> tree.File:
    """Moves each constant behind those that it uses, and all ahead of the blocks.

    A constant of a base may be given a value that uses one of the child, and the other
    way round, so no order of the files would do.
    """
    lets, sorter = file.constants, graphlib.TopologicalSorter[str]()
    for let in lets:
        used = {x.text for x in tree.walk([let]) if isinstance(x, tree.Name)}
        # In `let int8 = int8`, the value is the built-in word.
        sorter.add(let.name.text, *sorted(used - {let.name.text}))
    # Some constant of a cycle is used before it is defined, which is reported later.
    with contextlib.suppress(graphlib.CycleError):
        ranks = {name: rank for rank, name in enumerate(sorter.static_order())}
        lets.sort(key=lambda let: ranks[let.name.text])
    return replace(file, items=(*lets, *file.blocks))


def _release_axes(
    base: Sequence[tree.Block], child: Sequence[tree.Block]
) -> list[tree.Block]:
    """Returns the base's blocks, without the roles of axes that the child replaces."""
    old, new = _collect_strategies(base), _collect_strategies(child)
    replicated = {block.over.text for block in child if block.over}

    def keeps_axis(strategy: tree.StrategySetting, axis: str) -> bool:
        if axis not in new:
            return axis not in replicated
        # Of two strategies that share an axis, one can be changed without the other.
        return len(old[axis]) > 1 and may_share_axis([strategy.word, *new[axis]])

    blocks = []
    for block in base:
        statements: list[tree.Statement] = []
        for node in block.statements:
            if not isinstance(node, tree.StrategySetting):
                statements.append(node)
            elif axes := [axis for axis in node.axes if keeps_axis(node, axis.text)]:
                first, *others = axes
                statements.append(replace(node, axis=first, more_axes=tuple(others)))
        if block.over is None or block.over.text not in new:
            blocks.append(replace(block, statements=tuple(statements)))
    return blocks


def _collect_strategies(blocks: Sequence[tree.Block]) -> dict[str, list[str]]:
    """Returns the names of the strategies over each axis that has one."""
    words: dict[str, list[str]] = {}
    for block in blocks:
        for node in block.select(tree.StrategySetting):
            for axis in node.axes:
                words.setdefault(axis.text, []).append(node.word)
    return words


def _merge_blocks(base: tree.Block, child: tree.Block) -> tree.Block:
    """Merges two blocks of the same path."""
    if child.label and base.label and child.label.text != base.label.text:
        return child  # The settings of `mlp` mean nothing to `transformer`.
    child = replace(child, label=child.label or base.label)
    inherited = base.statements
    if child.select(tree.Include):
        # Any setting that stayed would take precedence over the preset, and silently
        # change the method. `clients` belongs to the data that methods are tried on.
        inherited = tuple(node for node in inherited if format_key(node) == "clients")
    statements = _merge_statements(inherited, child)
    # The first `shard` rule that matches applies, and `include` must lead its block.
    first: list[tree.Statement] = [
        *child.select(tree.Include),
        *child.select(tree.ShardRule),
    ]
    ranks = {node.span: rank for rank, node in enumerate(first)}
    statements.sort(key=lambda node: ranks.get(node.span, len(ranks)))
    return replace(child, statements=tuple(statements))


def _merge_statements(
    base: Sequence[tree.Statement], child: tree.Block
) -> list[tree.Statement]:
    """Keeps the base's order, which matters for the axes of a mesh.

    A new statement goes before the child's next one that replaces another, or last.
    """

    def get_key(statement: tree.Statement) -> str:
        return shorten_path(format_key(statement))

    places = [[node] for node in base]
    # A strategy is replaced by axis, and not by its name.
    indices = {
        get_key(node): index
        for index, node in enumerate(base)
        if not isinstance(node, tree.StrategySetting)
    }
    added = []
    for node in child.statements:
        added.append(node)
        if (index := indices.pop(get_key(node), None)) is not None:
            places[index], added = added, []
    return [*(node for nodes in places for node in nodes), *added]
