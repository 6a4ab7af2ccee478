"""Says which features work with which engines and commands, in one table.

A *runner* is an engine or a command that executes a scheme, the user's declaration of a
run. A *need* is a feature of a valid scheme that not every runner may provide, such as
differential privacy. A runner calls `check_support` once, and has no list of features
of its own. docs/reference/support.md is generated from the same table.
"""

from enum import Enum
from typing import Literal, NamedTuple

from diamond.dsl.vocabulary import (
    ByLoss,
    ByRate,
    NoCompression,
    Pipeline,
    Scheme,
    Table,
    Text,
    Transformer,
)
from diamond.dsl.vocabulary.hub.imported import Imported
from diamond.dsl.vocabulary.queries import members, roles
from diamond.dsl.vocabulary.registry import term_name
from diamond.dsl.vocabulary.sums import learns_by_sums

RUNNERS = {
    "compile": "`diamond.compile`",
    "mesh": "the mesh engine",
    "reference": "the reference engine",
    "actors": "`--engine actors`",
    "serve": "`diamondc serve`",
    "compare": "`diamondc compare`",
    "compare_to": "`diamondc compare --to`",
    "plan": "`diamondc plan`",
    "sweep": "`diamondc sweep`",
}


class Need(Enum):
    """A feature that has a row in `SUPPORT`. Its value is its name in messages."""

    SUMS = "learning by sums"
    POPULATION = "a population"
    ENSEMBLE = "an ensemble"
    OFFLOAD = "`offload = optimizer`"
    STREAMED = "`offload = parameters`"
    BY_RATE = "`adaptive = by_rate`"
    BY_LOSS = "`adaptive = by_loss`"
    POLICY = "a `policy`"
    KEY = "a table with a `key`"
    SERVER = "a parameter server"
    NON_FINITE = "`non_finite`"
    SPIKES = "`skip_spikes`"
    ARCHIVE = "`archive`"
    PRIVACY = "`privacy`"
    MASKS = "`masked = true`"
    STAGE_CODEC = "a pipeline's `compression`"
    BOTTLENECK = "a `bottleneck`"
    SOURCES = "`sources`"
    PRODUCTS = "`remat = products`"
    EXPERTS = "`experts`"
    PYTORCH = "a PyTorch model"


class Cell(NamedTuple):
    """Whether one feature works with one runner, why not, and what to do instead.

    The verdict "warns" means that the feature works in part, so the run goes ahead with
    a warning. The run is refused for "not yet", a feature that is not built, and for
    "never", one that has no meaning for that runner. In `reason`, `{model}` stands for
    the model's name.
    """

    verdict: Literal["works", "warns", "not yet", "never"]
    reason: str = ""
    advice: str = "use `diamondc run`"


WORKS = Cell("works")
_EVERYWHERE = {" ".join(RUNNERS): WORKS}
_IN_ONE_PROGRAM = "compile mesh reference compare compare_to plan sweep"
_ONE_MODEL = Cell("not yet", "a coordinator joins only replicas of a whole model")
_ADAPTIVE = {
    "compile mesh reference compare sweep": WORKS,
    "plan": Cell("not yet", "its cost in steps is unknown", "add it after planning"),
}
# Within a need's row, a key lists one or more runners, separated by spaces. There is no
# default, so each row must have a cell for every runner.
SUPPORT = {
    Need.SUMS: {
        "mesh serve sweep": WORKS,
        "compile": Cell("never", "a step is a pass over the data", "use `diamond.run`"),
        "reference": Cell("never", "it runs in NumPy already", "use the `mesh` engine"),
        "actors": Cell("never", "every step needs every member, so none may be late"),
        "compare plan": Cell(
            "never",
            "`{model}` learns by sums, and has no ways to exchange gradients to weigh",
            "see what it sends with `diamondc explain`",
        ),
        "compare_to": Cell("not yet", "`{model}` learns by sums, at an unknown speed"),
    },
    Need.POPULATION: {
        "mesh reference compare": WORKS,
        "compile": Cell(
            "warns",
            "`Program.step` neither draws its numbers nor replaces its members",
            "train it with `diamond.run`",
        ),
        "actors serve": _ONE_MODEL,
        "compare_to": Cell("not yet", "it selects by the data that would measure it"),
        "plan": Cell("not yet", "its cost in steps is unknown", "plan one member"),
        "sweep": Cell("never", "it searches `vary` itself, within one run"),
    },
    Need.ENSEMBLE: {_IN_ONE_PROGRAM: WORKS, "actors serve": _ONE_MODEL},
    Need.OFFLOAD: _EVERYWHERE,
    Need.STREAMED: {
        _IN_ONE_PROGRAM: WORKS,
        "actors serve": Cell("not yet", "a member computes its gradient in one turn"),
    },
    Need.BY_RATE: {**_ADAPTIVE, "actors serve compare_to": WORKS},
    Need.BY_LOSS: {
        **_ADAPTIVE,
        "actors serve": Cell("not yet", "rounds are planned ahead", "use `by_rate`"),
        "compare_to": Cell("not yet", "a plan only bounds its bytes", "use `by_rate`"),
    },
    Need.POLICY: {
        "compile mesh reference serve compare compare_to plan sweep": WORKS,
        "actors": Cell(
            "not yet",
            "any member may take any site's place, and evaluates and saves for all",
            "use `diamondc serve`, which also outlives a lost site",
        ),
    },
    Need.KEY: {
        "compile mesh reference actors compare compare_to plan sweep": WORKS,
        "serve": Cell("not yet", "its parties cannot be sites"),
    },
    Need.SERVER: {
        "compile mesh reference actors compare compare_to plan sweep": WORKS,
        "serve": Cell("not yet", "sites meet in rounds", "use `local` with a `quorum`"),
    },
    Need.NON_FINITE: _EVERYWHERE,
    Need.SPIKES: {
        _IN_ONE_PROGRAM: WORKS,
        "actors serve": Cell(
            "not yet",
            "a member would not report its skipped steps",
            "remove it from `train`, or use `diamondc run`",
        ),
    },
    Need.ARCHIVE: {
        "compile mesh reference actors serve compare compare_to plan": WORKS,
        "sweep": Cell("never", "it deletes most trials' checkpoints", "remove it"),
    },
    Need.PRIVACY: {
        "mesh reference serve compare sweep": WORKS,
        "compile": Cell(
            "never", "batches must be secret samples, and counted", "use `diamond.run`"
        ),
        "actors": Cell(
            "not yet",
            "any member may draw any other's rows",
            "use `diamondc serve`, or the mesh engine",
        ),
        "compare_to plan": Cell(
            "not yet", "its trials would spend no budget", "use public data without it"
        ),
    },
    Need.MASKS: {
        "compile mesh reference serve compare compare_to plan sweep": WORKS,
        "actors": Cell(
            "never", "its members have no keys to mask with", "use `diamondc serve`"
        ),
    },
    Need.STAGE_CODEC: _EVERYWHERE,
    Need.BOTTLENECK: _EVERYWHERE,
    Need.SOURCES: _EVERYWHERE,
    Need.PRODUCTS: _EVERYWHERE,
    Need.EXPERTS: _EVERYWHERE,
    Need.PYTORCH: _EVERYWHERE,
}


