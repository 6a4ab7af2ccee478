"""Finds problems with a run's data and metrics before the first step is taken.

A misspelled metric or an unusable held-out set would otherwise show only at the first
evaluation, perhaps hours into the run.
"""

import contextlib
import json
from collections.abc import Iterator

import jax
import numpy as np
from jax.extend.core import Jaxpr

from diamond.compiler.backend.compat import iter_inner_jaxprs
from diamond.compiler.program.batches import split_examples
from diamond.compiler.step.task import BatchShapes, Task
from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.vocabulary import CrossEntropy, Population, Scheme, Table, Train
from diamond.dsl.vocabulary.data import MAX_LOST
from diamond.dsl.vocabulary.evaluation import has_direction
from diamond.dsl.vocabulary.plugins import get_setting
from diamond.dsl.vocabulary.queries.roles import iter_strategies
from diamond.dsl.vocabulary.registry import term_name
from diamond.runtime.base.console.hazards import Hazard, refuse_hazards
from diamond.runtime.base.processes.peers import fail_together
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data import Dataset
from diamond.runtime.core.data.dataset import LogFn, make_batch_shapes
from diamond.runtime.core.data.python.user_datasets import (
    FunctionDataset,
    count_held_out,
)
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.core.data.sites.doubts import refuse_grave_doubts
from diamond.runtime.core.tasks.metrics import list_metrics
from diamond.runtime.core.tasks.task_optimizer import describe_unread_model
from diamond.runtime.core.tasks.tracing import trace_model_state
from diamond.runtime.core.tasks.user_code.user_codec import check_codec_padding
from diamond.runtime.core.training.engine import Engine
from diamond.runtime.core.training.evaluation.replica_metrics import ReplicaMetrics
from diamond.runtime.core.training.evaluation.site_metrics import find_named_losses
from diamond.runtime.core.training.saving.places import refuse_new_inputs
from diamond.runtime.core.training.session import Session
from diamond.runtime.core.training.skipped_batches import NonFiniteError
from diamond.runtime.failures import (
    DataError,
    InvalidSchemeError,
    format_reason,
    wrap_value_errors,
)

# If a Python function makes the batches, this many are read in advance. That reveals
# batches of varying shapes, as when each is padded to its own longest example.
NUM_TRIED_BATCHES = 3
# A loss can skip targets with a given value (`ignore`), such as padding. A warning is
# given if it would skip every target in this many first batches.
MAX_IGNORED_BATCHES = 100


def preflight(
    session: Session,
    note: LogFn,
    num_shards: int = 1,
    replica_metrics: ReplicaMetrics | None = None,
) -> None:
    """Makes the checks that every run begins with.

    The checks only trace the model without running it, and send nothing to other
    processes or sites.

    Args:
        session: What is to be trained. The session of a coordinator, which has no data,
            has made-up examples.
        note: Receives the warnings.
        num_shards: The number of parts into which a batch is cut, if each replica
            evaluates its part alone. The evaluation is then checked at the size of one
            part.
        replica_metrics: What evaluations report about single replicas.

    Raises:
        InvalidSchemeError: If a metric or its direction is unknown, or an evaluation
            would fail.
        DataError: If the first batches differ in shape, or the loss ignores every
            held-out target.
    """
    train, data, task = session.scheme.train, session.data, session.task
    populations = [each for _, each in iter_strategies(session.scheme, Population)]
    # `stop` comes first, since `keep` may only be implied by it.
    criteria = [each for each in (train.stop, train.keep, *populations) if each]
    shapes = data.example_shapes()
    names = list_evaluated(session, shapes, replica_metrics) if criteria else []
    for criterion in criteria:
        if criterion.metric not in names:
            raise InvalidSchemeError(
                f"`{term_name(criterion)}` uses the unknown metric "
                f"`{criterion.metric}`: this run reports {join_words(names, 'and')}"
            )
        if not (criterion.better or has_direction(criterion.metric)):
            raise InvalidSchemeError(
                f"`{term_name(criterion)}` cannot tell whether a lower or a higher "
                f"`{criterion.metric}` is better: add `better = lower` or `higher`"
            )
    idle = describe_idle_settings(train, data)
    for warning in (*idle, *describe_narrow_arithmetic(data, task)):
        note(as_warning(warning))
    if (ignore := get_setting(train.loss, "ignore", None)) is not None:
        targets = np.asarray(data.held_out().get("y", ()))
        if targets.size and (targets == ignore).all():
            raise DataError(
                f"every held-out target is {ignore}, which the loss ignores: hold out "
                "examples whose targets are not cut off, or set `held_out = 0`"
            )
    check_data(data, task, train.steps, num_shards)


