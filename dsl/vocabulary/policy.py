"""The `policy` block: limits on the data that a site sends to other sites.

A site is one participant in cross-site (federated) training. Its operator usually keeps
the policy in a separate file and passes it with `--policy`:

    policy { every = 50; compression = [int8, int4]; bytes = 1 GB }

`legality/policy.py` checks the frequency and the codecs statically. The runtime
enforces the limits that depend on the data (`runtime/policy/limits.py`), and the byte
limits, which depend on the size of the model.
"""

from diamond.dsl.records import record
from diamond.dsl.vocabulary.base.arguments import Term, arg
from diamond.dsl.vocabulary.compression import Compression

# The smallest cell that statistical offices commonly publish.
DEFAULT_ROWS = 5


@record
class Policy(Term):
    """Limits on the data that a site uses, and on its outgoing traffic.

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
        "minimum number of examples that a site trains on between exchanges, "
        "with repeats",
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
    files: tuple[str, ...] | None = arg(
        "files and directories that a scheme may read, as patterns relative to the "
        "scheme; by default, all",
        default=None,
    )
    columns: tuple[str, ...] | None = arg(
        "columns of a table, or arrays of a .npz file, that a scheme may use, with `*` "
        "as a wildcard; by default, all",
        default=None,
        allows_bare_name=True,
    )
    rows: int | None = arg(
        "minimum number of distinct rows behind a statistic, a category, a class or an "
        f"update; by default, {DEFAULT_ROWS} for all but single updates",
        default=None,
        minimum=1,
    )
    models: tuple[str, ...] | None = arg(
        "digests of the imported models that a scheme may train; by default, any model",
        default=None,
    )
    epsilon: float | None = arg(
        "privacy loss that all runs may spend together; it demands `privacy`, and "
        "keeps held-out metrics at the site",
        default=None,
        exclusive_minimum=0.0,
    )
    delta: float | None = arg(
        "the total of the runs' `delta`, which goes with `epsilon`",
        default=None,
        exclusive_minimum=0.0,
        exclusive_maximum=1.0,
    )
    sites: int | None = arg(
        "minimum number of sites in a sum, which has to be masked; by default, masks "
        "are not required",
        default=None,
        minimum=2,
    )
    roster: str | None = arg(
        "code of the sites with which masked sums may be formed, as `diamondc join` "
        "prints it; by default, those that a run begins with",
        default=None,
    )
    window: int | None = arg(
        "minimum number of tokens in a window of `text`, which is then the unit that "
        "`epsilon` protects; by default, `epsilon` refuses text",
        default=None,
        minimum=1,
    )
