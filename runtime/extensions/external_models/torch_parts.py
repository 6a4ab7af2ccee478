"""Wraps a user's PyTorch module and loss, so that JAX can call and differentiate them.

The PyTorch code is traced into a graph of operators when it is first called, and JAX
then runs that graph. As with `jax.jit`, each form of a call has its own graph. The form
consists of the mode (training or evaluation), the structure of the arguments, the
values of those that are not arrays, and the arrays' types and shapes. One graph serves
all batch sizes, unless the code depends on that size.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np
import torch
from flax import nnx

from diamond.compiler.step.batch_tree import name_nodes
from diamond.compiler.step.task import count_gathered_parts, override_gather
from diamond.dsl.signatures import read_signature
from diamond.runtime.core.models.modes import find_loss_switches, pass_mode
from diamond.runtime.core.tasks.loss_probe import ModelCall, ModelCalled
from diamond.runtime.extensions.external_models.graphs import tracing
from diamond.runtime.extensions.external_models.graphs.graph import (
    Graph,
    GraphModel,
    Ref,
    describe_array,
    iter_refs,
)
from diamond.runtime.extensions.external_models.graphs.interpreter import (
    GATHER,
    run_graph,
)
from diamond.runtime.extensions.external_models.graphs.loss_terms import LossTerms
from diamond.runtime.extensions.external_models.graphs.module import GraphModule
from diamond.runtime.extensions.external_models.graphs.torch_blocks import find_blocks
from diamond.runtime.extensions.external_models.graphs.torch_modes import (
    describe_modes,
    switch_modes,
)

# While PyTorch traces, `diamond.gather_batch` is this operator, of which it knows only
# the shape of the result.
_LIBRARY = torch.library.Library("diamond", "FRAGMENT")
_LIBRARY.define(f"{GATHER}(Tensor x, int parts) -> Tensor")
torch.library.register_fake(
    f"diamond::{GATHER}",
    lambda x, parts: x.new_empty((parts * x.shape[0], *x.shape[1:])),
    lib=_LIBRARY,
)


@jax.tree_util.register_pytree_with_keys_class
class Outputs(dict[str, Any]):
    """A model's named outputs as a pytree, such as those of a `transformers` model.

    Like the original, it can be read by key, by attribute or by position.
    """

    def __missing__(self, key: Any) -> Any:
        if isinstance(key, str):
            raise KeyError(key)
        return tuple(self.values())[key]

    def __getattr__(self, name: str) -> Any:
        if name not in self:
            raise AttributeError(name)
        return self[name]

    def tree_flatten_with_keys(self) -> Any:
        """Flattens the outputs in their own order, where JAX would sort a dict."""
        return [(jax.tree_util.DictKey(k), x) for k, x in self.items()], tuple(self)

    @classmethod
    def tree_unflatten(cls, names: Any, values: Any) -> Outputs:
        """Inverts `tree_flatten_with_keys`."""
        return cls(zip(names, values, strict=True))


def _to_tree(value: Any) -> Any:
    """Converts dataclasses and mappings among PyTorch's outputs to `Outputs`.

    Any other object that is not a tensor, a number or a string becomes None, since a
    graph cannot return it. An example is a transformer's cache of keys and values.
    """
    if dataclasses.is_dataclass(value) or isinstance(value, Mapping):
        fields = value if isinstance(value, Mapping) else vars(value)
        return jax.tree.map(_to_tree, Outputs(fields))
    return value if isinstance(value, torch.Tensor | int | float | str) else None


class _Form(NamedTuple):
    """What decides the graph of a call, besides the types and shapes of its arrays.

    Attributes:
        treedef: The structure of the arguments.
        marks: Their leaves, with a `Ref` in place of each array.
        is_training: The mode of the module, or None for a function without one.
        num_parts: The number of parts of the batch that `gather_batch` joins.
    """

    treedef: Any
    marks: list[Any]
    is_training: bool | None
    num_parts: int

    @property
    def args(self) -> Any:
        """The arguments, with their `Ref`s."""
        return jax.tree.unflatten(self.treedef, self.marks)


class _Traces:
    """The graphs of a PyTorch function, one for each form in which it is called.

    The function takes and returns pytrees, and may use the tensors of `module`. If
    there are `modes`, the module is switched to them for each trace.
    """

    def __init__(
        self, module: Any, function: Callable[..., Any], modes: Any = None
    ) -> None:
        self._module, self._function, self._modes = module, function, modes
        self._known: list[tuple[_Form, Graph, Any]] = []

    def run(self, owner: GraphModule | None, *args: Any) -> Any:
        """Computes the function on JAX's arrays and the tensors of `owner`."""
        leaves, treedef = jax.tree.flatten(args)
        arrays: list[Any] = []
        marks = [_mark(x, jax.Array | np.ndarray, arrays) for x in leaves]
        is_training = None if owner is None else not owner.deterministic
        form = _Form(treedef, marks, is_training, count_gathered_parts())
        graph, result = self._find(form, arrays)
        if owner is not None:
            return _fill(result, owner.run_graph(graph, arrays))
        pairs = zip(graph.outputs, run_graph(graph, arrays, {})[0], strict=True)
        # If the graph returns one of its inputs unchanged, the caller gets the original
        # object and not an equal copy. `describe_call` in
        # `tasks/user_code/model_inputs.py` depends on that: it finds out which arrays
        # of a batch the loss passes to the model by comparing the objects' identities.
        outputs = [arrays[r.key] if r.kind == "input" else x for r, x in pairs]
        return _fill(result, outputs)

    def _find(self, form: _Form, arrays: Any) -> tuple[Graph, Any]:
        """Returns the graph of a call, and its result with a `Ref` for each output."""
        found = (x for x in self._known if x[0] == form and x[1].accepts(arrays))
        if not (known := next(found, None)):
            known = form, *self._trace(form, arrays)
            self._known.append(known)
        return known[1:]

    def _trace(self, form: _Form, arrays: Any) -> tuple[Graph, Any]:
        result = None

        def call(*tensors: Any) -> list[Any]:
            nonlocal result
            outputs: list[Any] = []
            tree = jax.tree.map(_to_tree, self._function(*_fill(form.args, tensors)))
            result = jax.tree.map(lambda x: _mark(x, torch.Tensor, outputs), tree)
            return outputs

        inputs = [describe_array(x) for x in arrays]
        with contextlib.ExitStack() as stack:
            stack.enter_context(
                override_gather(
                    lambda x: torch.ops.diamond.gather_batch(x, form.num_parts)
                )
            )
            if self._modes is not None:
                stack.enter_context(switch_modes(self._module, self._modes))
            graph = tracing.trace(
                self._module, call, inputs, form.is_training is not False
            )
        return graph, result


