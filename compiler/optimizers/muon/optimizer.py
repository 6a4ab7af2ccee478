"""Muon for the parameters whose role is `matrix`, and AdamW for all others.

    m <- beta m + (1 - beta) g
    u  = orthogonalize(beta m + (1 - beta) g), or of m without `nesterov`
    w <- w - lr (scale u + weight_decay w)

m and g are corrected for their bias. `scale` is sqrt(max(1, outputs / inputs)), or
`consistent_rms` sqrt(max(inputs, outputs)).

optax goes by rank: it would orthogonalize the embedding and the head, and leave the
attention kernels, which have a dim for the heads, to Adam. Muon is meant for the hidden
matrices alone, each matrix of a stack by itself.

Otherwise the arguments, the state and, up to rounding, the updates are those of
`optax.contrib.muon`. Here matrices of one shape are orthogonalized together. If they
are sharded, so is m, and `compiler/parallelism/whole_matrices.py` states what is sent.

References: K. Jordan et al., "Muon: an optimizer for hidden layers in neural networks",
2024; J. Liu et al., "Muon is scalable for LLM training", arXiv 2502.16982, 2025, for
`consistent_rms`; J. Bernstein and L. Newhouse, "Old optimizer, new norm: an anthology",
arXiv 2409.20325, 2024, for `adaptive`.
"""

import functools
import math
from typing import Any

import jax
import jax.numpy as jnp
import optax
from optax import Params, contrib

from diamond.compiler.optimizers.muon.newton_schulz import (
    PRECONDITIONINGS,
    orthogonalize,
)
from diamond.compiler.parallelism.whole_matrices import Arrays, MatrixDims, ParamLayout
from diamond.compiler.plan.roles import RoleFinder, Roles, format_path, guess_by_rank


def muon(
    learning_rate: optax.ScalarOrSchedule,
    *,
    find_role: RoleFinder = guess_by_rank,
    layout: ParamLayout | None = None,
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
    """Builds `muon(...)` of a scheme, for a model whose roles `find_role` tells.

    With a `layout`, it updates one device's shards, inside `shard_map`.

    Example:
        >>> params = {"w": jnp.eye(2), "b": jnp.ones(2)}
        >>> sorted(muon(0.02).init(params).inner_states)
        ['adam', 'muon']
    """
    if preconditioning not in PRECONDITIONINGS:
        raise ValueError(f"Unknown preconditioning {preconditioning}")
    shards = layout or ParamLayout()

    def label(params: Params) -> Any:
        def choose(keys: tuple[Any, ...], x: Any) -> str:
            return (
                "muon"
                if find_role(format_path(keys), x.ndim).kind == "matrix"
                else "adam"
            )

        return jax.tree.map_with_path(choose, params)

    def update(
        gradients: Params, state: contrib.MuonState, params: Params = None
    ) -> tuple[Params, contrib.MuonState]:
        del params
        directions, state = _update_momentum(gradients, state, beta, nesterov)
        pairs, treedef = jax.tree.flatten_with_path(directions)
        arrays = {format_path(keys): x for keys, x in pairs}
        roles = {path: find_role(path, x.ndim) for path, x in arrays.items()}
        matrices = {path: (role.inputs, role.outputs) for path, role in roles.items()}
        iterate = functools.partial(
            orthogonalize,
            coefficients=state.ns_coeffs,
            num_steps=ns_steps,
            preconditioning=preconditioning,
            eps=eps,
        )
        updates = shards.map_matrices(iterate, arrays, matrices)
        if adaptive:
            updates = _scale_by_dual_norms(arrays, updates, roles, shards)
        leaves = []
        for path, matrix in matrices.items():
            shape = shards.get_whole_shape(path, arrays[path])
            leaves.append(_compute_scale(shape, matrix, consistent_rms) * updates[path])
        state = state._replace(mu=optax.tree.cast(state.mu, mu_dtype))
        return jax.tree.unflatten(treedef, leaves), state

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


def _scale_by_dual_norms(
    directions: Arrays, updates: Arrays, roles: Roles, shards: ParamLayout
) -> dict[str, jax.Array]:
    """Multiplies each layer's update by its dot product with the direction."""
    summed = {}
    for path, role in roles.items():
        # A built-in layer counts as a whole, even if it holds several matrices.
        whole = tuple(range(role.is_stacked, directions[path].ndim))
        summed[path] = role.inputs + role.outputs if role.source == "found" else whole
    products = {
        path: jnp.sum(x.conj() * updates[path], summed[path], keepdims=True)
        for path, x in directions.items()
    }
    norms = shards.sum_over_shards(products, summed)
    return {path: norm * updates[path] for path, norm in norms.items()}


def _compute_scale(
    shape: tuple[int, ...], matrix: MatrixDims, rms: float | None
) -> float:
    inputs, outputs = (math.prod(shape[dim] for dim in dims) for dims in matrix)
    if rms is None:
        return math.sqrt(max(1, outputs / inputs))
    return rms * math.sqrt(max(inputs, outputs))
