"""Records how a release reads files that later releases read otherwise.

Run it with the code of the release: `python record_readings.py RELEASE/readings.json`.
"""

import contextlib
import datetime
import json
import sys
import tempfile
import zlib
from pathlib import Path
from unittest import mock

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from PIL import Image

from diamond.dsl.load import load_text
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.inference.new_examples import read_new_examples
from diamond.runtime.inference.trained_run import TrainedRun

TABLE = 'table { files = "d"; target = y; batch = 2; held_out = 25 %%; %s }'
CATEGORY = TABLE % "categories = [c]"
IMAGES = 'images { files = "d"; size = [2, 2]; batch = 2; held_out = 0 }'
TEXT = 'text { files = "d/*"; batch = 2 }'
JOIN = (
    'table { files = "d/{party}.csv"; key = k; target = y; batch = 2 }\n'
    "mesh { party = 2 }\nparallelism { features over party }"
)
WORDS = b"one two three four " * 30
DEEP = Image.fromarray(np.array([[0, 200], [300, 60000]], np.uint16))
GLASS = Image.new("RGBA", (2, 2), (9, 99, 199, 50))
RED = Image.new("RGB", (2, 2), "red")
PADDED = {" x": [1, 2, 3, 4], "c": ["a", " a", "", "b "], "y": ["u ", "u", "v", "v"]}


def make_year(number, dtype):
    times = pa.array([datetime.datetime(number, 1, day) for day in (1, 2)])
    return {"x": [number, -number], "t": times.cast(dtype), "y": [0, 1]}


# name -> (the `data` block, its files)
CASES = {
    "row numbers": (TABLE % "", {"a.csv": b",x,y\n0,5,0\n1,6,1\n2,7,0\n3,9,1\n"}),
    "empty texts": (CATEGORY, {"a.csv": b"c,y\na,u\n,v\nb,\nNA,u\n"}),
    "codes": (CATEGORY, {"a.csv": b"c,y\n01,0\n02,1\n10,0\n1,1\n"}),
    "padded": (CATEGORY, {"a.csv": b"c, x,y\na, 1,0\n a, 2,1\nb , 3,0\nb , 4,1\n"}),
    "padded Parquet": (CATEGORY, {"a.parquet": PADDED}),
    "padded JSON": (CATEGORY, {"a.jsonl": PADDED}),
    "dates in JSON": (
        CATEGORY,
        {"a.jsonl": {"c": ["2024-01-02", "2024-01-01"] * 2, "y": [0, 1, 1, 0]}},
    ),
    "three decimals": (TABLE % "", {"a.csv": b"x;y\n" + b"1.234;0\n2.345;1\n" * 2}),
    "Spark's null": (
        CATEGORY,
        {
            f"c={name}/a.parquet": {"x": [1, 2], "y": [0, 1]}
            for name in ("a", "__HIVE_DEFAULT_PARTITION__")
        },
    ),
    "stray quote": (
        TABLE % "inputs = [x]",
        {"a.csv": b"x,y,n\n" + b"1,0,a\n2,1,a\n" * 2 + b'3,0,"so\n4,1,a\n'},
    ),
    "units of time": (
        TABLE % "time = t",
        {
            "a.parquet": make_year(2021, pa.timestamp("ns")),
            "b.parquet": make_year(2024, pa.date32()),
        },
    ),
    "converted": (
        CATEGORY,
        {"a.csv": b",c,y\n" + b"".join(b'%d,"0%d",1\n' % (i, i) for i in range(20))},
    ),
    "parties": (
        JOIN,
        {
            "0.csv": b",k,y\n0,01,0\n1,02,1\n2,03,0\n3,04,1\n",
            "1.csv": b"k,x\n4,5\n3,6\n2,7\n1,8\n",
        },
    ),
    "deep": (IMAGES, {"a/1.png": DEEP, "b/1.png": RED}),
    "transparent": (IMAGES, {"a/1.png": GLASS, "b/1.png": RED}),
    "splits": (IMAGES, {"train/a/1.png": RED, "val/a/1.png": RED}),
    "thumbnails": (IMAGES, {"a/1.png": RED, "a/@eaDir/1.png": RED, "b/1.png": RED}),
    "compressed": (TEXT, {"a.gz": b"\x1f\x8b\x08" + WORDS}),
    "hidden": (TEXT, {"a.txt": WORDS, ".a.txt.swp": WORDS.upper()}),
    "UTF-16": (TEXT, {"a.txt": WORDS.decode().encode("utf-16")}),
    "marked UTF-8": (TEXT, {"a.txt": WORDS.decode().encode("utf-8-sig")}),
}
UNPREDICTED = ("stray quote", "parties")


def write_file(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    if isinstance(content, bytes):
        path.write_bytes(content)
    elif isinstance(content, Image.Image):
        content.save(path)
    elif path.suffix == ".parquet":
        pq.write_table(pa.table(content), path)
    else:
        rows = pa.table(content).to_pylist()
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))


def checksum(*arrays):
    return zlib.crc32(repr([array.tolist() for array in arrays]).encode())


def open_case(name, root, log, **options):
    """Writes the files of a case, and returns its scheme and its dataset."""
    block, files = CASES[name]
    for file, content in files.items():
        write_file(root / "d" / file, content)
    model = "transformer { context = 8 }" if block == TEXT else "mlp { width = 4 }"
    scheme, _ = load_text(f"model {model}\ndata {block}")
    limits = {"source.MAX_UNCACHED_BYTES": 0, "convert.PART_BYTES": 64}
    with contextlib.ExitStack() as stack:
        for limit, value in limits.items() if name == "converted" else ():
            stack.enter_context(
                mock.patch(f"diamond.runtime.extensions.tables.files.{limit}", value)
            )
        return scheme, open_scheme_data(scheme, root, log=log, **options)


def checksum_batches(data):
    batches = (*map(data.batch_at, range(8)), data.held_out())
    return checksum(*(batch[key] for batch in batches for key in "xy"))


def checksum_new_rows(scheme, root, inputs):
    """Returns what `predict` gives the model of a run with this `inputs.json`."""
    (root / "inputs.json").write_text(json.dumps(inputs))
    examples = read_new_examples(TrainedRun(root, scheme, 0, {}, False), root / "d")
    return checksum(examples.read(slice(None)))


def record(name, root):
    scheme, data = open_case(name, root, lambda text: None)
    reading = {"batches": checksum_batches(data)}
    if CASES[name][0].startswith("table") and name not in UNPREDICTED:
        reading["inputs"] = inputs = data.fingerprint.preprocessing
        reading["new rows"] = checksum_new_rows(scheme, root, inputs)
    return reading


if __name__ == "__main__":
    # Only a script finds its neighbour by this name, and tests import this file too.
    from archives import pack

    with tempfile.TemporaryDirectory() as scratch:
        lines = [
            f"{json.dumps(name)}: {json.dumps(record(name, Path(scratch, name)))}"
            for name in CASES
        ]
    Path(sys.argv[1]).write_text("{\n" + ",\n".join(lines) + "\n}\n")
    pack(Path(sys.argv[1]).parent)