class _LossTraces(_Traces):
    """The graphs of a loss, whose quotients of sums become `Mean`s (`loss_terms.py`).

    Under `privacy`, a loss is computed on single examples, so its quotients are exact
    as they are. Only a loss that is one quotient is then split, and its sum is trained
    on.
    """

    def __init__(
        self, module: Any, function: Callable[..., Any], is_private: bool
    ) -> None:
        super().__init__(module, function)
        self._is_private = is_private
        self._counts: dict[Graph, tuple[int, ...]] = {}

    def _trace(self, form: _Form, arrays: Any) -> tuple[Graph, Any]:
        graph, result = super()._trace(form, arrays)
        loss, *aux = result if type(result) is tuple else (result,)
        if not isinstance(loss, Ref):
            return graph, result
        loss, *aux = _fill((loss, *aux), graph.outputs)
        batch = {Ref("input", x.key) for x in iter_refs(form.args[0])}
        fixed = dict(self._module.named_buffers()).keys() - graph.updates.keys()
        # A graph for one batch size may loop over its examples. Their own quotients
        # would then look like those of the batch.
        is_free = any(None in x.shape for x in graph.inputs)
        terms = LossTerms(graph, loss, batch, fixed, is_free and not self._is_private)
        # The compiler takes the counts from the loss in evaluation mode, and the sums
        # from that in training mode. So the former decides which terms both have.
        if (counts := terms.list_counts(loss)) and form.is_training:
            evaluation, _ = self._find(form._replace(is_training=False), arrays)
            counts = self._counts.get(evaluation, ())
        if not counts:
            return graph, result
        split = terms.split(loss, counts)
        values = [split.terms[0] if self._is_private else split, *aux]
        for name, x in aux[0].items() if aux and isinstance(aux[0], dict) else ():
            if isinstance(x, Ref) and (own := terms.list_counts(x)):
                aux[0][name] = terms.split(x, own)
        outputs: list[Any] = []
        loss, *aux = jax.tree.map(lambda x: _mark(x, Ref, outputs), values)
        self._counts[graph := terms.make_graph(outputs)] = counts
        return graph, (loss, *aux) if aux else loss


def _mark(value: Any, kind: Any, arrays: list[Any]) -> Any:
    """Appends a value of type `kind` to `arrays`, and returns a reference to it.

    A value of any other type is returned unchanged.
    """
    if not isinstance(value, kind):
        return value
    arrays.append(value)
    return Ref("array", len(arrays) - 1)


def _fill(tree: Any, arrays: Any) -> Any:
    """Replaces the references that `_mark` left in a tree with `arrays`."""
    return jax.tree.map(lambda x: arrays[x.key] if isinstance(x, Ref) else x, tree)


@dataclasses.dataclass(frozen=True, eq=False, repr=False, kw_only=True)
class _LiveModel(GraphModel):
    """A model whose graphs are traced on demand, from a PyTorch module in memory.

    Attributes:
        traces: The graphs that have been traced so far.
        modes: The result of `describe_modes`, which a run stores for inference.
    """

    traces: _Traces
    modes: Mapping[str, list[str]]

    def call(self, module: Any, args: Any, kwargs: Any) -> Any:
        return self.traces.run(module, args, kwargs)


