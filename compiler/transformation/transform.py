"""Makes an `optax.GradientTransformation` of an axis and the terms of a scheme.

A transformation is used inside `jax.shard_map`, where the axis is manual, with
`check_vma=False` (jax cannot see that a gathered mean is equal on all devices). `init`
belongs inside too, or outside with `size` given. What a device keeps differs from
device to device, so the state is kept sharded over the axis.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from diamond.compiler.compat import varying_axes
from diamond.compiler.exchange.contract import (
    ExchangeContext,
    Leaves,
    Mixer,
    Rule,
    State,
    Tree,
)
from diamond.compiler.exchange.tables import is_exact, make_mixer, make_rule
from diamond.compiler.exchange.wire import mesh_wire
from diamond.compiler.plan import TensorSpec
from diamond.compiler.transformation.legal import (
    axis_size,
    check_unscheduled,
    one_axis_scheme,
)
from diamond.dsl import vocabulary
from diamond.dsl.legality import check_legality, check_tensors, raise_errors
from diamond.dsl.vocabulary import scheme as families


class ExchangeState(NamedTuple):
    """State of one exchange on one device.

    Attributes:
        updates: `int32[]`, updates so far.
        rule: The rule's state, such as an anchor; leaves like the parameters'.
        mixer: The mixer's state, such as residuals; this device's own.
    """

    updates: jax.Array
    rule: State
    mixer: State


class TransformationWithView(optax.GradientTransformationExtraArgs):  # type: ignore[misc]
    """A transformation of gradients that are to be taken at other parameters.

    Attributes:
        view: (parameters, state) -> where the gradient is taken.
    """

    view: Callable[[Tree, ExchangeState], Tree]

    def __new__(cls, init: Any, update: Any, view: Any) -> "TransformationWithView":
        """Makes a pair like optax's own, so that it may stand in a chain."""
        pair: TransformationWithView = super().__new__(cls, init, update)
        pair.view = view
        return pair


class ExchangeTerms(NamedTuple):
    """How the members along an axis agree, as in a scheme, and what follows.

    Attributes:
        axis: Name of a manual mesh axis.
        consistency: What is exchanged, and when.
        compression: Form of the values on the wire.
        centralization: Who talks to whom.
        size: Members along the axis; looked up where None.
    """

    axis: str
    consistency: families.Consistency
    compression: families.Compression
    centralization: families.Centralization
    size: int | None

    def scheme(self, size: int | None) -> vocabulary.Scheme:
        """Returns the scheme of this axis alone."""
        return one_axis_scheme(
            self.axis, size, self.consistency, self.compression, self.centralization
        )

    def init(self, params: Tree) -> ExchangeState:
        """Returns a device's state before the first update."""
        rule, mixer = self._pair_for(params)
        leaves = jax.tree.leaves(params)
        return ExchangeState(
            jnp.int32(0), rule.init(leaves, leaves), mixer.init(leaves)
        )

    def update(
        self, values: Tree, state: ExchangeState, params: Tree = None, **extra: Any
    ) -> tuple[Tree, ExchangeState]:
        """Exchanges gradients or parameters, where that is due."""
        del extra
        pair = self._pair_for(values)
        _check_params(pair.rule, params)
        self._check_size()
        leaves, tree = jax.tree.flatten(values)
        if pair.rule.subject == "gradients":
            _check_not_summed(leaves, self.axis)
        x = leaves if params is None else jax.tree.leaves(params)
        updates = state.updates + 1
        leaves, state = _exchange_if_due(leaves, state, pair, x, updates)
        return jax.tree.unflatten(tree, leaves), state._replace(updates=updates)

    def view(self, params: Tree, state: ExchangeState) -> Tree:
        """Returns where the gradient is taken."""
        rule, _ = self._pair_for(params)
        leaves, tree = jax.tree.flatten(params)
        point = leaves if rule.view is None else rule.view(leaves, state.rule)
        return jax.tree.unflatten(tree, point)

    def _check_size(self) -> None:
        size = axis_size(self.axis)
        if self.size not in (None, size):
            raise ValueError(
                f"`size = {self.size}`, but axis `{self.axis}` has {size} members: "
                f"leave `size` out, or give {size}"
            )

    def _check_place(self, size: int, tensors: tuple[TensorSpec, ...]) -> None:
        scheme = self.scheme(size)
        raise_errors(check_legality(scheme))
        raise_errors(check_tensors(scheme, [tensor.path for tensor in tensors]))

    def _pair_for(self, tree: Tree) -> "_Pair":
        size = self.size or axis_size(self.axis)
        context = ExchangeContext(mesh_wire(self.axis, size), tensor_specs(tree))
        self._check_place(size, context.tensors)
        exact = is_exact(self.compression, self.centralization)
        mixer = make_mixer(self.centralization, self.compression, context)
        if isinstance(self.compression, vocabulary.NoCompression):
            is_mean = exact and isinstance(self.centralization, vocabulary.AllReduce)
            mixer = mixer if is_mean else _with_common_dtype(mixer)
        else:
            mixer = _with_common_dtype(mixer, jnp.float32)
        rule = make_rule(self.consistency, self.centralization, context, is_exact=exact)
        return _Pair(rule, mixer)


def check_terms(terms: ExchangeTerms) -> ExchangeTerms:
    """Returns terms that the language allows and an exchange alone can follow.

    Raises:
        ValueError: With the rule's code, its reason and the way out.
        TypeError: If one of them is no such term.

    Example:
        >>> terms = vocabulary.Local(1), vocabulary.Sign(), vocabulary.Gossip()
        >>> check_terms(ExchangeTerms("site", *terms, size=None))
        Traceback (most recent call last):
        ValueError: D055: `sign` over `site` cannot be combined with `gossip`: ...
    """
    scheme = terms.scheme(terms.size)
    raise_errors(check_legality(scheme))
    check_unscheduled(scheme.replicas[0])
    return terms


