"""Tokens that stay in a bucket, compared with the same files on a disk."""

import dataclasses
import io
import signal
import struct
import types
from concurrent.futures import Future
from functools import partial

import numpy as np
import pytest
from click.testing import CliRunner

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.actors.transports import interface
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.assembly.run_storage import open_root
from diamond.runtime.base.processes import heartbeat, stop_consensus
from diamond.runtime.base.system import background, waits
from diamond.runtime.cli.commands.tokenize import tokenize
from diamond.runtime.core.checkpoints import CheckpointReader
from diamond.runtime.core.checkpoints.data_checksums import ChecksumStore
from diamond.runtime.core.data.corpus import read_ahead, remote_shards
from diamond.runtime.core.data.corpus.sequence import TokenSequence, TokenSpan
from diamond.runtime.core.training.stop_requests import StopRequests
from diamond.runtime.extensions.buckets import data_cache, ranges
from diamond.runtime.failures import DataError, Failure
from tests.helpers.studies import PATIENCE, Consortium
from tests.runtime.base.processes.stores import Texts
from tests.runtime.core.data.corpus.test_odd_documents import save_tokenizer

URL = "s3://lab/a"
PRIVATE = "train { privacy = private(epsilon = 3, delta = 1e-5, clip = 1) }"
MODEL = "model transformer { width = 8; heads = 1; layers = 1; context = 15 }"


class Lab:
    """Keeps the same files in a folder and in a bucket, and records the requests."""

    def __init__(self, memory, folder):
        self.memory, self.folder = memory, folder
        self.requests, self.before = [], lambda options: None
        memory.get = self._get
        folder.mkdir()

    def _get(self, name, options=None):
        self.before(options)
        self.requests.append((name, len(range(*(options or {}).get("range", [0])))))
        return self.memory.store.get(name, options=options)

    def put(self, name, data):
        (self.folder / name).write_bytes(bytes(data))
        self.memory.store.put(f"a/{name}", bytes(data))

    def fill(self, count=5, kind="bare", highest=1000):
        for i in range(count):
            tokens = draw(i, highest)
            size = len(tokens)
            if kind == "numpy":
                np.save(file := io.BytesIO(), tokens.astype(">i8"))
                self.put(f"t{i}.npy", file.getvalue())
            elif kind == "datatrove":
                self.put(f"t{i}.ds", tokens.astype("<u4"))
                self.put(f"t{i}.ds.metadata", b"gpt2|4\n%d\n" % size)
            elif kind == "megatron":
                fields = b"MMIDIDX", 1, 4, 1, 2, size, 0, 0, 1
                self.put(f"t{i}.idx", struct.pack("<9sQBQQiqqq", *fields))
                self.put(f"t{i}.bin", tokens.astype("<i4"))
            else:
                is_wide = kind == "mixed" and i > 1
                self.put(f"t{i}.bin", tokens.astype("<u4" if is_wide else "<u2"))

    def open(self, scheme=None, *, is_local=False):
        scheme = scheme or load()
        root = open_root(self.folder if is_local else URL, scheme, print)
        return open_scheme_data(scheme, root)


def draw(seed, highest=1000):
    return np.random.default_rng(seed).integers(0, highest, 301 + 7 * seed, "<u2")


def load(data='files = "t*"', rest=""):
    return load_text(f"{MODEL}\ndata text {{ {data}; batch = 6 }}\n{rest}", "a")[0]


