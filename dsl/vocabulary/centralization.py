"""Centralization: who talks to whom over an axis."""

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import Term, arg


class Centralization(Term):
    """Who talks to whom: what `centralization` takes."""


@record
class AllReduce(Centralization):
    """Every copy gets the reduction over all copies."""

    reduce: str = arg(
        "how contributions are combined",
        default="mean",
        choices=("mean", "adasum", "majority"),
        cites=(
            ("adasum", "maleki2021scaling"),
            ("majority", "bernstein2018signsgd"),
            ("majority", "bernstein2019majority"),
        ),
    )
    algorithm: str = arg(
        "how sums are computed",
        default="auto",
        choices=("auto", "ring", "tree", "two_phase"),
        cites=(
            ("ring", "patarasuk2009bandwidth"),
            ("tree", "thakur2005optimization"),
            ("two_phase", "thakur2005optimization"),
        ),
    )
    weights: str = arg(
        "weight of each member in the mean: `equal`, or its number of `examples`",
        default="equal",
        choices=("equal", "examples"),
        cites=(("examples", "mcmahan2017communication"),),
    )


@record
class ParameterServer(Centralization):
    """Members own shards of the parameters and the optimizer's state."""

    shards: int | None = arg(
        "number of shards; by default, one per member", default=None, minimum=1
    )
    backup: int = arg(
        "number of late members to ignore in each step",
        default=0,
        minimum=0,
        cites=((..., "chen2016revisiting"),),
    )


@record
class Gossip(Centralization):
    """Each copy only averages with its neighbours."""

    topology: str = arg(
        "who the neighbours are",
        default="exponential",
        choices=("ring", "exponential", "hypercube", "complete", "pairs", "chain"),
        cites=(("exponential", "assran2019stochastic"),),
    )
    push_sum: bool = arg(
        "use push-sum weights (SGP)",
        default=False,
        cites=((True, "assran2019stochastic"),),
    )
