"""What a private run stores or sends follows from the rows only as its promise says.

Each kind of data is trained on three times, with the system's randomness replaced:

1. as it is;
2. with another last row, which no sample takes. Everything must be the same as in the
   first run, down to the bits of the weights;
3. as it is, with other secret samples. Only the arrays under the noise may differ.

`EXCEPTIONS` has the places that may differ all the same, each with the words by which
the run's own promise must name it.
"""

import functools
import itertools
import json
import re
import threading
from collections import defaultdict
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet
import pytest
from PIL import Image

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.core.data import blocks
from diamond.runtime.core.data.readers import arrays, images
from diamond.runtime.extensions.privacy import sampling
from diamond.runtime.extensions.privacy.promise import (
    format_promise,
    make_promise,
    read_promise,
)
from diamond.runtime.federation.site.meter import MeteredLink
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.chats import make_turns, write_chats, write_tokenizer
from tests.helpers.private import write_private
from tests.helpers.studies import Consortium

NUM_ROWS = 40
# A person's record number, which is in the names of files.
RECORD = "record-7{:04}"
ILL = "among(column = ill, values = [0, 1])"
WARD = "among(column = ward, values = [w0, w1])"
EXCEPTIONS = {
    r"MANIFEST\.json/meta/fields/data contents( of site \d)?": "one digest of the data",
    r"metrics\.jsonl/\d+/(seconds|\w+_per_second|mfu)": "how long",
    r"site\.json/result/steps_per_second": "how long",
    r"sent/\d/\d+/mark": "whether the data has changed",
}
# Names and keys that are drawn anew in each run, whatever the data, digests of them,
# and the day.
RANDOM = (
    r"runs/name/date|site\.json/(run|salt|coordinator)|meta/history|sites/.*|run\.lock"
)
# These restate the messages, which are compared themselves, in the order of arrival.
RESTATED = r"events\.jsonl/.*|audit\.jsonl/\d+/(?!text|names).*|site\.json/bytes"
UNDER_THE_NOISE = re.compile(r"(.*/)?weights/.*|sent/.*/arrays/\d+")


def draw_rows(is_changed, *shape, high=250):
    rows = np.random.default_rng(0).integers(1, high, (NUM_ROWS, *shape))
    if is_changed:
        rows[-1] = high - rows[-1]
    return rows


def name_record(row, is_changed):
    return RECORD.format(row + (is_changed and row == NUM_ROWS - 1))


def list_columns(is_changed):
    dose, age = draw_rows(is_changed, 2).T
    wards = [f"w{row % 2}" for row in range(NUM_ROWS)]
    ill = np.arange(NUM_ROWS) % 2
    if is_changed:
        wards[-1], ill[-1] = "w0", 0
    return {"dose": dose / 8, "age": age, "ward": wards, "ill": ill}


def write_table(folder, is_changed):
    """Each person has a file, whose name says who it is."""
    columns = list_columns(is_changed)
    for row, cells in enumerate(zip(*columns.values(), strict=True)):
        lines = (",".join(map(str, each)) + "\n" for each in (columns, cells))
        (folder / f"{name_record(row, is_changed)}.csv").write_text("".join(lines))
    ranges = (f"within(column = {x}, minimum = 0, maximum = 250)" for x in columns)
    return (
        'table { files = "FOLDER/*.csv"; target = ill; categories = [ward]; '
        f"known = [{WARD}, {ILL}]; "
        f"scale = limits; where = [{', '.join(itertools.islice(ranges, 2))}]"
    )


def write_persons(folder, is_changed):
    """Each person has three rows. The last one may have values that nobody else has."""
    columns = list_columns(is_changed)
    if is_changed:
        columns["ward"][-1], columns["age"][-1] = "rare", 999
    rows = [
        ",".join(map(str, x))
        for x in zip(range(NUM_ROWS), *columns.values(), strict=True)
    ]
    lines = [",".join(["patient", *columns]), *rows * 3]
    (folder / "visits.csv").write_text("\n".join(lines) + "\n")
    return (
        'table { files = "FOLDER/*.csv"; target = ill; categories = [ward]; '
        "group = patient; known = [within(column = age, minimum = 0, maximum = 250), "
        f"{WARD}, {ILL}]"
    )


def write_parquet(folder, is_changed):
    """Spark names a directory after the value that its rows have in a column."""
    table = pa.table(list_columns(is_changed))
    for row in range(NUM_ROWS):
        (part := folder / f"insured={name_record(row, is_changed)}").mkdir()
        pyarrow.parquet.write_table(table.slice(row, 1), part / "part-0.parquet")
    columns = f"target = ill; inputs = [dose, age]; known = [{ILL}]"
    return f'table {{ files = "FOLDER"; {columns}'


def write_archive(folder, is_changed):
    np.savez(folder / "d.npz", x=draw_rows(is_changed, 3) / 250, y=[0, 1] * 20)
    return 'arrays { file = "FOLDER/d.npz"'


