import json
import os

import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.assembly.run_storage import open_root
from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.core.data.paths import find_files
from diamond.runtime.extensions.buckets import data_cache
from diamond.runtime.failures import DataError, SetupError


def fetch(memory, pattern, url="s3://lab/a"):
    text = f'model transformer {{}}\ndata text {{ files = "{pattern}" }}'
    notes = []
    root = open_root(url, load_text(text, "a.diamond")[0], notes.append)
    paths = (path for path in root.rglob("*") if path.is_file())
    return {str(x.relative_to(root)): x.read_bytes() for x in paths}, notes


def end_process():
    while data_cache._in_use:
        os.close(data_cache._in_use.popitem()[1])


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("x.txt", ["x.txt"]),
        ("./b/*.txt", ["b/y.txt"]),
        ("**/*.txt", ["b/c/z.txt", "b/y.txt", "x.txt"]),
        ("*/c/*.txt", ["b/c/z.txt"]),
        ("?", ["b/c/z.txt", "b/y.md", "b/y.txt"]),
        ("b", ["b/c/z.txt", "b/y.md", "b/y.txt"]),
    ],
)
def test_only_what_the_scheme_names_is_downloaded(memory, pattern, expected):
    for name in ("a/x.txt", "a/b", "a/b/y.txt", "a/b/y.md", "a/b/c/z.txt", "ab/x.txt"):
        memory.store.put(name, b"" if name == "a/b" else b"text")
    assert sorted(fetch(memory, pattern)[0]) == expected


def test_folders_that_a_pattern_cannot_match_are_not_listed(memory):
    for name in ("a/part1.txt", "a/parts/2.txt", "a/other/part3.txt"):
        memory.store.put(name, b"text")
    assert sorted(fetch(memory, "part*")[0]) == ["part1.txt", "parts/2.txt"]
    assert memory.listings == ["a/parts"]


def test_the_cache_follows_the_bucket(memory):
    for name in ("a/1.txt", "a/2.txt"):
        memory.store.put(name, b"old")
    assert fetch(memory, "*.txt")[1] == ["downloading 2 files, 6 B, from s3://lab/a"]
    assert fetch(memory, "*.txt")[1] == []
    memory.store.put("a/1.txt", b"new")
    memory.store.delete("a/2.txt")
    assert fetch(memory, "*.txt")[0] == {"1.txt": b"new"}


def test_the_cache_stays_within_its_limit(memory, monkeypatch, tmp_path):
    monkeypatch.setenv(data_cache.LIMIT_VARIABLE, str(250 / 2**30))
    for name in "abc":
        memory.store.put(f"{name}/{name}.txt", bytes(100))
    fetch(memory, "*.txt"), fetch(memory, "*.txt", "s3://lab/b")
    with pytest.raises(SetupError, match=r"may hold 250 B, but .* need 300 B"):
        fetch(memory, "*.txt", "s3://lab/c")
    end_process()
    party = next(tmp_path.rglob("b.txt")).parent / ".diamond/party0-a.json"
    party.parent.mkdir()
    party.write_bytes(bytes(100))
    os.utime(next(tmp_path.rglob("b.txt")).parents[3], (0, 0))
    fetch(memory, "*.txt", "s3://lab/c")
    assert sorted(path.name for path in tmp_path.rglob("*.txt")) == ["a.txt", "c.txt"]
    assert party.exists()


def test_a_download_that_cannot_set_its_mark_does_not_wait_for_itself(
    memory, monkeypatch
):
    def refuse(*_):
        raise OSError("the quota is used up")

    # A lock that would be waited for raises an error instead.
    lock = data_cache.files.try_flock
    monkeypatch.setattr(
        data_cache.files, "try_flock", lambda x, **_: lock(x, wait=False)
    )
    memory.store.put("a/1.txt", b"text")
    fetch(memory, "*.txt")
    monkeypatch.setattr(data_cache.files, "open_regular", refuse)
    with pytest.raises(SetupError, match="cannot be written: the quota"):
        fetch(memory, "*.txt")


def test_python_opens_data_in_a_bucket(memory):
    memory.store.put("a/x.txt", b"abc" * 1000)
    model, data = diamond.Transformer(context=8), diamond.Text(files="x.txt", batch=2)
    batch = diamond.open_data(diamond.Scheme("a", model, data), "gs://lab/a").batch_at(
        0
    )
    assert set(batch["x"].ravel()) == set(b"abc")


