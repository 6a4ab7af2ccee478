"""Cuts a function of a whole model, such as its loss, before and after the blocks.

The blocks are the model's repeated layers. Under `offload = parameters`, they are
brought to the device one at a time, and the stages of a pipeline on several hosts each
compute only some of them. The loss is then needed as three separate functions: the part
before the blocks, one block, and the part after them. The model's code offers no such
cuts. So the function is traced with a single block, whose input and output are marked.
The trace is then cut at the marks: the value that reaches a mark becomes a result, and
the code after the mark reads a new argument instead.
"""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name

from diamond.compiler.backend.compat import dce_jaxpr, run_jaxpr
from diamond.compiler.parallelism.layers.block_loop import (
    LoopSettings,
    configure_loop,
    get_loop_settings,
)
from diamond.compiler.parallelism.stages.split_backward import select_needed
from diamond.compiler.parallelism.stages.stacked_blocks import (
    BLOCKS,
    lift_blocks,
    lower_blocks,
)
from diamond.compiler.step.model_variables import join_trees
from diamond.compiler.step.task import Batch, Params, make_zeros
from diamond.dsl.legality.parallelism.pipeline_module import HostObstacle

Tree = Any
Select = Callable[[Tree], Tree]
_ENTRY, _EXIT = "diamond.entry", "diamond.exit"
_BEFORE, _BLOCK, _AFTER = range(3)


def _select_all(result: Tree) -> Tree:
    return result


class NoSectionsError(ValueError):
    """A model or a loss cannot be cut into blocks, for the given `reason`."""

    def __init__(self, reason: str) -> None:
        self.reason = reason
        super().__init__(
            "`offload = parameters` runs one program for each of the model's blocks "
            f"in turn, but {reason}; support for this is not built yet: use "
            "`offload = optimizer`"
        )


