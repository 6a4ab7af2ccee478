"""NumPy reference for the gradient of a differentially private step (DP-SGD).

This module computes the gradient of one example at a time, and tests compare it with
the compiled step of `compiler/step/privacy/private.py`. For a device whose examples
have the gradients g_i and the weights w_i, with the clipping norm C, the noise scale s
and the secret key k:

    g = sum_i w_i g_i min(1, C / |g_i|) + s C z(k)

If the run protects persons, an example is several consecutive rows of one person. An
example whose gradient is not finite counts as zero. The standard normal noise z(k)
comes from the stream of the cipher ChaCha20 under the key k, which is cut into blocks
of 16 words of 32 bits. Each block gives eight samples, of which sample j is made from
words j and j + 8. The lowest bit of word j is the sample's sign. The other 63 bits of
the two words form a probability below 1/2, which the inverse of the normal distribution
function turns into the sample's magnitude. The samples are ordered by j first: sample 0
of all blocks, then sample 1 of all blocks, and so on.
"""

import functools
from collections.abc import Callable, Collection, Sequence
from typing import Any

import jax
import numpy as np
from jax.interpreters.partial_eval import dce_jaxpr

from diamond.compiler.step.task import (
    EXAMPLE_INDICES,
    KEYS,
    NOISE_SCALES,
    WEIGHTS,
    Mean,
    Task,
    split_aux,
)
from diamond.dsl.vocabulary import Scheme, Zero
from diamond.dsl.vocabulary.queries.roles import count_unit_rows
from diamond.runtime.core.reference import jax_ops
from diamond.runtime.core.reference.batches import Batch, count_examples, split_batch
from diamond.runtime.core.reference.shards import count_batch_shards
from diamond.runtime.core.reference.state import ReferenceState
from diamond.runtime.core.reference.vectors import (
    Array,
    Tree,
    Vector,
    flatten,
    walk_leaves,
)


def sample_normal(key: Array, size: int) -> Vector:
    """Returns `size` standard normal samples z(key), from a library's ChaCha20."""
    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms
    from scipy.special import ndtri  # SciPy is slow to import.

    cipher = Cipher(algorithms.ChaCha20(key.astype("<u4").tobytes(), bytes(16)), None)
    stream = cipher.encryptor().update(bytes(64 * -(-size // 8)))
    high, low = np.frombuffer(stream, "<u4").reshape(-1, 2, 8).transpose(1, 2, 0)
    tail = (high // 2 * 2.0**32 + low + 0.5) / 2.0**64
    samples: Vector = np.where(high % 2, -1, 1) * ndtri(tail)
    return samples.ravel()[:size]


def differentiate_members(
    scheme: Scheme,
    task: Task,
    frozen: Collection[str],
    params: Sequence[Tree],
    shards: Sequence[Batch],
    state: ReferenceState,
) -> tuple[list[list[tuple[Array, Vector]]], ReferenceState]:
    """Returns each device's loss and noisy gradient, and the updated state.

    The first result is indexed by replica and then by device. The loss is always 0,
    since a private step does not reveal it. Only the state's `variables` change, which
    are what a model keeps besides its parameters.
    """
    train, paths = scheme.train, [path for path, _ in walk_leaves(params[0])]
    assert train.privacy is not None
    if task.optimizer_traits.opaque and (train.clip is None or train.adapt):
        # An optimizer that the user has supplied may never read the gradients of some
        # parameters, which tracing it reveals. Those parameters count as frozen, so
        # they add nothing to an example's norm and get no noise. That tracing is
        # skipped if the compiled optimizer first clips the whole gradient to the norm
        # `train.clip`, because computing that norm reads every gradient.
        trace_update = jax.make_jaxpr(task.optimizer.update)
        update = trace_update(params[0], state.optimizer[0], params[0]).jaxpr
        _, is_read = dce_jaxpr(update, [True] * len(update.outvars))
        frozen = {*frozen, *(path for i, path in enumerate(paths) if not is_read[i])}
    differentiate = functools.partial(
        _differentiate_part, task, train.privacy.clip, count_unit_rows(scheme), frozen
    )
    results, variables = [], list(state.variables)
    for member, (tree, shard) in enumerate(zip(params, shards, strict=True)):
        before = variables[member] if variables else None
        parts = split_batch(shard, count_batch_shards(scheme, Zero))
        pairs = [differentiate(tree, before, part) for part in parts]
        results.append([(np.zeros((), g.dtype), g) for g, _ in pairs])
        if variables:
            variables[member] = pairs[0][1]
    return results, state._replace(variables=tuple(variables))


def _differentiate_part(
    task: Task,
    max_norm: float,
    unit_rows: int,
    frozen: Collection[str],
    params: Tree,
    variables: Tree | None,
    part: Batch,
) -> tuple[Vector, Any]:
    """Returns the noisy gradient g of a device's `part` of the batch.

    The second result is the model's variables for the next step.
    """
    examples = {name: np.asarray(x) for name, x in part.items()}
    weights, scales, keys = map(examples.pop, (WEIGHTS, NOISE_SCALES, KEYS))
    is_trained = np.concatenate(
        [np.full(np.size(x), path not in frozen) for path, x in walk_leaves(params)]
    )
    stateful = task.variables and task.variables.loss
    differentiate = _jit_gradient(task.training_loss, stateful)
    total = np.zeros(len(is_trained))
    units = split_batch(examples, count_examples(examples) // unit_rows)
    for weight, example in zip(weights[::unit_rows], units, strict=True):
        tree, after = differentiate(params, variables, example)
        gradient = np.where(is_trained, flatten(tree), 0).astype(float)
        if np.isfinite(norm := float(np.linalg.norm(gradient))):
            total += float(weight) * gradient * max_norm / max(norm, max_norm)
    noise = sample_normal(keys[0], int(is_trained.sum()))
    total[is_trained] += float(scales[0]) * max_norm * noise
    if task.variables is not None:
        after = jax.tree.map(np.asarray, task.variables.start_next_step(after))
    return total.astype(flatten(params).dtype), after


@functools.lru_cache(maxsize=32)
def _jit_gradient(stateless: Callable[..., Any], stateful: Any) -> Callable[..., Any]:
    def loss(params: Tree, variables: Tree | None, batch: Batch) -> Any:
        if stateful:
            output, variables = stateful(())(params, variables, batch)
        else:
            output = stateless(
                params, {k: batch[k] for k in {*batch} - {EXAMPLE_INDICES}}
            )
        value, _ = split_aux(output)
        num_rows = len(batch[EXAMPLE_INDICES])
        return value.sum / num_rows if isinstance(value, Mean) else value, variables

    return jax.jit(jax_ops.differentiate(loss))
