"""Feature parallelism: each device holds some columns of the data.

Each device of the axis takes the same examples, but only some columns x_k, and holds
the rows A_k of the first layer for these columns. The products are summed:

    h = sum over k of x_k A_k     only products are sent, and no columns
    dA_k = x_k^T dh               each device updates its own rows

All later layers and the loss are replicated, and computed from the same sum. So no
other gradient has to be sent, and the copies stay equal to the last bit.

The columns of an example `[columns]` are its values; an example with more dims is split
along the first one (an image, along its rows), before it is flattened. Device k of N
holds the k-th of N equal parts.

Cost: `[examples, width]` of the first layer is summed once per step; the backward pass
sends nothing. A device holds 1/N of the first layer and all of the others.

Special cases: the result equals that of training on one device. Without hidden layers
it is a linear model over columns that several parties hold.

Pitfalls: the targets are on all devices. This is the computation of vertical federated
learning without its privacy: sums are sent in the clear, and together with the targets
they reveal information about the columns of others.

References: Q. Yang, Y. Liu, T. Chen and Y. Tong, "Federated machine learning: concept
and applications", ACM Transactions on Intelligent Systems and Technology, 2019, arXiv
1902.04885; section 2.2 calls it vertical.
"""

from collections.abc import Mapping, Sequence

import jax

from diamond.compiler.plan import MeshAxis
from diamond.dsl import vocabulary
from diamond.dsl.legality.finding import format_near_multiples

FEATURES_DIM = "features"
INPUTS_KEY = "x"  # the array of a batch that models of the language take


def find_features_axis(axes: Sequence[MeshAxis]) -> MeshAxis | None:
    """Returns the axis of `features`, if it has several devices.

    Example:
        >>> party = MeshAxis("party", 2, strategy=vocabulary.Features())
        >>> find_features_axis([MeshAxis("site", 4), party]).name
        'party'
    """
    return next(
        (a for a in axes if isinstance(a.strategy, vocabulary.Features) and a.size > 1),
        None,
    )


def shard_columns(
    axes: Sequence[MeshAxis], share: Mapping[str, jax.ShapeDtypeStruct]
) -> dict[str, jax.ShapeDtypeStruct]:
    """Returns the shapes of a batch of which each device has only some columns.

    Raises:
        ValueError: If an example has no columns, or their number is not a multiple of
            the axis's size.
    """
    axis, shapes = find_features_axis(axes), dict(share)
    if axis is None or INPUTS_KEY not in shapes:
        return shapes
    inputs = shapes[INPUTS_KEY]
    over = f"`features over {axis.name}`"
    if len(inputs.shape) < 2:
        raise ValueError(
            f"{over} splits the columns of examples, but `{INPUTS_KEY}` of an "
            "example is a single value"
        )
    examples, columns, *others = inputs.shape
    if columns % axis.size:
        of = (
            "columns"
            if not others
            else f"rows of {' x '.join(map(str, others))} values"
        )
        raise ValueError(
            f"{over} cannot split {columns} {of} of an example into {axis.size} equal "
            f"parts: use {format_near_multiples(columns, axis.size)}, "
            "or another size of "
            f"`{axis.name}`"
        )
    local = (examples, columns // axis.size, *others)
    shapes[INPUTS_KEY] = jax.ShapeDtypeStruct(local, inputs.dtype)
    return shapes
