"""Wraps the compiler's averaging algorithms as optax transformations.

An exchange combines a rule, which defines the values that a replica contributes and how
it applies the mean, with a mixer, which computes the (possibly compressed) mean over a
mesh axis. The public factories in `gradients.py` and `parameters.py` configure a
`StandaloneExchange`, which runs the same rules and mixers as compiled programs.

`update` must run inside `jax.shard_map` with `check_vma=False`, because JAX cannot
infer that a gathered mean is replicated. The state differs between devices and must be
kept sharded over the axis.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax

from diamond.compiler.exchange.contract import (
    ExchangeContext,
    Leaves,
    Mixer,
    Rule,
    State,
    Tree,
)
from diamond.compiler.exchange.registry import (
    can_average_directly,
    make_mixer,
    make_rule,
)
from diamond.compiler.exchange.wire import mesh_wire
from diamond.compiler.plan import TensorSpec
from diamond.compiler.transformation.state import (
    ExchangeState,
    check_complete,
    watch_state,
)
from diamond.compiler.transformation.validation import (
    check_not_summed,
    check_params,
    check_unscheduled,
    get_axis_size,
)
from diamond.dsl import vocabulary
from diamond.dsl.legality import check_legality, check_tensors, raise_errors
from diamond.dsl.vocabulary.base.constraints import find_name_violation
from diamond.dsl.vocabulary.optax.objects import TRANSFORMATIONS
from diamond.dsl.vocabulary.scheme import Centralization, Compression, Consistency


class TransformationWithView(optax.GradientTransformationExtraArgs):  # type: ignore[misc]
    """A transformation whose gradients must be evaluated at stale parameters.

    Attributes:
        view: Maps `(params, state)` to the parameters at which to take the gradient.
    """

    view: Callable[[Tree, ExchangeState], Tree]

    def __new__(
        cls,
        init: optax.TransformInitFn,
        update: optax.TransformUpdateExtraArgsFn,
        view: Callable[[Tree, ExchangeState], Tree],
    ) -> TransformationWithView:
        """Creates the usual `(init, update)` pair and attaches `view` to it."""
        transformation: TransformationWithView = super().__new__(cls, init, update)
        # `view` is not a third tuple field, since optax unpacks transformations in two.
        transformation.view = view
        return transformation


@dataclass(frozen=True)
class StandaloneExchange:
    """The configuration of one exchange, with its `init`, `update` and `view`.

    Construction raises `ValueError` for incompatible options, and `TypeError` for an
    option of the wrong type.

    Attributes:
        axis: Name of a manual mesh axis.
        consistency: Selects the rule, e.g. `Synchronous()` or `Local(every=8)`.
        compression: Codec for the communicated values.
        centralization: Communication topology, e.g. `AllReduce()` or `Gossip()`.
        size: Size of the axis, or None to look it up inside `shard_map`.

    Example:
        >>> options = vocabulary.Local(1), vocabulary.Ternary(), vocabulary.Gossip()
        >>> StandaloneExchange("site", *options, size=None)
        Traceback (most recent call last):
        ValueError: D055: `ternary` over `site` cannot be combined with `gossip`: ...
    """

    axis: str
    consistency: Consistency
    compression: Compression
    centralization: Centralization
    size: int | None

    def __post_init__(self) -> None:
        if not isinstance(self.axis, str):
            raise TypeError(
                f"expected a single axis name, got {self.axis!r}: create one exchange "
                "per axis"
            )
        # This satisfies every size constraint. The actual size is checked on use.
        any_size = 2
        if getattr(self.centralization, "is_robust", False):
            any_size = 2 * getattr(self.centralization, "faulty", 0) + 1
        scheme = self._make_checked_scheme(any_size if self.size is None else self.size)
        check_unscheduled(scheme.replicas[0])

    def to_optax(self) -> optax.GradientTransformationExtraArgs:
        """Returns `init` and `update` as an optax transformation."""
        return optax.GradientTransformationExtraArgs(self.init, self.update)

    def init(self, params: Tree) -> ExchangeState:
        """Returns one device's initial state. Outside `shard_map`, requires `size`."""
        rule, mixer = self._make_rule_and_mixer(params)
        leaves = jax.tree.leaves(params)
        rule_state = rule.init(leaves, leaves)
        return ExchangeState(jnp.int32(0), rule_state, mixer.init(leaves))

    def update(
        self, values: Tree, state: ExchangeState, params: Tree = None, **extra_args: Any
    ) -> tuple[Tree, ExchangeState]:
        """Counts one update, and runs the exchange if it is due.

        Args:
            values: Local gradients or parameters, depending on the rule.
            state: State from `init` or from the previous update.
            params: Current parameters. Required if the rule has a `view`, and must be
                None if `values` are parameters.
            extra_args: Ignored. Accepted for compatibility with `optax.chain`.

        Returns:
            The exchanged values (unchanged if no exchange is due) and the new state.
        """
        del extra_args
        rule, mixer = self._make_rule_and_mixer(values)
        check_params(rule, params)
        check_complete(state)
        watch_state(state, rule.every)
        size = get_axis_size(self.axis)
        if self.size not in (None, size):
            raise ValueError(
                f"`size = {self.size}`, but axis `{self.axis}` has size {size}: "
                f"omit `size`, or pass {size}"
            )
        leaves, treedef = jax.tree.flatten(values)
        if rule.subject == "gradients":
            check_not_summed(leaves, self.axis)
        param_leaves = leaves if params is None else jax.tree.leaves(params)
        state = state._replace(updates=state.updates + 1)
        leaves, state = _exchange_if_due(rule, mixer, leaves, param_leaves, state)
        return jax.tree.unflatten(treedef, leaves), state

    def view(self, params: Tree, state: ExchangeState) -> Tree:
        """Returns the possibly stale parameters at which to take the gradient."""
        rule, _ = self._make_rule_and_mixer(params)
        if rule.view is None:
            return params
        leaves, treedef = jax.tree.flatten(params)
        return jax.tree.unflatten(treedef, rule.view(leaves, state.rule))

    def _make_checked_scheme(self, size: int) -> vocabulary.Scheme:
        """Validates the options by the same rules as a one-axis `.diamond` file."""
        # JAX accepts axis names that the language does not, such as `data-parallel`.
        name = self.axis if find_name_violation(self.axis) is None else "axis"
        axis = vocabulary.Axis(name, size)
        replicas = vocabulary.Replicas(
            name, self.centralization, self.consistency, self.compression
        )
        scheme = vocabulary.Scheme("exchange", mesh=(axis,), replicas=(replicas,))
        raise_errors(check_legality(scheme))
        return scheme

    def _make_rule_and_mixer(self, tree: Tree) -> tuple[Rule, Mixer]:
        """Builds the algorithm at trace time, once shapes and axis size are known."""
        size = get_axis_size(self.axis) if self.size is None else self.size
        format_path = partial(jax.tree_util.keystr, simple=True, separator="/")
        tensors = tuple(
            TensorSpec(format_path(path), tuple(leaf.shape), str(leaf.dtype))
            for path, leaf in jax.tree.leaves_with_path(tree)
        )
        scheme = self._make_checked_scheme(size)
        raise_errors(check_tensors(scheme, [tensor.path for tensor in tensors]))

        context = ExchangeContext(mesh_wire(self.axis, size), tensors)
        call = getattr(self.consistency, "outer", None)
        if isinstance(call, vocabulary.Call):
            if call.name not in TRANSFORMATIONS:
                raise TypeError(
                    "a standalone exchange takes the optimizer itself: pass "
                    f"`outer=optax.{call.name}(...)`"
                )
            context = context._replace(outer=TRANSFORMATIONS[call.name])
        is_exact = can_average_directly(self.compression, self.centralization)
        mixer = make_mixer(self.centralization, self.compression, context)
        if not isinstance(self.compression, vocabulary.NoCompression):
            # A codec's scales and residuals may underflow in a 16-bit dtype.
            mixer = _with_common_dtype(mixer, jnp.float32)
        elif not (is_exact and isinstance(self.centralization, vocabulary.AllReduce)):
            # Only an exact all-reduce accepts leaves of different dtypes.
            mixer = _with_common_dtype(mixer)
        rule = make_rule(
            self.consistency, self.centralization, context, is_exact=is_exact
        )
        return rule, mixer