def list_evaluated(
    session: Session, shapes: BatchShapes, replica_metrics: ReplicaMetrics | None = None
) -> list[str]:
    """Lists the metrics that evaluations report, with the loss of each named text."""
    names = list_metrics(session.task, shapes)
    # A population evaluates its members on all held-out examples together.
    if any(iter_strategies(session.scheme, Population)):
        return names
    further = replica_metrics.list_names() if replica_metrics else []
    return [*names, *find_named_losses(session.data, session.task), *further]


def check_new_table(session: Session) -> None:
    """Refuses to begin a run on a table with a likely mistake.

    A run that has a checkpoint does not call this, so that it can still be resumed.
    """
    if not isinstance(table := session.scheme.data, Table):
        return
    refuse_grave_doubts(session.data.fingerprint.doubts, table)
    if not session.regime.has_gradients:
        from diamond.runtime.extensions.statistics.method import refuse_unused_rows

        with fail_together(session.peers):  # A small site may hold out no row.
            refuse_unused_rows(session)


def check_changed_inputs(session: Session, trained: RunDirectory) -> None:
    """Refuses data that would give the weights in `trained` other inputs or classes."""
    old, new = trained.read_inputs(), json.loads(json.dumps(session.inputs))
    changes = []
    if old.get("classes") and new.get("classes") not in (None, old["classes"]):
        changes.append("the classes are others, or in another order")
    if isinstance(table := session.scheme.data, Table):
        from diamond.runtime.extensions.tables.changed_inputs import (
            iter_changed_columns,
        )

        changes += iter_changed_columns(table, old, new)
    if changes:
        refuse_new_inputs(session.scheme, changes[0])


def check_hazards(session: Session, note: LogFn, *, is_new: bool) -> None:
    """Refuses to begin a run whose code or data is sure to give a wrong result.

    A run that has a checkpoint is only warned, so that it can still be resumed.

    Raises:
        InvalidSchemeError: If the run `is_new`, and `train.allow` lacks a hazard.
    """
    found = []
    # The sessions of the actor engine and of `serve` have no engine.
    if session.engine is None and session.task.optimizer_traits.has_eval_params:
        message = describe_unread_model("the actor engine and `serve`")
        found.append(Hazard("training_point", message))
    loader, allowed = session.data.fingerprint.loader, session.scheme.train.allow
    if is_new and loader and "short_batches" not in allowed:
        share = loader.estimate_lost_share()
        if share > MAX_LOST:
            message = (
                f"{share:.0%} of the loader's first examples are in short batches, "
                "which are left out, since all steps have one shape: have it fill "
                "them, or yield single examples and pass `batch`"
            )
            found.append(Hazard("short_batches", message))
    found = [hazard for hazard in found if hazard.kind not in allowed]
    if not is_new:
        for hazard in found:  # The session has warned of its own.
            note(as_warning(hazard.describe()))
        return
    refuse_hazards(
        hazard
        for hazard in (*session.hazards, *found)
        if hazard.kind != "held_out_dropout" or count_held_out(session.data)
    )


def check_sites(session: Session, run: RunDirectory, note: LogFn) -> None:
    """Compares the sites' tables, to find columns in other codes or units.

    If the run already has a checkpoint, a difference is only a warning, so that the run
    can still be resumed.

    Raises:
        DataError: If a column seems to mean different things at different sites.
    """
    scans = session.data.fingerprint.scans
    if len(scans) < 2 or not isinstance(session.scheme.data, Table):
        return
    from diamond.runtime.extensions.tables.sites import comparison

    grave, _ = comparison.compare_sites(scans, session.scheme.data, note)
    for line in comparison.compare_flows(
        session.data.fingerprint.flow, session.scheme.data
    ):
        note(as_warning(line))
    if grave:
        text = "\n".join([*comparison.format_differences(grave), comparison.WAY_OUT])
        if not session.peers.run_on_first(run.list_saved_steps):
            raise DataError(text)
        note(as_warning(text))


