"""Tensor parallelism: each device holds a part of each layer.

Each device of the axis takes the same examples and holds some attention heads, hidden
units and tokens of the vocabulary. In a pair of layers, the first is sharded by
columns, the second by rows:

    h_k = f(x A_k)              A_k some columns: x enters as it is
    y = sum over k of h_k B_k   B_k some rows: the parts are summed

The backward pass sums the gradients of x. The cross entropy only exchanges the maximum,
the sum of the exponentials and the target's logit: no device ever has all logits.
Parameters without a sharded dim (norms, and a vocabulary that is not divisible) are
replicated, and so are their gradients.

A user's model is sharded where `shard` rules, or its module, name dims. XLA's
partitioner chooses the messages: the certificate counts them, but does not compare them
with the plan.

Cost: `[examples, tokens, width]` is summed twice per block in the forward pass and
twice in the backward pass, and once more in each if the vocabulary is sharded; the
cross entropy reduces `[examples, tokens]` three times.

The result equals that of training on one device, up to rounding. The layers are in
`layers/`, and `sharding.py` chooses the dims.

References: M. Shoeybi, M. Patwary, R. Puri, P. LeGresley, J. Casper and B. Catanzaro,
"Megatron-LM: training multi-billion parameter language models using model parallelism",
arXiv 1909.08053, 2019.
"""

from diamond.dsl.vocabulary.parallelism import SHARDED_DIMS


def count_shards(name: str, size: int, num_devices: int) -> int:
    """Returns the number of shards of a dim over an axis: 1 or all devices.

    Args:
        name: The dim's logical name.
        size: Its size.
        num_devices: Devices along the axis.

    Example:
        >>> (
        ...     count_shards("mlp", 8, 4),
        ...     count_shards("mlp", 6, 4),
        ...     count_shards("embed", 8, 4),
        ... )
        (4, 1, 1)
    """
    is_sharded = name in SHARDED_DIMS and size % num_devices == 0
    return num_devices if is_sharded else 1
