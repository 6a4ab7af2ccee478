"""Legality rules for ensembles and distillation.

`ensemble over AXIS` trains one independent model, a *member*, per index of a mesh axis
and combines their predictions by averaging or voting. A `distill` block then trains a
single *student* model on these predictions.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace

from diamond.dsl.legality.finding import Finding, SchemePath
from diamond.dsl.vocabulary.losses import BinaryCrossEntropy, has_numeric_targets
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.parallelism import Ensemble
from diamond.dsl.vocabulary.scheme import Scheme, student_of
from diamond.dsl.vocabulary.tables import term_name

# D053 (a schedule outlasts the run) is the only warning that is repeated for the
# student, whose step count differs. The rest were reported for the ensemble.
STUDENT_WARNINGS = ("D053",)
STUDENT_NOTE = (
    "this applies to the student of `distill`, which is replicated over all devices"
)


def check_axes_outside_ensembles(scheme: Scheme) -> Iterator[Finding]:
    """Requires the ensemble axis to be the outermost axis of the mesh."""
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
                help=f"put `{name}` first in `mesh`, so that each member gets a "
                "separate submesh",
                labels=((("mesh", outer), "the outermost axis"),),
                depends_on=(("mesh",),),
            )


def check_votes(scheme: Scheme) -> Iterator[Finding]:
    """Restricts majority voting to classifiers that predict one class per example."""
    path: SchemePath = ("train", "loss")
    # Binary cross entropy also counts as numeric, so it has to be tested first.
    if isinstance(scheme.train.loss, BinaryCrossEntropy):
        reason, label = "a vote needs one class per example", "its targets are 0 or 1"
    elif has_numeric_targets(scheme.train.loss):
        reason, label = (
            "a vote needs classes, not real numbers",
            "its targets are numbers",
        )
    elif isinstance(scheme.model, Transformer):
        reason, label = "tokens are evaluated by their likelihood", "it predicts tokens"
        path = ("model",)
    else:
        return
    for name, term in _list_ensembles(scheme):
        if term.consolidation == "vote":
            yield Finding(
                "D118",
                f"`consolidation = vote` of `ensemble` over `{name}` is not supported: "
                f"{reason}",
                ("parallelism", name, "consolidation"),
                expected="`consolidation = average`",
                help="use `average`, the default",
                labels=((path, label),),
            )


def _list_ensembles(scheme: Scheme) -> list[tuple[str, Ensemble]]:
    """Returns `(axis name, strategy)` pairs, including any with an undeclared axis."""
    return [
        (parallel.axis, parallel.strategy)
        for parallel in scheme.parallelism
        if isinstance(parallel.strategy, Ensemble)
    ]


def check_distill_has_ensemble(scheme: Scheme) -> Iterator[Finding]:
    """Rejects `distill` if there is no ensemble to act as the teacher."""
    if scheme.distill is not None and not _list_ensembles(scheme):
        yield Finding(
            "D119",
            "`distill` trains one model on the predictions of an ensemble, but there "
            "is no ensemble",
            ("distill",),
            expected="`ensemble over` an axis in `parallelism`",
            help="remove `distill`, or add an ensemble",
            depends_on=(("parallelism",),),
        )


def check_distill_loss(scheme: Scheme) -> Iterator[Finding]:
    """Rejects `distill` unless the model predicts a distribution over classes."""
    loss = scheme.train.loss
    if scheme.distill is not None and has_numeric_targets(loss):
        yield Finding(
            "D119",
            "`distill` compares the probabilities of classes or tokens, which "
            f"`{term_name(loss)}` does not support",
            ("distill",),
            expected="loss `cross_entropy`",
            help="remove `distill`, or change the loss",
            labels=((("train", "loss"), "the loss"),),
        )


def check_student(
    scheme: Scheme, run_rules: Callable[[Scheme], Iterator[Finding]]
) -> Iterator[Finding]:
    """Applies all legality rules to the derived scheme that trains the student.

    Args:
        scheme: The ensemble's scheme. Nothing is checked unless it has `distill`.
        run_rules: `rules.iter_findings`, passed in to avoid a circular import.

    Yields:
        Findings specific to the student, with paths that refer to `scheme`.
    """
    if scheme.distill is None or not _list_ensembles(scheme):
        return
    has_student_model = scheme.distill.model is not None

    def relocate(path: SchemePath) -> SchemePath:
        # Only the step count and, optionally, the model are declared in `distill`. The
        # student inherits all other settings.
        if path[:2] == ("train", "steps"):
            return ("distill", *path[1:])
        if path[:1] == ("model",) and has_student_model:
            return ("distill", *path)
        return path

    # Do not repeat problems that the student shares with the ensemble.
    reported = {(f.code, f.message) for f in run_rules(replace(scheme, distill=None))}
    for finding in run_rules(student_of(scheme)):
        applies = finding.severity == "error" or finding.code in STUDENT_WARNINGS
        if applies and (finding.code, finding.message) not in reported:
            yield replace(
                finding,
                path=relocate(finding.path),
                labels=tuple((relocate(path), text) for path, text in finding.labels),
                depends_on=tuple(map(relocate, finding.depends_on)),
                help="; ".join(filter(None, [finding.help, STUDENT_NOTE])),
            )