def check_new_codecs(scheme: Scheme, run: RunDirectory) -> None:
    """Refuses to begin a run with a plugin's codec that padding would distort."""
    if not run.list_saved_steps():
        with wrap_value_errors():
            check_codec_padding(scheme)


def check_data(data: Dataset, task: Task, num_steps: int, num_shards: int = 1) -> None:
    """Raises if the first batches differ in shape, or an evaluation would fail."""
    shapes = data.example_shapes()
    if isinstance(data, FunctionDataset) and data.num_examples is None:
        for step in range(1, min(num_steps, NUM_TRIED_BATCHES)):
            data.batch_at(step)
    batch_size = next(iter(shapes.values())).shape[0] // num_shards
    if not task.measures_batches:
        return
    batches = split_examples(count_held_out(data), batch_size, joins=True)
    if batches and (rest := len(batches[-1])) != batch_size:
        last_batch = make_batch_shapes(shapes, rest)
        try:
            jax.eval_shape(task.measure, trace_model_state(task), last_batch)
        except (TypeError, ValueError, IndexError) as error:
            raise InvalidSchemeError(
                f"the loss fails on the last {rest} held-out examples, which are not "
                f"one batch: hold out a multiple of {batch_size}, or take the batch "
                f"size from the arrays; {format_reason(error)}"
            ) from error


def try_evaluation(engine: Engine, data: Dataset, seed: int) -> None:
    """Evaluates the initial model, which runs the user's metrics on real outputs."""
    # A population trains several models side by side, and its evaluation picks the best
    # of them. That fails if the metric is NaN for all, which can happen before training
    # and so is no error here.
    with contextlib.suppress(NonFiniteError):
        engine.evaluate(engine.init(jax.random.key(seed)), data.held_out())


def describe_idle_settings(train: Train, data: Dataset) -> Iterator[str]:
    """Yields a warning for each setting of `train` that has no effect on this data."""
    criteria = [name for name in ("keep", "stop") if getattr(train, name) is not None]
    if criteria and not count_held_out(data):
        for name in criteria:
            yield (
                f"`{name}` has no effect, because no data is held out: set `held_out`, "
                f"or remove `{name}`"
            )
    # A process with only its own site's files cannot read a whole batch, so it skips
    # the check for ignored targets.
    can_read = not isinstance(data, SiteDataset) or data.has_all_sites
    ignore = train.loss.ignore if isinstance(train.loss, CrossEntropy) else None
    if ignore is not None and can_read and "y" in data.example_shapes():
        steps = range(min(train.steps, MAX_IGNORED_BATCHES))
        if all((np.asarray(data.batch_at(s)["y"]) == ignore).all() for s in steps):
            yield (
                f"every target of the first {len(steps)} batches is {ignore}, which "
                "the loss ignores, so they teach nothing: check `ignore` and the data"
            )


def describe_narrow_arithmetic(data: Dataset, task: Task) -> Iterator[str]:
    """Yields a warning if the model or the loss computes in uint8 or uint16.

    Such arithmetic wraps around silently, as when a mean is subtracted from pixels.
    """
    shapes = data.example_shapes()
    names = [
        n for n, x in shapes.items() if x.dtype.kind == "u" and x.dtype.itemsize < 4
    ]
    if not names:
        return

    def iter_result_types(jaxpr: Jaxpr) -> Iterator[object]:
        for equation in jaxpr.eqns:
            for inner in iter_inner_jaxprs(equation):
                yield from iter_result_types(inner)
            if equation.primitive.name in ("add", "sub", "mul", "neg", "integer_pow"):
                yield getattr(equation.outvars[0].aval, "dtype", None)

    jaxpr = jax.make_jaxpr(task.loss)(trace_model_state(task), shapes).jaxpr
    for dtype in dict.fromkeys(iter_result_types(jaxpr)):
        if suspects := [name for name in names if shapes[name].dtype == dtype]:
            yield (
                f"your code computes in {dtype}, the type of "
                f"{join_words(suspects, 'and')}, where 0 - 1 is a large number: cast "
                "to a float first"
            )
