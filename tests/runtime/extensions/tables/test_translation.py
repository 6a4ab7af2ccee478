"""A site's description gives its table the study's names, codes and units."""

import pytest

from diamond.dsl.check.site_data import read_site_data
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Policy, Table
from diamond.dsl.vocabulary.losses import MeanSquaredError
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.extensions.tables import description as site_data
from diamond.runtime.extensions.tables import open as table_open
from diamond.runtime.extensions.tables.files.reading import open_table
from diamond.runtime.failures import DataError
from tests.helpers.cohorts import Tables, make_factor

CODES = "codes = [code(name = a, own = [1, 3]), code(name = b, own = [2])]"
FLAGS = "codes = [code(name = 1, own = [Y]), code(name = 0, own = [N])]"


@pytest.fixture
def tables(tmp_path):
    return Tables(tmp_path)


def describe(column="", settings='files = "own.*"'):
    text = f"site {{ {settings}\ncolumns = [column(name = x, own = Own, {column})] }}"
    return read_site_data(Source("site.diamond", text))


def read(tables, column, role, settings=""):
    table = Table("own.*", **{role: ("x",)})
    config = site_data.apply_description(table, describe(column, settings))
    [block], _ = open_table(
        config, ReadOptions(tables.folder, loss=MeanSquaredError(), log=print)
    )
    return block.read_column("x").to_pylist()


def open_site(tables, own, settings="", policy=None, blocks="", model="linear { }"):
    text = tables.write_scheme(f"partition = files\n{settings}", model) + f"\n{blocks}"
    options = {"log": tables.log.append, "policies": [policy] if policy else []}
    options["descriptions"] = lambda site: own
    return open_scheme_data(load_text(text)[0], tables.folder, 0, 2, **options)


@pytest.mark.parametrize("file", ["own.csv", "own.parquet"])
@pytest.mark.parametrize(
    ("role", "own", "column", "missing", "expected"),
    [
        ("inputs", [0.29, 0, 29], "factor = 100", "29", [29, 0, None]),
        ("inputs", [100.4, -40], "shift = -32, divisor = 1.8", "", [38, -40]),
        ("inputs", ["1,5", "?"], 'factor = 2, missing_values = ["?"]', "", [3, None]),
        ("inputs", [9.0, 1.0], "missing_values = [9]", "", [None, 1]),
        ("inputs", ["Y", " N", "0"], FLAGS, "0", [1, 0, None]),
        ("categories", [1.0, 2, 3, 9.0, None], CODES, "2, 9", [*"aba", None, None]),
        ("categories", ["01", "c"], f"{CODES}, others = keep", "", ["a", "c"]),
    ],
)
def test_values_become_the_studys(tables, file, role, own, column, missing, expected):
    if file == "own.csv":
        own = [f'"{x}"' if isinstance(x, str) else x for x in own]
    tables.write(file, OWN=own, x=[7] * len(own))
    assert read(tables, column, role, f"missing_values = [{missing}]") == expected


@pytest.mark.slow
@pytest.mark.parametrize("codes", [CODES, FLAGS])
def test_codes_are_labels_or_their_numbers(tables, codes):
    import pandas as pd

    labels = {"Own": {1: "Y", 2: "N", 9: "refused"}}
    frame = pd.DataFrame({"Own": [1, 2, 9]})
    frame.to_stata(tables.folder / "own.dta", value_labels=labels)
    role, values = ("categories", "ab") if codes == CODES else ("inputs", (1, 0))
    assert read(tables, f"{codes}, missing_values = [9]", role) == [*values, None]


def test_a_renamed_factor_keeps_its_order(tables):
    tables.write("own.parquet", Own=make_factor([*"abc"], "cba"), y=[1, 2, 4])
    data = open_site(
        tables, describe("missing_values = [b]"), "categories = [x]; missing = drop"
    )
    assert data.fingerprint.preprocessing["survey"].categories == (("c", "a"),)


@pytest.mark.parametrize(
    ("codes", "setting"),
    [(FLAGS, ""), (FLAGS.replace("1", "dead"), "event_class = dead")],
)
def test_events_are_counted_in_the_studys_codes(tables, codes, setting):
    tables.write("own.csv", Own="YNY", age=[5, 7, 6], y=[1, 2, 4])
    data = open_site(tables, describe(codes), f"event = x\n{setting}", model="cox { }")
    assert data.fingerprint.flow[0]["events"] == 2


