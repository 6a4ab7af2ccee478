"""Legality rules for ensembles and distillation.

`ensemble over AXIS` trains one independent model, a *member*, per index of a mesh axis
and combines their predictions by averaging or voting. A `distill` block then trains a
single *student* model on these predictions.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace

from diamond.dsl.legality import fixes
from diamond.dsl.legality.finding import Finding, PathLabel, SchemePath
from diamond.dsl.vocabulary.losses import BinaryCrossEntropy, has_numeric_targets
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.parallelism import Ensemble, Population
from diamond.dsl.vocabulary.queries.roles import has_ensemble, iter_strategies
from diamond.dsl.vocabulary.registry import term_name
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.training import Distill

# D053 (a schedule outlasts the run) is the only warning that is repeated for the
# student, whose step count differs. The rest were reported for the ensemble.
STUDENT_WARNINGS = ("D053",)
STUDENT_NOTE = (
    "this applies to the student of `distill`, which is replicated over all devices"
)


def check_axes_outside_ensembles(scheme: Scheme) -> Iterator[Finding]:
    """Requires an ensemble or a population to have the outermost axis of the mesh."""
    for axis, strategy in iter_strategies(scheme, Ensemble, Population):
        outer = scheme.mesh[0].name
        if axis.name != outer:
            yield Finding(
                "D117",
                f"`{term_name(strategy)} over {axis.name}` is inside `{outer}`: its "
                f"members are independent models, which `{outer}` would combine",
                ("parallelism", axis.name),
                expected=f"`{axis.name}` as the first axis of `mesh`",
                fixes=(
                    fixes.move_axes(scheme, [axis.name], outer),
                    *fixes.replace_strategy(scheme, axis.name),
                ),
                labels=((("mesh", outer), "the outermost axis"),),
                depends_on=(("mesh",),),
            )


def check_votes(scheme: Scheme) -> Iterator[Finding]:
    """Restricts majority voting to classifiers that predict one class per example."""
    # Binary cross entropy also counts as numeric, so it has to be tested first.
    if isinstance(scheme.train.loss, BinaryCrossEntropy):
        reason = "a vote needs one class per example"
        label: PathLabel = (("train", "loss"), "its targets are 0 or 1")
    elif has_numeric_targets(scheme.train.loss):
        reason = "a vote needs classes, not real numbers"
        label = (("train", "loss"), "its targets are numbers")
    elif isinstance(scheme.model, Transformer):
        reason = "tokens are evaluated by their likelihood"
        label = (("model",), "it predicts tokens")
    else:
        return
    for axis, ensemble in iter_strategies(scheme, Ensemble):
        if ensemble.consolidation == "vote":
            yield Finding(
                "D118",
                f"`consolidation = vote` of `ensemble` over `{axis.name}` is not "
                f"supported: {reason}",
                ("parallelism", axis.name, "consolidation"),
                expected="`consolidation = average`",
                help="use `average`, the default",
                labels=(label,),
            )


def check_distill(scheme: Scheme) -> Iterator[Finding]:
    """Requires an ensemble that predicts class probabilities as the teacher."""
    if scheme.distill is not None and not has_ensemble(scheme):
        yield Finding(
            "D119",
            "`distill` trains one model on the predictions of an ensemble, but there "
            "is no ensemble",
            ("distill",),
            expected="`ensemble over` an axis in `parallelism`",
            help="remove `distill`, or add an ensemble",
            depends_on=(("parallelism",),),
        )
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


def select_student_findings(
    distill: Distill,
    student_findings: Iterable[Finding],
    ensemble_findings: Iterable[Finding],
) -> Iterator[Finding]:
    """Yields the findings specific to the student, located in the ensemble's scheme.

    Args:
        distill: The block that declares the student.
        student_findings: Findings of the derived scheme that trains the student.
        ensemble_findings: Findings of the scheme without `distill`.
    """

    def relocate(path: SchemePath) -> SchemePath:
        # Only the step count and, optionally, the model are declared in `distill`. The
        # student inherits all other settings.
        if path[:2] == ("train", "steps"):
            return ("distill", *path[1:])
        if path[:1] == ("model",) and distill.model is not None:
            return ("distill", *path)
        return path

    # Do not repeat problems that the student shares with the ensemble.
    reported = {(finding.code, finding.message) for finding in ensemble_findings}
    for finding in student_findings:
        is_relevant = finding.severity == "error" or finding.code in STUDENT_WARNINGS
        if is_relevant and (finding.code, finding.message) not in reported:
            yield replace(
                finding,
                path=relocate(finding.path),
                labels=tuple((relocate(path), text) for path, text in finding.labels),
                depends_on=tuple(map(relocate, finding.depends_on)),
                help="; ".join(filter(None, [finding.help, STUDENT_NOTE])),
            )
