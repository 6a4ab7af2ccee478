"""Wraps a PyTorch model's graphs and tensors in a Flax NNX module.

The module has the same tree of layers as the original, so its parameters keep their
PyTorch names. The layers only hold tensors, and the graph does all the computing.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from diamond.compiler.kernels.attention.online_softmax import apply_cap
from diamond.compiler.kernels.cross_entropy.blockwise import Factors
from diamond.compiler.kernels.cross_entropy.factored import FactoredLogits
from diamond.compiler.kernels.precision import fp32_einsum
from diamond.compiler.kernels.quantized_matmul.linear import widen
from diamond.compiler.kernels.token_blocks import is_long
from diamond.runtime.core.models.factored_logits import Logits
from diamond.runtime.core.models.layers import read_kernel
from diamond.runtime.core.models.sharded_layers import PoolsVariables
from diamond.runtime.core.models.token_rows import compute_token_logits
from diamond.runtime.extensions.external_models.graphs.block_calls import (
    GraphCall,
    find_attribute,
)
from diamond.runtime.extensions.external_models.graphs.graph import (
    ROLES,
    Graph,
    GraphModel,
    TensorSpec,
)
from diamond.runtime.extensions.external_models.graphs.head import split_head
from diamond.runtime.extensions.external_models.graphs.interpreter import STATISTICS


class Layer(nnx.Module):
    """Holds the tensors and the layers of a PyTorch module, and computes nothing."""


class GraphModule(PoolsVariables):
    """A PyTorch model as an NNX module, with parameters such as `layer1/0/bn1/weight`.

    Args:
        model: The graphs, and the description of the tensors.
        rngs: The source of keys for dropout and other random draws.
        weights: The values of the float tensors by their dotted names. Without them,
            those tensors start as zeros.
    """

    remat = "none"  # `route_blocks` may set another.
    products = "none"  # `use_products` may set a format of eight bits.

    def __init__(
        self,
        model: GraphModel,
        rngs: nnx.Rngs,
        weights: Mapping[str, Any] | None = None,
    ) -> None:
        self.graph_model, self.graph_name = model, model.name
        self.graph_rngs = rngs["dropout"].fork()
        self.deterministic, self.pooled_axes = False, ()
        for name, spec in model.tensors.items():
            if spec.kind == "constant":
                continue
            *path, last = name.split(".")
            layer: Any = self
            for part in path:
                if not isinstance(getattr(layer, part, None), Layer):
                    _attach(layer, part, Layer(), name)
                layer = getattr(layer, part)
            value: Any = spec.value
            if value is None:
                value = weights[name] if weights else jnp.zeros(spec.shape, "float32")
            _attach(layer, last, _make_variable(spec, jnp.asarray(value)), name)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Calls the model on JAX's arrays."""
        return self.graph_model.call(self, args, kwargs)

    def compute_factored_logits(self, tokens: jax.Array) -> Logits:
        """Like a call, but leaves the head's product for long rows to the loss."""
        logits = self._factor_logits(tokens)
        return self(tokens) if logits is None else logits

    def _factor_logits(self, tokens: jax.Array) -> Logits | None:
        """Returns None unless the rows are long, and the head is one matrix."""
        model = self.graph_model
        graph = model.graphs.get("eval" if self.deterministic else "train")
        inputs = jax.tree.leaves(tokens)
        if not (model.has_built_in_layers and graph and graph.accepts(inputs)):
            return None
        has_long_rows = all(x.ndim == 2 and is_long(x.shape[1]) for x in inputs)
        if not has_long_rows or not (head := split_head(model, graph)):
            return None
        layer = find_attribute(self, head.weight.rpartition(".")[0])
        kernel = widen(read_kernel(find_attribute(self, head.weight)))
        key = self._take_key()
        [features] = GraphCall(self, inputs, key).run(head.body)
        features = (head.scale * features).astype(kernel.dtype)
        added = []
        if hasattr(layer, "adapter"):
            # A draw is seeded by the index of its node, which follows the body's.
            key = jax.random.fold_in(key, len(head.body.nodes))
            added.append(self._factor_adapter(layer.adapter, features, key))
        if features.ndim != 3:  # A classifier has one vector for a whole row.
            products = [Factors(features, kernel), *added]
            terms = [fp32_einsum("...e,ve->...v", *each) for each in products]
            return apply_cap(jnp.stack(terms).sum(0), head.cap)
        trained = None
        if hasattr(layer, "token_rows"):
            trained = compute_token_logits(
                features, layer.token_rows, len(kernel), None
            )
        return FactoredLogits(
            features, kernel, vocab_dim=0, trained=trained, added=added, cap=head.cap
        )

    def _factor_adapter(self, adapter: Any, x: jax.Array, key: jax.Array) -> Factors:
        """Returns what LoRA adds to the logits, given the head's input."""
        if adapter.dropout and not self.deterministic:
            is_kept = jax.random.uniform(key, x.shape) >= adapter.dropout
            x = jnp.where(is_kept, x / (1 - adapter.dropout), 0)
        return Factors(x @ adapter.a[...].T, adapter.scale * adapter.b[...])

    def run_graph(self, graph: Graph, inputs: Sequence[Any]) -> list[Any]:
        """Runs a graph on this module's tensors, and updates the buffers."""
        return GraphCall(self, inputs, self._take_key()).run(graph)

    def _take_key(self) -> jax.Array:
        # An evaluation neither advances the random key nor updates buffers. It may run
        # under a JAX transformation such as `jit`, while the module was created outside
        # that transformation, and NNX raises an error if such a module is changed.
        rngs = self.graph_rngs
        key: jax.Array = rngs.key[...] if self.deterministic else rngs()
        return key

    def list_unpooled(self) -> set[tuple[str, ...]]:
        """Returns the paths of the buffers that the model's own code may write."""
        model = self.graph_model
        # A live module has no graph until it is called.
        names = model.graphs["train"].updates if model.graphs else model.tensors
        paths = (tuple(name.split(".")) for name in names)
        return {path for path in paths if path[-1] not in STATISTICS}

    def locate_blocks(self) -> tuple[str, int]:
        """Returns the path of the main list of blocks, and their number."""
        return self.graph_model.locate_blocks()


def _attach(layer: nnx.Module, part: str, value: Any, name: str) -> None:
    if hasattr(layer, part):
        raise ValueError(f"`{part}` of the tensor `{name}` is taken: rename that part")
    setattr(layer, part, value)


def _make_variable(spec: TensorSpec, value: Any) -> nnx.Variable[Any]:
    """Returns the NNX variable of a tensor, with the names of a parameter's dims."""
    if spec.kind == "buffer":
        return nnx.BatchStat(value)
    dims: tuple[str, ...] = ROLES[spec.role] if spec.role or value.ndim == 2 else ()
    dims += dims[-1:] * (value.ndim - len(dims))
    is_frozen = spec.kind == "frozen"
    return nnx.Param(
        value,
        dims=dims,
        torch_role=spec.role,
        torch_frozen=is_frozen,
        torch_sharded_dim=spec.sharded_dim,
    )