def list_needs(scheme: Scheme) -> list[Need]:
    """Returns the needs of a valid scheme."""
    period = roles.find_adaptive_period(scheme)
    adaptive = period and period[1].value.adaptive
    outer = [r for r in scheme.replicas if r.axis == scheme.mesh[0].name]
    pipelines = (term for _, term in roles.iter_active_strategies(scheme, Pipeline))
    transformer = scheme.model if isinstance(scheme.model, Transformer) else None
    has_need = {
        Need.SUMS: learns_by_sums(scheme.model),
        Need.POPULATION: roles.has_population(scheme),
        Need.ENSEMBLE: roles.has_ensemble(scheme),
        Need.OFFLOAD: scheme.train.offload == "optimizer",
        Need.STREAMED: scheme.train.offload == "parameters",
        Need.BY_RATE: isinstance(adaptive, ByRate),
        Need.BY_LOSS: isinstance(adaptive, ByLoss),
        Need.POLICY: scheme.policy is not None,
        Need.KEY: isinstance(scheme.data, Table) and scheme.data.key is not None,
        Need.SERVER: any(map(members.needs_server, outer)),
        Need.NON_FINITE: scheme.train.non_finite != "stop",
        Need.SPIKES: scheme.train.skip_spikes is not None,
        Need.ARCHIVE: scheme.train.archive is not None,
        Need.PRIVACY: scheme.train.privacy is not None,
        Need.MASKS: roles.is_masked(scheme),
        Need.STAGE_CODEC: any(x.compression != NoCompression() for x in pipelines),
        Need.BOTTLENECK: transformer is not None and transformer.boundary is not None,
        Need.SOURCES: isinstance(scheme.data, Text) and bool(scheme.data.sources),
        Need.PRODUCTS: scheme.train.remat == "products",
        Need.EXPERTS: transformer is not None and transformer.experts is not None,
        # A scheme does not say which library a plugin's module is written in, so a
        # runner that cannot train one would have to refuse it once it is built.
        Need.PYTORCH: isinstance(scheme.model, Imported),
    }
    return [need for need in Need if has_need[need]]


def get_cell(need: Need, runner: str) -> Cell:
    """Returns the table's cell for a need and a runner, which is a key of `RUNNERS`."""
    [cell] = [cell for key, cell in SUPPORT[need].items() if runner in key.split()]
    return cell


def list_objections(scheme: Scheme, runner: str, *, warns: bool = False) -> list[str]:
    """Returns a runner's refusals of a scheme, or with `warns` its warnings."""
    claims = {"never": "has no meaning", "not yet": "is not built yet"}
    claims = {"warns": "works only in part"} if warns else claims
    return [
        f"{need.value} with {RUNNERS[runner]} {claims[cell.verdict]}: "
        f"{cell.reason.format(model=scheme.model and term_name(scheme.model))}"
        f"; {cell.advice}"
        for need in list_needs(scheme)
        if (cell := get_cell(need, runner)).verdict in claims
    ]


def check_support(scheme: Scheme, runner: str, error: type[Exception]) -> None:
    """Raises `error`, with a line for each need that the runner refuses."""
    if refusals := list_objections(scheme, runner):
        raise error("\n".join(refusals))
