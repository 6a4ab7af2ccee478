"""Targets as people store them, from the file to the accuracy."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import diamond
from diamond.dsl.vocabulary import (
    Arrays,
    BinaryCrossEntropy,
    CrossEntropy,
    Mlp,
    Scheme,
    Train,
)
from diamond.dsl.vocabulary.plugins import PluginLoss, make_term
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.tasks.targets import balance_classes, to_classes
from diamond.runtime.core.tasks.task import make_task

ROWS = 40
X = np.random.default_rng(0).normal(size=(ROWS, 6))
CLASSES = (X[:, 0] > 0).astype(int) + (X[:, 1] > 0.5)
BITS = (X > 0).astype(int)
CLASS = CrossEntropy()


def opened(folder: Path, loss: Any = CLASS, **arrays: Any) -> Any:
    """Returns the scheme of these arrays, and its data."""
    np.savez(folder / "data.npz", **arrays)
    data = Arrays(file="data.npz", batch=8)
    scheme = Scheme("s", Mlp(width=4, layers=1), data, Train(loss=loss))
    return scheme, diamond.open_data(scheme, folder)


@pytest.mark.parametrize(
    "targets",
    [
        CLASSES[:, None],
        CLASSES.astype(float),
        np.eye(3)[CLASSES],
        np.eye(3)[CLASSES] > 0,
    ],
    ids=["column", "floats", "one-hot", "one-hot bools"],
)
def test_classes_mean_the_same_in_every_form(targets: Any, tmp_path: Path) -> None:
    measured = []
    for y in (CLASSES, targets):
        scheme, data = opened(tmp_path, x=X, y=y)
        assert data.num_classes == 3
        task = make_task(scheme, data)
        params = task.init(jax.random.key(0))
        measured.append(task.measure(params, data.batch_at(0)))
    assert sorted(measured[0]) == ["accuracy", "loss"]
    jax.tree.map(np.testing.assert_array_equal, *measured)


def test_what_is_no_class_is_not_passed_over() -> None:
    classes = to_classes(jnp.array([0.0, 1.5, 3.0, -100.0]), (4, 3), ignore=-100)
    assert (classes < 0).tolist() == [False, True, True, True]
    assert classes[3] == -100 != classes[1]
    rows = jnp.array([[0, 1, 0], [1, 1, 0], [0, 0, 0]])
    assert (to_classes(rows, (3, 3)) < 0).tolist() == [False, True, True]


@pytest.mark.parametrize(
    ("arrays", "message"),
    [
        (
            {"x": X, "y": BITS[:, :4]},
            r"`y` has shape \[rows, 4\].*binary_cross_entropy",
        ),
        ({"x": BITS, "y": BITS}, r"`y` has shape \[rows, 6\].*binary_cross_entropy"),
        ({"x": X, "y": X[:, 0]}, r"`y` has shape \[rows\].*as integers.*mean_squared"),
    ],
    ids=["labels", "integer inputs", "numbers"],
)
def test_other_targets_are_refused_with_the_way_out(
    arrays: Any, message: str, tmp_path: Path
) -> None:
    with pytest.raises(ValueError, match=message):
        make_task(*opened(tmp_path, **arrays))


def test_binary_labels_have_one_output_each(tmp_path: Path) -> None:
    for x in (X, BITS):
        task = make_task(*opened(tmp_path, BinaryCrossEntropy(), x=x, y=BITS))
        assert task.init(jax.random.key(0))["head"]["kernel"].shape == (4, 6)
    with pytest.raises(DataError, match="needs targets of 0 and 1"):
        opened(tmp_path, BinaryCrossEntropy(), x=X, y=CLASSES)


def test_targets_that_are_left_out_are_no_classes(tmp_path: Path) -> None:
    y = np.where(X[:, 2] > 1, -100, CLASSES)
    with pytest.raises(DataError, match=r"cross_entropy\(ignore = -100\)"):
        opened(tmp_path, x=X, y=y)
    scheme, data = opened(tmp_path, CrossEntropy("balanced", ignore=-100), x=X, y=y)
    assert data.num_classes == 3
    weights = balance_classes(scheme.train, data).loss.weights
    rows = y[data.train_rows]
    sums = [weights[label] * np.sum(rows == label) for label in range(3)]
    np.testing.assert_allclose(sums, np.sum(rows != -100) / 3)


def test_balanced_weights_are_those_of_scikit_learn(tmp_path: Path) -> None:
    from sklearn.utils.class_weight import compute_class_weight

    scheme, data = opened(tmp_path, CrossEntropy("balanced"), x=X, y=np.eye(3)[CLASSES])
    rows = CLASSES[data.train_rows]
    expected = compute_class_weight("balanced", classes=np.arange(3), y=rows)
    balanced = balance_classes(scheme.train, data)
    np.testing.assert_allclose(balanced.loss.weights, expected)
    with pytest.raises(ValueError, match="use one number per class"):
        balance_classes(scheme.train, None)
    with pytest.raises(ValueError, match="2 numbers, but there are 3 classes"):
        task = make_task(replace(scheme, train=Train(loss=CrossEntropy((1, 2)))), data)
        task.measure(task.init(jax.random.key(0)), data.batch_at(0))


def test_numbers_may_be_whole(tmp_path: Path) -> None:
    np.savez(tmp_path / "data.npz", x=X, y=-np.floor(X[:, 0]) * 100)
    term = Arrays(file="data.npz", batch=8)
    assert open_data(term, ReadOptions(tmp_path)).num_classes is None


@pytest.mark.parametrize(
    ("x", "y"),
    [(X, X[:, 0]), (BITS, BITS), (X, np.where(X[:, 0] > 0.5, 1, -1))],
    ids=["real", "bits", "signs"],
)
def test_a_plugin_loss_is_not_mistaken(x: Any, y: Any, tmp_path: Path) -> None:
    def absolute(model, batch):
        return jnp.abs(model(batch["x"]) - batch["y"]).mean()

    loss = make_term(absolute, PluginLoss)()
    with pytest.raises(ValueError, match=r"user-defined loss.*plugin model") as raised:
        make_task(*opened(tmp_path, loss, x=x, y=y), loss=absolute)
    assert "cross_entropy" not in str(raised.value)
