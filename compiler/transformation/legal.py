"""What the language refuses over one axis, and what an exchange alone cannot do.

The terms make a scheme of one axis, which the language's own rules judge: what no
`.diamond` file may say, no exchange alone may do.
"""

import jax

from diamond.compiler.plan.agreements import expand_codec_phases
from diamond.dsl import vocabulary
from diamond.dsl.diagnostics.wording import did_you_mean, join_words
from diamond.dsl.vocabulary import scheme as families
from diamond.dsl.vocabulary.arguments import find_name_violation
from diamond.dsl.vocabulary.tables import term_name

ANY_SIZE = 2  # every rule about sizes allows it
_COMPILE = "compile a scheme instead"


def one_axis_scheme(
    axis: str,
    size: int | None,
    consistency: families.Consistency,
    compression: families.Compression,
    centralization: families.Centralization,
) -> vocabulary.Scheme:
    """Returns the scheme of one axis and its terms.

    Args:
        axis: Its name; jax takes names that the language does not.
        size: Its members, or None where they are not known yet.
        consistency: What is exchanged, and when.
        compression: Form of the values on the wire.
        centralization: Who talks to whom.

    Raises:
        TypeError: If a term is none of its family.

    Example:
        >>> terms = vocabulary.Synchronous(), vocabulary.Int8(), vocabulary.AllReduce()
        >>> one_axis_scheme("data", 4, *terms).mesh
        (Axis(name='data', size=4),)
    """
    if not isinstance(axis, str):
        raise TypeError(
            f"an exchange runs over one axis, given by its name, not {axis!r}: make an "
            "exchange for each axis"
        )
    name = axis if find_name_violation(axis) is None else "axis"
    replicas = vocabulary.Replicas(name, centralization, consistency, compression)
    members = ANY_SIZE if size is None else size
    mesh = (vocabulary.Axis(name, members),)
    return vocabulary.Scheme("exchange", mesh=mesh, replicas=(replicas,))


def check_unscheduled(replicas: vocabulary.Replicas) -> None:
    """Refuses what is legal in a scheme and more than an exchange alone can do.

    Raises:
        ValueError: If a term changes over the steps, or works inside the optimizer.

    Example:
        >>> late = vocabulary.PowerSgd(start=10)
        >>> check_unscheduled(vocabulary.Replicas("site", compression=late))
        Traceback (most recent call last):
        ValueError: `powersgd(start = 10)` changes over the steps, and an ...
    """
    for term in (replicas.centralization, replicas.compression):
        if isinstance(term, vocabulary.Scheduled):
            raise ValueError(_describe_change("a schedule"))
    codec = replicas.compression
    if isinstance(codec, vocabulary.OneBit):
        raise ValueError(
            "`onebit` works inside Adam: it takes Adam's constants, and after each "
            "update it puts Adam's second moment back, which no transformation of "
            f"gradients can: {_COMPILE}, or give `compression=Sign()`"
        )
    if len(expand_codec_phases(codec)) > 1:
        name = "warmup" if isinstance(codec, vocabulary.Dgc) else "start"
        raise ValueError(
            _describe_change(f"`{term_name(codec)}({name} = {getattr(codec, name)})`")
            + f", or give `{name}=0`"
        )


def _describe_change(term: str) -> str:
    return (
        f"{term} changes over the steps, and an exchange alone is the same at every "
        f"update: {_COMPILE}"
    )


def axis_size(axis: str) -> int:
    """Returns the members along a manual axis.

    Raises:
        ValueError: If there is none of this name here; says which there are.

    Example:
        >>> axis_size("data")
        Traceback (most recent call last):
        ValueError: there is no axis `data` here: an exchange is used inside ...
    """
    try:
        return jax.lax.axis_size(axis)
    except NameError:
        raise ValueError(
            f"there is no axis `{axis}` here: {_describe_axes(axis)}"
        ) from None


def _describe_axes(axis: str) -> str:
    mesh = jax.sharding.get_abstract_mesh()
    manual = list(mesh.manual_axes)
    if axis in mesh.axis_names:
        return (
            "the mesh has it, and `jax.shard_map` leaves it to jax: name it in "
            "`axis_names`, or leave `axis_names` out"
        )
    if manual:
        hint = did_you_mean(axis, manual)
        return f"the manual axes are {join_words(manual, 'and')}" + (
            f"; {hint}" if hint else ""
        )
    return (
        "an exchange is used inside `jax.shard_map`, where its axis is manual; `init` "
        "alone may be called outside, with `size` given"
    )
