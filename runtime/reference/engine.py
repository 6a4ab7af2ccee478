"""The reference engine: one step of a scheme, member by member.

With x_i the parameters of member i, a step is
    1. for each axis whose rule begins at this step: initialize the rule's state at x_i
    2. g_i, the gradient of the mean loss of member i's shard of the batch, at x_i or,
       for stale rules, at earlier parameters
    3. from the innermost axis outwards: the rule of the axis exchanges g
    4. g_i <- g_i c/|g_i| if that is shorter, where gradients are clipped at c;
       x_i <- x_i + the optimizer's update for g_i; rules correct g_i before, x_i after
    5. from the innermost axis outwards: the rule of the axis exchanges x
    6. rules finish the step, for example set anchors, and are notified if an outer axis
       has moved the members
    7. a_i <- d a_i + (1 - d) x_i, where evaluations use an average of the parameters

JAX computes the gradient of the unsharded model and the optimizer's update, for one
member at a time on one device. All exchanges between members use NumPy.
"""

import math
from collections.abc import Iterable, Sequence
from typing import Any

import jax
import numpy as np
from numpy.typing import NDArray

from diamond.compiler.step.task import PREDICTED, Task
from diamond.dsl.vocabulary import Scheme
from diamond.runtime.reference import (
    compute,
    ensemble,
    gathered_loss,
    model_variables,
    parameter_average,
    phases,
    warmup,
    weighted_loss,
    zero_compressed,
)
from diamond.runtime.reference.adapters import keep_adapters
from diamond.runtime.reference.batches import Batch, split_batch
from diamond.runtime.reference.coded import deal_batch
from diamond.runtime.reference.consistency import get_rule, moves_members
from diamond.runtime.reference.shards import (
    count_batch_parts,
    find_routing_groups,
    flatten_dims,
    make_replica_sharding,
    order_microbatches,
)
from diamond.runtime.reference.state import ReferenceState
from diamond.runtime.reference.timeline import make_replica_axes
from diamond.runtime.reference.vectors import (
    Tree,
    Vector,
    average,
    flatten,
    unflatten,
)


