"""The result of a run that learned by sums: its table, predictions and arrays."""

import json
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.dsl.vocabulary.sums import learns_by_sums
from diamond.runtime.failures import DataError, InvalidSchemeError, wrap_value_errors
from diamond.runtime.inference.new_examples import Array, NewExamples
from diamond.runtime.inference.trained_run import TrainedRun, read_run
from diamond.runtime.storage import files
from diamond.runtime.storage.run_layout import INPUTS_FILE, MAX_INPUTS_BYTES
from diamond.runtime.storage.untrusted_json import parse_json
from diamond.runtime.sums.build import make_sums
from diamond.runtime.sums.columns import COLUMNS, read_columns
from diamond.runtime.sums.contract import Arrays, Columns, Sums

BATCH_SIZE = 8192


class FittedSums(NamedTuple):
    """A model with the parameters that a run has saved."""

    model: Sums
    columns: Columns
    params: Arrays


def restore_sums(run: TrainedRun) -> FittedSums:
    """Rebuilds the model of a run, without its data."""
    if not learns_by_sums(run.scheme.model):
        raise InvalidSchemeError(
            f"`{run.scheme.name}` has no table, since it did not learn by sums: use "
            "`export` for its weights"
        )
    with wrap_value_errors():
        columns = read_columns(run.read_preprocessing())
        model = make_sums(run.scheme, columns)
    start = model.init(run.scheme.train.seed)
    shapes = {name: x.shape for name, x in run.tensors.items() if name in start}
    if shapes != {name: np.shape(x) for name, x in start.items()}:
        raise InvalidSchemeError(
            f"the parameters in {run.directory} are not those of the model: use the "
            "code that it was trained with"
        )
    params = {k: run.tensors[k].astype(np.asarray(x).dtype) for k, x in start.items()}
    return FittedSums(model, columns, params)


def has_table(run_dir: Path) -> bool:
    """Returns whether a run learned by sums, without reading a checkpoint."""
    try:
        data = files.read_regular(run_dir, INPUTS_FILE, MAX_INPUTS_BYTES)
        return COLUMNS in parse_json(data)
    except (OSError, ValueError, TypeError):
        return False


def tabulate_run(run_dir: Path) -> list[dict[str, Any]]:
    """Returns the records of a run's table."""
    model, _, params = restore_sums(read_run(run_dir))
    return model.tabulate(params)


def export_sums(run: TrainedRun) -> tuple[Arrays, str]:
    """Returns the model's arrays, and JSON that names their entries."""
    model, columns, params = restore_sums(run)
    arrays = {name: np.asarray(x) for name, x in model.export(params).items()}
    keys = ("features", "classes", "categories")
    return arrays, json.dumps({key: getattr(columns, key) for key in keys})


def predict_by_sums(run: TrainedRun, examples: NewExamples) -> Array:
    """Applies the model in fp64, on the host, as it was trained."""
    model, columns, params = restore_sums(run)
    if model.predict is None:
        raise InvalidSchemeError("the model cannot predict: give `sums` a `predict`")
    width, batches = len(columns.features), []
    with jax.enable_x64(True), jax.default_device(jax.devices("cpu")[0]):
        predict = jax.jit(model.predict)
        for start in range(0, examples.num_examples, BATCH_SIZE):
            x = np.asarray(examples.read(slice(start, start + BATCH_SIZE)), np.float64)
            if x[0].size != width:
                raise DataError(
                    f"an example has {x[0].size:,} values, but the model was trained "
                    f"on {width:,}"
                )
            batches.append(np.asarray(predict(params, x.reshape(len(x), width))))
    return np.concatenate(batches)