def _with_common_dtype(mixer: Mixer, *min_dtypes: jax.typing.DTypeLike) -> Mixer:
    """Adapts a mixer that packs all leaves into one vector to mixed dtypes.

    Leaves are promoted together with `min_dtypes`, and the means are cast back.
    """

    def promote(values: Leaves) -> Leaves:
        dtype = jnp.result_type(*min_dtypes, *values)
        return [leaf.astype(dtype) for leaf in values]

    def mean(values: Leaves, state: State, pattern: int) -> tuple[Leaves, State]:
        means, state = mixer.mean(promote(values), state, pattern)
        return [m.astype(x.dtype) for m, x in zip(means, values, strict=True)], state

    return mixer._replace(init=lambda values: mixer.init(promote(values)), mean=mean)


def _exchange_if_due(
    rule: Rule, mixer: Mixer, values: Leaves, params: Leaves, state: ExchangeState
) -> Any:
    """Returns the new `(values, state)`. `state.updates` already counts this update."""

    def run_pattern(pattern: int) -> tuple[Leaves, ExchangeState]:
        """Runs one exchange with the mixer's given communication pattern."""
        contribution = rule.contribute(values, params, state.rule)
        mean, mixer_state = mixer.mean(contribution, state.mixer, pattern)
        new_values, rule_state = rule.apply_mean(values, mean, params, state.rule)
        rule_state = rule.reset_anchor(new_values, rule_state)
        return new_values, state._replace(rule=rule_state, mixer=mixer_state)

    def exchange() -> Any:
        # A mixer may cycle through patterns, such as gossip partners. A pattern must be
        # static but the counter is traced, so each distinct pattern becomes a branch.
        branches = [partial(run_pattern, p) for p in range(max(mixer.cycle) + 1)]
        exchange_index = state.updates // rule.every - 1
        pattern = jnp.array(mixer.cycle)[exchange_index % len(mixer.cycle)]
        return jax.lax.switch(pattern, branches)

    if rule.every == 1:
        return exchange()
    is_due = state.updates % rule.every == 0
    return jax.lax.cond(is_due, exchange, lambda: (values, state))
