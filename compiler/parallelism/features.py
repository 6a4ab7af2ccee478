"""Feature parallelism: each device holds some columns of the data.

All N devices along the axis see the same examples. Device k holds the input columns x_k
and the matching rows A_k of the first layer's kernel:

    h = sum over k of x_k A_k     partial products are sent, raw columns are not
    dA_k = x_k^T dh               each device updates its rows locally

Later layers and the loss are replicated. They all start from the same sum, so they stay
equal without any gradient communication: bit for bit on like devices, which for CPUs
means equally many cores.

An example is split into N contiguous, equal parts along its first dim before it is
flattened. Images are therefore split by rows.

Cost: one all-reduce of the first layer's `[examples, width]` output per step, and none
in the backward pass. A device stores 1/N of the first layer and all other layers.

Special cases: the result equals single-device training. Without hidden layers, this is
a linear model whose features are distributed among several parties.

Pitfalls: every device sees the targets. This is vertical federated learning without its
privacy mechanisms: the sums, combined with the targets, leak information about the
other parties' columns. Nor are they encrypted, so parties on several hosts need
`trusted_network = true` in `hardware`.

References: Q. Yang et al., "Federated machine learning: concept and applications",
arXiv 1902.04885, 2019.
"""

from collections.abc import Mapping, Sequence

import jax

from diamond.compiler.plan import MeshAxis, find_strategy_axis
from diamond.dsl import vocabulary
from diamond.dsl.legality.finding import format_near_multiples

FEATURES_DIM = "features"  # Logical name of the first layer's input dim.
INPUTS_KEY = "x"  # Batch entry that built-in models read their inputs from.


def shard_columns(
    axes: Sequence[MeshAxis], batch_shapes: Mapping[str, jax.ShapeDtypeStruct]
) -> dict[str, jax.ShapeDtypeStruct]:
    """Returns per-device batch shapes with the input columns split across devices.

    Args:
        axes: Mesh axes. Without a `features` axis the shapes are unchanged.
        batch_shapes: Shapes `[examples, ...]` by batch key. Only dim 1 of the inputs is
            split. Targets and other entries are replicated.

    Raises:
        ValueError: If examples are scalars, or the number of columns is not divisible
            by the axis size.
    """
    axis = find_strategy_axis(axes, vocabulary.Features)
    shapes = dict(batch_shapes)
    if axis is None or INPUTS_KEY not in shapes:
        return shapes
    inputs = shapes[INPUTS_KEY]
    clause = f"`features over {axis.name}`"
    if len(inputs.shape) < 2:
        raise ValueError(
            f"{clause} splits the columns of examples, but `{INPUTS_KEY}` of an "
            "example is a single value"
        )
    num_examples, num_columns, *row_shape = inputs.shape
    if num_columns % axis.size:
        row_size = " x ".join(map(str, row_shape))
        unit = f"rows of {row_size} values" if row_shape else "columns"
        suggestions = format_near_multiples(num_columns, axis.size)
        raise ValueError(
            f"{clause} cannot split {num_columns} {unit} of an example into "
            f"{axis.size} equal parts: use {suggestions}, or resize `{axis.name}`"
        )
    local_shape = (num_examples, num_columns // axis.size, *row_shape)
    shapes[INPUTS_KEY] = jax.ShapeDtypeStruct(local_shape, inputs.dtype)
    return shapes
