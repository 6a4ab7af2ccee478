"""The `policy` block: limits on the data that a site sends to other sites.

A site is one participant in cross-site (federated) training. Its operator usually keeps
the policy in a separate file and passes it with `--policy`:

    policy { every = 50; compression = [int8, int4]; bytes = 1 GB }

`legality/policy.py` checks the frequency and the codecs statically. The runtime
enforces the limits that depend on the data (`runtime/extensions/policy/limits.py`), and
the byte limits, which depend on the size of the model.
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

    In `files`, `*` matches within one directory, and `**` across directories. The plain
    name of a directory allows everything in it.

    Rows are distinct if they differ in any column of the file, used or not. If rows
    have weights w, the effective sample size (Σw)² / Σw² must reach `rows` too.

    `window` lets a policy with an `epsilon` accept `data text`. An imported model's own
    tokenizer could make a window's tokens cover little text, so `models` must also list
    that model. Adding either setting lets a refused run resume with the same budget.

    With `group = patient`, a scheme must protect the persons that this column names.
    The site names the column, since a scheme could otherwise group by one that differs
    in every row. If the site's description renames it, write the name that the scheme
    uses.

    Batch statistics always leave uncompressed, whatever `compression` lists.

    Under `join`, `bytes` and `daily` count every message with its headers, and the
    heartbeats (5 MB a day), but not the packets that TCP repeats. The TCP
    acknowledgements for the download of an imported model count too. Under `run` and
    `launch`, the two limits count only exchanges, and neither statistics nor
    checkpoints. The bytes sent in the last 24 hours are recorded beside the policy, as
    in `policy.diamond.sent`, and a run stops before it would exceed `daily`.

    If the period of `local` is `adaptive`, `every` and `examples` must allow its
    shortest period. The choices of `by_loss` cannot be predicted, so `bytes` is checked
    as if it always chose that period.

    Column names leave the site, so a scheme could leak a row by declaring it the
    header. A scheme that sets `header`, or finds it below the first line, is therefore
    refused unless it already lists each name in `inputs` or `categories`.

    With `rows = 10`, a site must train on 19 examples between two exchanges, since 18
    could be the same nine rows at the end of one epoch and the start of the next.

    In a regression, `rows` also applies to numeric columns. A column with two values,
    such as 0 and 1, is checked like a category. So is one with k + 1 values if the sums
    of its first k powers leave the site, since they reveal how often each value occurs.
    For any other numeric column, `rows` applies to the rows in which it is not 0. The
    sums of a `spline` can be combined into a sum over only the rows between certain
    knots, so `rows` also applies to each such range.

    With `crude = true`, the passes of `logistic`, `poisson` and `cox` can reveal how
    often each value of a numeric column occurs. If a site has at most 20 distinct
    values, `rows` therefore applies to each of them, alone and with the outcome.

    A regression with `missing = mean` drops the rows that lack a categorical value. If
    there are some, but fewer than `rows`, it is refused, like a filter that leaves out
    so few.

    A site withholds a count of filtered or incomplete rows that is above 0 but below
    `rows`. Under `rows = 2`, a withheld count could then only be 1, so counts of 2 are
    withheld too.

    Example:
        >>> from diamond import Int8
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
        "keeps held-out metrics at the site unless they have noise",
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
    group: str | None = arg(
        "column of a table that identifies a person, who is then the unit that "
        "`epsilon` protects; by default, a row may be that unit",
        default=None,
        allows_bare_name=True,
    )