class Sections:
    """The parts of `function` before the blocks, in one block, and after the blocks.

    Each section traces all of `function`, with zeros for what it is not given. Whatever
    the section's result does not need is dropped at once, or it would be differentiated
    again for each block.

    In all methods, `layers` holds parameters and other variables, such as batch
    statistics, by name, with a single block under `blocks`. `x` lists the activations
    that pass from one block to the next. If `function` calls the model several times,
    it lists those of every call. `function` itself takes all blocks, at `path`.
    `LoopSettings` explains `folds_encoder`.

    Attributes:
        any_index: The index of the block in the traces of `embed` and `head`. If it has
            the type that `block` gets, all three share one trace.
        block_kinds: Each value of `LoopSettings.block_kinds` that a trace has met.
    """

    any_index: Any = 0

    def __init__(
        self,
        function: Callable[[Params, Batch], Any],
        layers: Params,
        num_blocks: int,
        path: str = BLOCKS,
        folds_encoder: bool = False,
    ) -> None:
        self._settings = LoopSettings(folds_encoder=folds_encoder)
        self._function, self._names = function, list(map(str, range(num_blocks)))
        self._shapes, self._path = jax.eval_shape(lambda tree: tree, layers), path
        self.block_kinds: set[tuple[int, ...]] = set()
        # JAX knows a function by its identity, which a bound method does not keep.
        self._run = lambda *arguments: self._run_marked(*arguments)

    def embed(self, layers: Params, x: None, batch: Batch) -> Tree:
        """Returns the input of the first block."""
        return self._call(layers, None, None, batch, self.any_index)(_BEFORE)

    def block(
        self, layers: Params, x: Tree, batch: Batch, index: Any = 0, kind: Any = None
    ) -> Tree:
        """Returns the output of the block at `index`, which may be traced.

        `kind` is `LoopSettings.block_kind`.
        """
        return self._call(layers, x, None, batch, index, kind)(_BLOCK)

    def head(
        self, layers: Params, x: Tree, batch: Batch, select: Select = _select_all
    ) -> Any:
        """Returns the result of `function`, given the output of the last block.

        Only the part of that tree which `select` returns is computed.
        """
        return self._call(layers, None, x, batch, self.any_index)(_AFTER, select)

    def check(self, batch: Any, select: Select = _select_all) -> None:
        """Raises `ValueError` unless running the sections in turn computes `function`.

        The sections would compute something else if code outside the blocks read the
        blocks' parameters, or if the last block's output were fed into the blocks
        again. `select` returns the part of the result that must not read them.
        """
        x = jax.eval_shape(self.embed, {}, None, batch)

        def read_crosswise(given: Params, batch: Batch) -> Any:
            index = self.any_index
            own = self._call({BLOCKS: given[BLOCKS]}, None, None, batch, index)
            again = self._call({}, None, given[_EXIT], batch, index)
            return own(_BEFORE), own(_AFTER, select), again(_BEFORE), again(_BLOCK)

        blocks = self._shapes[BLOCKS]
        if not (mesh := jax.sharding.get_abstract_mesh()).axis_names:
            # With the types that zeros have, the trace of `embed` serves again.
            sharding = jax.NamedSharding(mesh, jax.P())
            blocks = jax.tree.map(lambda leaf: leaf.update(sharding=sharding), blocks)
        if select_read(read_crosswise, {BLOCKS: blocks, _EXIT: x}, batch):
            raise NoSectionsError(HostObstacle.REENTERED)

    def _call(
        self,
        layers: Params,
        entries: Tree,
        exits: Tree,
        batch: Batch,
        index: Any,
        kind: Any = None,
    ) -> Callable[..., Any]:
        """Traces the function, and returns a way to compute the result of any section.

        Those are the first block's input, a block's output, and the function's result.
        The block reads `entries` instead of its real input, and the code after the
        blocks reads `exits` instead of their real output. None stands for zeros.
        """
        layers = join_trees(make_zeros(self._shapes), layers)
        # JAX keeps the trace for these types, since building a deep model takes long.
        numbers = {2: index, 3: kind}  # The keys are their places among the arguments.
        static = [at for at, x in numbers.items() if isinstance(x, int)]
        trace = jax.make_jaxpr(self._run, static_argnums=static, return_shape=True)
        traced, (shapes, marks) = trace(layers, batch, index, kind)
        jaxpr, names = traced.jaxpr, (_ENTRY, _EXIT)
        cuts = [e for name in names for e in jaxpr.eqns if e.params.get("name") == name]
        count = len(cuts) // 2
        types: list[Any] = [cut.outvars[0].aval for cut in cuts]
        sizes = [x.shape for x in types]
        if len(cuts) != len(marks) or sizes[:count] != sizes[count:]:
            raise NoSectionsError(HostObstacle.TRANSFORMED)
        zeros = make_zeros(types[:count])
        given = [[x[..., None] for x in xs or ()] or zeros for xs in (entries, exits)]
        indices = [x for at, x in numbers.items() if at not in static]
        arguments = jax.tree.leaves((traced.consts, layers, batch, indices, given))
        reached = [cut.invars[0] for cut in cuts]
        code = [e for e in jaxpr.eqns if e.params.get("name") not in names]

        def compute(section: int, select: Select = _select_all) -> Any:
            whole = jax.tree.unflatten(jax.tree.structure(shapes), jaxpr.outvars)
            selected, structure = jax.tree.flatten(select(whole))
            results = (reached[:count], reached[count:], selected)[section]
            opened: Any = SimpleNamespace(
                constvars=jaxpr.constvars,
                invars=[*jaxpr.invars, *(cut.outvars[0] for cut in cuts)],
                eqns=select_needed(code, results),
                outvars=results,
            )
            values = run_jaxpr(opened, arguments)
            if section == _AFTER:
                return jax.tree.unflatten(structure, values)
            return [jnp.squeeze(x, -1) for x in values]

        return compute

    def _run_marked(self, layers: Params, batch: Batch, index: Any, kind: Any) -> Any:
        """Returns the function's result with one block, and a None for each mark."""
        marks: list[None] = []

        def mark(x: jax.Array, name: str) -> Any:
            marks.append(None)
            # Under a `vmap` over examples, the examples' dim may lie anywhere in an
            # array, but a reshape moves it to the front. The marked input and output
            # thus get the same layout, so one block's output can be the next one's
            # input.
            return checkpoint_name(x.reshape(*x.shape, 1), name).reshape(x.shape)

        def replace(block: Any, x: Tree) -> Tree:
            self.block_kinds.add(get_loop_settings().block_kinds)
            y = block(jax.tree.map(lambda leaf: mark(leaf, _ENTRY), x))
            return jax.tree.map(lambda leaf: mark(leaf, _EXIT), y)

        params = {**layers, BLOCKS: dict.fromkeys(self._names, layers[BLOCKS])}
        settings = self._settings._replace(
            replace_blocks=replace,
            block_index=index,
            block_kind=kind,
            block=layers[BLOCKS],
        )
        with configure_loop(settings):
            return self._function(lower_blocks(params, self._path), batch), marks


def select_block(tree: Params, index: int, path: str = BLOCKS) -> Params:
    """Returns a model's tree with only the block at `index`, as `Sections` takes it."""
    tree = lift_blocks(tree, path)
    return {**tree, BLOCKS: tree.get(BLOCKS, {}).get(str(index), {})}


def select_read(function: Callable[..., Any], layers: Params, *args: Any) -> Params:
    """Returns the layers that `function(layers, *args)` reads."""
    jaxpr = jax.make_jaxpr(function)(layers, *args).jaxpr
    _, is_read = dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))
    flags, _ = jax.tree.unflatten(jax.tree.structure((layers, args)), is_read)
    return {name: x for name, x in layers.items() if any(jax.tree.leaves(flags[name]))}
