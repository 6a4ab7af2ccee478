"""One door to all sources."""

import re
import sys
from pathlib import Path

import numpy as np
import pytest

from diamond.dsl.vocabulary import Images, Table
from diamond.dsl.vocabulary.data import Arrays, Digits, Text
from diamond.dsl.vocabulary.models import Mlp, Transformer
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.base.system.extras import format_extra_command
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.options import ReadOptions


def test_each_term_opens_its_source(tmp_path: Path) -> None:
    np.savez(tmp_path / "d.npz", x=np.ones((4, 2)), y=np.ones(4))
    terms = Digits(batch=2), Text(batch=2), Arrays(file="d.npz", batch=2)
    shapes = [
        open_data(term, ReadOptions(tmp_path)).example_shapes()["x"].shape
        for term in terms
    ]
    assert shapes == [(2, 8, 8, 1), (2, 128), (2, 2)]


def test_the_model_says_how_long_a_window_is(tmp_path: Path) -> None:
    for model, context in ((Transformer(context=24), 24), (Mlp(), 128), (None, 128)):
        data = open_data(Text(batch=2), ReadOptions(tmp_path, model=model))
        assert data.batch_at(0)["x"].shape == (2, context)


@pytest.mark.parametrize(
    ("term", "library"),
    [(Table(files="a.csv", target="y"), "pyarrow"), (Images(files="a"), "Pillow")],
)
def test_a_missing_library_is_named(
    term: Table | Images, library: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    for module in ("extensions.tables.sites.agreement", "core.data.readers.images"):
        monkeypatch.setitem(sys.modules, f"diamond.runtime.{module}", None)
    with pytest.raises(
        DataError, match=f"needs {library}: .*{re.escape(format_extra_command('data'))}"
    ):
        open_data(term, ReadOptions(tmp_path))


def test_the_seed_orders_the_examples(tmp_path: Path) -> None:
    one, other = (
        open_data(Digits(batch=8), ReadOptions(tmp_path, seed=seed)) for seed in (0, 1)
    )
    assert (one.batch_at(0)["y"] != other.batch_at(0)["y"]).any()