def convert_module(
    source: Any,
    seed: int,
    *,
    has_images: bool,
    wants_logits: bool,
    trained_modes: Mapping[str, list[str]] | None = None,
) -> GraphModule:
    """Returns an NNX module with copies of a PyTorch module's tensors.

    Args:
        source: The PyTorch module.
        seed: The seed of its dropout.
        has_images: Whether it is called with images whose channels come last.
        wants_logits: Whether to return only the field `logits`, if the module's result
            has such a field.
        trained_modes: For inference, the modes that its layers had in training.

    Raises:
        ValueError: If a tensor is on the device `meta`.
    """
    for path, tensor in (*source.named_parameters(), *source.named_buffers()):
        if tensor.is_meta:
            raise ValueError(
                f"`{path}` of `{type(source).__name__}` is on the device `meta`, so it "
                "has no values: build the module on the CPU, or call "
                '`model.to_empty(device="cpu")` and then initialize or load its weights'
            )

    def call(args: Any, kwargs: Any) -> Any:
        if has_images:
            args = args[0].permute(0, 3, 1, 2).contiguous(), *args[1:]
        if wants_logits and len(args) == 1 and not kwargs:
            return _compute_logits(source, *args)
        return source(*args, **kwargs)

    tensors, traces = (
        tracing.describe_tensors(source),
        _Traces(source, call, trained_modes),
    )
    name, blocks = type(source).__name__, find_blocks(source)
    modes = describe_modes(source)
    model = _LiveModel(name, tensors, blocks=blocks, traces=traces, modes=modes)
    module = GraphModule(model, nnx.Rngs(seed), tracing.read_weights(source))
    # A run stores a description of its module that includes this list of layer types,
    # and refuses to resume if the description has changed.
    module._layers = " ".join(type(x).__name__ for x in source.modules())  # type: ignore[attr-defined]
    return module


def _compute_logits(model: Any, x: Any) -> Any:
    """Calls a model on `x`, which may be a dict of its arguments."""
    names = read_signature(getattr(type(model), "forward", model)).parameters
    is_named = isinstance(x, Mapping) and x.keys() <= names.keys()
    outputs = model(**x) if is_named else model(x)
    return getattr(outputs, "logits", outputs)


def convert_loss(loss: Any, source: Any, **options: bool) -> Callable[..., Any]:
    """Returns the `TorchLoss` of a loss, or one for each mode if it has a switch."""
    if not find_loss_switches(loss):
        return TorchLoss(loss, source, **options)
    # Each keeps its own graphs, and traces them in the mode in which it is called.
    losses = {x: TorchLoss(pass_mode(loss), source, **options) for x in (True, False)}

    def compute(model: Any, batch: Any, train: bool = True) -> Any:
        return losses[train](model, batch)

    compute.torch_loss = loss  # type: ignore[attr-defined]
    return compute


class TorchLoss:
    """A loss written in PyTorch, as a function of a JAX model and JAX arrays.

    If the model is a PyTorch module too, both are traced as one graph. If the model is
    one that only JAX can run, the loss is traced in parts. It is traced up to its first
    call of the model, and JAX computes that call. The loss is then traced again from
    its start, with that result in place of the call. This repeats for each further
    call, until the loss returns.

    Args:
        loss: A function `(model, batch) -> loss`, or a criterion of `torch.nn`.
        source: The model's PyTorch module, or None if it has none. The loss then gets a
            plain function as its model, and cannot read layers or weights.
        has_images: Whether `x` has its channels last, and the loss wants them first.
        is_private: Whether the run has differential privacy.
    """

    def __init__(
        self, loss: Any, source: Any, *, has_images: bool, is_private: bool = False
    ) -> None:
        self.torch_loss, self._source, self._has_images = loss, source, has_images
        parameters = loss.parameters() if isinstance(loss, torch.nn.Module) else ()
        if any(x.requires_grad for x in parameters):
            raise ValueError("the loss has parameters: move them to the model")
        module = torch.nn.Module() if source is None else source
        self._whole = _LossTraces(
            module, functools.partial(self._compute, source), is_private
        )
        self._parts = _LossTraces(module, self._replay, is_private)

    def __call__(self, model: Any, batch: Any) -> Any:
        """Computes the loss."""
        if self._has_images:
            batch = {**batch, "x": batch["x"].transpose(0, 3, 1, 2)}
        if self._source is not None and isinstance(model, GraphModule):
            return self._whole.run(model, batch)
        outputs: list[Any] = []
        while isinstance(result := self._parts.run(None, batch, outputs), ModelCall):
            outputs.append(model(*result.args, **result.kwargs))
        return result

    def _compute(self, model: Any, batch: Any) -> Any:
        if isinstance(self.torch_loss, torch.nn.Module):
            parts = name_nodes(batch)  # The parts of a pair are named `x` and `y` too.
            return self.torch_loss(_compute_logits(model, parts["x"]), parts["y"])
        return self.torch_loss(model, batch)

    def _replay(self, batch: Any, outputs: list[Any]) -> Any:
        """Runs the loss, and answers its calls of the model from `outputs` in turn.

        The result is the loss, or else the first call for which there is no output yet.
        """
        left = list(outputs)

        def model(*args: Any, **kwargs: Any) -> Any:
            if not left:
                raise ModelCalled(ModelCall(args, kwargs))
            return left.pop(0)

        try:
            return self._compute(model, batch)
        except ModelCalled as signal:
            return signal.call
