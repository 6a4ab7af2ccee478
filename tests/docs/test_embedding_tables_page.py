"""The page's code runs, and its example of `clicks` reaches the stated log loss."""

import runpy

import numpy as np
import pytest

from tests.docs.test_beginnings import run_page


def test_a_model_of_ones_own(tmp_path, monkeypatch) -> None:
    names = run_page("embedding_tables", tmp_path, monkeypatch, folder="reference")
    sums = names["state"].optimizer[0].sum_of_squares["users"]["embedding"]
    assert np.flatnonzero((sums != sums[0]).any(axis=1)).tolist() == [7, 99_999]


@pytest.mark.slow
def test_clicks_comes_within_a_hundredth_of_the_best_log_loss(tmp_path) -> None:
    assert 1 < runpy.run_path("examples/clicks.py")["main"](tmp_path) < 1.01
