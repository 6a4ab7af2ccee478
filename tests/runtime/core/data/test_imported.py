"""Data beside an imported model has the pixels and tokens of its library."""

import json

import numpy as np
import pytest
from PIL import Image

from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import CrossEntropy, Images, Imported, Scheme, Table, Text
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.dataset import Framing
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.readers.pixels import decode_image
from diamond.runtime.extensions.external_models.imported.open import open_imported
from diamond.runtime.inference.new_examples import read_new_examples
from diamond.runtime.inference.trained_run import TrainedRun
from tests.helpers import imported

MODEL, TERM = Imported("model"), Images("photos", batch=1, held_out=0.0)


def write_model(root, library="timm", channels=3, resize=11):
    image = {"size": [8, 8], "channels": channels, "resize": resize}
    image |= {
        "mean": [0.0] * channels,
        "std": [1.0] * channels,
        "interpolation": "bicubic",
    }
    described = {"format": 1, "library": library, "task": "classification"}
    described |= {"classes": 2, "new": [], "image": image}
    imported.write_model(root / "model")
    (root / "model" / "preprocessing.json").write_text(json.dumps(described))


@pytest.fixture
def photos(tmp_path):
    rng, images = np.random.default_rng(0), []
    for i, shape in enumerate(
        [(22, 31, 3), (40, 23), (5, 6, 3), (30, 30, 3), (19, 47)]
    ):
        images.append(Image.fromarray(rng.integers(256, size=shape, dtype=np.uint8)))
        (tmp_path / "photos" / str(i)).mkdir(parents=True)
        images[-1].save(tmp_path / "photos" / str(i) / "a.png")
    return images


def test_the_folder_decides_size_crop_and_channels(tmp_path, photos):
    # All share one cache directory.
    for library, mode, top, left in [
        ("timm", "RGB", 2, 4),
        ("transformers", "RGB", 1, 3),
        ("timm", "L", 2, 4),
    ]:
        write_model(tmp_path, library, len(mode))
        x = open_data(TERM, ReadOptions(tmp_path, model=MODEL)).arrays["x"]
        scaled = photos[0].convert(mode).resize((15, 11), Image.Resampling.BICUBIC)
        assert np.array_equal(
            x[0], np.atleast_3d(scaled)[top : top + 8, left : left + 8]
        )
    run = TrainedRun(tmp_path, Scheme("a", MODEL, TERM), 0, {}, False)
    (tmp_path / "inputs.json").write_text('{"classes": ["a", "b"]}')
    (tmp_path / "model").rename(tmp_path / "imported")
    for inputs in (tmp_path / "photos", x):
        assert np.array_equal(
            read_new_examples(run, inputs).read(slice(5)), x / np.float32(255)
        )


def test_a_sharp_edge_in_16_bits_does_not_wrap_around(tmp_path):
    Image.fromarray(np.array([[0, 0, 65535, 65535]], np.uint16)).save(
        tmp_path / "a.png"
    )
    row = decode_image(tmp_path / "a.png", Framing((1, 16), None, "bicubic", 1)).ravel()
    assert row.tolist() == sorted(row)


@pytest.mark.parametrize(
    ("term", "message"),
    [
        (Images("photos", size=(9, 9)), r"takes \[8, 8\].*remove `size`"),
        (Table("a.csv", "y", text="note"), "data images"),
    ],
)
def test_data_that_contradicts_the_folder_is_refused(tmp_path, term, message):
    write_model(tmp_path)
    with pytest.raises(DataError, match=message):
        open_data(term, ReadOptions(tmp_path, model=MODEL))


def test_the_default_size_gets_a_warning_if_it_is_written():
    text = 'model imported { folder = "m" }\ndata images { files = "a"%s }'
    assert not load_text(text % "")[1]
    [warning] = load_text(text % "; size = [32, 32]")[1]
    assert "`size` has no effect" in warning.message


def test_a_language_model_brings_its_tokenizer_and_context(tmp_path):
    imported.write_model(tmp_path / "model", "language")
    (tmp_path / "a.txt").write_text("film " * 500)
    x = open_data(Text(1, "a.txt"), ReadOptions(tmp_path, model=MODEL)).batch_at(0)["x"]
    assert x.tolist() == [[imported.WORDS.index("film")] * imported.LENGTH]


@pytest.mark.slow
@pytest.mark.parametrize("resize", [5, 8, 9, 11])
def test_pixels_equal_those_of_the_libraries(tmp_path, photos, resize):
    timm = pytest.importorskip("timm", reason="needs torch and timm")
    hf = pytest.importorskip("transformers", reason="needs torch and transformers")
    processor = hf.BitImageProcessorPil(
        size={"shortest_edge": resize},
        crop_size=8,
        do_rescale=False,
        do_normalize=False,
    )
    transforms = {
        "transformers": lambda image: processor(image)["pixel_values"][0],
        "timm": timm.data.create_transform(
            8, interpolation="bicubic", crop_pct=8 / (resize + 0.5), normalize=False
        ),
    }
    for library, transform in transforms.items():
        write_model(tmp_path, library, resize=resize)
        x = open_data(TERM, ReadOptions(tmp_path, model=MODEL)).arrays["x"]
        expected = [transform(image.convert("RGB")).tolist() for image in photos]
        assert x.transpose(0, 3, 1, 2).tolist() == expected, library


@pytest.mark.parametrize("at_sites", [False, True])
def test_classes_of_images_keep_their_outputs_of_a_kept_head(tmp_path, at_sites):
    write_model(tmp_path)
    imported.name_outputs(tmp_path / "model", ["Dog", "Fox", "Cat"])
    for name in ("0/cat", "0/dog", "1/cat", "1/fox"):
        (tmp_path / name).mkdir(parents=True)
        Image.new("RGB", (8, 8)).save(tmp_path / name / "a.png")
    text = (
        'model imported { folder = "model" }\ndata images { batch = 2; held_out = 0.0'
    )
    if at_sites:
        text += '; files = "{site}"; partition = files }\nmesh { site = 2 }\n'
        text += "replicas over site { }"
    else:
        text += '; files = "0" }'
    data = open_scheme_data(load_text(text)[0], tmp_path)
    first = data.datasets[0] if at_sites else data
    fox = "fox" if at_sites else "Fox"
    assert data.fingerprint.preprocessing["classes"] == ["dog", fox, "cat"]
    assert (first.num_classes, first.arrays["y"].tolist()) == (3, [2, 0])


def test_a_class_that_takes_the_output_of_another_is_named(tmp_path, photos):
    imported.write_model(tmp_path / "model", classes=5)
    imported.name_outputs(tmp_path / "model", [*"abcde"])
    model = open_imported(Scheme("a", MODEL), tmp_path)
    (tmp_path / "photos/4").rename(tmp_path / "photos/f")
    data = open_data(TERM, ReadOptions(tmp_path, model=MODEL))
    with pytest.warns(UserWarning, match="'f' takes the output .* learned for 'e'"):
        model.check_outputs(data, CrossEntropy())