def test_the_tokens_of_a_corpus_are_not_deleted_to_make_room_for_it(
    memory, monkeypatch, tmp_path
):
    monkeypatch.setenv(data_cache.LIMIT_VARIABLE, str(4000 / 2**30))
    memory.store.put("a/x.txt", b"abc" * 1000)
    model, data = diamond.Transformer(context=8), diamond.Text(files="x.txt", batch=2)
    opened = diamond.open_data(diamond.Scheme("a", model, data), "s3://lab/a")
    end_process()
    fetch(memory, "x.txt")
    assert opened.batch_at(0)["x"].shape == (2, 8)


def test_an_index_comes_with_its_tokens(memory):
    for name in ("x.bin", "x.idx"):
        memory.store.put(f"a/{name}", b"abc")
    assert {*fetch(memory, "*.bin")[0]} == {"x.bin", "x.idx"}


def test_a_model_has_the_sizes_of_its_weights_in_the_bucket(memory, tmp_path, capsys):
    config = {"model_type": "llama", "hidden_size": 24, "num_attention_heads": 2}
    config |= {"num_hidden_layers": 1, "intermediate_size": 48, "vocab_size": 256}
    memory.store.put("a/base/config.json", json.dumps(config).encode())
    file = tmp_path / "a.diamond"
    file.write_text(
        'model transformer { width = 16 }\ndata text {}\ntrain { pretrained = "base" }'
    )
    assert run_guarded(diamondc, ["run", str(file), "--data-root=s3://lab/a"]) == 1
    assert "`width` is 16, but `base` has 24" in capsys.readouterr().err
    with pytest.raises(diamond.SchemeError, match="`base` has 24"):
        diamond.load(file, root="s3://lab/a")


def test_ray_is_refused_since_its_nodes_share_the_directory(memory, capsys):
    command = ["launch", "examples/islands.diamond", "--hosts=4", "--engine=actors"]
    assert run_guarded(diamondc, [*command, "--ray=local", "--out=s3://lab/a"]) == 2
    assert "nodes share the run's directory" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["explain", "compile", "compare"])
def test_a_scheme_is_planned_with_its_data_in_the_bucket(memory, tmp_path, command):
    memory.store.put("a/x.txt", b"abc" * 1000)
    file = tmp_path / "a.diamond"
    model = "model transformer { width = 8; heads = 1; layers = 1; context = 8 }"
    file.write_text(f'{model}\ndata text {{ files = "x.txt" }}')
    assert run_guarded(diamondc, [command, str(file)]) == 3
    assert run_guarded(diamondc, [command, str(file), "--data-root=s3://lab/a"]) == 0


@pytest.mark.slow
def test_the_comparison_that_plan_advises_trains_on_the_bucket(
    memory, tmp_path, capsys, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    memory.store.put("a/x.txt", b"abc" * 1000)
    (tmp_path / "a.diamond").write_text(
        "model transformer { width = 8; heads = 1; layers = 1; context = 8 }\n"
        'data text { files = "x.txt" }; train { steps = 4; remat = auto }\n'
        "hardware { device = a100; link site = 1 Mbit/s, 30 ms }; mesh { site = 2 }\n"
        "replicas over site { compression = int8 }"
    )
    assert run_guarded(diamondc, ["plan", "a.diamond", "--data-root=s3://lab/a"]) == 0
    [line] = [x for x in capsys.readouterr().err.splitlines() if " compare " in x]
    words = line.partition("diamondc")[2].split()
    assert run_guarded(diamondc, [*words, "--seeds=1", "--set=train.remat=none"]) == 0


def test_plan_reads_the_bucket_and_passes_it_on(memory, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("diamond.runtime.core.data.corpus.store.MIN_REPORTED_BYTES", 0)
    memory.store.put("a/x.txt", b"abc" * 1000)
    file = tmp_path / "a.diamond"
    file.write_text(
        "model transformer { width = 8; heads = 1; layers = 1; context = 8 }\n"
        'data text { files = "x.txt" }; train { remat = auto }\n'
        "hardware { device = a100 }"
    )
    assert run_guarded(diamondc, ["plan", str(file), "--data-root=s3://lab/a"]) == 0
    notes = capsys.readouterr().err
    assert f"diamondc run {file} --data-root s3://lab/a" in notes
    # The tokens are never written to the bucket.
    assert "in this host's cache (first run only)" in notes


def test_a_scheme_that_misses_its_bucket_is_told_of_the_root(tmp_path):
    path = tmp_path / "a.diamond"
    text = 'scheme a\nmodel transformer { }\ndata text { files = "%s" }\n'
    path.write_text(text % "s3://lab/data/a.txt")
    with pytest.raises(diamond.SchemeError, match="D141") as caught:
        diamond.load(path)
    assert "--data-root" in caught.value.diagnostics[0].help
    with pytest.raises(DataError, match="--data-root"):
        find_files(tmp_path, "a.txt")
