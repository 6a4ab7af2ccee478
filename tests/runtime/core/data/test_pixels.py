"""Images in every mode of Pillow, and the layouts of their directories."""

import hashlib

import numpy as np
import pytest
from PIL import Image

import diamond
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.base.storage.caches.seals import make_cache_key
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.paths import stat_file
from diamond.runtime.core.data.readers.image_folders import list_images
from diamond.runtime.core.data.readers.pixels import _lay_on_white

RAMP = np.linspace(0, 1, 64).reshape(8, 8)
BYTES = (RAMP * 255).round().astype(np.uint8)
WORDS = (RAMP * 65535).round().astype(np.uint16)
STROKE = np.arange(64).reshape(8, 8) < 20


def open_folder(root, log=lambda text: None, **settings):
    settings = {"files": "p", "size": (8, 8), "batch": 1, "held_out": 0.0} | settings
    return open_data(diamond.Images(**settings), ReadOptions(root, log=log))


def read(root, image, name, **options):
    (root / "p/a").mkdir(parents=True, exist_ok=True)
    image.save(root / "p/a" / name, **options)
    return open_folder(root).batch_at(0)["x"][0]


def draw(mode, ink=0):
    """Returns a stroke on a transparent ground that has the colour of the ink."""
    planes = np.full((8, 8, len(mode)), ink, np.uint8)
    planes[..., -1] = STROKE * 255
    return Image.fromarray(planes)


def fill(root, *folders):
    for folder in folders:
        (root / "p" / folder).mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (8, 8)).save(root / "p" / folder / "1.png")


@pytest.mark.parametrize(
    ("values", "name", "expected"),
    [
        (WORDS, "a.png", WORDS / 65535),
        (WORDS, "a.pgm", WORDS / 65535),
        (WORDS.astype(">u2"), "a.tif", WORDS / 65535),
        (WORDS // 64, "ten_bits.png", WORDS // 64 / 65535),
        (RAMP.astype(np.float32), "a.tif", WORDS / 65535),
        (BYTES.astype(np.float32), "a.tif", BYTES / 255),
        (BYTES.astype(np.int32), "a.tif", BYTES / 255),
        (STROKE, "a.png", STROKE),
    ],
)
def test_values_are_scaled_from_their_range(tmp_path, values, name, expected):
    x = read(tmp_path, Image.fromarray(values), name)
    np.testing.assert_allclose(x, np.dstack([expected] * 3), atol=1e-6)


@pytest.mark.parametrize(
    "mode", ["L", "P", "RGB", "RGBA", "LA", "CMYK", "YCbCr", "LAB"]
)
def test_opaque_modes_keep_their_pixels(tmp_path, mode):
    image = Image.fromarray(BYTES).convert("RGB").convert(mode)
    x = read(tmp_path, image, "a.tif")
    with Image.open(tmp_path / "p/a/a.tif") as saved:
        np.testing.assert_array_equal(x, np.float32(saved.convert("RGB")) / 255)


@pytest.mark.parametrize(
    ("image", "name", "options"),
    [
        (draw("RGBA"), "a.png", {}),
        (draw("LA"), "a.png", {}),
        (draw("RGBA"), "a.gif", {}),
        (Image.fromarray(np.uint8(~STROKE)), "a.png", {"transparency": 1}),
        (Image.fromarray(np.uint16(~STROKE)), "a.png", {"transparency": 1}),
    ],
)
def test_transparency_is_white(tmp_path, image, name, options):
    x = read(tmp_path, image, name, **options)
    np.testing.assert_array_equal(x, np.dstack([~STROKE] * 3))


@pytest.mark.parametrize(
    ("image", "message"),
    [
        (Image.fromarray(np.int32(WORDS) - 1000), "integers from -1000 to 64535"),
        (Image.fromarray(np.float32(RAMP * 3.5)), "floats from 0 to 3.5"),
        (Image.fromarray(np.float32(RAMP * np.nan)), "floats from nan"),
        (draw("RGBA", ink=255), "white on a transparent ground"),
        (Image.new("L", (20, 20)), "limit of 200 pixels: scale it down"),
    ],
)
def test_what_has_no_reading_is_refused(tmp_path, monkeypatch, image, message):
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 100)
    with pytest.raises(DataError, match=rf"a\.tif .*{message}"):
        read(tmp_path, image, "a.tif")


