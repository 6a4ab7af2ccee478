"""With `known`, the scheme alone decides the categories, classes and ranges."""

import json

import numpy as np
import pytest

import diamond
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Policy
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.extensions.privacy.promise import make_promise
from diamond.runtime.failures import DataError
from tests.helpers.private import write_private

AGE = "within(column = age, minimum = 20, maximum = 60)"
WARD = "among(column = ward, values = [heart, 2])"
ILL = 'among(column = ill, values = ["no", "yes", "unsure"])'
ROWS = [f"{20 + i},heart,{'yes' if i % 2 else 'no'}" for i in range(20)]
SITES = "mesh { site = 2 }\nreplicas over site { }"


def load(known=(AGE, WARD, ILL), data='files = "0.csv"', layout="", **options):
    table = (
        f"table {{ {data}; target = ill; categories = [ward]; scale = limits; "
        f"batch = 4; held_out = 0; known = [{', '.join(known)}] }}"
    )
    return load_text(write_private(layout, data=table, **options))[0]


def write_rows(path, *more):
    path.write_text("\n".join(["age,ward,ill", *ROWS, *more]) + "\n")


def test_every_row_stays_and_takes_a_stated_value(tmp_path):
    write_rows(tmp_path / "0.csv", "95,eye,no", "3,02,no", "40,2.0,yes")
    notes = []
    data = open_scheme_data(load(), tmp_path, log=notes.append)
    # The categories are `2`, `heart` and `other`.
    expected = [[1, 0, 0, 1], [-1, 1, 0, 0], [0, 1, 0, 0]]
    assert data.arrays["x"][-3:].tolist() == expected
    assert (data.num_examples, data.num_classes) == (23, 3)
    assert "`age` is beyond its `known` range in 2 rows" in str(notes)
    assert "lacks 1 value of `ward`, such as `eye`" in str(notes)


def test_a_site_tells_nothing_of_a_rare_row(tmp_path):
    scheme = load(data='files = "{site}.csv"; partition = files', layout=SITES)
    write_rows(tmp_path / "1.csv")
    told = []
    for row in ("40,heart,no", "95,eye,unsure", "3,2,yes"):
        write_rows(tmp_path / "0.csv", row)
        data = open_scheme_data(scheme, tmp_path, policies=[Policy()])
        told.append(json.dumps([data.fingerprint.scans, data.fingerprint.flow]))
    assert len({*told}) == 1 and "heart" in told[0]


def test_values_that_are_not_stated_are_outside_the_promise(tmp_path):
    write_rows(tmp_path / "0.csv")
    with pytest.raises(DataError, match="show which values of `ward` occur"):
        diamond.run(load([AGE, ILL]), tmp_path / "run", tmp_path, progress=False)
    for known in ([AGE, ILL], [AGE, WARD], [AGE, WARD, ILL]):
        is_named = "categories" in str(make_promise(load(known))["outside"])
        assert is_named == (len(known) == 2)


@pytest.mark.parametrize(
    ("known", "message"),
    [
        ([AGE, 'among(column = ill, values = ["no"])'], "the class `yes`, which"),
        ([AGE, "among(column = ill, values = [0, 1])"], "the class `no`, which"),
        ([AGE, WARD.replace("ward", "wart")], "`wart`, which is not a category"),
        ([AGE.replace("age", "ward")], "`ward`, which is not a numeric input"),
    ],
)
def test_a_statement_that_does_not_fit_the_table_is_refused(tmp_path, known, message):
    write_rows(tmp_path / "0.csv")
    with pytest.raises(DataError, match=message):
        open_scheme_data(load(known), tmp_path)


@pytest.mark.parametrize(
    ("known", "message"),
    [
        ([AGE, AGE], "is stated twice"),
        (["within(column = age, minimum = 0)"], "needs two numbers"),
        (["among(column = ward, values = [a], exclude = true)"], "cannot have"),
    ],
)
def test_a_statement_must_be_complete(known, message):
    with pytest.raises(SchemeError, match=message):
        load(known)


def test_new_rows_are_read_as_in_training(tmp_path):
    write_rows(tmp_path / "0.csv")
    diamond.run(load(), tmp_path / "run", tmp_path, progress=False)
    (tmp_path / "new.csv").write_text("age,ward\n60,eye\n95,ear\n60,02\n60,2\n")
    found = diamond.predict(tmp_path / "run", tmp_path / "new.csv")["probabilities"]
    np.testing.assert_allclose(found[::2], found[1::2], rtol=1e-6)
    assert not np.allclose(found[0], found[2])
