"""A run that a release wrote to a bucket opens there, and goes on as that release did.

`record_features.py` kept each object as a file. In `bucket_rows`, the arrays have a
side of 13, a prime, so the release stored an object for each row or column. The run of
`bucket_pieces` has its log in pieces, and trains experts on a mixture of sources.
"""

import json
from pathlib import Path

import pytest

from diamond.runtime.assembly.run_storage import open_to_read
from tests.releases.expected import assert_has, assert_weights, read_lines
from tests.runtime.extensions.buckets.conftest import memory as memory

URL = "s3://lab/run"
FEATURES = ["d1d4dddc/bucket", "d1d4dddc/bucket_rows", "db0f7247/bucket_pieces"]


@pytest.fixture
def fill_bucket(copy_release, memory):
    def fill(feature):
        expected = copy_release(feature)
        for path in filter(Path.is_file, Path("objects").rglob("*")):
            memory.store.put(path.relative_to("objects").as_posix(), path.read_bytes())
        return expected

    return fill


def assert_run_is(expected, call_json, atol=0.0):
    [status] = call_json("status", URL, "--format=json")
    assert_has(status, expected["status"])
    assert_weights(URL, expected["weights"], atol)


@pytest.mark.parametrize("feature", FEATURES)
def test_a_run_in_a_bucket_opens(feature, fill_bucket, memory, call_json):
    expected = fill_bucket(feature)
    objects = memory.read_all()
    assert_run_is(expected["stored"], call_json)
    assert memory.read_all() == objects


@pytest.mark.slow
@pytest.mark.parametrize("feature", FEATURES)
def test_a_run_in_a_bucket_goes_on(feature, fill_bucket, call_json, monkeypatch):
    expected = fill_bucket(feature)
    longer = "--set=train.steps=8"
    call_json("run", "tiny.diamond", f"--out={URL}", longer, "--format=json")

    # With another cache, all that is read below must come from the bucket.
    monkeypatch.setenv("XDG_CACHE_HOME", str(Path("another cache").absolute()))
    assert_run_is(expected["resumed"], call_json, atol=1e-5)
    log = read_lines(open_to_read(URL) / "metrics.jsonl")
    assert_has(log, expected["log"])
    # A run that began anew would reach the same losses, but with other timings.
    pieces = sorted(Path("objects/run").glob("metrics.jsonl*"))
    stored_log = [*map(json.loads, "".join(map(Path.read_text, pieces)).splitlines())]
    assert log[: len(stored_log)] == stored_log
