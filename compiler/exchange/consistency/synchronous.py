"""Synchronous: averages the gradients of all replicas at every step.

This is standard data parallelism and the default consistency rule. Every replica i
along a mesh axis passes the same gradient to its optimizer, so all stay identical:

    g <- mean of g_i

Cost: one mean of the gradients per step.

Special cases: without compression and with equal batch shards, this equals training on
one device with the global batch.

References: J. Dean et al., Large Scale Distributed Deep Networks, NIPS 2012; S. Li et
al., PyTorch Distributed, arXiv 2006.15704, 2020.
"""

from diamond.compiler.exchange.contract import Rule


def synchronous() -> Rule:
    """Returns a stateless rule that replaces each gradient with the replicas' mean.

    The training step averages the result of `contribute` over the replicas and passes
    it to `apply_mean`. Both also receive the current `params`, unused here.

    Example:
        >>> rule = synchronous()
        >>> rule.apply_mean([4.0], [2.0], [0.0], ())
        ([2.0], ())
    """
    return Rule(
        subject="gradients",
        init=lambda params, mean: (),
        apply_mean=lambda gradients, mean, params, state: (mean, state),
        equations=("g <- mean[g]",),
    )
