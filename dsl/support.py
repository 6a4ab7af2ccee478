"""Rejects features and options that the chosen engine or command does not support.

A *runner* is an engine or a command that executes a scheme. It calls `check_support`
and `check_option_support`, and has no list of refusals of its own.
"""

from collections.abc import Iterable

from diamond.dsl.needs import RUNNERS, WHOLE_PIPELINE_NEEDS, Need, Option, list_needs
from diamond.dsl.support_table import SUPPORT, WORKS, Cell
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.dsl.vocabulary.queries.members import find_inexact_inner_axes
from diamond.dsl.vocabulary.registry import term_name

_REFUSALS = {"never": "has no meaning", "not yet": "is not built yet"}
_WARNINGS = {"warns": "works only in part"}


def get_cell(row: Need | Option, runner: str) -> Cell:
    """Returns the table's cell for a row and a runner.

    The runner need not be a key of `RUNNERS`, as its name may come from a checkpoint.
    """
    cells = (cell for key, cell in SUPPORT[row].items() if runner in key.split())
    return next(cells, WORKS)


def choose_replica_runner(scheme: Scheme) -> str:
    """Returns the runner of `--engine actors` if each host is a whole replica."""
    return "server" if Need.SERVER in list_needs(scheme) else "actors"


def choose_served_runner(scheme: Scheme, num_hosts: int | None) -> str:
    """Returns the runner of `diamondc serve`, given the value of its `--hosts`."""
    hosted = find_hosted_pipeline(scheme)
    has_stages = hosted is not None and hosted.has_site_per_stage(num_hosts)
    return "served_stages" if has_stages else "serve"


def list_objections(scheme: Scheme, runner: str, *, warns: bool = False) -> list[str]:
    """Returns a runner's refusals of a scheme, or with `warns` its warnings."""
    assert runner in RUNNERS, runner
    lines = _describe(list_needs(scheme), runner, _WARNINGS if warns else _REFUSALS)
    return [
        line.format(
            model=scheme.model and term_name(scheme.model),
            size=scheme.mesh and scheme.mesh[0].size,
            inexact=" and ".join(f"`{x}`" for x in find_inexact_inner_axes(scheme)),
        )
        for line in lines
    ]


def check_support(scheme: Scheme, runner: str, error: type[Exception]) -> None:
    """Raises `error`, with a line for each need that the runner refuses."""
    if refusals := list_objections(scheme, runner):
        raise error("\n".join(refusals))


def check_served_support(
    scheme: Scheme, runner: str, error: type[Exception], setup_error: type[Exception]
) -> None:
    """Like `check_support`, for a result of `choose_served_runner`.

    It raises `setup_error` instead if all refused needs are in `WHOLE_PIPELINE_NEEDS`,
    since the fault then lies in how the hosts divide the scheme.
    """
    others = set(list_needs(scheme)) - WHOLE_PIPELINE_NEEDS
    is_invalid = bool(_describe(others, runner, _REFUSALS))
    check_support(scheme, runner, error if is_invalid else setup_error)


def check_option_support(
    options: Iterable[Option], engine: str, error: type[Exception]
) -> None:
    """Raises `error`, with a line for each of the options that the engine refuses."""
    if refusals := _describe(options, engine, _REFUSALS):
        raise error("\n".join(refusals))


def check_branch_support(
    scheme: Scheme, engine: str, error: type[Exception], has_policy: bool = False
) -> None:
    """Raises `error` if a run cannot be a branch. `has_policy` is for `--policy`."""
    needs = set(list_needs(scheme))
    is_private = has_policy or bool(needs & {Need.POLICY, Need.PRIVACY})
    options = [Option.PRIVATE_BRANCH] * is_private
    options += [Option.MASKED_BRANCH] * bool(needs & {Need.MASKS, Need.SUMS})
    check_option_support(options, engine, error)


def _describe(
    rows: Iterable[Need | Option], runner: str, claims: dict[str, str]
) -> list[str]:
    """Returns a message for each row whose verdict is a key of `claims`."""
    return [
        f"{row.value} with {RUNNERS[runner]} {claims[cell.verdict]}: {cell.reason}; "
        f"{cell.advice}"
        for row in rows
        if (cell := get_cell(row, runner)).verdict in claims
    ]
