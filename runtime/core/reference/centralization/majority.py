"""NumPy reference for `allreduce(reduce = majority)`: signSGD with majority vote.

Each model replica (member) contributes only the signs of its gradient g_i. Instead of
the mean, all members receive the elementwise majority

    v = +1 if sum_i sgn(g_i) >= 0, otherwise -1

The result has no scale, so the size of the update depends on the optimizer alone.

References:
    Bernstein, Zhao, Azizzadenesheli and Anandkumar, "signSGD with majority vote is
    communication efficient and fault tolerant", arXiv 1810.05291, 2019.
"""

from fnmatch import fnmatchcase

import numpy as np

from diamond.dsl.vocabulary import Sign
from diamond.runtime.core.reference.vectors import Leaves, average


def majority_vote(codec: Sign, values: list[Leaves], paths: tuple[str, ...]) -> Leaves:
    """Returns the elementwise majority sign of each leaf, in the leaf's dtype.

    Args:
        codec: Settings of the `sign` codec. Leaves that match a glob pattern in
            `codec.exclude` are averaged instead.
        values: Gradients, indexed `[member][leaf]`.
        paths: Slash-separated parameter path of each leaf.

    Example:
        >>> values = [[np.array([-3.0, 0.0])], [np.array([1.0, -1.0])]]
        >>> majority_vote(Sign(feedback=False), values, ("w",))
        [array([1., 1.])]
    """
    results = []
    for path, *grads in zip(paths, *values, strict=True):
        if any(fnmatchcase(path, pattern) for pattern in codec.exclude):
            results.append(average(grads))
        else:
            # One bit cannot encode 0, so zero gradients and tied votes count as +1.
            tally = sum(np.where(grad >= 0, 1, -1) for grad in grads)
            results.append(np.where(tally >= 0, 1, -1).astype(grads[0].dtype))
    return results
