"""The reference engine: a sequential NumPy simulation of distributed training.

A scheme declares how model replicas (members) on a device mesh communicate. This engine
defines what that means: compiled programs are tested against it, so it shares no
communication code with the compiler. JAX only runs the unsharded model and the
optimizer, on one device. With x_i the parameters of member i, one step

1. initializes the state of any rule that becomes active, and loads new clients,
2. computes the gradient g_i on member i's batch shard, at x_i or a stale version of it,
3. exchanges g over each axis, innermost first,
4. clips g_i and applies the optimizer, with the rules' corrections before and after,
5. exchanges x over each axis, innermost first,
6. lets the rules record the final x, and
7. updates the moving average of x, if there is one.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import jax
import numpy as np

from diamond.compiler.step.task import FACTOR_KEY, PREDICTED, SQUARED_NORM, Mean, Task
from diamond.dsl.vocabulary import Ensemble, Scheme
from diamond.dsl.vocabulary.queries.clients import find_client_block
from diamond.runtime.core.reference import (
    batches,
    clients,
    ensemble,
    gathered_loss,
    jax_ops,
    phases,
    pipeline,
    private,
    updates,
    weighted_loss,
)
from diamond.runtime.core.reference.batches import Batch
from diamond.runtime.core.reference.coded import assign_batch_shards
from diamond.runtime.core.reference.consistency import periods, plugin
from diamond.runtime.core.reference.consistency.registry import (
    get_rule,
    is_param_exchange_due,
)
from diamond.runtime.core.reference.eval_params import read_eval_params
from diamond.runtime.core.reference.model_variables import (
    average_variables,
    differentiate_jointly,
    exchange_variables,
    merge_trees,
)
from diamond.runtime.core.reference.rows import make_row_finder, make_row_restorer
from diamond.runtime.core.reference.shards import make_replica_sharding
from diamond.runtime.core.reference.state import ReferenceState, map_members
from diamond.runtime.core.reference.timeline import make_replica_axes
from diamond.runtime.core.reference.vectors import (
    Array,
    Tree,
    Vector,
    average,
    average_parts,
    flatten,
    unflatten,
    walk_leaves,
)
from diamond.runtime.core.reference.zero_compressed import (
    make_compressed_reduce_scatter,
)


class ReferenceEngine:
    """Trains a scheme directly from its equations, one member after another.

    Attributes:
        scheme: Declaration of the mesh, its exchanges and the training settings.
        task: The model, loss and optimizer as pure functions.
        axes: Mesh axes that hold replicas, outermost first.
        reduce_scatter: ZeRO's compressed gradient reduction, or None.
        axis_sizes: Size of each of `axes`.
        num_members: Product of `axis_sizes`. Members are numbered row-major.
        ensemble_axis: The axis that holds independent models, or None.
        num_models: Size of the ensemble or population, or 1 without one.

    Raises:
        ValueError: If the scheme is illegal or unsupported, or if it needs fp64 while
            `jax_enable_x64` is off.
    """

    def __init__(self, scheme: Scheme, task: Task) -> None:
        has_fp64 = jax.dtypes.canonicalize_dtype(np.float64) == np.float64
        if scheme.train.precision == "fp64" and not has_fp64:
            raise ValueError("fp64 precision requires `jax_enable_x64`")
        self.scheme = scheme
        with_codec = task
        for compressed in batches.list_compressed_pipelines(scheme):
            with_codec = pipeline.add_codec(scheme, compressed, with_codec)
        self.task = gathered_loss.gather_over_members(with_codec)
        # Check the original task, because `self.task` may have placeholder variables.
        self._has_variables = task.variables is not None
        sharding = make_replica_sharding(
            scheme,
            task.dims,
            task.tables,
            may_pad=not task.is_unpadded,
            whole_dims=task.whole_dims,
        )
        sharding = replace(sharding, roles=task.roles)
        mask = task.optimizer_traits.mask_trained
        leaves = walk_leaves(mask(task.abstract_params()) if mask else {})
        frozen = tuple(path for path, is_trained in leaves if not is_trained)
        self._frozen = frozen
        axes = make_replica_axes(scheme, sharding, task.site_examples, frozen)
        self._client_block = block = find_client_block(scheme)
        if block is not None:  # Theirs is the outermost axis.
            axes = replace(axes[0], clients=tuple(range(axes[0].size))), *axes[1:]
        self.axes = tuple(
            phases.add_own_code(x, task, scheme.train.steps) for x in axes
        )
        if task.gathers_batch and any(axis.num_stragglers for axis in self.axes):
            raise ValueError(
                "`coded` does not support losses that call `gather_batch`; this is not "
                "built yet: remove `redundancy`"
            )
        self.reduce_scatter = make_compressed_reduce_scatter(scheme, sharding, frozen)
        self.axis_sizes = tuple(axis.size for axis in self.axes)
        self.num_members = math.prod(self.axis_sizes)
        self._restore_rows = make_row_restorer(scheme, task, self.axes)
        self._check_rows = make_row_finder(scheme, task, evaluates=True)
        axis = next((a for a in self.axes if a.has_separate_models), None)
        self.ensemble_axis = (
            axis if axis and isinstance(axis.rules[0], Ensemble) else None
        )
        self.num_models = axis.size if axis else 1
        self._has_stepped = False
        self._periods = periods.Periods(
            self.axes, task.optimizer_traits.learning_rate, scheme.train.steps
        )

    def init(self, key: jax.Array) -> ReferenceState:
        """Returns the state at step 0, with identical members except in an ensemble."""
        keys = [key] * self.num_members
        if self.ensemble_axis is not None:
            ranks = map(self.ensemble_axis.get_rank, range(self.num_members))
            keys = [jax.random.fold_in(key, rank) for rank in ranks]
        params = list(map(jax_ops.cached_jit(self.task.init), keys))
        # `Task.load_weights` replaces random values with e.g. pretrained weights.
        load = self.task.load_weights
        if load is None:
            return self.make_state(params, keys=keys)
        state = self.make_state(list(map(load, params)), keys=keys)
        variables = tuple(load(jax.device_put(tree)) for tree in state.variables)
        return state._replace(variables=jax_ops.as_numpy(variables))

    def make_state(
        self, params: Sequence[Any], *, keys: Sequence[jax.Array] = ()
    ) -> ReferenceState:
        """Builds the state at step 0 around the given parameters.

        Args:
            params: One parameter tree per member.
            keys: One PRNG key per member for the model's non-parameter variables.
                Defaults to `jax.random.key(0)`.

        Raises:
            ValueError: If `params` does not have one entry per member.
        """
        if len(params) != self.num_members:
            raise ValueError(
                f"expected {self.num_members} parameter trees, got {len(params)}"
            )
        trees = tuple(jax_ops.as_numpy(tree) for tree in params)
        opt_states = tuple(map(jax_ops.cached_jit(self.task.optimizer.init), trees))
        state = phases.init_state(self.axes, trees, opt_states)
        if self.reduce_scatter is not None:
            residuals = tuple(map(self.reduce_scatter.init, trees))
            state = state._replace(zero_residuals=residuals)
        if self.task.variables is not None:
            init = jax_ops.cached_jit(self.task.variables.init)
            keys = keys or [jax.random.key(0)] * self.num_members
            state = state._replace(variables=jax_ops.as_numpy(tuple(map(init, keys))))
        if self.scheme.train.average is not None:
            state = state._replace(averages=trees)
        if self.scheme.train.skip_spikes is not None:
            history = updates.init_history(self.scheme.train.precision)
            state = state._replace(norms=(history,) * self.num_members)
        if (block := self._client_block) is not None:
            has_epochs = block.epochs is not None
            state = clients.init_store(self.axes[0], state, has_epochs=has_epochs)
        return state._replace(period=self._periods.initial_state)

    def periods(self, state: ReferenceState) -> tuple[tuple[int, int], ...]:
        """Returns `(first step, period)` for each known change of the period."""
        return self._periods.read_course(state.period)

    def step(
        self, state: ReferenceState, batch: Batch, *, with_norm: bool = False
    ) -> tuple[ReferenceState, dict[str, Array]]:
        """Takes one training step on a global batch, without mutating `state`.

        Returns:
            The next state and the metrics, each an array of shape `axis_sizes`. `loss`
            is each member's mean loss at the parameters where it took its gradient.
            `with_norm` adds the square of each member's gradient norm before clipping.
        """
        train, optimizer = self.scheme.train, self.task.optimizer
        axes = [periods.set_course(axis, self.periods(state)) for axis in self.axes]
        is_training = None
        if self._client_block is not None:
            batch, axes[0], is_training = clients.read_cohort(
                axes[0], state.step, batch
            )
        rules = [(axis, get_rule(axis.agreement_at(state.step))) for axis in axes]
        inner_first = rules[::-1]
        # 1. Activate scheduled rules.
        state = phases.start_phases(self.axes, state)
        if is_training is not None:
            state = clients.load_clients(axes[0], state)
        before = state
        # 2. Compute gradients. A stale rule may substitute older parameters.
        read_params = old_params = state.flat_params
        for axis, rule in rules:
            read_params = rule.read_parameters(axis, state, read_params)
        losses, grads, state = self.compute_gradients(state, read_params, batch)
        # 3. Exchange gradients.
        for axis, rule in inner_first:
            grads, state = rule.exchange_gradients(axis, state, grads)
        # 4. Update each member locally.
        for axis, rule in inner_first:
            grads = rule.correct_gradients(axis, state, grads)
            grads, state = rule.correct_with_state(axis, state, grads)
        updated, norms = updates.apply_gradients(
            train, self.task, self.axes, state, grads
        )
        state = self._restore_rows(state, updated, batch)
        for axis, rule in inner_first:
            state = rule.correct_parameters(axis, state)
        if is_training is not None:
            state = clients.undo_idle_steps(axes[0], is_training, before, state)
        # 5. Exchange parameters.
        for axis, rule in inner_first:
            state = rule.exchange_parameters(axis, state)
            if rule.mix_updates:
                state = rule.mix_updates(axis, state, old_params)
        # 6. Record reference points only now. An inner axis must measure its next delta
        # from the outer axes' result, or it would undo their update.
        for axis, rule in inner_first:
            state = rule.finish_exchange(axis, state, optimizer)
        for axis, rule in inner_first:
            outer_axes = axes[: axis.index]
            if any(is_param_exchange_due(outer, state.step) for outer in outer_axes):
                state = rule.on_outer_move(axis, state)
        if state.variables:
            variables = exchange_variables(
                axes, state.variables, state.step, state.params[0]
            )
            state = state._replace(variables=variables)
        # 7. Update the moving average that evaluation uses.
        if train.average is not None:
            state = updates.update_moving_average(state, train.average.decay)
        period = self._periods.update(state.period, losses, state.step)
        state = state._replace(period=period)
        self._has_stepped = True
        metrics = {"loss": np.array(losses).reshape(self.axis_sizes)}
        if not with_norm:
            del norms[SQUARED_NORM]
        state, logged = plugin.take_metrics(self.axes, state)
        metrics |= {k: x.reshape(self.axis_sizes) for k, x in (norms | logged).items()}
        if self.task.loss_and_aux and not (self.task.variables or train.privacy):
            metrics |= self._compute_aux_metrics(read_params, state, batch)
        return state._replace(step=state.step + 1), metrics

    def is_compiled(self, state: ReferenceState) -> bool:
        """Whether a step has run, so that the next one needs no compilation."""
        return self._has_stepped

    def evaluate(self, state: ReferenceState, batch: Batch) -> dict[str, float]:
        """Returns the metrics of `models(state)`, combining an ensemble's outputs."""
        return self.evaluate_parts(state, batch, ())[0]

    def evaluate_parts(
        self, state: ReferenceState, batch: Batch, parts: Sequence[Any]
    ) -> list[dict[str, float]]:
        """Returns the metrics of `batch`, then of each subset indexed by `parts`."""
        if self.ensemble_axis is None:
            measure = partial(jax_ops.cached_jit(self.task.measure), self.params(state))
        else:
            [config], models = self.ensemble_axis.rules, self.models(state)
            measure = partial(ensemble.measure_ensemble, self.task, config, models)
        return self._evaluate(measure, batch, parts)

    def evaluate_members(
        self, state: ReferenceState, batch: Batch
    ) -> list[dict[str, float]]:
        """Returns the metrics of each member of a population."""
        measure = jax_ops.cached_jit(self.task.measure)
        return [
            self._evaluate(partial(measure, model), batch, (), may_diverge=True)[0]
            for model in self.models(state)
        ]

    def copy_member(
        self, state: ReferenceState, source: int, targets: Sequence[int]
    ) -> ReferenceState:
        """Gives members of a population all state of another one."""
        axis = self.axes[0]
        origins = [
            source * axis.stride + member % axis.stride
            if axis.get_rank(member) in targets
            else member
            for member in range(self.num_members)
        ]
        # Fields that the scheme does not need are empty, and stay so.
        return map_members(lambda xs: xs and tuple(xs[i] for i in origins), state)

    def _evaluate(
        self, measure: Any, batch: Batch, parts: Any, *, may_diverge: bool = False
    ) -> list[dict[str, float]]:
        values = self._measure_examples(measure, batch)
        predictions = values.pop(PREDICTED, None)
        reports = []
        for rows in (slice(None), *parts):
            means = {k: float(v[rows].mean(dtype=float)) for k, v in values.items()}
            reports.append(self.task.report(means))
        if may_diverge and not math.isfinite(reports[0]["loss"]):
            return [{"loss": math.nan}]
        if self.task.score is not None:
            # Metrics that are not means over examples cover only the full batch.
            arrays = {name: np.asarray(array) for name, array in batch.items()}
            reports[0] |= self.task.score(predictions, arrays, reports[0]["loss"])
        return reports

    def _measure_examples(self, measure: Any, batch: Batch) -> dict[str, Any]:
        self._check_rows(dict(batch))
        size = self.task.measured_batch or batches.count_examples(batch)
        outputs = [dict(measure(x)) for x in batches.split_held_out(batch, size)]
        values: dict[str, Any] = jax.tree.map(lambda *x: np.concatenate(x), *outputs)
        return values

    def measure_member(
        self, state: ReferenceState, member: int, batch: Batch
    ) -> dict[str, Any]:
        """Returns the metrics of each example under one member's own model."""
        model = self._read_evaluated(state, member)
        if self._has_variables:
            model = merge_trees(model, state.variables[member])
        measure = partial(jax_ops.cached_jit(self.task.measure), model)
        return self._measure_examples(measure, batch)

    def has_personal_clients(self, state: ReferenceState) -> bool:
        """Returns whether drawn clients keep weights of their own."""
        return bool(state.clients and clients.list_own_weights(self.axes[0], state))

    def measure_client(
        self, state: ReferenceState, client: int, batch: Batch
    ) -> dict[str, Any]:
        """Returns the metrics of each example under a drawn client's own model."""
        model = self.params(clients.focus(self.axes[0], state, client))
        measure = partial(jax_ops.cached_jit(self.task.measure), model)
        return self._measure_examples(measure, batch)

    def measure_distance(self, state: ReferenceState) -> float:
        """Returns the root of the members' mean squared distance from their mean."""
        trees = (self._read_evaluated(state, i) for i in range(self.num_members))
        vectors = np.array([flatten(tree) for tree in trees], np.float64)
        return math.sqrt(np.square(vectors - vectors.mean(axis=0)).sum(axis=1).mean())

    def _read_evaluated(self, state: ReferenceState, member: int) -> Tree:
        """Returns the parameters of a member that an evaluation uses."""
        params = (state.averages or state.params)[member]
        if self.task.optimizer_traits.has_eval_params:
            params = read_eval_params(params, state.optimizer[member])
        return params

    def member_params(self, state: ReferenceState, member: int) -> Tree:
        """Returns the parameters of one member."""
        return state.params[member]

    def params(self, state: ReferenceState) -> Tree:
        """Returns the single model of `models(state)`.

        Raises:
            ValueError: For an ensemble or a population, which have several models.
        """
        if self.ensemble_axis is not None or self.num_models > 1:
            raise ValueError("this scheme has several models; use `models` instead")
        return self.models(state)[0]

    def models(self, state: ReferenceState) -> list[Tree]:
        """Returns the mean over members for each of the `num_models` models.

        This uses the parameters' moving average if the scheme keeps one. Non-parameter
        variables are merged into the same tree.
        """
        trees = [self._read_evaluated(state, i) for i in range(self.num_members)]
        members_per_model = self.num_members // self.num_models
        models = []
        # An ensemble axis is outermost, so the members of a model are contiguous.
        for start in range(0, self.num_members, members_per_model):
            members = slice(start, start + members_per_model)
            mean = average([flatten(tree) for tree in trees[members]])
            params = unflatten(mean, state.params[0])
            if self._has_variables:
                variables = average_variables(state.variables[members])
                params = merge_trees(params, variables)
            models.append(params)
        return models

    def compute_gradients(
        self, state: ReferenceState, params: Sequence[Vector], batch: Batch
    ) -> tuple[list[Array], list[Vector], ReferenceState]:
        """Differentiates each member's loss on its shard of the global batch.

        Args:
            state: Source of the model's variables and of ZeRO's residuals.
            params: Each member's `[num_params]` parameters, which may be stale.
            batch: The global batch.

        Returns:
            Each member's scalar loss, each member's `[num_params]` gradient, and
            `state` with new variables and residuals.
        """
        trees = [unflatten(x, state.params[0]) for x in params]
        if self.scheme.train.privacy is not None:
            shards = assign_batch_shards(batch, self.axes)
            results, state = private.differentiate_members(
                scheme=self.scheme,
                task=self.task,
                frozen=self._frozen,
                params=trees,
                shards=shards,
                state=state,
            )
            return self._reduce_parts(results, state)
        if state.variables:
            batch = batches.add_example_indices(batch)
        shards = assign_batch_shards(batch, self.axes)
        # Expert routing, ZeRO's codec and stateful layers act on each device's part of
        # a shard, so `results` holds (loss, gradient) indexed [member][part].
        num_parts = batches.count_batch_parts(self.scheme, self.task)
        order = batches.order_microbatches(self.scheme) if state.variables else [0]
        if self.task.weighted_loss is not None:
            is_in_parts = bool(batches.list_compressed_pipelines(self.scheme))
            key = FACTOR_KEY if is_in_parts else weighted_loss.SCALES
            shards = weighted_loss.add_loss_scales(
                self.task, self.axes, trees[0], shards, num_parts * len(order), key
            )
        if self.task.routed_loss is not None:
            shards = [batches.add_routing_groups(self.scheme, x) for x in shards]
        parts = [batches.split_batch(shard, num_parts) for shard in shards]
        if state.variables:
            results, variables = differentiate_jointly(
                self.task, self.axes, trees, state.variables, parts, order
            )
            state = state._replace(variables=variables)
        else:
            results = [
                [self._differentiate_part(x, part) for part in member_parts]
                for x, member_parts in zip(trees, parts, strict=True)
            ]
        return self._reduce_parts(results, state)

    def _reduce_parts(
        self, results: Sequence[Sequence[Any]], state: ReferenceState
    ) -> tuple[list[Array], list[Vector], ReferenceState]:
        losses = [average_parts([loss for loss, _ in row]) for row in results]
        part_grads = [[grad for _, grad in row] for row in results]
        if self.reduce_scatter is None:
            return losses, list(map(average_parts, part_grads)), state
        reduce = self.reduce_scatter.reduce
        reduced = [reduce(state, member, row) for member, row in enumerate(part_grads)]
        grads, residuals = zip(*reduced, strict=True)
        return losses, list(grads), state._replace(zero_residuals=residuals)

    def _differentiate_part(self, params: Tree, part: Batch) -> tuple[Array, Vector]:
        """Differentiates a stateless model."""
        scalar_loss = weighted_loss.make_scalar_loss(self.task.training_loss)
        loss, grad = jax_ops.jit_value_and_grad(scalar_loss)(params, part)
        return np.asarray(loss), flatten(grad)

    def _compute_aux_metrics(
        self, params: Sequence[Vector], state: ReferenceState, batch: Batch
    ) -> dict[str, Array]:
        """Returns the loss's auxiliary outputs, as arrays of shape `axis_sizes`."""
        loss_and_aux = jax_ops.cached_jit(self.task.loss_and_aux)
        auxes = []
        for x, shard in zip(params, assign_batch_shards(batch, self.axes), strict=True):
            _, aux = loss_and_aux(unflatten(x, state.params[0]), shard)
            auxes.append(aux)
        metrics = {}
        for name in auxes[0]:
            values = [aux[name] for aux in auxes]
            if isinstance(values[0], Mean):
                sums, weights = zip(*values, strict=True)
                scales = weighted_loss.compute_scales(self.axes, weights)
                values = (np.reshape(sums, scales.shape) * scales).sum(axis=1)
            metrics[name] = np.reshape(values, self.axis_sizes)
        return metrics
