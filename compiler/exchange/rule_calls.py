"""Calls the functions of a plugin's rule, and checks what they return.

The checks run while JAX traces a call, so they cost a step nothing. Planning traces
every function, which reports a mistake before training.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import get_opaque_trace_state

from diamond.compiler.exchange.contract import Leaves, PeerMethod, RuleMessage, Tree
from diamond.compiler.exchange.param_trees import ParamTrees, name_leaves
from diamond.compiler.exchange.payloads.separate import list_senders
from diamond.compiler.exchange.peers import PeerCall, Peers, group_calls
from diamond.compiler.exchange.topologies import make_mixings
from diamond.compiler.exchange.user_errors import describe_failure, locate_function
from diamond.compiler.plan import TensorSpec
from diamond.dsl.signatures import read_signature
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary import Gossip
from diamond.dsl.vocabulary.plugins import (
    RULE_METRIC,
    RULE_ROUNDS,
    SCALAR_PATH,
    PluginRule,
    name_functions,
)
from diamond.dsl.vocabulary.registry import term_name

_PARAMETERS = {
    "init": ("params",),
    "send": ("params", "state", "key"),
    "receive": ("params", "mean", "state", "key"),
    "exchange": ("params", "state", "key", "peers"),
    "correct": ("gradients", "params", "state"),
}
Metrics = dict[str, jax.Array]


class _RuleError(ValueError):
    """A mistake in a rule, whose message already names the function."""


class _TracedRound(NamedTuple):
    """What `exchange` does in every round.

    Attributes:
        messages: The trees that it passes to `peers`.
        indices: For each call of `peers`, the index of its message.
        metrics: The names of the metrics that it returns.
    """

    messages: list[RuleMessage]
    indices: list[int]
    metrics: tuple[str, ...]


class RuleCalls:
    """A rule's functions for some tensors. A wrong result raises `ValueError`.

    Attributes:
        name: The rule's name in a scheme.
        trees: Converts the tensors to the tree that the functions get.
        has_correction: Whether the rule has the optional function `correct`.
        has_peers: Whether it has `exchange`, and not `send` and `receive`.
    """

    def __init__(
        self,
        term: PluginRule,
        tensors: Sequence[TensorSpec],
        num_replicas: int,
        centralization: object,
    ) -> None:
        self.name = term_name(term)
        self.trees = ParamTrees(tensors)
        self._tensors = tensors
        self._num_replicas = num_replicas
        self._centralization = centralization
        try:
            functions = term.make_functions(num_replicas)
        except ValueError as error:
            place = locate_function(term.function)
            raise ValueError(f"in `{format_term(term)}`{place}: {error}") from error
        if not (
            isinstance(functions, tuple | list)
            and len(functions) in (2, 3, 4)
            and all(map(callable, functions))
        ):
            raise ValueError(
                f"the rule `{self.name}`{locate_function(term.function)} must return "
                "the functions `init, exchange` or `init, send, receive`, and may add "
                f"`correct`, but it returns {_describe(functions)}"
            )
        self._functions = name_functions(functions)
        self.has_peers = "exchange" in self._functions
        self.has_correction = "correct" in self._functions
        for role, function in self._functions.items():
            try:
                read_signature(function).bind(*_PARAMETERS[role])
            except TypeError:
                expected = ", ".join(_PARAMETERS[role])
                actual = read_signature(function)
                raise self.make_error(
                    role, f"must take `({expected})`, not `{actual}`"
                ) from None
        if self.has_peers and term.delay:
            raise self.make_error(
                "exchange",
                f"cannot have `delay = {term.delay}`, since it needs each result at "
                "once: remove `delay`, or return `init, send, receive`",
            )

    def init(self, params: Tree) -> Tree:
        """Returns the first state, which shares no buffer with `params`."""
        state = self._to_arrays("init", "a state", self._call("init", params))
        return jax.tree.map(lambda x: x.copy(), state)

    def send(self, params: Tree, state: Tree, key: jax.Array) -> tuple[Tree, Tree]:
        """Returns the message and the new state."""
        message, state = self._call_for_pair("send", "message", params, state, key)
        return self._check_message("send", "returns", message, params), state

    def receive(
        self, params: Tree, mean: Tree, state: Tree, key: jax.Array
    ) -> tuple[Tree, Tree]:
        """Returns the new parameters and the new state."""
        new, state = self._call_for_pair("receive", "params", params, mean, state, key)
        return self._check_like("receive", "parameters", new, self.trees.shapes), state

    def exchange(
        self,
        params: Tree,
        state: Tree,
        key: jax.Array,
        *,
        rank: jax.Array,
        round_index: jax.Array,
        answer: Callable[[PeerMethod, int, Leaves], Leaves],
        client: jax.Array | None = None,
        share: Any = 1.0,
    ) -> tuple[Tree, Tree, Metrics]:
        """Returns the new parameters, the new state and the metrics.

        `answer` gets the method, the index in `messages` and the leaves of each call of
        `peers`, and returns the leaves of its result.
        """
        messages, indices, _ = self._traced_round
        remaining = iter(indices)

        def answer_call(call: PeerCall) -> Leaves:
            index = next(remaining, None)
            shapes = (
                None if index is None else [x.shape for x in messages[index].tensors]
            )
            if index is None or shapes != [x.shape for x in call.tensors]:
                raise self.make_error(
                    "exchange",
                    "must make the same calls of `peers` in every round, with the same "
                    "shapes: keep all that changes in `state`",
                )
            return answer(call.method, index, call.arrays)

        return self._run_exchange(
            params, state, key, rank, round_index, answer_call, client, share
        )

    def correct(self, gradients: Tree, params: Tree, state: Tree) -> tuple[Tree, Tree]:
        """Returns the gradients that the optimizer gets, and the state."""
        new = self._call("correct", gradients, params, state)
        if isinstance(new, tuple) and len(new) == 2:  # Gradients alone are a dict.
            new, state = new
            state = self._check_like("correct", "a state", state, self.state_shapes)
        return self._check_like("correct", "gradients", new, self.trees.shapes), state

    def run_rounds(self, params: Tree, gradients: Tree) -> Tree:
        """Returns the parameters of a lone replica after three rounds of one step.

        This calls all functions, for those who study or recognize them by a trace.
        Three rounds let a value reach the parameters through the state.
        """
        state = self.init(params)
        for index in range(3):
            step = gradients
            if self.has_correction:
                step, state = self.correct(gradients, params, state)
            params = jax.tree.map(jnp.subtract, params, step)
            key = jax.random.key(index)
            if self.has_peers:
                position = jnp.int32(index % self._num_replicas), jnp.int32(index)
                params, state, _ = self._run_exchange(
                    params, state, key, *position, self._make_up_answer
                )
                continue
            message, state = self.send(params, state, key)
            # A mean that equals the message would hide the effect of most rules.
            mean = jax.tree.map(lambda x: x / 2, message)
            params, state = self.receive(params, mean, state, key)
        return params

    @cached_property
    def state_shapes(self) -> Tree:
        """The shapes of the user's state."""
        return jax.eval_shape(self.init, self.trees.shapes)

    @cached_property
    def message_shapes(self) -> Tree:
        """The shapes of a message."""
        key = jax.eval_shape(lambda: jax.random.key(0))
        return jax.eval_shape(self.send, self.trees.shapes, self.state_shapes, key)[0]

    @property
    def messages(self) -> list[RuleMessage]:
        """The trees that `exchange` passes to `peers`."""
        return self._traced_round.messages

    def list_metrics(self) -> tuple[str, ...]:
        """Returns the names of a round's metrics."""
        return self._traced_round.metrics if self.has_peers else ()

    def list_sent(self) -> tuple[TensorSpec, ...]:
        """Describes all arrays that a round sends."""
        if not self.has_peers:
            return self._list_tensors(self.message_shapes)
        sent = (message for message in self.messages if message.methods != {"decoded"})
        return tuple(tensor for message in sent for tensor in message.tensors)

    @cached_property
    def _traced_round(self) -> _TracedRound:
        calls: list[PeerCall] = []

        def note(call: PeerCall) -> Leaves:
            calls.append(call)
            return self._make_up_answer(call)

        def run(params: Tree, state: Tree, index: jax.Array) -> Metrics:
            key = jax.random.key(0)
            return self._run_exchange(params, state, key, index, index, note)[2]

        index = jax.ShapeDtypeStruct((), jnp.int32)
        metrics = jax.eval_shape(run, self.trees.shapes, self.state_shapes, index)
        if all(call.method == "decoded" for call in calls):
            raise self.make_error(
                "exchange", "sends nothing: call `peers.mean` or `peers.gather`"
            )
        return _TracedRound(*group_calls(calls), tuple(metrics))

    def make_up_results(self, method: PeerMethod, arrays: Leaves) -> Leaves:
        """Returns leaves of the right shapes, which differ for each method."""
        if method != "gather":
            return [x / (2 if method == "mean" else 3) for x in arrays]
        count = self._num_replicas
        if isinstance(self._centralization, Gossip):
            mixing, *_ = make_mixings(self._centralization.topology, count)
            count = count if mixing.is_mean else list_senders(mixing)[0].shape[1]
        divisors = np.arange(2, count + 2)
        return [x / divisors.reshape(-1, *[1] * x.ndim).astype(x.dtype) for x in arrays]

    def _make_up_answer(self, call: PeerCall) -> Leaves:
        return self.make_up_results(call.method, call.arrays)

    def _run_exchange(
        self,
        params: Tree,
        state: Tree,
        key: jax.Array,
        rank: jax.Array,
        round_index: jax.Array,
        answer: Callable[[PeerCall], Leaves],
        client: jax.Array | None = None,
        share: Any = 1.0,
    ) -> tuple[Tree, Tree, Metrics]:
        trace = get_opaque_trace_state(convention="nnx")
        dtype = jnp.result_type(*jax.tree.leaves(params))

        def to_message_type(leaf: Any) -> Any:
            # A scalar is often a count or a flag, whose mean is a float anyway.
            return jnp.asarray(leaf, dtype) if _is_real_scalar(leaf) else leaf

        def call(method: PeerMethod, tree: Tree) -> Tree:
            if get_opaque_trace_state(convention="nnx") != trace:
                raise self.make_error(
                    "exchange",
                    f"calls `peers.{method}` inside a transformation such as "
                    "`lax.cond`, `lax.scan`, `vmap` or `jit`, but the plan must know "
                    "every message: call it outside, in a loop of Python, and choose "
                    "with `jnp.where`",
                )
            given, treedef = jax.tree.flatten(tree)
            verb = f"gives `peers.{method}`"
            tree = jax.tree.map(to_message_type, tree)
            tree = self._check_message("exchange", verb, tree, params)
            arrays, tensors = jax.tree.leaves(tree), self._list_tensors(tree)
            results = answer(PeerCall(method, given, arrays, tensors))
            return jax.tree.unflatten(treedef, results)

        # Even under `precision = fp64`, dividing 32-bit integers gives 32 bits.
        peers = Peers(
            index=rank.astype(int),
            count=self._num_replicas,
            round=round_index.astype(int),
            client=(rank if client is None else client).astype(int),
            share=jnp.asarray(share, dtype),
            _call=call,
        )
        result = self._call("exchange", params, state, key, peers)
        if not (isinstance(result, tuple) and len(result) in (2, 3)):
            raise self.make_error(
                "exchange",
                "must return `params, state`, and may add a dict of numbers to log, "
                f"but it returns {_describe(result)}",
            )
        return (
            self._check_like("exchange", "parameters", result[0], self.trees.shapes),
            self._check_like("exchange", "a state", result[1], self.state_shapes),
            self._to_metrics(result[2]) if len(result) == 3 else {},
        )

    def _to_metrics(self, logged: object) -> Metrics:
        """Returns the third result of `exchange` as a step's metrics."""
        if not (isinstance(logged, dict) and all(isinstance(x, str) for x in logged)):
            raise self.make_error(
                "exchange",
                f"returns {_describe(logged)} to log: expected a dict of numbers, with "
                "strings as its keys",
            )
        metrics = {}
        for name, value in logged.items():
            if not _is_real_scalar(value):
                raise self.make_error(
                    "exchange",
                    f"returns {_describe(value)} to log as `{name}`: expected one real "
                    "number, such as a norm",
                )
            metrics[RULE_METRIC + name] = jnp.asarray(value, float)
        return metrics and metrics | {RULE_ROUNDS: jnp.ones((), float)}

    def _check_message(self, role: str, verb: str, message: Tree, params: Tree) -> Tree:
        """Returns a message as arrays, if they have the parameters' type."""
        dtype = jnp.result_type(*jax.tree.leaves(params))
        message = self._to_arrays(role, "a message", message, verb)
        if not jax.tree.leaves(message):
            raise self.make_error(
                role, f"{verb} an empty message: send at least one number"
            )
        for path, array in name_leaves(message):
            if array.dtype != dtype:
                raise self.make_error(
                    role,
                    f"{verb} a message with {_describe(array)}{_at(path)}, but a "
                    f"message needs the parameters' {dtype}: convert it with `astype`, "
                    "and save bytes with `compression`",
                )
        return message

    def _list_tensors(self, message: Tree) -> tuple[TensorSpec, ...]:
        """Describes a message's arrays to the codec.

        One whose path ends in that of a parameter takes its name, for `exclude`. With
        the same shape, it also takes the names of its dims.
        """
        specs = []
        for path, array in name_leaves(message):
            spec = TensorSpec(path, array.shape, str(array.dtype))
            _, index = self.trees.split_path(path)
            if array.ndim == 0:
                spec = replace(spec, path=SCALAR_PATH)
            elif index is not None:
                tensor = self._tensors[index]
                dims = tensor.dims if tensor.shape == array.shape else ()
                spec = replace(spec, path=tensor.path, dims=dims)
            specs.append(spec)
        return tuple(specs)

    def _call(self, role: str, *arguments: Any) -> Any:
        try:
            return self._functions[role](*arguments)
        except _RuleError:
            raise
        except Exception as error:
            problem = f"fails with {describe_failure(error)}"
            raise self.make_error(role, problem) from error

    def _call_for_pair(
        self, role: str, first_name: str, *arguments: Any
    ) -> tuple[Tree, Tree]:
        """Calls a function that returns a value and a state, and checks the state."""
        result = self._call(role, *arguments)
        if not (isinstance(result, tuple) and len(result) == 2):
            expected = f"the pair `{first_name}, state`"
            raise self.make_error(
                role, f"must return {expected}, not {_describe(result)}"
            )
        value, state = result
        return value, self._check_like(role, "a state", state, self.state_shapes)

    def _check_like(self, role: str, noun: str, tree: Tree, expected: Tree) -> Tree:
        """Returns `tree` as arrays, if it has the expected keys, shapes and types."""
        tree = self._to_arrays(role, noun, tree)
        if difference := describe_difference(tree, expected):
            raise self.make_error(role, f"returns {noun} with {difference}")
        return tree

    def _to_arrays(
        self, role: str, noun: str, tree: Tree, verb: str = "returns"
    ) -> Tree:
        for path, leaf in name_leaves(tree):
            if not _is_numeric(leaf) or not np.size(leaf):
                raise self.make_error(
                    role,
                    f"{verb} {noun} with {_describe(leaf)}{_at(path)}: expected a "
                    "number, or an array of at least one",
                )
        # A number of Python has a weak type, which a checkpoint would not restore.
        return jax.tree.map(lambda x: jnp.asarray(x, jnp.asarray(x).dtype), tree)

    def make_error(self, role: str, problem: str) -> ValueError:
        """Returns an error that names one of the functions, and where it is defined."""
        place = locate_function(self._functions[role])
        return _RuleError(f"`{role}` of the rule `{self.name}`{place} {problem}")


