"""The result of a run that learned by sums: its table, predictions and arrays."""

import json
from pathlib import Path
from typing import Any

import jax
import numpy as np

from diamond.dsl.vocabulary.losses import CrossEntropy
from diamond.dsl.vocabulary.plugins import PluginSums
from diamond.dsl.vocabulary.sums import Logistic, learns_by_sums
from diamond.runtime.failures import DataError, InvalidSchemeError, wrap_value_errors
from diamond.runtime.inference.new_examples import NewExamples, Outputs
from diamond.runtime.inference.trained_run import TrainedRun, read_run
from diamond.runtime.storage import files
from diamond.runtime.storage.run_layout import INPUTS_FILE, MAX_INPUTS_BYTES
from diamond.runtime.storage.untrusted_json import parse_json
from diamond.runtime.sums.build import make_sums
from diamond.runtime.sums.columns import COLUMNS, read_columns
from diamond.runtime.sums.contract import Arrays

BATCH_SIZE = 8192


class SumsPredictor:
    """The model of a run that learned by sums, rebuilt without its data."""

    def __init__(self, run: TrainedRun) -> None:
        with wrap_value_errors():
            self._columns = read_columns(run.read_preprocessing())
            self.model = make_sums(run.scheme, self._columns)
        start, saved = self.model.init(run.scheme.train.seed), run.tensors
        if not isinstance(run.scheme.model, PluginSums):  # Format 2 stores fewer.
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
        if self.model.predict is None:
            raise InvalidSchemeError(
                "the model cannot predict: give `sums` a `predict`"
            )
        width, batches = len(self._columns.features), []
        with jax.enable_x64(True), jax.default_device(jax.devices("cpu")[0]):
            predict = jax.jit(self.model.predict)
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
        names = {key: getattr(self._columns, key) for key in keys}
        return arrays, {"columns": json.dumps(names)}


def has_table(run_dir: Path) -> bool:
    """Returns whether a run learned by sums, without reading a checkpoint."""
    try:
        data = files.read_regular(run_dir, INPUTS_FILE, MAX_INPUTS_BYTES)
        return COLUMNS in parse_json(data)
    except (OSError, ValueError, TypeError):
        return False


def tabulate_run(run_dir: Path) -> list[dict[str, Any]]:
    """Returns the records of a run's table."""
    run = read_run(run_dir)
    if not learns_by_sums(run.scheme.model):
        raise InvalidSchemeError(
            f"`{run.scheme.name}` has no table, since it did not learn by sums: use "
            "`export` for its weights"
        )
    fitted = SumsPredictor(run)
    return fitted.model.tabulate(fitted.params)
