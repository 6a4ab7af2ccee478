"""A column of texts: the tokens that an imported model gets, and what stays home."""

import csv
import json
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.feather
import pyarrow.parquet
import pytest
from tokenizers import Tokenizer, models, pre_tokenizers, processors

import diamond
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import (
    Axis,
    ByColumn,
    Files,
    Imported,
    MeanSquaredError,
    Mlp,
    Policy,
    Replicas,
    Scheme,
    Table,
)
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.base.console.hazards import HazardLog
from diamond.runtime.base.storage.caches.entries import load_cached
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.extensions.tables import open as opening
from diamond.runtime.extensions.tables.files import parts, source
from diamond.runtime.extensions.tables.rows import text_column
from diamond.runtime.inference.new_examples import read_new_examples
from diamond.runtime.inference.trained_run import TrainedRun
from tests.helpers import imported

LENGTH, MODEL = 16, Imported("model")
TERM = Table("notes.csv", "label", batch=4, held_out=0.0, text="note")
TEXTS = [
    *("a, b; c|d\te", 'say "no", "x"', "one\ntwo\r\n3", "e\u0301 \u75db \U0001f600"),
    *("007", "1.50", "NA", "null", "  spaces ", "", 'a\\"b\\', "2024-01-02"),
    *("fourteen bytes", "fifteen letters", "very long " * 20_000, "end"),
]
LABELS = ["no", "yes"] * 8


