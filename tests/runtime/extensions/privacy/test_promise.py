"""A promise of privacy names what it leaves out, and no row decides for all others."""

import json
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Policy
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.core.data import blocks
from diamond.runtime.core.data.readers import arrays, images
from diamond.runtime.extensions.privacy.fingerprints import merge_digests
from diamond.runtime.extensions.privacy.promise import (
    make_promise,
    read_promise,
    write_promise,
)
from diamond.runtime.failures import DataError
from tests.helpers.private import PRIVATE, open_private, write_private

TRANSFORMER = "transformer { layers = 1; width = 8; heads = 1; context = 8 }"


def load(is_private=True, **parts):
    text = write_private(**parts)
    return load_text(text if is_private else text.replace(PRIVATE, ""))[0]


def list_outside(**parts):
    return " ".join(make_promise(load(**parts))["outside"])


@pytest.mark.parametrize(
    ("parts", "words"),
    [
        ({"train": 'pretrained = "w.safetensors"'}, "pretrained weights"),
        ({"model": 'imported { folder = "base" }'}, "pretrained weights"),
        ({"train": "evaluate = 2; keep = best"}, "`keep`"),
        ({"train": "evaluate = 2; stop = patience"}, "`stop`"),
        ({"data": 'table { files = "a.csv"; target = y }'}, "detected from the rows"),
        ({"data": 'table { files = "a"; target = y; missing = drop }'}, "leave out"),
    ],
)
def test_an_exception_is_named_if_the_scheme_makes_use_of_it(parts, words):
    assert words in list_outside(**parts) and words not in list_outside()


def test_plugins_and_sweeps_are_named_since_a_scheme_does_not_show_them():
    assert "plugin" in list_outside() and "sweep" in list_outside()


def test_an_exception_outlasts_a_change_of_the_scheme(tmp_path):
    write_promise(tmp_path, load(train="evaluate = 2; keep = best"))
    write_promise(tmp_path, load())
    assert "`keep`" in " ".join(read_promise(tmp_path)["outside"])


def test_a_run_of_the_last_release_is_told_what_it_has_stored(copy_release):
    copy_release("d1d4dddc/private_blocks")
    run = Path("run")
    stored = json.loads((run / "privacy.json").read_text())["promise"]
    assert "blocks/" not in " ".join(stored["outside"])
    resumed = make_promise(load(), (), stored)
    for promise in (read_promise(run), resumed, make_promise(load(), (), resumed)):
        assert " ".join(promise["outside"]).count("`blocks/`") == 1


def test_a_change_anywhere_in_a_large_file_changes_its_digest(tmp_path, monkeypatch):
    monkeypatch.setattr(arrays, "MAX_EAGER_BYTES", 100)
    monkeypatch.setattr(blocks, "BLOCK_BYTES", 1)
    scheme = load(data='arrays { file = "x.npy"; targets = "y.npy"; batch = 8 }')
    x, notes = np.zeros((50, 4), np.float32), []
    np.save(tmp_path / "x.npy", x)
    np.save(tmp_path / "y.npy", np.int8([0, 1] * 25))

    def find_digests():
        data = open_scheme_data(scheme, tmp_path)
        return merge_digests(data, tmp_path, notes.append).fingerprint.digests

    before = find_digests()
    assert find_digests() == before and len(notes) == 1  # The cache had it.
    x[17, 2] = 1
    np.save(tmp_path / "x.npy", x)
    assert find_digests().keys() == before.keys() and find_digests() != before


def open_labels(folder, tokens, labels, is_private=True):
    np.savez(folder / "d.npz", x=tokens, labels=labels)
    data = 'arrays { file = "d.npz"; targets = "labels"; batch = 8; held_out = 0 }'
    train = "loss = cross_entropy(ignore = -100)"
    scheme = load(is_private, model=TRANSFORMER, data=data, train=train)
    return open_scheme_data(scheme, folder).arrays["y"]


