"""Partitions: which examples each site trains on."""

from typing import Any

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import Term, arg


class Partition(Term):
    """How examples lie at sites: what `partition` takes."""


def partition_argument() -> Any:
    """Returns the field `partition` of data whose examples can lie at sites."""
    return arg(
        "which examples each site trains on; without it, all sites draw from all",
        default=None,
        family="partition",
    )


@record
class Even(Partition):
    """Every site has as many examples as the others, drawn at random."""


@record
class Files(Partition):
    """Every site has files of its own: `{site}` in a name stands for its number."""


@record
class ByColumn(Partition):
    """Every site has the rows of a table with one value of a column."""

    name: str = arg("column with as many values as there are sites", may_be_word=True)


@record
class Labels(Partition):
    """Every site has examples of a few classes only."""

    classes: int = arg("classes that a site has examples of", default=2, minimum=1)
    seed: int = arg("seed of the classes' order", default=0, minimum=0)


@record
class Dirichlet(Partition):
    """Sites have shares of each class that are drawn from a Dirichlet distribution."""

    alpha: float = arg(
        "concentration: at 0.1 most sites have few classes, at 100 nearly equal shares",
        default=0.5,
        minimum=0.01,
        maximum=1e6,
    )
    seed: int = arg("seed of the shares", default=0, minimum=0)
