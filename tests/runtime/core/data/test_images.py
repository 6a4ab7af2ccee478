"""Images: their classes, and changes that depend on seed, step and row alone."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from diamond.dsl.vocabulary import Crop, Flip, Images
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.options import ReadOptions

TERM = Images(files="photos", size=(6, 8), batch=8, held_out=0.0)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """Makes 20 images, whose left halves are brighter and tell the number."""
    for number in range(20):
        folder = tmp_path / "photos" / ("cat", "dog")[number % 2]
        folder.mkdir(parents=True, exist_ok=True)
        pixels = np.zeros((12, 16, 3), np.uint8)
        pixels[:, :8] = 10 * number + 50
        Image.fromarray(pixels).save(folder / f"{number:02}.png")
    return tmp_path


def test_a_folder_is_a_class(root: Path) -> None:
    data: Any = open_data(TERM, ReadOptions(root))
    batch = data.batch_at(0)
    assert batch["x"].shape == data.example_shapes()["x"].shape == (8, 6, 8, 3)
    assert batch["x"].dtype == data.example_shapes()["x"].dtype == np.float32
    numbers = np.round((batch["x"][:, 0, 0, 0] * 255 - 50) / 10)
    np.testing.assert_array_equal(numbers % 2, batch["y"])
    assert data.num_classes == 2


def test_other_files_are_left_out(root: Path) -> None:
    (root / "photos/cat/notes.txt").write_text("no image")
    (root / "photos/cat/Thumbs.db").write_text("not worth a note")
    (root / "photos/cat/00.png").rename(root / "photos/cat/00.PNG")
    notes: list[str] = []
    assert open_data(TERM, ReadOptions(root, log=notes.append)).num_examples == 20
    assert notes[0].startswith("skipping 1 file without an image extension")


@pytest.mark.parametrize("name", ["cat/{}.HEIC", "cat/{}", "{}.png"])
def test_the_loss_of_over_a_tenth_must_be_written_down(root, name):
    for number in range(20):  # Labels and second copies are no loss.
        for suffix in ("xml", "dng") * (number % 2):
            (root / f"photos/dog/{number:02}.{suffix}").touch()
    for number in range(3):
        assert open_data(TERM, ReadOptions(root)).num_examples == 20
        (root / "photos" / name.format(number)).touch()
    with pytest.raises(DataError, match=r"3 of 23 images .*`max_lost = 100 %`"):
        open_data(TERM, ReadOptions(root))
    assert open_data(replace(TERM, max_lost=0.2), ReadOptions(root)).num_examples == 20


def test_enlarging_is_noted_once(root: Path) -> None:
    notes: list[str] = []
    open_data(replace(TERM, size=(12, 17)), ReadOptions(root, log=notes.append))
    [upscaled] = [text for text in notes if "upscaled" in text]
    assert upscaled.endswith("12 x 17: 00.png has 12 x 16 pixels")
    notes.clear()
    open_data(replace(TERM, size=(12, 16)), ReadOptions(root, log=notes.append))
    assert not [text for text in notes if "upscaled" in text]


def test_changes_are_random_by_seed_step_and_row(root: Path) -> None:
    term = replace(TERM, augment=(Flip(), Crop(pad=2)))
    data = open_data(term, ReadOptions(root))
    batches = [data.batch_at(step)["x"] for step in range(3)]
    again = open_data(term, ReadOptions(root))
    np.testing.assert_array_equal(again.batch_at(2)["x"], batches[2])
    np.testing.assert_array_equal(again.batch_at(1, slice(4, 8))["x"], batches[1][4:])
    other = open_data(term, ReadOptions(root, seed=1)).batch_at(1)["x"]
    assert (other != batches[1]).any()


def test_half_of_the_images_are_flipped(root: Path) -> None:
    data = open_data(replace(TERM, augment=(Flip(),)), ReadOptions(root))
    x = np.concatenate([data.batch_at(step)["x"] for step in range(50)])
    share = (x[:, 0, 0, 0] < x[:, 0, -1, 0]).mean()
    assert 0.4 < share < 0.6


def test_crops_move_up_to_their_margin(root: Path) -> None:
    data = open_data(replace(TERM, augment=(Crop(pad=2),)), ReadOptions(root))
    x = np.concatenate([data.batch_at(step)["x"] for step in range(50)])
    black_rows = (x[..., 0].max(axis=2) == 0).sum(axis=1)
    assert set(black_rows.tolist()) == {0, 1, 2}


def test_images_are_decoded_once_and_go_on_where_they_were(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from diamond.runtime.core.data.readers import images

    monkeypatch.setattr(images, "DECODE_BATCH_SIZE", 4)
    last = root / "photos" / "dog" / "19.png"
    whole, decode, decoded = last.read_bytes(), images.decode_image, []
    stops = [11]  # after so many images

    def count(path: Path, size: tuple[int, int]) -> Any:
        decoded.append(path)
        if len(decoded) in stops:
            raise DataError("stopped")
        return decode(path, size)

    monkeypatch.setattr(images, "decode_image", count)
    with pytest.raises(DataError, match="stopped"):
        open_data(TERM, ReadOptions(root))
    stops.clear()
    first = open_data(TERM, ReadOptions(root)).batch_at(0)
    assert len(decoded) < 24 + 4
    decoded.clear()
    np.testing.assert_array_equal(
        open_data(TERM, ReadOptions(root)).batch_at(0)["x"], first["x"]
    )
    assert not decoded
    notes: list[str] = []
    open_data(replace(TERM, size=(2, 2)), ReadOptions(root, log=notes.append))
    assert notes == [
        "class 0 is `cat`, 1 is `dog`",
        "decoding 20 images (first run only)",
    ]
    last.write_bytes(whole[:60])
    with pytest.raises(DataError, match=r"19.png cannot be read as an image"):
        open_data(TERM, ReadOptions(root))
