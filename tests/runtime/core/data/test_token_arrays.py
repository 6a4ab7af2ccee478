"""`labels` and `attention_mask` mean what they mean in `transformers`."""

import numpy as np
import pytest

import diamond
from diamond.dsl.vocabulary.external_models.imported import Imported
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.readers.arrays import open_arrays

X, NO = [9, 9, 1, 2, 3, 4], -100
MASK = [0, 0, 1, 1, 1, 1]
MODEL = diamond.Transformer()


@pytest.fixture
def read(tmp_path):
    def read(model=MODEL, ignore=NO, **rows):
        arrays = {name: np.array([row] * 2) for name, row in rows.items()}
        np.savez(tmp_path / "a.npz", x=np.uint16([X] * 2), **arrays)
        config = diamond.Arrays("a.npz", 1, targets=next(iter(rows)), held_out="a.npz")
        loss, notes = diamond.CrossEntropy(ignore=ignore), []
        data = open_arrays(
            config, ReadOptions(tmp_path, loss=loss, log=notes.append, model=model)
        )
        x, y = (data.batch_at(0)[key][0].tolist() for key in "xy")
        assert [data.held_out()[key][0].tolist() for key in "xy"] == [x, y]
        return x, y, " ".join(notes)

    return read


def test_only_labels_that_copy_the_inputs_are_shifted(read):
    copied, shifted = [NO, NO, NO, NO, 3, 4], [NO, NO, NO, 3, 4, NO]
    assert read(labels=copied)[:2] == (X, shifted)
    assert read(labels=shifted) == (X, shifted, "")
    assert read(model=None, labels=copied) == (X, copied, "")
    for name, row in (("y", copied), ("labels", [0] * 6)):
        _, y, notes = read(**{name: row})
        assert y == row and f"warning: the targets `{name}` are not the next" in notes


def test_labels_that_correct_some_inputs_are_not_shifted(read):
    assert read(labels=[9, 9, 5, 2, 6, 4])[1] == [9, 9, 5, 2, 6, 4]
    # An end token may stand where the inputs have padding.
    assert read(labels=[*X[:-1], 7])[1] == [*X[1:-1], 7, NO]


def test_masks_that_change_nothing_are_accepted(read):
    following = [*X[1:], 5]
    assert read(y=following, attention_mask=[1] * 7) == (X, following, "")
    assert read(None, y=1, attention_mask=None)[0] == X  # NumPy pickles this one.


@pytest.mark.slow
def test_a_loss_from_python_gets_the_labels_as_they_are(tmp_path):
    def loss(model, batch):
        return (batch["x"] != batch["y"]).mean() + 1e-9 * model(batch["x"]).mean()

    np.savez(tmp_path / "a.npz", x=[X] * 2, labels=[X] * 2)
    scheme = diamond.Scheme(
        "a",
        diamond.Transformer(layers=1, width=8, heads=1),
        diamond.Arrays("a.npz", 2, targets="labels", held_out=0),
        diamond.Train(steps=1, loss=diamond.CrossEntropy(ignore=NO)),
    )
    assert diamond.run(scheme, tmp_path / "run", tmp_path, loss=loss).loss < 1e-6


def test_no_token_attends_to_padding(read):
    expected = [1, 2, 3, 4, 9, 9], [2, 3, 4, NO, NO, NO]
    assert read(labels=[NO, NO, 1, 2, 3, 4], attention_mask=MASK)[:2] == expected
    assert read(y=[NO, NO, 2, 3, 4, NO], attention_mask=np.bool_(MASK))[:2] == expected
    assert read(Imported("m"), labels=1, attention_mask=MASK)[0] == [-1, -1, *X[2:]]
    assert "does not get `attention_mask`" in read(None, y=1, attention_mask=MASK)[2]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"ignore": None}, "ignore = -100"),
        ({"attention_mask": MASK[::-1]}, "counts targets where `attention_mask` is 0"),
        ({"attention_mask": [1, 0, 1, 1, 1, 1]}, "zeros amid"),
        ({"attention_mask": [1, 1, 1, 2, 2, 2]}, "a 0 or a 1"),
        ({"attention_mask": [1]}, "a 0 or a 1"),
    ],
)
def test_other_meanings_are_refused(read, settings, message):
    with pytest.raises(DataError, match=message):
        read(labels=X, **settings)
