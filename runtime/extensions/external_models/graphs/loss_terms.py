"""Splits the means in a PyTorch loss into sums and counts, to reduce them globally.

`cross_entropy` divides the sum of its losses by the count of targets that it does not
ignore. That count differs between devices and microbatches, so an average of their
quotients would weight the targets unequally, and a count of 0 would give NaN. A loss
that is linear in such quotients is therefore rewritten as

    loss = sum_1 / count_1 + ... + sum_n / count_n + rest

Each pair becomes a `Mean`, whose sum and count Diamond adds up over the whole batch
before it divides. Label smoothing, a second task and a penalty all have this form.
"""

import dataclasses
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import jax

from diamond.compiler.step.mean import Mean, MeanSum
from diamond.runtime.extensions.external_models.graphs.graph import (
    Graph,
    Node,
    Ref,
    iter_refs,
)
from diamond.runtime.extensions.external_models.graphs.interpreter import GATHER
from diamond.runtime.extensions.external_models.graphs.operators.table import (
    find_row,
    list_arguments,
)

# These operators are linear in the listed arguments. `torch.stack` becomes a `cat`.
_LINEAR = {
    **dict.fromkeys(("add", "sub"), ("x", "other")),
    **dict.fromkeys(("neg", "sum", "mean", "_to_copy", "clone", "alias"), ("x",)),
    **dict.fromkeys(("view", "squeeze", "unsqueeze", "detach"), ("x",)),
    "cat": ("tensors",),
}
# A number up to this size that is added to a count only prevents a division by zero.
_MAX_EPSILON = 1e-5


class _Value(NamedTuple):
    """What is known of one value in a graph.

    Attributes:
        sources: What the value depends on: the `batch`, the model's changing `tensors`,
            or anything `else`, such as random numbers.
        formula: A hash of how the value is computed, which is equal in the graphs for
            training and for evaluation if their code for it is.
        is_total: Whether it is one number that adds up over the parts of a batch.
        counts: The formulas of the counts of all quotients in which it is linear.
    """

    sources: frozenset[str] = frozenset()
    formula: int = 0
    is_total: bool = False
    counts: tuple[int, ...] = ()


