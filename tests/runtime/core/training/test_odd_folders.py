"""Run folders of which one file is odd: a run goes on, or is refused, and at once."""

import collections
import copy
import json
import os
import random
import shutil
import signal

import pytest

from diamond.dsl.vocabulary import Axis, Digits, Mlp, Replicas, Scheme, Train
from diamond.runtime.core.checkpoints import CheckpointReader, manifest
from diamond.runtime.core.checkpoints.identity import describe_run
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.core.training.schedule import TrainingSchedule
from diamond.runtime.failures import Failure
from tests.runtime.fakes import Drift, Numbers, train

SCHEME = Scheme(
    "tiny",
    Mlp(width=8),
    Digits(batch=32),
    Train(steps=4),
    mesh=(Axis("site", 2),),
    replicas=(Replicas("site"),),
)
STEP = "checkpoints/step-00000004"
MANIFEST = f"{STEP}/{manifest.NAME}"
PLACES = (
    "run.json",
    "run.json.partial",
    "run.lock",
    "metrics.jsonl",
    "metrics.jsonl.partial",
    "events.jsonl",
    "crash.json",
    "checkpoints",
    STEP,
    f"{STEP}/state",
    MANIFEST,
    f"{MANIFEST}.partial",
    "checkpoints/step-00000006",
)
DEEP = object()
VALUES = (None, True, -1, 2**70, 1e300, "x", "", [], {}, [[1]], {"x": {"x": 1}}, DEEP)


def run(folder, steps=4):
    meta = describe_run(SCHEME, "reference", {"data contents": "00"})
    with open_run(folder, "tiny") as opened:
        schedule = TrainingSchedule(steps, checkpoint_every=2, may_resize=True)
        train(Drift(), Numbers(), schedule, opened, meta=meta)


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    folder = tmp_path_factory.mktemp("whole") / "run"
    run(folder)
    (folder / "events.jsonl").write_text('{"event": "hosts", "hosts": [0, 1]}\n')
    (folder / "crash.json").write_text('{"rank": 1, "kind": "signal"}\n')
    return folder


def late(number, frame):
    raise AssertionError("it hangs")


@pytest.fixture
def in_time():
    before = signal.signal(signal.SIGALRM, late)
    yield
    signal.alarm(0)
    signal.signal(signal.SIGALRM, before)


def outcome(folder):
    """Returns how a run ends that takes a folder up: `goes on`, or its exit code."""
    signal.alarm(60)
    try:
        CheckpointReader(folder / "checkpoints", warn=str).latest_step()
    except Failure as failure:
        assert failure.exit_code in (2, 3)
    try:
        run(folder, steps=6)
    except Failure as failure:
        assert str(failure)
        return failure.exit_code
    return "goes on"


def put_file(path, victim):
    path.write_text("mine\n")


def put_zeros(path, victim):
    with path.open("wb") as file:
        file.truncate(2**40)


ODD = {
    "a link to a file": lambda path, victim: path.symlink_to(victim / "notes"),
    "a link to a folder": lambda path, victim: path.symlink_to(victim),
    "a link to nothing": lambda path, victim: path.symlink_to(victim / "nothing"),
    "a link to zeros": lambda path, victim: path.symlink_to("/dev/zero"),
    "a hard link": lambda path, victim: os.link(victim / "notes", path),
    "a pipe": lambda path, victim: os.mkfifo(path),
    "a folder": lambda path, victim: path.mkdir(),
    "a file": put_file,
    "a file without end": put_zeros,
}


