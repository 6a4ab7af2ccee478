"""`predict` with several inputs and outputs."""

import csv
import json

import jax
import jax.numpy as jnp
import numpy as np
import pyarrow as pa
import pytest
from flax import nnx

import diamond
from diamond.runtime.core.tasks.user_code.model_inputs import describe_call
from diamond.runtime.failures import DataError
from diamond.runtime.inference import prediction_files, tree_inputs

A, B = np.arange(6.0).reshape(3, 2), np.array([True, False, True])


class Two:
    def __call__(self, first, mask):
        return first, mask


def passed(source, training, loss, pad_to=None, forward=None):
    """Returns the arguments that a model gets, after training with a loss."""
    data = diamond.dataset(training, batch=1, pad_to=pad_to)
    call = describe_call(loss, data.template, data.flat.example_shapes())
    form = {**data.fingerprint.preprocessing, "call": call}
    form = json.loads(json.dumps(form))
    inputs = None if forward else tree_inputs.open_like_training(source, form)
    if inputs is None:
        assert tree_inputs.is_tree(source, form)
        inputs = tree_inputs.open_tree(source, form, forward)
    return inputs.apply(Two(), inputs.read(slice(None)))


NAMED = (
    {"a": A, "b": B, "y": A},
    lambda model, batch: model(batch["a"], mask=batch["b"]),
)
COMPUTED = NAMED[0], lambda model, batch: model(batch["a"], ~batch["b"])
TRIPLE = (A, B, A), lambda model, batch: model(batch[0], batch[1])
NESTED = {"in": {"a": A, "b": B}}, lambda model, batch: model(*batch["in"].values())
INNER = ((A, B), A), lambda model, batch: model(*batch[0])
MATRIX = (pa.table({"p": A[:, 0], "q": A[:, 1]}), B, A), TRIPLE[1]


@pytest.mark.parametrize(
    ("source", "job"),
    [
        ({"b": B, "a": A, "id": list("xyz")}, NAMED),
        ([{"a": a, "b": b} for a, b in zip(A, B, strict=True)], NAMED),
        (pa.table({"a": A.tolist(), "b": B}), NAMED),
        ({"mask": B, "first": A}, NAMED),
        ((A, B), NAMED),
        ({"mask": B, "first": A}, COMPUTED),
        ((A, B), COMPUTED),
        ((A, B), TRIPLE),
        (list(zip(A, B, A, strict=True)), TRIPLE),
        ({"in": {"b": B, "a": A}}, NESTED),
        ([{"a": a, "b": b} for a, b in zip(A, B, strict=True)], NESTED),
        ({"a": A.astype(int), "b": B.astype(int)}, NAMED),
        ((A, B), INNER),
        (((A, B),), INNER),
        (list(zip(A, B, strict=True)), INNER),
        ([((a, b),) for a, b in zip(A, B, strict=True)], INNER),
        ((pa.table({"q": A[:, 1], "id": list("xyz"), "p": A[:, 0]}), B), MATRIX),
    ],
)
def test_a_model_gets_its_arguments_as_in_training_or_by_their_names(source, job):
    first, mask = passed(source, *job)
    np.testing.assert_array_equal(first, A.astype(np.float32), strict=True)
    np.testing.assert_array_equal(mask, B, strict=True)


def test_new_sequences_are_padded_like_those_of_training():
    job = [([1], 0)], lambda model, batch: model(*batch[0]), {0: 3}
    for source in ([[7], [8, 9]], [np.array([7]), np.array([8, 9])]):
        values, mask = passed(source, *job)
        assert values.tolist() == [[7, 0, 0], [8, 9, 0]]
        assert mask.sum(axis=1).tolist() == [1, 2]
    job = [([1], 0)], job[1], {0: 6}
    assert passed([np.arange(5)], *job)[1].tolist() == [[True] * 5 + [False]]


def test_inputs_that_the_loss_computed_need_a_function():
    with pytest.raises(DataError, match=r"takes `first` and `mask`.*`forward="):
        passed({"a": A, "b": B}, *COMPUTED)
    _, mask = passed({"a": A, "b": B}, *COMPUTED, forward=COMPUTED[1])
    assert mask.tolist() == [False, True, False]


def test_several_outputs_are_written_under_their_names_and_replaced(tmp_path):
    arrays = {"predictions": {"score": A[:, 0], "box": A}}
    for name in ("out.npz", "out.csv"):
        path = tmp_path / name
        flat = prediction_files.flatten_predictions(arrays)
        prediction_files.write_predictions(path, flat)
        prediction_files.check_destination(path, tmp_path / "inputs.npz")
    header = next(csv.reader(path.read_text().splitlines()))
    assert header == ["prediction.box.0", "prediction.box.1", "prediction.score"]
    assert list(np.load(tmp_path / "out.npz")) == list(flat)


class Heads(nnx.Module):
    def __init__(self, rngs):
        self.linear = nnx.Linear(2, 2, rngs=rngs)

    def __call__(self, x, padding):
        y = self.linear(jnp.where(~padding[:, None], x, 0))
        return y[:, :1], {"second": y[:, 1:]}


@pytest.mark.slow
@pytest.mark.parametrize("members", [1, 2])
def test_a_run_predicts_and_exports_a_model_with_two_heads(tmp_path, members):
    def loss(model, batch):
        first, rest = model(batch["a"], batch["b"])
        return jnp.mean(first**2 + (rest["second"] - 1) ** 2)

    ensemble = {
        "mesh": [diamond.Axis("seat", 2)],
        "parallelism": [diamond.Parallel(diamond.Ensemble(), "seat")],
    }
    train = diamond.Train(steps=2)
    scheme = diamond.Scheme("heads", train=train, **(ensemble if members > 1 else {}))
    out, data = tmp_path / "run", diamond.dataset({"a": A, "b": B}, batch=2)
    result = diamond.run(scheme, out, model=Heads, loss=loss, data=data)
    models = [result.load_model(i if members > 1 else None) for i in range(members)]
    expected = jax.tree.map(lambda *x: np.mean(x, 0), *(m(A, B) for m in models))
    np.savez(tmp_path / "new.npz", a=A, b=B)
    for inputs in ({"a": A, "b": B}, tmp_path / "new.npz"):
        found = diamond.predict(out, inputs, model=Heads)["predictions"]
        jax.tree.map(
            lambda a, b: np.testing.assert_allclose(a, b, 1e-5), found, expected
        )
    if members == 1:
        assert diamond.export(out, tmp_path / "weights.safetensors") == 2
