"""Rebuilds a fitted statistical model, for its tables, predictions and export.

Such a model, a regression for example, *learns by sums* over the rows and not by
gradient descent (`runtime/extensions/statistics/`). Its checkpoint has all that the
results need.
"""

import json
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import jax
import numpy as np

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.vocabulary import Scheme, Table
from diamond.dsl.vocabulary.losses import CrossEntropy
from diamond.dsl.vocabulary.plugins import PluginSums
from diamond.dsl.vocabulary.sums import (
    Logistic,
    Regression,
    get_description,
    learns_by_sums,
)
from diamond.runtime.core.checkpoints import CheckpointReader
from diamond.runtime.core.data.sites.doubts import GAPS, read_doubts, read_gaps
from diamond.runtime.core.data.sites.flow import read_flow
from diamond.runtime.core.tasks.sums_contract import Arrays, Columns, Records
from diamond.runtime.core.training.result import TrainingResult
from diamond.runtime.core.training.saving.saved_weights import read_weights
from diamond.runtime.core.training.session import Session
from diamond.runtime.extensions.statistics.build import make_sums
from diamond.runtime.extensions.statistics.columns import read_columns
from diamond.runtime.extensions.statistics.passes import IS_DONE
from diamond.runtime.extensions.statistics.regressions.design import Design
from diamond.runtime.extensions.tables.values import make_sort_key
from diamond.runtime.extensions.tables.wildcards import select_columns
from diamond.runtime.failures import (
    DataError,
    InvalidSchemeError,
    SetupError,
    wrap_value_errors,
)
from diamond.runtime.inference.new_examples import NewExamples, Outputs
from diamond.runtime.inference.trained_run import TrainedRun

BATCH_SIZE = 8192
MAIN_TABLE = "table"


class Findings(NamedTuple):
    """All that a run which learned by sums has to show."""

    tables: dict[str, Records]  # by name, without empty ones
    columns: Columns  # those of the coefficients
    warnings: Sequence[str]

    def select(self, name: str | None = None) -> Records:
        """Returns a table, by default the main one, or raises `SetupError`."""
        if (name := name or MAIN_TABLE) not in self.tables:
            names = join_words(self.tables, "and") or "none"
            raise SetupError(f"the run has no `{name}`: its tables are {names}")
        return self.tables[name]


class SumsPredictor:
    """The model of a run that learned by sums, rebuilt without its data."""

    def __init__(self, run: TrainedRun) -> None:
        with wrap_value_errors():
            self._columns = read_columns(run.read_preprocessing())
            self.model = make_sums(run.scheme, self._columns)
        # These are the columns of the table and of the exported arrays, after `terms`.
        self.columns, self._predict = self._columns, self.model.predict
        if isinstance(model := run.scheme.model, Regression):
            # New rows come without the columns that were only described.
            if unfitted := get_description(model).unfitted:
                self.columns = self._columns = Design(
                    (), self._columns, unfitted
                ).columns
                alone = replace(run.scheme, model=replace(model, also=()))
                self._predict = make_sums(alone, self._columns).predict
            if model.terms:
                self.columns = Design(model.terms, self._columns).columns
        start, saved = self.model.init(run.scheme.train.seed), run.tensors
        if not isinstance(run.scheme.model, PluginSums):  # Runs may store fewer.
            saved = {**start, **saved}
        shapes = {name: x.shape for name, x in saved.items() if name in start}
        if shapes != {name: np.shape(x) for name, x in start.items()}:
            raise InvalidSchemeError(
                f"the parameters in {run.directory} are not those of the model: use "
                "the code that it was trained with"
            )
        self.params = {k: saved[k].astype(np.asarray(start[k]).dtype) for k in start}
        self._loss = CrossEntropy() if isinstance(run.scheme.model, Logistic) else None

    def predict(self, examples: NewExamples) -> Outputs:
        """Applies the model in fp64, on the host, as it was trained."""
        if self._predict is None:
            raise InvalidSchemeError(
                "the model cannot predict: `report` shows its tables, and a model of "
                "your own needs a `predict` in `sums`"
            )
        width, batches = len(self._columns.features), []
        with jax.enable_x64(True), jax.default_device(jax.devices("cpu")[0]):
            predict = jax.jit(self._predict)
            for batch in examples.iter_batches(BATCH_SIZE):
                x = np.asarray(batch, np.float64).reshape(len(batch), -1)
                if x.shape[1] != width:
                    raise DataError(
                        f"an example has {x.shape[1]:,} values, but the model was "
                        f"trained on {width:,}"
                    )
                batches.append(np.asarray(predict(self.params, x)))
        # Only whole numbers are classes.
        names = [int(x) if isinstance(x, float) else x for x in examples.classes]
        return np.concatenate(batches), self._loss, names

    def export(self) -> tuple[Arrays, dict[str, str]]:
        """Returns the model's arrays, and metadata that names their entries."""
        arrays = {k: np.asarray(x) for k, x in self.model.export(self.params).items()}
        keys = ("features", "classes", "categories")
        names = {key: getattr(self.columns, key) for key in keys}
        return arrays, {"columns": json.dumps(names)}


