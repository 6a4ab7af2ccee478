"""Orthogonalizes matrices with the quintic Newton-Schulz iteration.

For a tall X, `[m, n]` with m >= n, and p(R) = a I + b R + c R^2, one step is

    R = X^T X      X <- X p(R)

The next R equals p(R) R p(R), so a *run* of steps can stay with matrices `[n, n]` and
multiply X once, by the product of its p(R). In units of n^3 multiplications, a run of
k steps costs 2 m/n + 4 k - 3, against k (2 m/n + 1) step by step.

Reference: K. Jordan et al., "Muon: an optimizer for hidden layers in neural networks",
2024. The preconditionings are those of `optax.contrib.muon`.
"""

import functools

import jax
import jax.numpy as jnp

PRECONDITIONINGS = ("frobenius", "spectral", "aol", "schatten")
# Each step of a run multiplies the rounding error of R by a^2 = 12, and a negative
# eigenvalue diverges. In fp32, three steps are as exact as single ones, and five not.
_MAX_RUN_STEPS = 3
_MIN_GRAM_NORM = 1e-8  # As in optax, whatever `eps` is.


def orthogonalize(
    matrices: jax.Array,
    coefficients: jax.Array,
    *,
    num_steps: int,
    preconditioning: str,
    eps: float,
) -> jax.Array:
    """Moves the singular values of each matrix towards 1.

    Args:
        matrices: `[count, rows, columns]`.
        coefficients: a, b and c of the polynomial, `[3]`.
        num_steps: Number of iterations.
        preconditioning: One of `PRECONDITIONINGS`, which bring them below 1 at first.
        eps: Added to the norm that divides a matrix.

    Example:
        >>> x = jnp.diag(jnp.array([3.0, 0.5]))[None]
        >>> exact = jnp.array([15, -10, 3]) / 8
        >>> y = orthogonalize(x, exact, num_steps=8, preconditioning="aol", eps=0.0)
        >>> y.round(3).tolist()
        [[[1.0, 0.0], [0.0, 1.0]]]
    """
    # XLA's CPU products are fastest on tall matrices. A square one is transposed too,
    # since `aol` scales its rows.
    is_wide = matrices.shape[1] <= matrices.shape[2]
    tall = matrices.mT if is_wide else matrices
    _, rows, columns = tall.shape
    iterate = functools.partial(
        _iterate,
        coefficients=coefficients.astype(tall.dtype),
        num_steps=num_steps,
        preconditioning=preconditioning,
        eps=eps,
    )
    are_runs_better = 2 * rows > 3 * columns and jnp.finfo(tall.dtype).bits >= 32
    run_steps = _MAX_RUN_STEPS if are_runs_better else 1
    # A CPU takes one matrix at a time, which then stays in its cache. An accelerator
    # takes all at once, and rounds the factors of a product too coarsely for runs.
    result: jax.Array = jax.lax.platform_dependent(
        tall,
        cpu=lambda x: jax.lax.map(functools.partial(iterate, run_steps=run_steps), x),
        default=jax.vmap(functools.partial(iterate, run_steps=1)),
    )
    return result.mT if is_wide else result


def _iterate(
    x: jax.Array,
    *,
    coefficients: jax.Array,
    num_steps: int,
    run_steps: int,
    preconditioning: str,
    eps: float,
) -> jax.Array:
    """Orthogonalizes one tall matrix, in runs of at most `run_steps`."""
    x, gram = _precondition(x, preconditioning, eps)
    for start in range(0, num_steps, run_steps):
        if start:
            gram = _compute_gram(x)
        product = factor = _evaluate_polynomial(gram, coefficients)
        for _ in range(1, min(run_steps, num_steps - start)):
            gram = factor @ (gram @ factor)
            factor = _evaluate_polynomial(gram, coefficients)
            product = product @ factor
        x = x @ product
    return x


def _precondition(
    x: jax.Array, preconditioning: str, eps: float
) -> tuple[jax.Array, jax.Array]:
    """Scales `x` to a spectral norm of at most 1, and returns its Gram matrix too."""
    if preconditioning in ("frobenius", "spectral"):
        x /= jnp.linalg.norm(x, 2 if preconditioning == "spectral" else "fro") + eps
        return x, _compute_gram(x)
    gram = _compute_gram(x)
    is_by_column = preconditioning == "aol"
    norms = jnp.abs(gram).sum(0) if is_by_column else jnp.linalg.norm(gram)[None]
    scales = jax.lax.rsqrt(jnp.maximum(norms, _MIN_GRAM_NORM))
    return x * scales, gram * scales * scales[:, None]


def _compute_gram(x: jax.Array) -> jax.Array:
    return x.conj().T @ x


def _evaluate_polynomial(gram: jax.Array, coefficients: jax.Array) -> jax.Array:
    a, b, c = coefficients
    identity = jnp.eye(len(gram), dtype=gram.dtype)
    return jnp.add(a * identity, b * gram + c * (gram @ gram))