def test_bytes_in_a_wide_type_keep_the_digest_of_a_release(tmp_path):
    read(tmp_path, Image.fromarray(np.int32(BYTES)), "a.tif")
    digest = hashlib.sha256(b"a\0a.tif" + BYTES.repeat(3).tobytes()).hexdigest()
    assert open_folder(tmp_path).fingerprint.digests == {"data contents": digest}


def test_clipped_pixels_in_the_cache_of_a_release_are_not_used(tmp_path):
    path = tmp_path / "p/a/a.png"
    path.parent.mkdir(parents=True)
    Image.fromarray(WORDS).save(path)
    key = make_cache_key(repr(((8, 8), [(str(path), *stat_file(path))])).encode())
    (tmp_path / ".diamond").mkdir()
    np.save(tmp_path / f".diamond/{key}.npy", np.full((1, 8, 8, 3), 255, np.uint8))
    x = open_folder(tmp_path).batch_at(0)["x"]
    np.testing.assert_allclose(x[0, ..., 0], WORDS / 65535, atol=1e-6)


@pytest.mark.parametrize(
    "folders",
    [
        ("train/cat", "val/cat", "test"),
        ("Training/cat", "Testing/cat"),
        ("seg_train/cat", "seg_test/cat"),
        ("train2017", "val2017"),
        ("train/cat", "train/dog"),
    ],
)
def test_splits_are_no_classes(tmp_path, folders):
    fill(tmp_path, *folders)
    with pytest.raises(DataError, match=f'set `files = "p/{folders[0].split("/")[0]}"'):
        open_folder(tmp_path)


@pytest.mark.parametrize("folders", [("car/red", "train/red"), ("invalid", "valid")])
def test_a_class_may_be_named_like_a_split(tmp_path, folders):
    fill(tmp_path, *folders)
    assert open_folder(tmp_path).num_classes == 2


def test_a_directory_is_held_out(tmp_path):
    fill(tmp_path, "train/cat", "train/dog", "train/fox", "val/dog")
    data = open_folder(tmp_path, files="p/train", held_out="p/val")
    assert (data.num_classes, data.num_examples) == (3, 3)
    assert data.held_out()["y"].tolist() == [1]
    with pytest.raises(DataError, match="in both `files` and `held_out`"):
        open_folder(tmp_path, files="p/train", held_out="p/train")
    fill(tmp_path, "val/Cat")
    with pytest.raises(DataError, match=r"class `Cat`.*did you mean `cat`"):
        open_folder(tmp_path, files="p/train", held_out="p/val")


@pytest.mark.parametrize(
    ("folders", "held_out", "note"),
    [
        (("cat", "Cat "), 0.0, "`Cat ` and `cat` look alike"),
        (("pets/cat", "pets/dog"), 0.0, "one class, `pets`"),
        (("cat", "dog", "."), 0.0, "skipping 1 image outside"),
        (("cat", "dog"), 0.5, "are held out"),
    ],
)
def test_doubtful_classes_are_reported(tmp_path, folders, held_out, note):
    fill(tmp_path, *folders)
    notes = []
    open_folder(tmp_path, notes.append, held_out=held_out, max_lost=0.5)
    assert note in "\n".join(notes)


def test_a_few_names_like_splits_and_a_file_servers_thumbnails(tmp_path):
    classes = ["bullet_train", "goldfish", "tench", "test_tube"]
    for folder in (*classes, "@eaDir", "tench/@eaDir"):
        (tmp_path / "p" / folder).mkdir(parents=True)
        Image.new("RGB", (2, 2)).save(tmp_path / "p" / folder / "a.png")
    assert list_images(tmp_path, "p", print)[1] == classes


def test_an_alpha_channel_of_zeros_hides_nothing(tmp_path):
    image = Image.new("RGBA", (2, 2), (200, 10, 10, 0))
    assert _lay_on_white(image, tmp_path).getpixel((0, 0)) == (200, 10, 10)
