"""Words the way out of a refusal that only the compiler can make."""

from collections.abc import Sequence

from diamond.compiler.plan.axes import MeshAxis
from diamond.dsl.legality.fixes import use_zero
from diamond.dsl.vocabulary import Axis, Parallel, Scheme


def advise_zero(axes: Sequence[MeshAxis], name: str) -> str:
    """Returns the advice to give an axis to `zero`, which other axes may have already.

    Example:
        >>> from diamond.dsl.vocabulary import Tensor, Zero
        >>> node = MeshAxis("node", 2, strategy=Zero(stage=1))
        >>> gpu = MeshAxis("gpu", 8, strategy=Tensor())
        >>> advise_zero([gpu], "gpu")
        'use `zero` over `gpu`'
        >>> advise_zero([node, gpu], "gpu")
        'give `gpu` to `zero` alone, as in `zero(stage = 1) over node, gpu`'
    """
    mesh = tuple(Axis(axis.name, axis.size) for axis in axes)
    zeros = tuple(Parallel(axis.zero, axis.name) for axis in axes if axis.zero)
    return use_zero(Scheme("advised", mesh=mesh, parallelism=zeros), [name]).text