def write_large_arrays(folder, is_changed):
    np.save(folder / "x.npy", draw_rows(is_changed, 16) / 250)
    np.save(folder / "y.npy", np.int8([0, 1] * 20))
    return 'arrays { file = "FOLDER/x.npy"; targets = "FOLDER/y.npy"'


def write_tokens(folder, is_changed):
    tokens = draw_rows(is_changed, 8, high=20)
    np.savez(folder / "d.npz", x=tokens, labels=tokens)
    return 'arrays { file = "FOLDER/d.npz"; targets = "labels"'


def write_images(folder, is_changed, size=2):
    for row, pixels in enumerate(draw_rows(is_changed, size, size, 3)):
        (directory := folder / f"class{row * 2 // NUM_ROWS}").mkdir(exist_ok=True)
        path = directory / f"{name_record(row, is_changed)}.png"
        Image.fromarray(pixels.astype(np.uint8)).save(path)
    return f'images {{ files = "FOLDER"; size = [{size}, {size}]; augment = [flip]'


def write_text(folder, is_changed):
    for row, letters in enumerate(draw_rows(is_changed, 8, high=26)):
        text = bytes(list(letters + ord("a")))
        (folder / f"{name_record(row, is_changed)}.txt").write_bytes(text)
    return 'text { files = "FOLDER/*.txt"'


def write_conversations(folder, is_changed):
    write_tokenizer(folder.parent)
    template = "{% for m in messages %}{{ m.content }}<end>{% endfor %}"
    (folder.parent / "t.jinja").write_text(template)
    for row, lengths in enumerate(draw_rows(is_changed, 2, high=3)):
        turns = make_turns(chr(65 + row) * lengths[0], "b" * lengths[1])
        write_chats(folder / f"{name_record(row, is_changed)}.jsonl", [turns])
    return (
        'chats { files = "FOLDER/*.jsonl"; tokenizer = "tokenizer.json"; '
        'template = "t.jinja"'
    )


WRITERS = {
    "table": write_table,
    "persons": write_persons,
    "parquet": write_parquet,
    "archive": write_archive,
    "large_arrays": write_large_arrays,
    "tokens": write_tokens,
    "images": write_images,
    "large_images": functools.partial(write_images, size=8),
    "text": write_text,
    "chats": write_conversations,
}
SITES = "mesh { site = 2 }\nreplicas over site { consistency = local(every = 2) }"


def write_scheme(kind, data, layout=""):
    model, train = "mlp { layers = 0 }", "steps = 2"
    if kind in ("tokens", "text", "chats"):
        model = "transformer { layers = 1; width = 8; heads = 1; context = 8 }"
        train += "; loss = cross_entropy(ignore = -100)"
    if data:
        data = data.replace("FOLDER", "data{site}" if layout else "data0")
        data += f"; batch = 8; held_out = 0{'; partition = files' * bool(layout)} }}"
    return write_private(layout, model=model, data=data, train=train)


def write_data(kind, folder, site, is_changed):
    (folder / f"data{site}").mkdir(parents=True)
    return WRITERS[kind](folder / f"data{site}", is_changed and site == 0)


def run_alone(kind, folder, is_changed, monkeypatch):
    if kind in WRITERS:
        text, data = write_scheme(kind, write_data(kind, folder, 0, is_changed)), None
    else:
        rows = {"x": draw_rows(is_changed, 3) / 250, "y": np.arange(NUM_ROWS) % 2}
        if kind == "python_list":
            rows = [{"x": x, "y": y} for x, y in zip(*rows.values(), strict=True)]
        text, data = write_scheme(kind, ""), diamond.dataset(rows, batch=8)
    diamond.run(load_text(text)[0], folder / "run", folder, data=data, progress=False)
    return read_places(folder / "run"), folder / "run"


def simulate_sites(kind, folder, is_changed, monkeypatch):
    _, data = (write_data(kind, folder, site, is_changed) for site in (0, 1))
    scheme, _ = load_text(write_scheme(kind, data, SITES))
    diamond.run(scheme, folder / "run", folder, progress=False)
    return read_places(folder / "run"), folder / "run"


def serve_sites(kind, folder, is_changed, monkeypatch):
    data = write_data(kind, folder, 0, is_changed=False)  # for the tokenizer
    study = Consortium(folder, write_scheme(kind, data, SITES), monkeypatch)
    for site in (0, 1):
        write_data(kind, folder / f"site{site}", site, is_changed)
    sent, send, local = defaultdict(list), MeteredLink.send, threading.local()

    def record(link, message):
        fields = {**message.header, "arrays": [x.tobytes() for x in message.arrays]}
        if message.kind == "model":  # The site that ends first is asked for it.
            sent["model"] = fields
        else:
            sent[local.site].append(fields)
        send(link, message)

    def join(site, policy, join=study.join):
        local.site = site
        return join(site, policy)

    monkeypatch.setattr(MeteredLink, "send", record)
    monkeypatch.setattr(study, "join", join)
    study.train()
    places = dict(flatten("sent", sent))
    for name in ("coordinator", "site0/run", "site1/run"):
        places |= {f"{name}/{k}": x for k, x in read_places(folder / name).items()}
    for place in filter(re.compile(r".*audit.*/text").fullmatch, places):
        places[place] = places[place].replace(study.address, "")
    return places, study.site_dir(0)


