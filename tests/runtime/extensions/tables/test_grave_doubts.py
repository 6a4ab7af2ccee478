"""A new run refuses a table's likely mistakes, unless its scheme accepts them."""

import pytest

import diamond
from diamond.runtime.failures import DataError, InvalidSchemeError
from tests.helpers.studies import Consortium, write_scheme

ROWS = [f"{i * i % 7 + 1},{'north' if i % 3 else 'south'},{i % 5}" for i in range(60)]
# Each case has the lines of a file, the advice, and the setting that accepts the file.
CASES = {
    "alike": (
        ["x,c,y", *ROWS, *(f"{i},NORTH,{i % 5}" for i in range(5))],
        "`c` .* look alike",
        "allow = [alike]",
    ),
    "totals": (["x,c,y", *ROWS, "9,north,120"], "totals", "allow = [summary_row]"),
    "row numbers": (
        ["id,x,c,y", *(f"{i},{row}" for i, row in enumerate(ROWS))],
        "`id` seems to number the rows: list the inputs in `inputs`",
        "inputs = [id, x]",
    ),
}


def train(folder, settings="", steps=1):
    scheme = diamond.loads(
        "model mlp { width = 4; layers = 1 }\n"
        f"train {{ steps = {steps}; loss = mean_squared_error }}\n"
        'data table { files = "t.csv"; target = y; categories = [c]; batch = 4\n'
        f"held_out = 0.0; {settings} }}"
    )
    return diamond.run(scheme, folder / "run", folder, progress=False)


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("case", CASES)
def test_a_likely_mistake_has_to_be_accepted(tmp_path, case):
    lines, message, setting = CASES[case]
    (tmp_path / "t.csv").write_text("\n".join(lines))
    with pytest.raises(DataError, match=message):
        train(tmp_path)
    assert train(tmp_path, setting).steps == 1
    if "allow" in setting:  # So does a run resume that began before the refusal.
        assert train(tmp_path, steps=2).steps == 2


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_no_rows_are_held_out_for_nothing(tmp_path):
    def describe(settings):
        table = f'data table {{ files = "t.csv"; inputs = [x]; {settings} }}'
        scheme = diamond.loads(f"model describe {{ }}\n{table}")
        diamond.run(scheme, tmp_path / "run", tmp_path, progress=False)

    (tmp_path / "t.csv").write_text("\n".join(["x,c,y", *ROWS]))
    with pytest.raises(InvalidSchemeError, match=r"set `held_out = 0\.0`"):
        describe("")
    describe("held_out = 0.0")


def test_a_site_refuses_its_own_table(tmp_path, monkeypatch):
    data = """table {
      files = "t{site}.csv"; target = y; categories = [c]; batch = 6
      partition = files; held_out = 0.0
    }"""
    study = Consortium(tmp_path, write_scheme("", data=data), monkeypatch)
    for site in range(study.num_sites):
        (folder := tmp_path / f"site{site}").mkdir(exist_ok=True)
        (folder / f"t{site}.csv").write_text("\n".join(CASES["alike"][0]))
    with pytest.raises(DataError, match=r"`allow = \[alike\]`"):
        study.train()