def test_conditions_see_the_sites_order_of_dates(tables):
    tables.write("own.csv", Own=["01/05/2024", "02/05/2024", "06/01/2024"], y=[1, 2, 4])
    where = 'inputs = []; where = [within(column = x, maximum = "2024-03-01")]'
    for order, count in (("month_first", 2), ("day_first", 1)):
        assert (
            open_site(
                tables, describe("", f'files = "own.csv"; dates = {order}'), where
            )
            .counts[0]
            .num_train
            == count
        )


@pytest.mark.parametrize(
    ("name", "column", "settings", "message"),
    [
        ("Own", CODES, "categories = [x]", "own.csv, line 4: column `Own` has `q`"),
        ("Own", "", "", r"own.csv, line 4: column `x` \(here `Own`\) contains text"),
        ("x", "", "", "own.csv has no column `Own`, which the description gives"),
        ("Own", "factor = 2", "categories = [x]", "does not read it as numbers"),
        ("Own", CODES.replace("3", '"2"'), "categories = [x]", "line 3.*two meanings"),
    ],
)
def test_errors_name_the_sites_own_place(tables, name, column, settings, message):
    tables.write("own.csv", **{name: [1, 2, "q"]}, y=[1, 2, 4])
    with pytest.raises(DataError, match=message):
        open_site(tables, describe(column), settings)


def test_a_description_is_never_ignored_in_silence(tables):
    tables.write("own.csv", Own=[1, 2], y=[1, 2])
    open_site(tables, describe(), "inputs = []")
    assert "has `x`, which the scheme does not use" in tables.log[0]
    with pytest.raises(DataError, match="not built yet"):
        tables.open(descriptions=lambda site: describe())


def test_a_policy_holds_for_the_sites_own_names(tables):
    tables.write("own.csv", Own=[1, 3, 2, 2] * 3, y=range(12))
    role, own = "categories = [x]", Policy(files=("own.csv",), columns=("Own", "y"))
    open_site(tables, describe(CODES), role, own, "policy { columns = [x, y] }")
    with pytest.raises(DataError, match="uses `Own`, but the policy's `columns`"):
        open_site(tables, describe(CODES), role, Policy(columns=("x", "y")))
    with pytest.raises(DataError, match=r"own\.csv, but the policy's `files`"):
        open_site(tables, describe(CODES), role, Policy(files=("t0.*",)))
    with pytest.raises(DataError, match="fewer than 5"):
        open_site(tables, describe(), role, own)
    with pytest.raises(DataError, match="outside"):
        open_site(tables, describe("", 'files = "../*"'))


def test_caches_and_digests_follow_the_description(tables, monkeypatch):
    monkeypatch.setattr(table_open, "MAX_IN_MEMORY_BYTES", 0)
    tables.write("own.parquet", Own=[1, 3], y=[1, 2])
    digests = []
    for factor in (2, 3, 2.0):
        fingerprint = open_site(
            tables, describe(f"factor = {factor}"), "scale = standard"
        ).fingerprint
        assert fingerprint.preprocessing["survey"].means == (2 * factor,)
        digests.append(fingerprint.digests)
    assert digests[0] == digests[2] != digests[1]
    assert sum("rows once" in line for line in tables.log) == 2


@pytest.mark.parametrize(
    ("column", "settings", "message"),
    [
        (f"{CODES}, factor = 2", "", "both codes and a unit"),
        (f"{CODES}, missing_values = [3]", "", "a code twice"),
        ("codes = [code(name = 1.125, own = [low])], others = keep", "", "a fraction"),
        ("divisor = 0", "", "is 0"),
        ("), column(name = X", "", "described twice"),
        ("", "target = y", "no setting `target`"),
        ("", "}\npolicy {", "one `site` block"),
    ],
)
def test_a_faulty_description_is_refused(column, settings, message):
    with pytest.raises(SchemeError, match=message):
        describe(column, settings)


def test_a_scheme_cannot_bring_a_description():
    with pytest.raises(SchemeError) as caught:
        load_text('site { files = "secret.csv" }')
    assert "--site-data" in caught.value.diagnostics[0].help
