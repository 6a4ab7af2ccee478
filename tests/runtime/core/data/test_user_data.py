"""Arrays in memory, and functions of the step, as data."""

import numpy as np
import pytest

import diamond
from diamond.runtime.failures import DataError, InvalidSchemeError

TABLE = {"x": np.arange(20.0).reshape(10, 2), "mask": np.arange(10)}


def test_rows_stay_together_and_come_once_an_epoch() -> None:
    data = diamond.dataset(TABLE, batch=5)
    batches = [data.batch_at(step) for step in (0, 1)]
    seen = np.concatenate([batch["mask"] for batch in batches])
    assert sorted(seen) == list(range(10))
    for batch in batches:
        np.testing.assert_array_equal(batch["x"][:, 0], 2 * batch["mask"])


def test_a_share_or_other_arrays_are_held_out() -> None:
    shared = diamond.dataset(TABLE, batch=4, held_out=0.2)
    others = diamond.dataset(
        TABLE, batch=4, held_out={n: a[:3] for n, a in TABLE.items()}
    )
    assert len(shared.held_out()["x"]) == 2
    assert others.held_out()["mask"].tolist() == [0, 1, 2]
    assert len(diamond.dataset(TABLE, batch=4).held_out()["x"]) == 0


def test_a_function_is_read_by_rows() -> None:
    data = diamond.dataset(lambda step: {"x": np.arange(4) + step})
    assert data.batch_at(2, slice(1, 3))["x"].tolist() == [3, 4]
    assert data.example_shapes()["x"].shape == (4,)


def test_a_function_keeps_to_the_shapes_of_its_first_batch() -> None:
    data = diamond.dataset(lambda step: {"x": np.zeros((4 - step, 2))})
    with pytest.raises(DataError, match=r"batch of step 1 has `x` float32\(3, 2\)"):
        data.batch_at(1)


def test_models_of_the_language_learn_how_many_classes_there_are() -> None:
    labels = {"x": np.zeros((6, 2)), "y": np.arange(6) % 3}
    assert diamond.dataset(labels, batch=2).num_classes == 3
    assert diamond.dataset({**labels, "y": np.ones(6)}, batch=2).num_classes is None
    assert diamond.dataset(lambda step: labels, classes=5).num_classes == 5
    scheme = diamond.Scheme("own", diamond.Mlp(width=4, layers=1))
    with pytest.raises(InvalidSchemeError, match="pass `classes`"):
        diamond.run(scheme, "unused", data=diamond.dataset(lambda step: labels))


@pytest.mark.parametrize(
    ("source", "others", "words"),
    [
        (TABLE, {}, "need `batch`"),
        (lambda step: TABLE, {"batch": 4}, "omit `batch`"),
        (lambda step: TABLE, {"held_out": 0.5}, "as arrays"),
        ({**TABLE, "y": np.zeros(9)}, {"batch": 4}, "a row for each example"),
        ({"x": np.float32(1)}, {"batch": 4}, "a row for each example"),
        (TABLE, {"batch": 4, "held_out": {"x": np.zeros((1, 2))}}, "`held_out` has"),
    ],
)
def test_what_does_not_fit_is_refused(source, others, words) -> None:
    with pytest.raises(ValueError, match=words):
        diamond.dataset(source, **others)


@pytest.mark.parametrize("extra", [np.float32(1), np.zeros(0)], ids=["scalar", "empty"])
def test_an_array_without_rows_is_rejected_among_valid_ones(extra) -> None:
    arrays = {**TABLE, "extra": extra}
    with pytest.raises(ValueError, match="a row for each example"):
        diamond.dataset(arrays, batch=4)
    with pytest.raises(ValueError, match="a row for each example"):
        diamond.dataset(lambda step: arrays)
