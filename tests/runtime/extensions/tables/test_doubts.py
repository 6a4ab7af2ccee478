"""Tables that can be read, but perhaps not as they were meant."""

import pytest

import diamond
from diamond.dsl.vocabulary import CrossEntropy, Mlp, Scheme, Table
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.core.data.options import ReadOptions

ROWS = "a,x,y\n-1,1.5,0\n4,2,1\n-2,3,0\n0,4.004,0\n"
TABLE = Table("a.csv", "y", batch=1, held_out=0.0)


def list_notes(root, text):
    (root / "a.csv").write_text(text)
    notes = []
    open_data(TABLE, ReadOptions(root, loss=CrossEntropy(), log=notes.append))
    return "\n".join(notes)


@pytest.mark.parametrize("is_converted", [False, True])
def test_a_row_of_totals_without_a_label(tmp_path, monkeypatch, is_converted):
    if is_converted:
        monkeypatch.setattr(
            "diamond.runtime.extensions.tables.files.source.MAX_UNCACHED_BYTES", 0
        )
        monkeypatch.setattr(
            "diamond.runtime.extensions.tables.files.convert.PART_BYTES", 20
        )
    notes = list_notes(tmp_path, ROWS + "1,10.5,1\n")
    assert "a.csv, line 6: `x` is the sum of the rows above" in notes
    # In `a`, an ordinary value happens to be the sum.
    (other := tmp_path / "other").mkdir()
    assert "warning" not in list_notes(other, ROWS + "1,11.25,1\n")


def test_open_data_warns(tmp_path):
    (tmp_path / "a.csv").write_text(ROWS + "1,10.5,1\n")
    with pytest.warns(UserWarning, match="sum of the rows") as caught:
        diamond.open_data(Scheme("t", Mlp(width=4), TABLE), tmp_path)
    assert [each.filename for each in caught] == [__file__]


def test_explain_warns(tmp_path, capsys):
    (tmp_path / "a.csv").write_text(ROWS + "1,10.5,1\n")
    scheme = tmp_path / "t.diamond"
    scheme.write_text(
        'model mlp { width = 4 }\ndata table { files = "a.csv"; target = y; batch = 1 }'
    )
    assert run_guarded(diamondc, ["explain", str(scheme)]) == 0
    assert "sum of the rows" in " ".join(capsys.readouterr().err.split())