def read_epoch(data, rows=slice(None)):
    return [data.batch_at(step, rows) for step in range(data.num_examples // 6 + 1)]


def assert_same(data, expected):
    np.testing.assert_equal(read_epoch(data), read_epoch(expected))
    np.testing.assert_equal(data.held_out(), expected.held_out())
    assert data.example_shapes() == expected.example_shapes()


@pytest.fixture
def lab(memory, tmp_path, monkeypatch):
    monkeypatch.setattr(data_cache, "MAX_DOWNLOADED_TOKEN_BYTES", 100)
    monkeypatch.setattr(remote_shards, "NUM_SAMPLED_FILES", 2)
    monkeypatch.setattr(ranges, "RETRY_SECONDS", 0.001)
    return Lab(memory, tmp_path / "disk")


@pytest.fixture
def in_turn(monkeypatch):
    """Makes each request at once, so that a test can count them."""
    monkeypatch.setattr(read_ahead, "run_in_background", lambda action: action())
    monkeypatch.setattr(read_ahead, "NUM_REQUESTS", 1)


@pytest.mark.parametrize("kind", ["bare", "numpy", "megatron", "datatrove", "mixed"])
def test_ranges_give_the_batches_of_a_disk_and_need_no_room(lab, monkeypatch, kind):
    monkeypatch.setenv(data_cache.LIMIT_VARIABLE, "0")
    lab.fill(kind=kind)
    assert_same(lab.open(), lab.open(is_local=True))


def test_sites_that_divide_a_corpus_read_it_by_ranges(lab):
    save_tokenizer(lab.folder)
    lab.put("v.json", (lab.folder / "t.json").read_bytes())
    lab.fill(kind="numpy", highest=9)
    settings = 'files = "*.npy"; tokenizer = "v.json"; partition = even'
    scheme = load(settings, "mesh { site = 2 }\nreplicas over site {}")
    data = lab.open(scheme)
    assert data.datasets[1].text.is_remote
    assert_same(data, lab.open(scheme, is_local=True))


def test_a_start_opens_only_a_sample_and_a_host_fetches_its_rows(lab, in_turn):
    lab.fill(9)
    data = lab.open()
    assert {name for name, _ in lab.requests} == {"a/t0.bin", "a/t8.bin"}
    read_epoch(data)  # Each file's header is checked once.
    lab.requests.clear()
    share = 2 * 2 * 16 * len(read_epoch(data, slice(2, 4)))
    assert 0.9 * share < sum(size for _, size in lab.requests) < 1.15 * share


def test_reading_ahead_makes_few_requests_and_is_bounded(in_turn, monkeypatch):
    monkeypatch.setattr(read_ahead, "MAX_LEAD_TOKENS", 200)
    tokens, sizes = np.arange(60_000, dtype="u2"), []

    def fetch(offset, count):
        sizes.append(count // 2)
        return tokens.view("u1")[offset:][:count].tobytes()

    def find_windows(step):
        return np.zeros(3, int), 20_000 * np.arange(3) + 4 * step

    text = TokenSequence([TokenSpan("a", tokens.dtype, 0, len(tokens), fetch=fetch)])
    reader = read_ahead.ReadAhead([text], find_windows, 5, len(tokens), 5000)
    reader.read(0, slice(None))
    assert sizes == [5, 5, 5]
    # The process feeds two replicas in turns, and is rolled back once.
    for step in [*range(3000, 3200), *range(100)]:
        for row in (0, 2):
            [window] = reader.read(step, slice(row, row + 1))
            assert window.tolist() == [20_000 * row + 4 * step + i for i in range(5)]
        assert 5 * len(reader._requested) <= 3 * 200
    assert len(sizes) < 50
    assert (str(slice(0, 1)), 110) in reader._requested


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (np.append(draw(2), [1024] * 40).astype("u2"), "t2.bin has the token 1,024"),
        (draw(2).astype("u4"), "t2.bin has another header or type"),
        (bytes(draw(2))[:-1], "t2.bin has 629 bytes"),
    ],
    ids=["token", "type", "cut"],
)
def test_a_bad_file_outside_the_sample_is_never_learned(lab, data, message):
    lab.fill()
    lab.put("t2.bin", data)
    with pytest.raises(DataError, match=message):
        read_epoch(lab.open())


def test_a_vocabulary_leaves_room_for_tokens_outside_the_sample(lab):
    lab.fill()
    model = dataclasses.replace(load().model, vocabulary=1001)
    assert lab.open().num_classes == 1024
    assert lab.open(dataclasses.replace(load(), model=model)).num_classes == 1001


@pytest.mark.parametrize("change", ["replaced", "deleted", "unconditional"])
def test_a_replaced_object_is_noticed_during_a_run_and_at_a_resume(lab, change):
    lab.fill()
    data = lab.open()
    assert lab.open().fingerprint.digests == data.fingerprint.digests
    lab.put("t2.bin", draw(2)[::-1])
    if change == "deleted":
        lab.memory.store.delete("a/t2.bin")
    if change == "unconditional":
        lab.before = lambda options: options.pop("if_match")
    with pytest.raises(DataError, match=f"{URL}/t2.bin has been replaced or deleted"):
        read_epoch(data)
    assert lab.open().fingerprint.digests != data.fingerprint.digests


def test_a_store_opens_by_its_index_and_knows_its_objects(lab, tmp_path):
    lab.put("x.txt", b"some text to learn " * 50)
    (file := lab.folder / "a.diamond").write_text(
        f'{MODEL}\ndata text {{ files = "x.txt" }}'
    )
    CliRunner().invoke(tokenize, [str(file), f"--out={URL}/o"], catch_exceptions=False)
    lab.requests.clear()
    data = lab.open(scheme := load('files = "o/train.tokenstore"'))
    assert [name for name, _ in lab.requests] == ["a/o/train.tokenstore"]
    assert_same(data, text := lab.open(load('files = "x.txt"'), is_local=True))
    assert data.fingerprint.digests == text.fingerprint.digests

    def resume():
        ChecksumStore(tmp_path / "blocks", 0, lab.open(scheme).fingerprint.files).load()

    ChecksumStore(tmp_path / "blocks", 0, data.fingerprint.files).write()
    resume()
    objects = lab.memory.read_all()
    [name] = [x for x in objects if x.endswith(".tokens")]
    for piece, fact in [(objects[name], "has been replaced"), (bytes(200), "is miss")]:
        lab.memory.store.put(name, piece[::-1])
        with pytest.raises(DataError, match=f"{name} {fact}"):
            resume()


@pytest.mark.parametrize("case", ["private", "text", "small"])
def test_what_cannot_be_read_by_ranges_is_downloaded(lab, monkeypatch, case):
    lab.fill(2, "numpy", highest=9)
    scheme = load()
    if case == "private":
        save_tokenizer(lab.folder)
        lab.put("v.json", (lab.folder / "t.json").read_bytes())
        scheme = load('files = "*.npy"; tokenizer = "v.json"', PRIVATE)
    if case == "text":
        lab.put("x.bin", b"text with an odd ending " * 20)
        scheme = load('files = "x.bin"')
    if case == "small":
        monkeypatch.setattr(data_cache, "MAX_DOWNLOADED_TOKEN_BYTES", 10_000)
    data, local = (lab.open(scheme, is_local=x) for x in (False, True))
    lab.requests.clear()
    assert_same(data, local)
    assert (data.fingerprint, lab.requests) == (local.fingerprint, [])


@pytest.fixture
def outage(lab, monkeypatch):
    """Returns a list. The bucket refuses connections while it has anything in it."""
    monkeypatch.setattr(waits, "TICK_SECONDS", 0.002)
    monkeypatch.setattr(waits, "OUTAGE_SECONDS", 0.002)
    causes, lab.refusals = [], []

    def refuse(options):
        if causes:
            lab.refusals.append(options)
            raise OSError("connection refused")

    lab.before = refuse
    lab.fill()
    yield causes
    causes.clear()


def test_an_outage_is_shown_and_loses_nothing(lab, outage, capsys):
    data = lab.open()
    capsys.readouterr()
    outage.append("the network")
    with waits.listen(lambda seconds: len(lab.refusals) > 20 and outage.clear()):
        assert_same(data, lab.open(is_local=True))
    assert "training pauses until they arrive" in capsys.readouterr().err


def test_a_signal_during_an_outage_saves_the_run(lab, outage, tmp_path, monkeypatch):
    read = read_ahead.ReadAhead.read

    def fail_at_step_7(self, step, rows):
        if step == 7:
            # The run has taken all steps that it had batches for, and waits.
            stepped.result()
            waits.wait_for_bucket([Future()])
        return read(self, step, rows)

    stepped, poll = Future(), StopRequests.poll

    def poll_and_tell(self, step, *arguments, **keywords):
        reason = poll(self, step, *arguments, **keywords)
        if step == 7:
            self.signals.signal_number = signal.SIGTERM
            stepped.set_result(None)
        return reason

    monkeypatch.setattr(StopRequests, "poll", poll_and_tell)
    monkeypatch.setattr(read_ahead.ReadAhead, "read", fail_at_step_7)
    with pytest.raises(Failure, match="stopped while waiting") as caught:
        diamond.run(load(), tmp_path / "run", URL, progress=False)
    assert caught.value.exit_code == 143
    assert CheckpointReader(tmp_path / "run/checkpoints").latest_step() == 7


def test_the_wait_of_any_process_is_no_hang(monkeypatch):
    failures, process, store = [], heartbeat.Heartbeat(None), Texts()
    own, other = (stop_consensus.SharedStop(store, "a", i, 2, 0) for i in range(2))
    with process.keep_writing():
        # The test makes the periodic calls itself, each of which stands for a second.
        monkeypatch.setattr(heartbeat, "repeat_in_background", lambda x, *_, **__: x)
        pass_second = process.watch(2, failures.append)
        for second in range(1, 8):
            assert not failures
            other._publish_wait(min(second, 5))
            own._poll()
            pass_second()
    assert failures


def test_a_wait_restarts_only_a_running_watchdog(monkeypatch):
    starts = []
    timer = types.SimpleNamespace(
        dump_traceback_later=lambda seconds, exit: starts.append(seconds),
        cancel_dump_traceback_later=starts.clear,
    )
    monkeypatch.setattr(interface, "faulthandler", timer)
    link = interface.WatchdogLink(types.SimpleNamespace(), 9)
    link.link.receive = link.restart
    link.receive(), link.receive(), link.restart()
    assert starts == [9, 9]


@pytest.mark.slow
@pytest.mark.parametrize(
    "rest",
    [
        "replicas over site { consistency = local(every = 2) }",
        "parallelism { pipeline(microbatches = 2) over site }",
    ],
    ids=["replicas", "stages"],
)
def test_served_sites_train_on_ranges(lab, tmp_path, monkeypatch, rest):
    monkeypatch.setenv(data_cache.LIMIT_VARIABLE, "0")
    lab.fill(highest=256)
    text = MODEL.replace("layers = 1", "layers = 2") + "\ntrain { steps = 6 }\n"
    # With the default `held_out`, served stages would evaluate only a part of it.
    text += 'data text { files = "t*"; batch = 4; held_out = 0.03 }\n'
    text += f"mesh {{ site = 2 }}\n{rest}"
    study = Consortium(tmp_path, text, monkeypatch)
    sites = [study.start(partial(study.join, i, data_root=URL)) for i in range(2)]
    loss = study.serve(num_hosts=2).metrics["loss"]
    assert [site.result(PATIENCE).steps for site in sites] == [6, 6]
    local = diamond.run(load_text(text)[0], tmp_path / "run", lab.folder)
    assert loss == pytest.approx(local.metrics["loss"], rel=1e-5)


def test_a_host_that_is_out_of_threads_does_not_wait_for_ever(monkeypatch):
    def refuse(*arguments):
        raise RuntimeError("can't start new thread")

    def run_to_the_end(action):
        background.run_in_background(action).exception()

    monkeypatch.setattr(read_ahead, "run_in_background", run_to_the_end)
    monkeypatch.setattr(read_ahead, "map_in_background", refuse)
    piece = TokenSpan(
        "a", np.dtype("u1"), 0, 9, fetch=lambda at, n: bytes(range(at, at + n))
    )
    with waits.listen(lambda seconds: pytest.fail("no thread is fetching")):
        rows = read_ahead.read_windows(TokenSequence([piece]), np.array([6, 1]), 2, 9)
    assert rows.tolist() == [[6, 7], [1, 2]]


def test_a_prefix_with_a_dot_names_the_same_files_as_on_a_disk(lab):
    lab.fill(1, "megatron")
    for suffix in ("bin", "idx"):
        lab.put(f"wiki.en.{suffix}", (lab.folder / f"t0.{suffix}").read_bytes())
    data = lab.open(scheme := load('files = "wiki.en"'))
    assert data.sources[""].is_remote
    assert_same(data, lab.open(scheme, is_local=True))