def write_model(folder, **settings):
    """Writes a tokenizer of bytes, and returns a function that applies it plainly."""
    alphabet = ["<s>", "</s>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    tokenizer = Tokenizer(models.BPE({x: i for i, x in enumerate(alphabet)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.post_processor = processors.BertProcessing(("</s>", 1), ("<s>", 0))
    tokenizer.enable_padding(length=LENGTH, pad_id=999)
    imported.write_model(folder, "text")
    tokenizer.save(str(folder / "tokenizer.json"))
    described = {"format": 1, "library": "transformers", "task": "classification"}
    described |= {"classes": 2, "new": [], "text": {"length": LENGTH}}
    (folder / "preprocessing.json").write_text(json.dumps(described))
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    tokenizer.enable_truncation(
        LENGTH, direction=settings.get("truncation_side", "right")
    )
    return lambda texts: [
        [-1 if i == 999 else i for i in tokenizer.encode(text[:1000]).ids]
        for text in texts
    ]


def write(path, **columns):
    table = pa.table(columns)
    if path.suffix == ".parquet":
        pyarrow.parquet.write_table(table, path, row_group_size=4)
    elif path.suffix == ".arrow":
        with pa.ipc.new_file(path, table.schema) as writer:
            writer.write(table)
    elif path.suffix == ".jsonl":
        path.write_text("\n".join(map(json.dumps, table.to_pylist())))
    else:
        with path.open("w", newline="", encoding="utf-8") as file:
            writer = csv.writer(file, delimiter="\t" if path.suffix == ".tsv" else ",")
            writer.writerows([list(columns), *zip(*columns.values(), strict=True)])


@pytest.fixture
def encode(tmp_path):
    write(tmp_path / "notes.csv", note=TEXTS, label=LABELS)
    return write_model(tmp_path / "model")


def at_sites(term):
    return Scheme(
        "a", MODEL, term, mesh=(Axis("site", 2),), replicas=(Replicas("site"),)
    )


@pytest.mark.parametrize("ending", ["csv", "tsv", "jsonl", "parquet", "arrow"])
def test_texts_are_tokenized_as_written(tmp_path, encode, ending):
    name, lines = f"a.{ending}", []
    write(
        tmp_path / name,
        other=TEXTS[::-1],
        note=[x or None for x in TEXTS],
        label=LABELS,
    )
    data = open_data(
        replace(TERM, files=name), ReadOptions(tmp_path, model=MODEL, log=lines.append)
    )
    assert data.arrays["x"][:].tolist() == encode(TEXTS)
    assert data.batch_at(0)["x"].dtype == data.held_out()["x"].dtype == np.int32
    assert [line.partition(f"`{name}` ")[2] for line in lines[:2]] == [
        "is empty in 1 of 16 rows",
        "is cut to the model's 16 tokens in 2 of 16 rows",
    ]


@pytest.mark.usefixtures("encode")
def test_a_model_may_cut_on_the_left(tmp_path):
    encode = write_model(tmp_path / "model", truncation_side="left")
    assert open_data(TERM, ReadOptions(tmp_path, model=MODEL)).arrays["x"][
        :
    ].tolist() == encode(TEXTS)


def test_a_head_with_few_tokens_does_not_hide_the_rest():
    tokenizer = Tokenizer(models.WordLevel({"a": 0, "b": 1}, "a"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    column = text_column.TextColumn("note", tokenizer, 3, 3, "right")
    texts = np.array([b"a" + b" " * 500 + b"b"], object)
    assert column.tokenize(texts).tolist() == [[0, 1, -1]]


def test_long_texts_are_streamed_from_any_step(tmp_path, encode, monkeypatch):
    monkeypatch.setattr(opening, "MAX_IN_MEMORY_BYTES", 100_000)
    monkeypatch.setattr(source, "MAX_UNCACHED_BYTES", 0)
    monkeypatch.setattr(parts, "ROWS_PER_BLOCK", 4)
    monkeypatch.setattr(text_column, "MAX_UNCACHED_ROWS", 0)
    term, logs = replace(TERM, held_out=0.25), ([], [])
    data, again = (
        open_data(term, ReadOptions(tmp_path, model=MODEL, log=x.append)) for x in logs
    )
    assert isinstance(data, opening.StreamedTable)
    batches = [data.held_out(), *map(data.batch_at, range(3))]
    pairs = [(x.tolist(), y) for b in batches for x, y in zip(*b.values(), strict=True)]
    assert sorted(pairs) == sorted(zip(encode(TEXTS), [0, 1] * 8, strict=True))
    assert (again.batch_at(2)["x"] == batches[3]["x"]).all()
    assert data.example_shapes()["x"].dtype == np.int32
    assert ["texts once" in str(x) for x in logs] == [True, False]
    assert "2 of 16" in str(logs[1])


def test_other_roles_work_beside_a_text(tmp_path, encode):
    numbers = list(range(16))
    write(tmp_path / "notes.csv", note=TEXTS, label=numbers, n=numbers, ward=LABELS)
    term = replace(TERM, held_out=0.25, time="n", weight="n")
    batch = open_data(
        term, ReadOptions(tmp_path, model=MODEL, loss=MeanSquaredError())
    ).held_out()
    assert batch["x"].tolist() == encode(TEXTS[12:])
    np.testing.assert_allclose([batch["y"], batch["w"] * 5.5], [numbers[12:]] * 2, 1e-6)
    batch = open_data(
        replace(term, group="ward"), ReadOptions(tmp_path, model=MODEL)
    ).held_out()
    assert batch["x"].tolist() in (encode(TEXTS[::2]), encode(TEXTS[1::2]))
    scheme = at_sites(replace(TERM, batch=16, partition=ByColumn("ward")))
    x = open_scheme_data(scheme, tmp_path).batch_at(0)["x"]
    assert sorted(x[:8].tolist()) == sorted(encode(TEXTS[::2]))


@pytest.mark.usefixtures("encode")
def test_a_change_in_the_middle_of_a_file_is_noticed(tmp_path):
    def read_checksums(word):
        write(tmp_path / "notes.csv", note=[*TEXTS, word, *TEXTS], label=["a"] * 33)
        [file] = open_data(
            TERM, ReadOptions(tmp_path, model=MODEL)
        ).fingerprint.files.values()
        return file.checksums.tolist()

    assert read_checksums("good") == read_checksums("good") != read_checksums("poor")


@pytest.mark.usefixtures("encode")
def test_sites_unite_their_classes_and_tell_nothing_of_their_texts(tmp_path):
    def open_sites(word, policies=()):
        for site, names in enumerate((["c", "b"], ["a", "c"])):
            notes = [f"{word}{i}" for i in range(40)]
            write(tmp_path / f"{site}.csv", note=notes, label=names * 20)
        scheme, sent = (
            at_sites(replace(TERM, files="{site}.csv", partition=Files())),
            [],
        )
        data = open_scheme_data(
            scheme,
            tmp_path,
            gather_results=lambda f: sent.append(f()) or sent,
            policies=policies,
        )
        return data, json.dumps([sent, data.fingerprint.preprocessing])

    data, told = open_sites("a", [Policy(columns=("note", "label"))])
    assert [x.arrays["y"][:2].tolist() for x in data.datasets.values()] == [
        [2, 1],
        [0, 2],
    ]
    assert told == open_sites("another text, which is cut")[1]
    assert "<s>" not in told
    with pytest.raises(DataError, match="the scheme uses `note`"):
        open_sites("a", [Policy(columns=("label",))])


@pytest.mark.usefixtures("encode")
@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("notes", "did you mean `note`"),
        ("label", "both the `text` and the `target`"),
        ("blank", "is empty: set `text`"),
        ("words", "lists or records"),
        (None, "`text = COLUMN` with `model imported`"),
    ],
)
def test_a_column_that_is_no_text_is_refused(tmp_path, text, message):
    write(
        tmp_path / "a.parquet",
        note=TEXTS,
        label=LABELS,
        blank=[" "] * 16,
        words=[[1]] * 16,
    )
    with pytest.raises(DataError, match=message):
        open_data(
            replace(TERM, files="a.parquet", text=text),
            ReadOptions(tmp_path, model=MODEL if text else Mlp()),
        )


@pytest.mark.parametrize(
    ("model", "settings", "message"),
    [
        ("mlp {}", "text = note", "needs the tokenizer"),
        ('imported { folder = "m" }', "", "no `text`"),
        ('imported { folder = "m" }', "text = note; inputs = [a]", "with `inputs`"),
        ('imported { folder = "m" }', "text = note; categories = [a]", "`categories`"),
    ],
)
def test_a_text_and_its_model_need_each_other(model, settings, message):
    with pytest.raises(diamond.SchemeError, match=message):
        load_text(
            f'model {model}\ndata table {{ files = "a.csv"; target = y; {settings} }}'
        )


def test_new_texts_are_tokenized_from_the_run_alone(tmp_path, encode):
    saved = open_data(
        TERM, ReadOptions(tmp_path, model=MODEL)
    ).fingerprint.preprocessing
    run = TrainedRun(tmp_path / "run", Scheme("a", MODEL, TERM), 0, {}, False)
    run.directory.mkdir()
    (run.directory / "inputs.json").write_text(json.dumps(saved))
    (tmp_path / "model").rename(run.directory / "imported")
    write(tmp_path / "alone.csv", Note=TEXTS)
    for inputs in (tmp_path / "notes.csv", tmp_path / "alone.csv"):
        examples = read_new_examples(run, inputs)
        assert examples.read(slice(None)).tolist() == encode(TEXTS)
        assert (examples.classes, len(examples.notices)) == (["no", "yes"], 2)
    typed = ["a, b", "", "c; d|e\tf", "Total"]
    (tmp_path / "typed.csv").write_text("\n".join(["note", *typed, ""]))
    assert read_new_examples(run, tmp_path / "typed.csv").read(
        slice(9)
    ).tolist() == encode(typed)


def test_a_cache_key_depends_on_all_of_a_name(tmp_path):
    tables = Table("a.csv", "(y)"), Table("a.csv", "(y, text=None)")
    found = [load_cached(tmp_path, x, {}, lambda x=x: x.target) for x in tables]
    assert found == [table.target for table in tables]


@pytest.mark.parametrize(
    ("labels", "classes", "first"),
    [
        (["YES", "NO"], ("yes", "no"), [1, 0]),
        (["yes", "maybe", "no"], ("yes", "maybe", "no"), [2, 0]),
        (["yes", "never"], ("yes", "no"), [1, 0]),
        ([], ("no", "yes"), [0, 1]),
    ],
)
def test_classes_keep_their_outputs_of_a_kept_head(
    tmp_path, encode, labels, classes, first
):
    imported.name_outputs(tmp_path / "model", labels)
    data = open_data(TERM, ReadOptions(tmp_path, model=MODEL))
    assert data.fingerprint.preprocessing["classes"] == classes
    assert (data.num_classes, data.arrays["y"][:2].tolist()) == (len(classes), first)


@pytest.mark.parametrize(("num_long", "kinds"), [(8, []), (9, ["cut_texts"])])
@pytest.mark.usefixtures("encode")
def test_texts_of_which_most_are_cut_are_a_hazard(tmp_path, num_long, kinds):
    texts = ["a " * 40] * num_long + ["a"] * (16 - num_long)
    write(tmp_path / "b.csv", note=texts, label=LABELS)
    log = HazardLog(lambda _: None, ())
    open_data(replace(TERM, files="b.csv"), ReadOptions(tmp_path, model=MODEL, log=log))
    assert [hazard.kind for hazard in log.found] == kinds