class ReferenceEngine:
    """Runs a scheme directly from its equations, one member after another.

    Attributes:
        scheme: The scheme.
        task: Model, loss and optimizer.
        axes: The replica axes, from the outermost.
        reduce_scatter: The compressed reduce-scatter of `zero`, or None.
        sizes: Members along each replica axis.
        num_members: Total number of members.
        ensemble: The axis of an ensemble, or None.
        num_models: Number of independent models: 1, or the size of the ensemble.

    Raises:
        ValueError: If the engine does not support the scheme, or it needs fp64 and JAX
            has it disabled.
    """

    def __init__(self, scheme: Scheme, task: Task) -> None:
        if scheme.train.precision == "fp64" and not compute.has_fp64():
            raise ValueError("precision fp64 needs `jax_enable_x64`")
        self.scheme = scheme
        self.task = gathered_loss.gather_over_members(task)
        self._has_variables = task.variables is not None
        sharding = make_replica_sharding(scheme, flatten_dims(task.dims))
        self.axes = make_replica_axes(scheme, sharding, task.site_examples)
        if task.gathered and any(axis.stragglers for axis in self.axes):
            raise ValueError("a loss that compares examples cannot be `coded`")
        self.reduce_scatter = zero_compressed.make_compressed_reduce_scatter(
            scheme, sharding
        )
        self.sizes = tuple(axis.size for axis in self.axes)
        self.num_members = math.prod(self.sizes)
        self.ensemble = ensemble.find_axis(self.axes)
        self.num_models = self.ensemble.size if self.ensemble else 1
        self._has_stepped = False

    def init(self, key: jax.Array) -> ReferenceState:
        """Returns the state before the first step.

        All members start equal, except those of an ensemble.
        """
        keys = [key] * self.num_members
        if self.ensemble is not None:
            models = [jax.random.fold_in(key, i) for i in range(self.num_models)]
            keys = [each for each in models for _ in range(self.ensemble.inside)]
        init, start = compute.cached_jit(self.task.init), self.task.start
        if start is None:
            return self.make_state([init(each) for each in keys], keys=keys)
        state = self.make_state([start(init(each)) for each in keys], keys=keys)
        variables = [start(jax.device_put(each)) for each in state.variables]
        return state._replace(variables=tuple(map(compute.as_numpy, variables)))

    def init_from(self, params: Any) -> ReferenceState:
        """Returns the state before the first step, from given parameters."""
        return self.make_state([params] * self.num_members)

    def make_state(
        self,
        params: Sequence[Any],
        *,
        step: int = 0,
        optimizer: Iterable[Any] | None = None,
        keys: Sequence[jax.Array] = (),
        **memories: Any,
    ) -> ReferenceState:
        """Builds a state from its parts; the others have their initial values.

        Args:
            params: One parameter tree per member.
            step: Steps taken so far.
            optimizer: One optax state per member.
            keys: One key per member, to initialize its model's other variables; by
                default, that of seed 0.
            memories: The `rules`, `codecs`, `push_sums` and `scattered` of a state; by
                default, all phases have their initial state at the given parameters.
        """
        if len(params) != self.num_members:
            raise ValueError(
                f"expected parameters of {self.num_members} members, not {len(params)}"
            )
        trees = tuple(compute.as_numpy(tree) for tree in params)
        if optimizer is None:
            optimizer = map(compute.cached_jit(self.task.optimizer.init), trees)
        fresh = phases.init_memories(self.axes, trees)
        if self.reduce_scatter is not None:
            fresh["scattered"] = tuple(
                zero_compressed.init(self.reduce_scatter, tree) for tree in trees
            )
        if self.task.variables is not None:
            init = compute.cached_jit(self.task.variables.init)
            keys = keys or [jax.random.key(0)] * self.num_members
            fresh["variables"] = tuple(compute.as_numpy(init(key)) for key in keys)
        if self.scheme.train.average is not None:
            fresh["averages"] = trees
        return ReferenceState(step, trees, tuple(optimizer), **(fresh | memories))

    def step(
        self, state: ReferenceState, batch: Batch
    ) -> tuple[ReferenceState, dict[str, NDArray[Any]]]:
        """Takes one step, without changing the given state.

        Returns:
            The next state, and `loss`: each member's mean loss at the point of its
            gradient, as an array with one dim per replica axis.
        """
        rules = [(axis, get_rule(axis.agreement_at(state.step))) for axis in self.axes]
        inside_out = rules[::-1]
        # 1. Initialize the state of rules that begin
        state = phases.start_phases(self.axes, state)
        # 2. Gradients; each axis selects older versions of the outer axes' points
        points = state.flat_params
        for axis, rule in rules:
            points = rule.view(axis, state, points)
        losses, grads, state = self.compute_gradients(state, points, batch)
        # 3. Exchange gradients
        for axis, rule in inside_out:
            grads, state = rule.exchange_gradients(axis, state, grads)
        # 4. Update each member, with the corrections of its rules
        for axis, rule in inside_out:
            grads = rule.correct_gradients(axis, state, grads)
        state = self.apply_gradients(state, grads)
        for axis, rule in inside_out:
            state = rule.correct_parameters(axis, state)
        # 5. Exchange parameters
        for axis, rule in inside_out:
            state = rule.exchange_parameters(axis, state)
        # 6. Anchors are set when all axes are done. So an inner axis measures
        # displacements from the result of the outer ones, and does not undo it.
        for axis, rule in inside_out:
            state = rule.finish(axis, state, self.task.optimizer)
        for axis, rule in inside_out:
            outside = self.axes[: axis.index]
            if any(moves_members(each, state.step) for each in outside):
                state = rule.on_outer_move(axis, state)
        if state.variables:
            variables = model_variables.exchange(self.axes, state.variables, state.step)
            state = state._replace(variables=variables)
        # 7. Average the parameters over the steps
        if self.scheme.train.average is not None:
            state = parameter_average.update(state, self.scheme.train.average.decay)
        self._has_stepped = True
        metrics = {"loss": np.array(losses).reshape(self.sizes)}
        if self.task.loss_and_aux is not None and self.task.variables is None:
            metrics |= self._measure_aux(points, state, batch)
        return state._replace(step=state.step + 1), metrics

    def is_compiled(self, state: ReferenceState) -> bool:
        """Whether the next step runs without compiling first."""
        return self._has_stepped

    def evaluate(self, state: ReferenceState, batch: Batch) -> dict[str, float]:
        """Returns the task's metrics over a batch, at the average parameters.

        For an ensemble, they are those of the combined predictions.
        """
        return self.evaluate_parts(state, batch, ())[0]

    def evaluate_parts(
        self, state: ReferenceState, batch: Batch, parts: Sequence[Any]
    ) -> list[dict[str, float]]:
        """Returns the metrics over a batch, and then over parts of its examples."""
        models = self.models(state)
        if self.ensemble is None:
            measure = compute.cached_jit(self.task.measure)
            measured = measure(models[0], dict(batch))
        else:
            [term] = self.ensemble.rules
            measured = ensemble.measure_ensemble(self.task, models, dict(batch), term)
        values = {name: np.asarray(value) for name, value in measured.items()}
        predicted = values.pop(PREDICTED, None)
        whole, *others = (
            self.task.report(
                {
                    name: float(np.mean(v[part], dtype=np.float64))
                    for name, v in values.items()
                }
            )
            for part in (slice(None), *parts)
        )
        if self.task.score is not None:
            targets = np.asarray(batch["y"])
            whole = whole | self.task.score(predicted, targets, whole["loss"])
        return [whole, *others]

    def member_params(self, state: ReferenceState, member: int) -> Tree:
        """Returns the parameters of one member."""
        return state.params[member]

    def params(self, state: ReferenceState) -> Tree:
        """Returns the average of the members' parameters.

        Raises:
            ValueError: For an ensemble, whose members have no average.
        """
        if self.ensemble is not None:
            raise ValueError("an ensemble has several models: use `models`")
        return self.models(state)[0]

    def models(self, state: ReferenceState) -> list[Tree]:
        """Returns the average of the members' parameters, for each member of an
        ensemble its own; the model's other variables are in the same tree.
        """
        vectors, copies = state.flat_params, self.num_members // self.num_models
        if state.averages:
            vectors = [flatten(tree) for tree in state.averages]
        models = []
        for i in range(0, self.num_members, copies):
            params = unflatten(average(vectors[i : i + copies]), state.params[0])
            if self._has_variables:
                variables = model_variables.average(state.variables[i : i + copies])
                params = model_variables.join(params, variables)
            models.append(params)
        return models

    def compute_gradients(
        self, state: ReferenceState, points: Sequence[Vector], batch: Batch
    ) -> tuple[list[Any], list[Vector], ReferenceState]:
        """Returns each member's mean loss and its gradient, each at a given point."""
        if self.task.variables is not None:
            batch = model_variables.add_places(batch)
        shares = deal_batch(batch, self.axes)
        # Members that stay equal divide a weighted loss by their total weight.
        factors = weighted_loss.factors(self.task, self.axes, state.params[0], shares)
        # Some things happen separately for each device's part of a shard: routing to
        # experts, compression under `zero`, and variables that layers write. Then
        # gradients are means over these parts.
        num_parts = count_batch_parts(self.scheme, bool(state.variables))
        parts = [split_batch(share, num_parts) for share in shares]
        trees = [
            unflatten(x, like) for x, like in zip(points, state.params, strict=True)
        ]
        if self.task.variables is None:
            pairs = [
                [self._differentiate(x, part, factor * num_parts) for part in of_member]
                for x, of_member, factor in zip(trees, parts, factors, strict=True)
            ]
        else:
            pairs, variables = model_variables.differentiate(
                self.task,
                self.axes,
                trees,
                state.variables,
                parts,
                factors,
                order_microbatches(self.scheme),
            )
            state = state._replace(variables=variables)
        losses, grads, residuals = [], [], []
        for member, pairs_of_member in enumerate(pairs):
            part_losses, part_grads = zip(*pairs_of_member, strict=True)
            losses.append(compute.mean(part_losses))
            if self.reduce_scatter is None:
                grads.append(compute.mean(part_grads))
                continue
            grad, residual = zero_compressed.mean(
                self.reduce_scatter,
                zero_compressed.of_devices(
                    self.reduce_scatter, self.scheme, part_grads
                ),
                state.scattered[member],
                state.params[member],
                count=state.step,
                member=member,
            )
            grads.append(grad)
            residuals.append(residual)
        return losses, grads, state._replace(scattered=tuple(residuals))

    def _differentiate(
        self, params: Tree, part: Batch, factor: float
    ) -> tuple[Any, Vector]:
        """Returns the loss of a part of the batch, and its gradient."""
        if self.task.weighted_loss is not None:
            loss_of_part = weighted_loss.sum_of(self.task.weighted_loss)
            loss, grad = compute.value_and_gradient(loss_of_part)(params, part)
            grad = flatten(compute.as_numpy(grad)) * factor
            return np.asarray(loss) * factor, grad
        groups = find_routing_groups(self.scheme, part)
        if groups is None:
            loss, grad = compute.value_and_gradient(self.task.loss)(params, part)
        else:
            assert self.task.routed_loss is not None
            differentiate = compute.value_and_gradient(self.task.routed_loss, groups)
            loss, grad = differentiate(params, part)
        return np.asarray(loss), flatten(compute.as_numpy(grad))

    def _measure_aux(
        self, points: Sequence[Vector], state: ReferenceState, batch: Batch
    ) -> dict[str, NDArray[Any]]:
        """Returns what the loss gives beside itself, of each member's share."""
        assert self.task.loss_and_aux is not None
        compute_both = compute.cached_jit(self.task.loss_and_aux)
        of_members = [
            compute_both(unflatten(x, state.params[0]), share)[1]
            for x, share in zip(points, deal_batch(batch, self.axes), strict=True)
        ]
        return {
            name: np.array([aux[name] for aux in of_members]).reshape(self.sizes)
            for name in of_members[0]
        }

    def apply_gradients(
        self, state: ReferenceState, grads: Sequence[Vector]
    ) -> ReferenceState:
        """Returns the state after each member's optimizer has taken its step."""
        update = compute.optimizer_step(self.task.optimizer)
        agreements = [axis.agreement_at(state.step) for axis in self.axes]
        is_frozen = any(
            warmup.is_variance_frozen(
                each.compression, each.count_exchanges(state.step)
            )
            for each in agreements
        )
        b2 = warmup.get_adam_betas(self.scheme.train.optimizer)[1]
        params, opt_states = [], []
        for x, opt_state, grad in zip(
            state.params, state.optimizer, grads, strict=True
        ):
            if self.scheme.train.adapt is not None:
                grad = flatten(keep_adapters(unflatten(grad, x)))
            if self.scheme.train.clip is not None:
                grad = _clip_by_norm(grad, self.scheme.train.clip)
            new_x, new_opt_state = update(unflatten(grad, x), opt_state, x)
            if is_frozen:
                new_opt_state = warmup.restore_second_moment(
                    b2, opt_state, new_opt_state
                )
            params.append(compute.as_numpy(new_x))
            opt_states.append(new_opt_state)
        return state._replace(params=tuple(params), optimizer=tuple(opt_states))


def _clip_by_norm(grad: Vector, max_norm: float) -> Vector:
    norm = np.sqrt(np.sum(grad * grad))
    return grad if norm < max_norm else grad * (grad.dtype.type(max_norm) / norm)
