"""The `policy` block: limits on the data that a site sends to other sites.

A site is one participant in cross-site (federated) training. Its operator usually keeps
the policy in a separate file and passes it with `--policy`:

    policy { every = 50; compression = [int8, int4]; bytes = 1 GB }

`legality/policy.py` checks the frequency and the codecs statically. The runtime
enforces the byte limits, which depend on the size of the model.
"""

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import Term, arg
from diamond.dsl.vocabulary.compression import Compression


@record
class Policy(Term):
    """Limits on a site's outgoing traffic.

    Even with the defaults, a policy only permits exchanges between replicas. A
    parallelism strategy, which sends activations or shards, must not span the sites.

    Example:
        >>> from diamond.dsl.vocabulary import Int8
        >>> policy = Policy(every=50, compression=(Int8(),), bytes=1e9)
    """

    every: int = arg(
        "minimum number of steps between exchanges with other sites",
        default=1,
        unit="steps",
        minimum=1,
    )
    examples: int = arg(
        "minimum number of examples that a site trains on between exchanges",
        default=1,
        minimum=1,
    )
    compression: tuple[Compression, ...] = arg(
        "allowed codecs, regardless of their arguments; by default, all",
        default=(),
        family="compression",
    )
    bytes: float | None = arg(
        "maximum bytes sent in one run", default=None, unit="bytes", minimum=0.0
    )
    daily: float | None = arg(
        "maximum bytes sent per 24 hours, over all runs with this policy",
        default=None,
        unit="bytes",
        minimum=0.0,
    )
