"""Ensemble: members train independently, and their predictions are combined.

    x_k <- step of member k on its share of each batch     nothing is sent
    p(c) = (1/K) sum over k of softmax(f(x_k))(c)          consolidation = average
    c    = the class that most members predict             consolidation = vote

Members start from different weights: member k draws them with the run's key folded with
k. A member may have replicas or be sharded, like a separate run, on its 1/K of each
batch.

Evaluation combines predictions, not weights: classes and tokens by the mean of their
probabilities, numbers by their mean. A vote gives no probabilities, so under `vote` the
loss is that of the mean and only the accuracy that of the vote; ties go to the smaller
class. There is no vote on tokens and numbers. The members' average metrics are reported
too: `member_loss`, `member_accuracy`.

With `distill`, a run then trains one model of any size on the combined predictions: z =
log of the mean probabilities, s = the student's logits, temperature T,

    L = (1 - weight) CE(y, s) + weight T^2 KL(softmax(z / T) || softmax(s / T))

on all devices of the mesh, each with a copy of the student and all members.

Cost: members send each other nothing while they train; the student's gradients are
summed over all devices. There are K models, so K times the memory over the axis, and K
predictions per example.

Special cases: one member is ordinary training. The mean's loss is never more than the
members' mean loss, since the logarithm is concave, and the square convex.

Pitfalls: each member sees 1/K of the examples of a step. There is no mean of the
weights: `params` of a program has a leading dim for the members.

References: L. K. Hansen and P. Salamon, "Neural network ensembles", IEEE Transactions
on Pattern Analysis and Machine Intelligence, 1990; B. Lakshminarayanan, A. Pritzel and
C. Blundell, "Simple and scalable predictive uncertainty estimation using deep
ensembles", arXiv 1612.01474, 2017; G. Hinton, O. Vinyals and J. Dean, "Distilling the
knowledge in a neural network", arXiv 1503.02531, 2015.
"""

from collections.abc import Sequence

import jax
import jax.numpy as jnp

from diamond.compiler.plan import MeshAxis
from diamond.dsl import vocabulary


def find_ensemble_axis(axes: Sequence[MeshAxis]) -> MeshAxis | None:
    """Returns the axis of an ensemble, if there is one.

    Example:
        >>> seat = MeshAxis("seat", 4, strategy=vocabulary.Ensemble())
        >>> find_ensemble_axis([seat, MeshAxis("chip", 2)]).name
        'seat'
    """
    return next((a for a in axes if isinstance(a.strategy, vocabulary.Ensemble)), None)


def average_predictions(outputs: jax.Array, are_logits: bool) -> jax.Array:
    """Returns the mean of predictions; for logits, the log of the mean probabilities.

    Args:
        outputs: `[members, examples, ..., classes]`, or numbers
            `[members, examples, ...]`.
        are_logits: Whether they are logits.

    Example:
        >>> sure = jnp.log(jnp.array([[[0.9, 0.1]], [[0.5, 0.5]]]))
        >>> [round(float(p), 4) for p in jnp.exp(average_predictions(sure, True))[0]]
        [0.7, 0.3]
    """
    if not are_logits:
        return jnp.mean(outputs, axis=0)
    logs = jax.nn.log_softmax(outputs, axis=-1)
    return jax.nn.logsumexp(logs, axis=0) - jnp.log(len(outputs)).astype(logs.dtype)


def count_votes(logits: jax.Array) -> jax.Array:
    """Counts the members that predict each class: `[examples, classes]`.

    `argmax` of the result is the winner; ties go to the smaller class.

    Args:
        logits: `[members, examples, classes]`.

    Example:
        >>> count_votes(jnp.array([[[1.0, 0.0]], [[0.0, 1.0]], [[0.0, 3.0]]])).tolist()
        [[1.0, 2.0]]
    """
    classes = jnp.argmax(logits, axis=-1)
    one_hot = jax.nn.one_hot(classes, logits.shape[-1], dtype=logits.dtype)
    return jnp.sum(one_hot, axis=0)