def test_no_row_decides_whether_all_labels_are_shifted(tmp_path):
    tokens = np.random.default_rng(0).integers(3, 20, (200, 8))
    assert (open_labels(tmp_path, tokens, tokens)[:, :-1] == tokens[:, 1:]).all()
    odd = tokens.copy()
    odd[77, -2:] = 1, 2
    assert (open_labels(tmp_path, tokens, odd, is_private=False) == odd).all()
    with pytest.raises(DataError, match="a single row could decide"):
        open_labels(tmp_path, tokens, odd)
    # Labels that many rows show to be no copy are trained as they are.
    odd[78, -2:] = 1, 2
    for labels in (odd, np.roll(tokens, -1, 1)):
        assert (open_labels(tmp_path, tokens, labels) == labels).all()


def open_doses(folder, doses, settings="", policies=()):
    rows = (f"p{row};{dose};{row % 2}\n" for row, dose in enumerate(doses))
    (folder / "a.csv").write_text("name;dose;ill\n" + "".join(rows))
    data = f"""table {{
      files = "a.csv"; inputs = [dose]; target = ill; batch = 4; held_out = 0
      {settings}
    }}"""
    data = open_scheme_data(load(data=data), folder, policies=policies)
    return data.arrays["x"][:, 0].tolist()


@pytest.mark.parametrize(
    ("others", "settings", "first"),
    [
        (["1,5", "2,5"], "", 1.25),
        (["1,5"], "decimal = comma", 1.25),
        (["1.5"], "", 1250),
        (["1,5"], "", None),
        # A row decides also if it is then left out.
        (["-1,5"], "where = [within(column = dose, minimum = 0)]", None),
    ],
)
def test_no_row_decides_the_decimal_mark(tmp_path, others, settings, first):
    doses = ["1,250"] * 8 + others
    if first is None:
        with pytest.raises(DataError, match=r"line 2: `1,250`.*set `decimal = comma`"):
            open_doses(tmp_path, doses, settings)
    else:
        assert open_doses(tmp_path, doses, settings)[0] == first


def test_a_single_decimal_comma_is_read_if_it_changes_no_other_row(tmp_path):
    assert open_doses(tmp_path, [1, 2, 3, 4, "1,5"]) == [1, 2, 3, 4, 1.5]


def test_no_image_decides_the_depth_of_all(tmp_path, monkeypatch):
    monkeypatch.setattr(images, "MAX_PROBES", 4)
    for index in range(8):
        (folder := tmp_path / "scans" / "ab"[index // 4]).mkdir(
            exist_ok=True, parents=True
        )
        pixels = np.full((2, 2), 200, np.uint8 if index else np.uint16)
        Image.fromarray(pixels).save(folder / f"{index}.png")
    data = 'images { files = "scans"; size = [2, 2]; batch = 2 }'
    assert open_scheme_data(load(False, data=data), tmp_path).num_classes == 2
    with pytest.raises(DataError, match=r"0\.png alone"):
        open_scheme_data(load(data=data), tmp_path)


def test_outliers_are_left_out_where_a_plain_run_is_refused(tmp_path):
    doses, policies = [*range(20), 99], [Policy()]
    where = "where = [within(column = dose, minimum = 1, maximum = 50)]"
    assert open_doses(tmp_path, doses, where, policies) == doses[1:-1]
    # Which of the listed values occur leaves the site without noise.
    where = 'where = [among(column = name, values = ["p3"], exclude = true)]'
    with pytest.raises(DataError, match="fewer than 5 distinct rows"):
        open_doses(tmp_path, doses, where, policies)


def test_explain_tells_the_batch_from_its_padding():
    session = open_private(write_private())
    padded = len(session.step_shapes["x"])
    assert padded > 16
    line = f"a step samples 16 examples on average, and is padded to {padded}"
    assert line in session.method.describe_promise(session)
