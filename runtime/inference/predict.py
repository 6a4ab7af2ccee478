"""Predictions of a trained model for new examples."""

from pathlib import Path
from typing import Any

import jax
import numpy as np
from numpy.typing import NDArray

from diamond.dsl.vocabulary.losses import BinaryCrossEntropy, CrossEntropy
from diamond.runtime.failures import InvalidSchemeError, format_reason
from diamond.runtime.inference.new_examples import Source, read_new_examples
from diamond.runtime.inference.trained_run import build_model, read_run

EXAMPLES_AT_ONCE = 1024


def predict_examples(
    folder: Path, inputs: Source, model: Any = None
) -> dict[str, NDArray[Any]]:
    """Returns what the model of a run predicts for new examples.

    Args:
        folder: The run folder.
        inputs: The examples, as `read_new_examples` takes them.
        model: The model, where it was the caller's own.

    Returns:
        `classes` and `probabilities` for a cross entropy, and else `predictions`; each
        with the examples as its first dim. Where classes have names, `classes` has
        these, and `names` those of the columns of `probabilities`. A binary cross
        entropy only gives classes if they have names. Of images, `files` has the paths.

    Raises:
        DataError: If the examples cannot be read.
        InvalidSchemeError: If they do not fit the model.
    """
    run = read_run(folder)
    examples = read_new_examples(run, inputs)
    first = examples.read(slice(1))
    try:
        functions, params = build_model(run, first.shape[1:], model)
        apply = jax.jit(lambda params, x: functions.merge(params)(x))
        jax.eval_shape(apply, params, first)
    except (ValueError, TypeError) as error:
        shape = list(first.shape[1:])
        raise InvalidSchemeError(
            f"examples of shape {shape} do not fit the model: {format_reason(error)}"
        ) from error
    params = jax.device_put(params)
    parts = [
        np.asarray(apply(params, examples.read(slice(start, start + EXAMPLES_AT_ONCE))))
        for start in range(0, examples.num_examples, EXAMPLES_AT_ONCE)
    ]
    outputs = np.concatenate(parts)
    columns = {"files": np.array(examples.files)} if examples.files else {}
    names, loss = np.array(examples.classes), run.scheme.train.loss
    has_classes = isinstance(loss, CrossEntropy | BinaryCrossEntropy)
    if run.has_user_loss or not has_classes:
        return {**columns, "predictions": outputs}
    if isinstance(loss, BinaryCrossEntropy):
        if len(names):
            columns["classes"] = names[(outputs[:, 0] > 0).astype(int)]
            names = names[1:]  # the probabilities are those of the second class
        columns["probabilities"] = np.asarray(jax.nn.sigmoid(outputs))
    else:
        classes = outputs.argmax(-1)
        columns["classes"] = names[classes] if len(names) else classes
        columns["probabilities"] = np.asarray(jax.nn.softmax(outputs, axis=-1))
    return {**columns, "names": names} if len(names) else columns
