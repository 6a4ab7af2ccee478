"""Legality rules for feature parallelism (vertical federated learning).

`features over AXIS` gives each device along a mesh axis, called a *party*, a subset of
the input columns of every example. Parties may read separate tables, whose rows are
joined on a `key` column.
"""

from collections.abc import Iterator

from diamond.dsl.legality import fixes
from diamond.dsl.legality.finding import Finding, label_size
from diamond.dsl.legality.models import DIGITS_SIDE
from diamond.dsl.vocabulary.data import Digits, Table
from diamond.dsl.vocabulary.models import Mlp
from diamond.dsl.vocabulary.parallelism import Expert, Features, Pipeline, Sequence
from diamond.dsl.vocabulary.queries.roles import (
    PARTY,
    find_party_axis,
    iter_active_strategies,
    iter_strategies,
)
from diamond.dsl.vocabulary.registry import term_name
from diamond.dsl.vocabulary.scheme import Scheme

# Strategies for token models, whose inputs have no columns to split.
TOKEN_STRATEGIES = (Expert, Pipeline, Sequence)


def check_parties(scheme: Scheme) -> Iterator[Finding]:
    """Checks the settings of per-party tables.

    A `{party}` placeholder in `files` and a join `key` require each other, and both
    require a `features` axis.
    """
    table = scheme.data
    if not isinstance(table, Table) or (table.key is None and PARTY not in table.files):
        return
    if PARTY not in table.files:
        yield Finding(
            "D165",
            f"`key = {table.key}` joins the rows of several parties, but all parties "
            "read the same files",
            ("data", "key"),
            expected=f'`{PARTY}` in `files`, such as `files = "party{PARTY}/*.csv"`',
            help="remove `key` if one table has all columns",
        )
    elif table.key is None:
        yield Finding(
            "D165",
            f"`{PARTY}` gives each party a separate table, but there is no `key` to "
            "join their rows on",
            ("data", "files"),
            expected="`key` with a column that all parties have, such as "
            "`key = patient`",
        )
    elif find_party_axis(scheme) is None:
        yield Finding(
            "D165",
            f"`{PARTY}` is a placeholder for the party index, but no axis uses "
            "`features`",
            ("data", "files"),
            expected="`parallelism { features over party }`, and an axis `party`",
            depends_on=(("mesh",), ("parallelism",)),
        )


def check_joined_tables(scheme: Scheme) -> Iterator[Finding]:
    """Rejects a partition and separate held-out files for tables joined by `key`."""
    table = scheme.data
    if not isinstance(table, Table) or table.key is None:
        return
    conflicts = {}
    if table.partition is not None:
        conflicts["partition"] = "remove it: every party must have every example"
    if isinstance(table.held_out, str):
        conflicts["held_out"] = "use a fraction, such as 10 %"
    for argument, advice in conflicts.items():
        yield Finding(
            "D165",
            f"`{argument}` cannot be used with tables that are joined by `key`",
            ("data", argument),
            help=advice,
            labels=((("data", "key"), "joined by this column"),),
        )


def check_strategy_conflicts(scheme: Scheme) -> Iterator[Finding]:
    """Rejects `features` together with expert, pipeline or sequence parallelism."""
    # No built-in model supports both, so `check_supported_models` reports that case.
    if scheme.model is not None:
        return
    for axis, _ in iter_active_strategies(scheme, Features):
        for token_axis, strategy in iter_strategies(scheme, *TOKEN_STRATEGIES):
            name = term_name(strategy)
            yield Finding(
                "D115",
                f"`features over {axis.name}` cannot be combined with "
                f"`{name} over {token_axis.name}`: one needs an `mlp`, the other a "
                "`transformer`",
                ("parallelism", axis.name),
                expected="`features` with `zero`, `tensor` and replicas",
                fixes=fixes.replace_strategy(scheme, token_axis.name),
                labels=((("parallelism", token_axis.name), f"`{name}` here"),),
                is_unbuilt=True,
            )


def check_column_count(scheme: Scheme) -> Iterator[Finding]:
    """Requires the pixel rows of `digits` to split evenly among the parties.

    The width of other datasets is unknown until they are opened.
    """
    if not isinstance(scheme.data, Digits) or not isinstance(scheme.model, Mlp):
        return
    for axis, _ in iter_active_strategies(scheme, Features):
        if DIGITS_SIDE % axis.size:
            yield Finding(
                "D116",
                f"`features over {axis.name}` splits the {DIGITS_SIDE} rows of an "
                f"image of `digits` into {axis.size} equal parts, but {DIGITS_SIDE} "
                f"is not a multiple of {axis.size}",
                ("parallelism", axis.name),
                expected=f"a size of `{axis.name}` that divides {DIGITS_SIDE}",
                fixes=(
                    *fixes.resize(axis, fixes.list_divisors(DIGITS_SIDE)),
                    *fixes.replace_strategy(scheme, axis.name),
                ),
                labels=(label_size(axis), (("data",), "8 x 8 images")),
            )