def describe_difference(tree: Tree, given: Tree) -> str | None:
    """Says how a function's result differs from the tree of arrays that it was given.

    Example:
        >>> describe_difference({"a": np.ones(2)}, {"a": np.ones(3)})
        'float64[2] at `a`: expected float64[3], as it was given'
    """
    actual = {path: _describe(leaf) for path, leaf in name_leaves(tree)}
    expected = {path: _describe(leaf) for path, leaf in name_leaves(given)}
    for path in expected | actual:
        if actual.get(path) != expected.get(path):
            return (
                f"{actual.get(path, 'no array')}{_at(path)}: expected "
                f"{expected.get(path, 'none')}, as it was given"
            )
    structure: Any = jax.tree.structure(tree)
    if structure != jax.tree.structure(given):
        return "other containers than it was given, such as a list for a tuple"
    return None


def _is_numeric(value: Any) -> bool:
    return isinstance(value, jax.Array | np.ndarray | np.generic | int | float)


def _is_real_scalar(value: Any) -> bool:
    return _is_numeric(value) and not np.ndim(value) and not jnp.iscomplexobj(value)


def _describe(value: Any) -> str:
    if hasattr(value, "shape"):
        return f"{value.dtype}{list(value.shape)}"
    if isinstance(value, tuple | list):
        return f"a {type(value).__name__} of {len(value)}"
    return "None" if value is None else f"a `{type(value).__name__}`"


def _at(path: str) -> str:
    return f" at `{path}`" if path else ""