def read_fitted(session: Session, result: TrainingResult) -> TrainedRun:
    """Returns the model of a finished run that has learned by sums.

    All processes must call this, since Orbax reads a checkpoint in all of them
    together.
    """
    folder, step = result.checkpoint.parent, result.steps
    tensors = read_weights(CheckpointReader(folder, peers=session.peers), step)
    return TrainedRun(folder.parent, session.scheme, step, tensors, False)


def read_findings(run: TrainedRun) -> Findings:
    """Returns the tables of a run, or raises a `Failure` if it is of another kind."""
    if not learns_by_sums(run.scheme.model):
        raise InvalidSchemeError(
            f"`{run.scheme.name}` has no table, since it was not fitted from summary "
            "statistics: `export` its weights as .safetensors, or `report` it as .html"
        )
    fitted = SumsPredictor(run)
    params, flow = fitted.params, read_flow(run.directory)
    tables = {MAIN_TABLE: fitted.model.tabulate(params), "flow": flow}
    tables |= fitted.model.tabulate_more(params)
    tables[GAPS] = read_gaps(run.directory)
    warnings = [*read_doubts(run.directory), *_doubt_event(run.scheme, fitted.columns)]
    group = getattr(run.scheme.data, "group", None)
    if group and getattr(run.scheme.model, "errors", "clustered") != "clustered":
        warnings.append(
            f"The standard errors treat the rows of one {group!r} as independent. "
            "`errors = clustered` allows for their correlation."
        )
    if not run.tensors[IS_DONE]:
        warnings.append(
            f"The fit has not converged by pass {run.step:,}, so its figures are not "
            "final. Continue the run, with a larger `train.steps` if it has ended."
        )
    # The scheme is asked, since an older run has no flow.
    if held_out := getattr(run.scheme.data, "held_out", None):
        rows = f"The rows of {held_out!r}"
        if not isinstance(held_out, str):
            rows = f"About {100 * held_out:g}% of the rows"
        warnings.append(
            f"{rows} were held out, and are not in the fit. `held_out = 0.0` holds "
            "out none."
        )
    tables["warnings"] = [{"warning": text} for text in warnings]
    return Findings({k: x for k, x in tables.items() if x}, fitted.columns, warnings)


def _doubt_event(scheme: Scheme, columns: Columns) -> Iterator[str]:
    """Warns if a logistic regression may model the opposite of the intended event.

    A file's own order of labels, such as 1 = yes and 2 = no, would invert all odds.
    """
    model, table = scheme.model, scheme.data
    target, classes = columns.target, columns.classes
    if not (isinstance(model, Logistic) and isinstance(table, Table)):
        return
    is_ordered = select_columns([order.column for order in table.levels], [target])
    if is_ordered or (model.baseline, table.event_class) != (None, None):
        return
    if len(classes) == 2 and classes[1] == min(classes, key=make_sort_key):
        yield (
            f"The odds are those of {target!r} being {classes[1]!r}, and not "
            f"{classes[0]!r}. Set `event_class` to choose the event."
        )
