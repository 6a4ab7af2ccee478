"""Ways to split a dataset across sites, for federated learning.

A site is one position along the outermost replica axis, e.g. a hospital. With a
partition, each site trains only on its local examples:

    data digits { partition = dirichlet(alpha = 0.1) }

`Files` and `ByColumn` describe an existing split, and the other partitions simulate
one. These classes only hold validated arguments; `runtime/core/data/` applies them.
"""

from diamond.dsl.records import record
from diamond.dsl.vocabulary.base.arguments import Term, arg


class Partition(Term):
    """Base class of the choices for a data source's `partition`."""


@record
class Even(Partition):
    """IID split: assigns an equal number of random examples to each site."""


@record
class Files(Partition):
    """Each site reads separate files, with `{site}` in paths replaced by its index.

    Example:
        >>> from diamond.dsl.vocabulary import Arrays
        >>> data = Arrays("clinic_{site}.npz", partition=Files())
    """


@record
class ByColumn(Partition):
    """Assigns the rows of a table to sites by the value in one column.

    The sites get the values in sorted order.
    """

    name: str = arg("column with one distinct value per site", allows_bare_name=True)


@record
class Labels(Partition):
    """Non-IID split with label skew: each site gets examples of only a few classes.

    Sites that have the same class split its examples equally.
    """

    classes: int = arg("number of classes per site", default=2, minimum=1)
    seed: int = arg("seed for assigning classes to sites", default=0, minimum=0)


@record
class Dirichlet(Partition):
    """Non-IID split with label skew: divides each class by a Dirichlet distribution.

    Example:
        >>> Dirichlet(alpha=0.1)
        Dirichlet(alpha=0.1, seed=0)
    """

    alpha: float = arg(
        "concentration: 0.1 gives most sites few classes, and 100 is nearly IID",
        default=0.5,
        minimum=0.01,
        maximum=1e6,
    )
    seed: int = arg("seed for sampling the proportions", default=0, minimum=0)