@pytest.mark.parametrize(
    "places",
    [("metrics.jsonl", MANIFEST), pytest.param(PLACES, marks=pytest.mark.slow)],
    ids=["two", "all"],
)
def test_each_odd_file_in_each_place(whole, tmp_path, in_time, places):
    ends = collections.Counter()
    for place in places:
        for name, put in ODD.items():
            folder, victim = tmp_path / "run", tmp_path / "victim"
            shutil.copytree(whole, folder)
            victim.mkdir()
            (victim / "notes").write_text("precious")
            odd = folder / place
            if odd.is_dir():
                shutil.rmtree(odd)
            odd.unlink(missing_ok=True)
            put(odd, victim)
            end = outcome(folder)
            assert end in ("goes on", 2, 3), (place, name)
            found = {path.name: path.read_text() for path in victim.iterdir()}
            assert found == {"notes": "precious"}, (place, name)
            ends[end] += 1
            shutil.rmtree(folder)
            shutil.rmtree(victim)
    assert sum(ends.values()) == len(places) * len(ODD)
    assert ends["goes on"]
    assert ends[2]


def paths_in(value, path=()):
    """Yields the way to each value inside a value of JSON."""
    yield path
    if not isinstance(value, (dict, list)):
        return
    pairs = value if isinstance(value, dict) else range(len(value))
    for key in pairs:
        yield from paths_in(value[key], (*path, key))


def changed(content, path, value):
    """Returns a text of JSON with another value at some place."""
    holder = [copy.deepcopy(content)]
    place = holder
    *way, last = (0, *path)
    for key in way:
        place = place[key]
    place[last] = "DEEP" if value is DEEP else value
    text = json.dumps(holder[0], sort_keys=True, indent=1)
    return text.replace('"DEEP"', "[" * 5000 + "]" * 5000)


def signed(text):
    """Gives a manifest the digest of what it says, as who wrote it would."""
    try:
        content = json.loads(text)
        del content["sha256"]
        digest = manifest.hashlib.sha256(json.dumps(content, sort_keys=True).encode())
        content["sha256"] = digest.hexdigest()
    except RecursionError, TypeError, KeyError:
        return text
    return json.dumps(content, sort_keys=True, indent=1)


def mutations(whole):
    """Returns each file that holds JSON, with each value of it as each other type."""
    found = []
    files = [path for path in whole.rglob("*") if path.is_file()]
    for path in sorted(files):
        try:
            lines = path.read_text().splitlines()
            content = json.loads(
                "\n".join(lines[:1] if "jsonl" in path.name else lines)
            )
        except ValueError:
            continue
        name = path.relative_to(whole)
        found += [
            (name, way, number)
            for way in paths_in(content)
            for number in range(len(VALUES))
        ]
    return found


def sign_anew(folder, name):
    """Makes the manifest say that a changed file of the state is what was written."""
    path, step = folder / MANIFEST, folder / STEP
    content = json.loads(path.read_text())
    records = {each["path"]: each for each in content["files"]}
    files = manifest.record_files(step)
    record = next(file for file in files if file.path == name)
    records[name] |= {"bytes": record.bytes, "sha256": record.sha256}
    path.write_text(signed(json.dumps(content)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "number", [20, pytest.param(None, marks=pytest.mark.long)], ids=str
)
def test_json_of_other_types(whole, tmp_path, in_time, number):
    cases = mutations(whole)
    assert len({name for name, *_ in cases}) > 6
    if number:
        cases = random.Random(0).sample(cases, number)
    ends = collections.Counter()
    for name, way, value in cases:
        folder = tmp_path / "run"
        shutil.copytree(whole, folder)
        path = folder / name
        head, *rest = path.read_text().splitlines() if "jsonl" in path.name else ("",)
        text = changed(json.loads(head or path.read_text()), way, VALUES[value])
        if rest or "jsonl" in path.name:
            text = "\n".join([text.replace("\n", ""), *rest, ""])
        path.write_text(signed(text) if path.name == manifest.NAME else text)
        if name.is_relative_to(f"{STEP}/state"):
            sign_anew(folder, str(name.relative_to(STEP)))
        end = outcome(folder)
        assert end in ("goes on", 2, 3), (name, way, VALUES[value])
        ends[end] += 1
        shutil.rmtree(folder)
    assert sum(ends.values()) == len(cases)
