"""Legality rules for row-sparse tables, and for `clicks`, the model that has one."""

from collections.abc import Iterator

from diamond.dsl.legality.finding import (
    Finding,
    SchemePath,
    label_size,
    suggest_multiple,
)
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.models import Clicks
from diamond.dsl.vocabulary.parallelism import Rows
from diamond.dsl.vocabulary.roles import iter_strategies
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import term_name

ROW_OPTIMIZERS = ("sgd", "adagrad", "adam")


def check_rows(scheme: Scheme) -> Iterator[Finding]:
    """Rejects every setting that would read, send or write a whole table."""
    for axis, _ in iter_strategies(scheme, Rows):
        here: SchemePath = ("parallelism", axis.name)
        for path, subject, reason, advice in _iter_conflicts(scheme, axis.name):
            yield Finding(
                "D127",
                f"{subject} cannot be combined with `rows over {axis.name}`: {reason}",
                path,
                help=advice,
                labels=((here, "`rows` here"),),
                is_unbuilt=path != ("policy",),
            )
        model = scheme.model
        if isinstance(model, Clicks) and model.rows % axis.size:
            yield Finding(
                "D127",
                f"{model.rows} rows cannot be dealt evenly to {axis.size} devices",
                ("model", "rows"),
                expected=suggest_multiple(model.rows, axis.size),
                labels=(label_size(axis),),
            )


def _iter_conflicts(
    scheme: Scheme, axis: str
) -> Iterator[tuple[SchemePath, str, str, str]]:
    """Yields the path and the name of each setting, the reason and the way out."""
    train, optimizer = scheme.train, scheme.train.optimizer
    merge = f"give all devices to `{axis}`, which splits the batch too"
    for block in scheme.replicas:
        reason = "replicas would exchange whole tables"
        yield ("replicas", block.axis), f"`replicas over {block.axis}`", reason, merge
    for other in scheme.parallelism:
        if not isinstance(other.strategy, Rows):
            name = f"`{term_name(other.strategy)} over {other.axis}`"
            reason = "the rows of a step are routed along a single axis"
            yield ("parallelism", other.axis), name, reason, merge
    has_momentum = optimizer.name == "sgd" and dict(optimizer.arguments).get("momentum")
    if optimizer.name not in ROW_OPTIMIZERS or has_momentum:
        yield (
            ("train", "optimizer"),
            "`momentum`" if has_momentum else f"`{optimizer.name}`",
            "a step updates only the rows of its batch, which would make it another "
            "optimizer",
            "use `adagrad`, `sgd` without momentum, or `adam`, which becomes lazy Adam",
        )
    if train.average is not None:
        reason = "it would rewrite every row in every step"
        yield ("train", "average"), "`average`", reason, "remove it"
    if train.pretrained is not None:
        reason = "tables are not loaded by rows"
        advice = "pass a module that has the weights as `model`, from Python"
        yield ("train", "pretrained"), "`pretrained`", reason, advice
    if scheme.policy is not None:
        reason = "every process reads all examples, and serves rows to the others"
        yield ("policy",), "`policy`", reason, "use replicas over the sites"


def check_clicks(scheme: Scheme) -> Iterator[Finding]:
    """Requires the categorical columns of a table for `clicks`."""
    data = scheme.data
    if not isinstance(scheme.model, Clicks):
        return
    if not (isinstance(data, Table) and data.categories):
        yield Finding(
            "D050",
            "model `clicks` embeds the categorical columns of a table, but there are "
            "none",
            ("model",),
            expected='`data table` with `categories`, such as `categories = ["c*"]`',
            help="without categories, use `mlp`",
            depends_on=(("data",),),
        )
    if scheme.policy is not None:
        yield Finding(
            "D127",
            "`policy` cannot be combined with `clicks`: a category of a single example "
            "gets a row of its own, which the exchanges reveal",
            ("policy",),
            help="use `mlp`, for which a policy refuses rare categories",
            labels=((("model",), "the model"),),
        )
