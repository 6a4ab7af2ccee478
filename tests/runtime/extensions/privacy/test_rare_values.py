"""A new private run is refused if it would show a value that a single row has."""

import numpy as np
import pytest
from click.testing import CliRunner
from PIL import Image

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.assembly.methods import check_private_start
from diamond.runtime.cli.commands.check import check as check_command
from diamond.runtime.extensions.privacy.ledger import Booking, edit_ledger
from diamond.runtime.failures import DataError
from tests.helpers.private import open_private, write_private
from tests.helpers.studies import TABLE, Consortium, write_scheme

WARD = "among(column = ward, values = [heart])"
ILL = "among(column = ill, values = [0, 1])"
LANGUAGE_MODEL = "transformer { layers = 1; width = 8; heads = 1; context = 4; %s }"
SITES = "mesh { site = 2 }\nreplicas over site { }"


def write_table(folder, settings, **options):
    rows = [f"{i},{'heart' if i else 'kuru'},{i % 2}" for i in range(20)]
    (folder / "t.csv").write_text("\n".join(["age,ward,ill", *rows]))
    table = f'table {{ files = "t.csv"; target = ill; batch = 4; {settings} }}'
    return write_private(data=table, **options)


def check(text, folder, **options):
    check_private_start(open_private(text, folder, **options), folder / "run", {})


@pytest.mark.parametrize(
    ("settings", "lacking"),
    [
        ("categories = [ward]", ["ward", "ill"]),
        (f'categories = ["w*"]; known = [{ILL}]', ["ward"]),
        (f"categories = [ward]; known = [{WARD}]", ["ill"]),
    ],
)
def test_a_table_is_refused_with_the_known_to_write(tmp_path, settings, lacking):
    scheme, _ = load_text(write_table(tmp_path, settings))
    with pytest.raises(DataError) as refusal:
        diamond.run(scheme, tmp_path / "run", tmp_path, progress=False)
    terms = ", ".join(f"among(column = {x}, values = [...])" for x in lacking)
    assert f"`known = [{terms}]`" in str(refusal.value).replace('"', "")
    assert "kuru" not in str(refusal.value)
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("settings", "lacking"),
    [
        ("categories = [ward]", "`ward` and `ill`"),
        (f'categories = ["w*"]; known = [{WARD}]', "`ill`"),
        (f"categories = [ward]; known = [{WARD}, {ILL}]", None),
    ],
)
def test_check_tells_of_the_refusal_beforehand(tmp_path, settings, lacking):
    (file := tmp_path / "a.diamond").write_text(write_table(tmp_path, settings))
    result = CliRunner().invoke(check_command, [str(file)])
    assert result.exit_code == 0
    assert ("warning[D210]" in result.output) == bool(lacking)
    assert (f"which values of {lacking} occur" in result.output) == bool(lacking)


def test_only_what_has_a_list_of_values_must_be_known(tmp_path):
    known = f'categories = ["w*"]; known = [{WARD}, {ILL}]'
    check(write_table(tmp_path, known), tmp_path)
    numbers = "loss = mean_squared_error"
    check(write_table(tmp_path, "inputs = [age]", train=numbers), tmp_path)
    hashed = f"categories = [ward]; known = [{ILL}]"
    options = {"model": "clicks { rows = 8 }", "train": "loss = binary_cross_entropy"}
    check(write_table(tmp_path, hashed, **options), tmp_path)


def test_a_run_goes_on_once_it_has_drawn_a_sample(tmp_path):
    text = write_table(tmp_path, "categories = [ward]")
    (tmp_path / "run").mkdir()
    with edit_ledger(tmp_path / "run/privacy.json") as ledger:
        ledger.runs = {"a": Booking(3, 1e-5, 13, {})}
    with pytest.raises(DataError, match="`known"):
        check(text, tmp_path)
    with edit_ledger(tmp_path / "run/privacy.json") as ledger:
        ledger.runs["a"].drawn = {"0": 1}
    check(text, tmp_path)


def test_a_site_refuses_before_it_describes_its_table(tmp_path, monkeypatch):
    data = TABLE.replace("scale = standard; ", "")
    text = write_scheme("", data=data, train="privacy = private(epsilon = 3)")
    study = Consortium(tmp_path, text, monkeypatch)
    with pytest.raises(DataError, match="`known"):
        study.train()
    assert not study.shown


@pytest.mark.parametrize("layout", ["", SITES])
def test_the_highest_class_of_arrays_must_not_be_alone(tmp_path, layout):
    def open_arrays(targets, settings=""):
        np.savez(tmp_path / "d.npz", x=np.ones((20, 2)), y=targets)
        settings += "; partition = even" * bool(layout)
        data = f'arrays {{ file = "d.npz"; batch = 4{settings} }}'
        session = open_private(write_private(layout, data=data), tmp_path)
        check_private_start(session, tmp_path / "run", {})
        return session.data.num_classes

    lone = [0, 1] * 9 + [0, 2]
    with pytest.raises(DataError, match="`classes` in `data`"):
        open_arrays(lone)
    assert open_arrays([2, *lone[1:]]) == open_arrays(lone, "; classes = 3") == 3
    assert open_arrays(lone, "; classes = 5") == 5
    with pytest.raises(DataError, match="but `classes` is 2"):
        open_arrays(lone, "; classes = 2")
    with pytest.raises(DataError, match="remove `classes`"):
        open_arrays(np.linspace(0, 1, 20), "; classes = 2")


def test_a_token_of_one_row_must_not_decide_the_vocabulary(tmp_path):
    tokens = np.arange(100).reshape(20, 5) % 7
    tokens[3, :2] = 50
    np.savez(tmp_path / "d.npz", x=tokens[:, :-1], y=tokens[:, 1:])
    data = 'arrays { file = "d.npz"; batch = 4 }'
    with pytest.raises(DataError, match="highest class or token"):
        check(write_private(model=LANGUAGE_MODEL % "", data=data), tmp_path)
    check(write_private(model=LANGUAGE_MODEL % "vocabulary = 64", data=data), tmp_path)


def test_arrays_from_python_must_state_a_lone_class(tmp_path):
    rows = {"x": np.ones((20, 2)), "y": np.array([0, 1] * 9 + [0, 2])}
    text, held_out = write_private(data=""), {name: x[-2:] for name, x in rows.items()}
    data = diamond.dataset(rows, batch=4, held_out=held_out)
    with pytest.raises(DataError, match="pass their number as `classes`"):
        check(text, tmp_path, user_data=data)
    check(text, tmp_path, user_data=diamond.dataset(rows, batch=4, classes=3))


def test_a_class_of_one_image_is_refused_without_its_name(tmp_path):
    def write_image(name):
        (path := tmp_path / "scans" / name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (2, 2)).save(path)

    for name in ("cyst/0", "cyst/1", "kuru/0", "mole/0", "mole/1"):
        write_image(f"{name}.png")
    data = 'images { files = "scans"; size = [2, 2]; batch = 2; held_out = 0 }'
    with pytest.raises(DataError, match="only one image") as refusal:
        check(write_private(data=data), tmp_path)
    assert "kuru" not in str(refusal.value)
    write_image("kuru/1.png")
    check(write_private(data=data), tmp_path)