class LossTerms:
    """The quotients in a graph, and the nodes that are added to keep them undivided.

    Args:
        graph: The graph of a loss.
        loss: The graph's output that is the loss.
        batch: The graph's inputs that are arrays of the batch.
        fixed: The names of the tensors that never change, such as weights of classes.
        is_linear: Whether to look for quotients inside sums and products. Otherwise
            only a loss that is one quotient is found.
    """

    def __init__(
        self,
        graph: Graph,
        loss: Ref,
        batch: Collection[Ref],
        fixed: Collection[str],
        is_linear: bool,
    ) -> None:
        self._graph, self._nodes = graph, list(graph.nodes)
        self._batch, self._fixed, self._is_linear = batch, fixed, is_linear
        self._values: list[_Value] = []
        self._quotients: set[Ref] = set()
        self._counts: dict[int, Ref] = {}
        for index, node in enumerate(graph.nodes):
            self._values.append(self._analyze(Ref("node", index), node, loss))

    def list_counts(self, output: Ref) -> tuple[int, ...]:
        """Returns the formulas of the counts by which an output divides its terms."""
        has_examples = self._get_node(output).batch_dim is not None
        return () if has_examples else self._read(output).counts

    def split(self, output: Ref, counts: Sequence[int]) -> MeanSum:
        """Returns references to an output's terms for these `counts`, and to its rest.

        A count that this graph lacks gets a term of 0.
        """
        sums = [self._project(output, count, counts) for count in counts]
        weights: list[Any] = [self._counts.get(count, 0.0) for count in counts]
        terms = tuple(map(Mean, sums, weights))
        return MeanSum(terms, self._project(output, None, counts))

    def make_graph(self, outputs: Sequence[Ref]) -> Graph:
        """Returns the graph with the nodes that `split` has added, and new outputs."""
        return dataclasses.replace(self._graph, nodes=self._nodes, outputs=outputs)

    def _get_node(self, ref: Any) -> Node:
        """Returns the node of a reference, or an empty one for any other value."""
        is_node = isinstance(ref, Ref) and ref.kind == "node"
        return self._nodes[ref.key] if is_node else Node("", {}, 0)

    def _read(self, ref: Any) -> _Value:
        match ref:
            case Ref("node", index):
                return self._values[int(index)]
            case Ref("constant", index):
                return _Value(formula=hash(self._graph.constants[index].tobytes()))
            case Ref("input", _):
                sources = {"batch" if ref in self._batch else "else"}
            case Ref("tensor", name) if name not in self._fixed:
                sources = {"tensors"}
            case _:
                sources = set()
        return _Value(frozenset(sources), hash(repr(ref)))

    def _list_linear(self, node: Node) -> Sequence[str]:
        """Returns the names of the arguments in which a node is linear."""
        name = node.op.partition(".")[0]
        if name == "mul" or node.op in ("div.Tensor", "div.Scalar"):
            # A factor must be the same for all parts of the batch, but may be learned.
            pairs = [("x", "other"), ("other", "x")][: 1 + (name == "mul")]
            factors = [(x, self._read(node.args[other])) for x, other in pairs]
            return [x for x, factor in factors if factor.sources <= {"tensors"}][:1]
        return _LINEAR.get(name, ())

    def _analyze(self, ref: Ref, node: Node, loss: Ref) -> _Value:
        if node.op.startswith("sym_"):  # A size does not depend on a tensor's values.
            return _Value()
        sources = frozenset[str]().union(
            *(self._read(x)[0] for x in iter_refs(node.args))
        )
        if node.op.startswith(GATHER) or "draw" in list_arguments(find_row(node.op)):
            sources |= {"else"}
        # The sizes are left out, since they may be numbers in only one of two graphs.
        arguments = [x for name, x in node.args.items() if name != "size"]
        formulas = [self._read(x).formula for x in jax.tree.leaves(arguments)]
        value = _Value(sources, hash((node.op, *formulas)))
        if count := self._find_count(node, is_loss=ref == loss):
            self._quotients.add(ref)
            self._counts[formula := self._read(count).formula] = count
            return value._replace(counts=(formula,))
        if not self._is_linear:
            return value
        linear = [node.args[name] for name in self._list_linear(node)]
        operands = [*map(self._read, jax.tree.leaves(linear))]
        is_total = bool(operands) and all(x.is_total for x in operands)
        # The sum must run over the examples, and leave no dim such as that of classes.
        if node.op.startswith("sum.") and not node.args.get("dim"):
            is_total |= self._get_node(node.args["x"]).batch_dim is not None
        counts = dict.fromkeys(count for x in operands for count in x.counts)
        return value._replace(is_total=is_total, counts=tuple(counts))

    def _find_count(self, node: Node, is_loss: bool) -> Ref | None:
        """Returns the divisor of a node that divides a sum by a count of the batch."""
        if node.op != "div.Tensor":
            return None
        total, count = map(self._unwrap, (node.args["x"], node.args["other"]))
        # The loss is one number, so sums that it divides directly are totals too.
        are_totals = all(
            self._read(x).is_total or (is_loss and self._get_node(x).op[:4] == "sum.")
            for x in (total, count)
        )
        return count if are_totals and self._read(count).sources == {"batch"} else None

    def _unwrap(self, ref: Any) -> Any:
        """Skips casts, and the `clamp` or the tiny term that keeps a count above 0."""
        node = self._get_node(ref)
        least, most = node.args.get("other"), _MAX_EPSILON
        if node.op == "clamp.default" and node.args["max"] is None:
            least, most = node.args["min"], 1
        is_guard = node.op in ("add.Tensor", "clamp.default") and self._is_linear
        is_guard &= isinstance(least, int | float) and 0 < least <= most
        is_guard &= self._read(ref).sources == {"batch"}
        is_skipped = is_guard or node.op == "_to_copy.default"
        return self._unwrap(node.args["x"]) if is_skipped else ref

    def _project(self, ref: Any, count: int | None, counts: Collection[int]) -> Any:
        """Returns the part of a value that `count` would divide, or else its rest.

        The nodes between the quotients and the value are copied. In the copy, the
        quotients with this count are replaced by their sums, and all other terms by 0.
        """
        node, held = self._get_node(ref), self._read(ref).counts
        if count is None and not any(each in counts for each in held):
            return ref
        if ref in self._quotients and count in held:
            return node.args["x"]
        if ref in self._quotients or not (count is None or count in held):
            if not isinstance(ref, Ref) or node.op.startswith(("sym_", "size_")):
                return 0.0
            node = Node("full_like.default", {"x": ref, "fill_value": 0, "dtype": None})
        else:
            linear = {name: node.args[name] for name in self._list_linear(node)}
            parts = jax.tree.map(lambda x: self._project(x, count, counts), linear)
            node = Node(node.op, {**node.args, **parts}, node.batch_dim, node.place)
        self._nodes.append(node)
        return Ref("node", len(self._nodes) - 1)
