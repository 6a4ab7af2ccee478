"""Muon for the hidden matrices, and AdamW for all other parameters.

    m <- beta m + (1 - beta) g
    u  = orthogonalize(beta m + (1 - beta) g), or of m without `nesterov`
    w <- w - lr (scale u + weight_decay w)

m and g are corrected for their bias. `scale` is sqrt(max(1, outputs / inputs)), or
`consistent_rms` sqrt(max(inputs, outputs)).

The arguments, the state and, up to rounding, the updates are those of
`optax.contrib.muon`. Here all matrices of one shape are orthogonalized together.

References: K. Jordan et al., "Muon: an optimizer for hidden layers in neural networks",
2024; J. Liu et al., "Muon is scalable for LLM training", arXiv 2502.16982, 2025, for
`consistent_rms`; J. Bernstein and L. Newhouse, "Old optimizer, new norm: an anthology",
arXiv 2409.20325, 2024, for `adaptive`.
"""

import functools
import math
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from optax import contrib

from diamond.compiler.step.task import Params
from diamond.runtime.tasks.muon.matrices import make_matrix_finder
from diamond.runtime.tasks.muon.newton_schulz import PRECONDITIONINGS, orthogonalize


def muon(
    learning_rate: optax.ScalarOrSchedule,
    *,
    dims: Any = None,
    ns_steps: int = 5,
    beta: float = 0.95,
    eps: float = 1e-8,
    weight_decay: float = 0.0,
    mu_dtype: str | None = None,
    nesterov: bool = True,
    adaptive: bool = False,
    preconditioning: str = "frobenius",
    adam_b1: float = 0.9,
    adam_b2: float = 0.999,
    adam_eps_root: float = 0.0,
    adam_weight_decay: float = 0.0,
    adam_learning_rate: optax.ScalarOrSchedule | None = None,
    consistent_rms: float | None = None,
) -> optax.GradientTransformation:
    """Builds `muon(...)` of a scheme, for a model with the tree of dim names `dims`.

    Example:
        >>> params = {"w": jnp.eye(2), "b": jnp.ones(2)}
        >>> sorted(muon(0.02).init(params).inner_states)
        ['adam', 'muon']
    """
    if preconditioning not in PRECONDITIONINGS:
        raise ValueError(f"Unknown preconditioning {preconditioning}")
    find_matrices = make_matrix_finder(dims)

    def label(params: Params) -> Any:
        return jax.tree.map(
            lambda _, matrix: "adam" if matrix is None else "muon",
            params,
            find_matrices(params),
        )

    def update(
        gradients: Params, state: contrib.MuonState, params: Params = None
    ) -> tuple[Params, contrib.MuonState]:
        del params
        directions, state = _update_momentum(gradients, state, beta, nesterov)
        leaves, treedef = jax.tree.flatten(directions)
        matrices = treedef.flatten_up_to(find_matrices(directions))
        iterate = functools.partial(
            orthogonalize,
            coefficients=state.ns_coeffs,
            num_steps=ns_steps,
            preconditioning=preconditioning,
            eps=eps,
        )
        updates = _map_matrices(iterate, leaves, matrices)
        if adaptive:
            updates = [jnp.vdot(x, u) * u for x, u in zip(leaves, updates, strict=True)]
        updates = [
            _compute_scale(u.shape, matrix, consistent_rms) * u
            for u, matrix in zip(updates, matrices, strict=True)
        ]
        state = state._replace(mu=optax.tree.cast(state.mu, mu_dtype))
        return jax.tree.unflatten(treedef, updates), state

    init = contrib.scale_by_muon(mu_dtype=mu_dtype).init
    for_matrices = optax.chain(
        optax.GradientTransformation(init, update),
        optax.identity(),  # Stored states have an entry here, where optax scales.
        optax.add_decayed_weights(weight_decay),
        optax.scale_by_learning_rate(learning_rate),
    )
    for_others = optax.adamw(
        learning_rate if adam_learning_rate is None else adam_learning_rate,
        b1=adam_b1,
        b2=adam_b2,
        eps=eps,
        eps_root=adam_eps_root,
        mu_dtype=mu_dtype,
        weight_decay=adam_weight_decay,
        nesterov=nesterov,
    )
    return optax.partition({"muon": for_matrices, "adam": for_others}, label)


def _update_momentum(
    gradients: Params, state: contrib.MuonState, beta: float, nesterov: bool
) -> tuple[Params, contrib.MuonState]:
    """Returns the directions to orthogonalize, and the state after this step."""
    momenta = optax.tree.update_moment(gradients, state.mu, beta, 1)
    count = optax.safe_increment(state.count)
    state = state._replace(count=count, mu=momenta)
    if not nesterov:
        return optax.tree.bias_correction(momenta, beta, count), state
    directions = jax.tree.map(
        lambda momentum, gradient: beta * momentum + (1 - beta) * gradient,
        optax.tree.bias_correction(momenta, beta, optax.safe_increment(count)),
        optax.tree.bias_correction(gradients, beta, count),
    )
    return directions, state


def _compute_scale(
    shape: tuple[int, ...], matrix: contrib.MuonDimensionNumbers, rms: float | None
) -> float:
    inputs, outputs = (math.prod(shape[dim] for dim in dims) for dims in matrix)
    if rms is None:
        return math.sqrt(max(1, outputs / inputs))
    return rms * math.sqrt(max(inputs, outputs))


def _map_matrices(
    function: Callable[[jax.Array], jax.Array],
    arrays: list[jax.Array],
    matrices: list[contrib.MuonDimensionNumbers],
) -> list[jax.Array]:
    """Calls `function` once per shape, on a stack `[count, inputs, outputs]`."""
    groups = defaultdict(list)
    for index, (x, (inputs, outputs)) in enumerate(zip(arrays, matrices, strict=True)):
        dims = (*inputs, *outputs)
        ends = tuple(range(-len(dims), 0))
        shape = tuple(math.prod(x.shape[d] for d in side) for side in (inputs, outputs))
        groups[shape, x.dtype].append((index, jnp.moveaxis(x, dims, ends), ends, dims))
    results = list(arrays)
    for (shape, _), members in groups.items():
        stack = function(jnp.concatenate([m[1].reshape(-1, *shape) for m in members]))
        start = 0
        for index, x, ends, dims in members:
            end = start + x.size // math.prod(shape)
            results[index] = jnp.moveaxis(stack[start:end].reshape(x.shape), ends, dims)
            start = end
    return results