def flatten(place, value):
    """Yields each number and text of a JSON value, with the path to it."""
    if not isinstance(value, dict | list):
        yield place, value
        return
    for key, part in value.items() if isinstance(value, dict) else enumerate(value):
        if place.endswith("/runs"):  # A ledger gives each run a random name.
            key = "name"
        yield from flatten(f"{place}/{key}", part)


def read_places(run_dir):
    """Returns all that a run directory holds, in the smallest parts that it has."""
    tensors = read_run(run_dir).tensors
    places = {f"weights/{name}": np.asarray(x).tobytes() for name, x in tensors.items()}
    for path in filter(Path.is_file, run_dir.rglob("*")):
        name = path.relative_to(run_dir).as_posix()
        if "/state/" in name:  # Orbax stores the weights, with times and random names.
            continue
        if path.suffix == ".jsonl":
            value = [json.loads(line) for line in path.read_text().splitlines()]
        elif path.suffix == ".json":
            value = json.loads(path.read_text())
            if path.name == "MANIFEST.json":
                value = {key: value[key] for key in ("step", "meta", "leaves")}
        else:
            value = path.read_bytes()
        places |= dict(flatten(name, value))
    return places


def fix_secrets(monkeypatch, secret):
    """Makes the secrets repeatable, and keeps the last row out of every sample."""

    def draw_bits(*shape):
        rng = np.random.default_rng([secret, *shape])
        return rng.integers(2**64, size=shape, dtype=np.uint64)

    def draw_sample(num_rows, expected, room):
        return np.random.default_rng(secret).permutation(num_rows - 1)[: int(expected)]

    monkeypatch.setattr(sampling, "draw_secret_bits", draw_bits)
    monkeypatch.setattr(sampling, "draw_sample", draw_sample)


def list_differences(first, second):
    places = sorted(first.keys() | second.keys())
    return [x for x in places if first.get(x, ...) != second.get(x, ...)]


CASES = [
    *((kind, run_alone) for kind in (*WRITERS, "python_arrays", "python_list")),
    *itertools.product(WRITERS, (simulate_sites, serve_sites)),
]


@pytest.mark.fast_cases("large_arrays-run_alone")
@pytest.mark.parametrize(("kind", "run"), CASES)
def test_only_what_the_promise_names_differs(kind, run, tmp_path, monkeypatch):
    # Small files stand in for those that are read by blocks, with a row in each.
    monkeypatch.setattr(blocks, "BLOCK_BYTES", 1)
    if kind.startswith("large"):
        for module in (arrays, images):
            monkeypatch.setattr(module, "MAX_EAGER_BYTES", 1000)

    def observe(name, is_changed, secret):
        with monkeypatch.context() as patch:
            fix_secrets(patch, secret)
            return run(kind, tmp_path / name, is_changed, patch)

    first, run_dir = observe("first", False, 1)
    of_the_row = list_differences(first, observe("neighbour", True, 1)[0])
    of_the_sample = list_differences(first, observe("resampled", False, 2)[0])
    # The comparison sees both changes.
    assert any("data contents" in place for place in of_the_row)
    assert any(map(UNDER_THE_NOISE.fullmatch, of_the_sample))

    promise = " ".join(format_promise(read_promise(run_dir)))
    named = [place for place, words in EXCEPTIONS.items() if words in promise]
    is_named = re.compile(rf"(.*/)?({'|'.join([*named, RANDOM, RESTATED])})").fullmatch
    assert [x for x in of_the_row if not is_named(x)] == []
    uncovered = itertools.filterfalse(UNDER_THE_NOISE.fullmatch, of_the_sample)
    assert [x for x in uncovered if "data contents" in x or not is_named(x)] == []
    assert not any(RECORD[:8] in f"{place} {value}" for place, value in first.items())


def test_the_promise_names_a_token_that_decides_the_vocabulary(tmp_path):
    (tmp_path / "data0").mkdir()
    tokens = draw_rows(False, 8, high=20)
    tokens[-1, -1] = 4321
    np.savez(tmp_path / "data0/d.npz", x=tokens, labels=tokens)
    data = 'arrays { file = "FOLDER/d.npz"; targets = "labels"'
    scheme, _ = load_text(write_scheme("tokens", data))
    assert diamond.open_data(scheme, tmp_path).num_classes == 4322
    assert "the highest class or token" in str(make_promise(scheme))
