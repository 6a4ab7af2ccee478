"""A setting that the data leaves without effect is named."""

import numpy as np
import pytest

import diamond
from diamond.runtime.assembly.preflight import describe_idle_settings

ROWS = {"x": np.ones((8, 2), np.float32), "y": np.arange(8) % 2}


@pytest.mark.parametrize(
    ("held_out", "expected"), [(0, ["`keep`", "`stop`"]), (0.5, [])]
)
def test_criteria_without_held_out_data(held_out, expected):
    train = diamond.Train(evaluate=1, keep=diamond.Best(), stop=diamond.Patience())
    data = diamond.dataset(ROWS, batch=2, held_out=held_out)
    assert [text.split()[0] for text in describe_idle_settings(train, data)] == expected


@pytest.mark.parametrize(("ignore", "is_idle"), [(1, True), (0, False)])
def test_data_whose_every_target_is_ignored(ignore, is_idle):
    train = diamond.Train(loss=diamond.CrossEntropy(ignore=ignore))
    data = diamond.dataset(ROWS | {"y": np.ones(8, int)}, batch=2)
    assert bool([*describe_idle_settings(train, data)]) == is_idle