def make_transformation(terms: ExchangeTerms) -> optax.GradientTransformationExtraArgs:
    """Returns the transformation of values at one point; see `check_terms`."""
    terms = check_terms(terms)
    return optax.GradientTransformationExtraArgs(terms.init, terms.update)


def make_transformation_with_view(terms: ExchangeTerms) -> TransformationWithView:
    """Returns the transformation of gradients that are taken elsewhere."""
    terms = check_terms(terms)
    return TransformationWithView(terms.init, terms.update, terms.view)


def check_forms_mean(centralization: families.Centralization) -> None:
    """Refuses what does not turn values into their mean on every member.

    Raises:
        ValueError: Under a parameter server or a gossip, and with weights.
    """
    if isinstance(centralization, vocabulary.ParameterServer):
        raise ValueError(
            "a parameter server runs the optimizer itself, so that it is no "
            "transformation of gradients: compile a scheme instead"
        )
    if isinstance(centralization, vocabulary.Gossip):
        raise ValueError(
            "a gossip forms no mean, it mixes parameters: use `exchange.gossip` after "
            "the optimizer"
        )
    if getattr(centralization, "weights", "equal") != "equal":
        raise ValueError(
            "`weights = examples` needs data with a `partition`, which an exchange "
            "alone does not know: compile a scheme instead"
        )


def tensor_specs(tree: Tree) -> tuple[TensorSpec, ...]:
    """Returns paths, shapes and element types of a tree's leaves."""
    named = jax.tree_util.tree_flatten_with_path(tree)[0]
    return tuple(
        TensorSpec(
            jax.tree_util.keystr(path, simple=True, separator="/"),
            tuple(leaf.shape),
            str(leaf.dtype),
        )
        for path, leaf in named
    )


class _Pair(NamedTuple):
    rule: Rule
    mixer: Mixer


def _with_common_dtype(mixer: Mixer, *min_dtypes: Any) -> Mixer:
    """Returns a mixer for leaves of several types; each mean has the type of its leaf.

    Mixers pack all leaves into one vector, which has one type. For codecs it has at
    least 32 bits, since scales and residuals of 16-bit values may underflow in their
    type.
    """

    def widen(values: Leaves) -> Leaves:
        dtype = jnp.result_type(*min_dtypes, *values)
        return [leaf.astype(dtype) for leaf in values]

    def mean(values: Leaves, state: State, pattern: int) -> tuple[Leaves, State]:
        means, state = mixer.mean(widen(values), state, pattern)
        pairs = zip(means, values, strict=True)
        return [
            mean_leaf.astype(template.dtype) for mean_leaf, template in pairs
        ], state

    return mixer._replace(init=lambda values: mixer.init(widen(values)), mean=mean)


def _check_params(rule: Rule, params: Tree) -> None:
    if rule.subject == "parameters" and params is not None:
        raise ValueError(
            "this exchange takes and returns parameters, so it cannot stand in "
            "`optax.chain`: apply the updates, then call "
            "`params, state = exchange.update(params, state)`"
        )
    if rule.view is not None and params is None:
        raise ValueError(
            "this exchange keeps the parameters of past steps: call "
            "`gradients, state = exchange.update(gradients, state, params)`"
        )


def _check_not_summed(gradients: Leaves, axis: str) -> None:
    # A member's index varies over the axis exactly where `check_vma` is on.
    is_tracked = axis in varying_axes(jax.lax.axis_index(axis))
    if is_tracked and not any(axis in varying_axes(leaf) for leaf in gradients):
        raise ValueError(
            f"these gradients are equal over `{axis}`: for parameters that all devices "
            "share, `jax.grad` has summed them already, uncompressed; give `shard_map` "
            "`check_vma=False`"
        )


def _exchange_if_due(
    leaves: Leaves, state: ExchangeState, pair: _Pair, x: Leaves, updates: jax.Array
) -> tuple[Leaves, ExchangeState]:
    every = pair.rule.every
    meet = _select_pattern(pair, x, updates // every - 1)
    if every == 1:
        return meet(leaves, state)
    return jax.lax.cond(  # type: ignore[no-any-return]
        updates % every == 0,
        meet,
        lambda leaves, state: (leaves, state),
        leaves,
        state,
    )


def _select_pattern(
    pair: _Pair, x: Leaves, count: jax.Array
) -> Callable[[Leaves, ExchangeState], tuple[Leaves, ExchangeState]]:
    """Returns the function of an exchange, given how many there were before."""
    patterns = pair.mixer.cycle
    kinds = tuple(dict.fromkeys(patterns))
    branches = [
        partial(_exchange, pair=pair, x=x, pattern=pattern) for pattern in kinds
    ]
    if len(branches) == 1:
        return branches[0]
    order = jnp.array([kinds.index(pattern) for pattern in patterns])
    return lambda leaves, state: jax.lax.switch(
        order[count % len(patterns)], branches, leaves, state
    )


def _exchange(
    leaves: Leaves, state: ExchangeState, *, pair: _Pair, x: Leaves, pattern: int
) -> tuple[Leaves, ExchangeState]:
    rule, mixer = pair
    mean, mixer_state = mixer.mean(
        rule.contribute(leaves, x, state.rule), state.mixer, pattern
    )
    leaves, rule_state = rule.apply_mean(leaves, mean, x, state.rule)
    return leaves, ExchangeState(
        state.updates, rule.reset_anchor(leaves, rule_state), mixer_state
    )
