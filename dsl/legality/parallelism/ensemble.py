"""Rules about ensembles, and about the model that is distilled from them."""

from collections.abc import Callable, Iterator
from dataclasses import replace

from diamond.dsl.legality.finding import Finding, SchemePath
from diamond.dsl.vocabulary.losses import BinaryCrossEntropy
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.parallelism import Ensemble
from diamond.dsl.vocabulary.scheme import Scheme, student_of
from diamond.dsl.vocabulary.tables import term_name
from diamond.dsl.vocabulary.training import Distill
from diamond.dsl.vocabulary.traits import has_numeric_targets


def check_axes_outside_ensembles(scheme: Scheme) -> Iterator[Finding]:
    """Checks that an ensemble is the outermost axis."""
    order = [axis.name for axis in scheme.mesh]
    for name, _ in _list_ensembles(scheme):
        if name in order[1:]:
            outer = order[0]
            yield Finding(
                "D117",
                f"`ensemble over {name}` is inside `{outer}`: its members are "
                f"independent models, which `{outer}` would combine",
                ("parallelism", name),
                expected=f"`{name}` as the first axis of `mesh`",
                help=f"put `{name}` first in `mesh`; then each member has its own mesh",
                labels=((("mesh", outer), "the outermost axis"),),
                depends_on=(("mesh",),),
            )


def check_votes(scheme: Scheme) -> Iterator[Finding]:
    """Checks that members predict one class per example, which a vote can count."""
    obstacle: tuple[str, SchemePath, str] | None = None
    if isinstance(scheme.train.loss, BinaryCrossEntropy):
        obstacle = (
            "a vote needs one class per example",
            ("train", "loss"),
            "its targets are 0 or 1",
        )
    elif has_numeric_targets(scheme.train.loss):
        obstacle = (
            "there is no majority of numbers",
            ("train", "loss"),
            "its targets are numbers",
        )
    elif isinstance(scheme.model, Transformer):
        reason = "tokens are evaluated by their likelihood"
        obstacle = reason, ("model",), "it predicts tokens"
    for name, term in _list_ensembles(scheme):
        if term.consolidation == "vote" and obstacle:
            reason, path, label = obstacle
            yield Finding(
                "D118",
                f"`consolidation = vote` of `ensemble` over `{name}` is not possible: "
                f"{reason}",
                ("parallelism", name, "consolidation"),
                expected="`consolidation = average`",
                help="use `average`, the default",
                labels=((path, label),),
            )


def _list_ensembles(scheme: Scheme) -> list[tuple[str, Ensemble]]:
    return [
        (parallel.axis, parallel.strategy)
        for parallel in scheme.parallelism
        if isinstance(parallel.strategy, Ensemble)
    ]


def check_teachers(scheme: Scheme) -> Iterator[Finding]:
    """Checks that there is an ensemble to distil from."""
    if scheme.distill is not None and not _list_ensembles(scheme):
        yield Finding(
            "D119",
            "`distill` trains one model on the predictions of an ensemble, but there "
            "is no ensemble",
            ("distill",),
            expected="`ensemble over` an axis in `parallelism`",
            help="leave `distill` out, or add an ensemble",
            depends_on=(("parallelism",),),
        )


def check_probabilities(scheme: Scheme) -> Iterator[Finding]:
    """Checks that members predict classes or tokens, which have probabilities."""
    loss = scheme.train.loss
    if scheme.distill is not None and has_numeric_targets(loss):
        yield Finding(
            "D119",
            "`distill` compares the probabilities of classes or tokens, which "
            f"`{term_name(loss)}` does not support",
            ("distill",),
            expected="loss `cross_entropy`",
            help="leave `distill` out, or change the loss",
            labels=((("train", "loss"), "the loss"),),
        )


def check_student(
    scheme: Scheme, findings: Callable[[Scheme], Iterator[Finding]]
) -> Iterator[Finding]:
    """Checks the scheme that trains the student, on all devices.

    Args:
        scheme: The scheme with `distill`.
        findings: Function that yields the findings of all rules in a scheme.
    """
    if scheme.distill is None or not _list_ensembles(scheme):
        return
    # Findings that also apply to the members' training are only reported there.
    known = {(f.code, f.message) for f in findings(replace(scheme, distill=None))}
    for finding in findings(student_of(scheme)):
        applies = finding.severity == "error" or finding.code in STUDENT_WARNINGS
        if applies and (finding.code, finding.message) not in known:
            yield replace(
                finding,
                path=_to_parent_path(finding.path, scheme.distill),
                labels=tuple(
                    (_to_parent_path(path, scheme.distill), text)
                    for path, text in finding.labels
                ),
                depends_on=tuple(
                    _to_parent_path(path, scheme.distill) for path in finding.depends_on
                ),
                help="; ".join(filter(None, [finding.help, STUDENT_NOTE])),
            )


# The only warning that is needed is about schedules that outlast the run, since the
# student has its own number of steps. The others were reported for the members.
STUDENT_WARNINGS = ("D053",)
STUDENT_NOTE = (
    "this is about the student of `distill`, which all devices train as replicas"
)


def _to_parent_path(path: SchemePath, distill: Distill) -> SchemePath:
    """Returns the path in the whole scheme of a part of the student's scheme."""
    if path[:2] == ("train", "steps"):
        return ("distill", *path[1:])
    # A student without its own model uses that of the ensemble.
    if path[:1] == ("model",) and distill.model is not None:
        return ("distill", *path)
    return path
