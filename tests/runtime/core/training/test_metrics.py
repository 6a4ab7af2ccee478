"""The log of metrics: what it makes of broken lines, a full disk and a long run."""

import json
import os
import tracemalloc
from pathlib import Path

import pytest

from diamond.runtime.core.training import metrics
from diamond.runtime.core.training.metrics import MetricsLog
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.failures import RunError, SetupError
from diamond.runtime.tools.monitoring.curves import read_curve
from diamond.runtime.tools.monitoring.status import read_status
from diamond.runtime.tools.reports.run import report_run

BROKEN = [
    '{"step": "x", "loss": 1.0}',
    '{"step": true, "loss": 1.0}',
    '{"step": null}',
    '{"step": 2, "loss": "low"}',
    '{"loss": 1.0}',
    "[1, 2]",
    "7",
    '{"step": 3, "lo',
    "[" * 100_000,
]


def test_broken_records_are_left_out(tmp_path: Path) -> None:
    path = tmp_path / "metrics.jsonl"
    whole = [{"step": 1, "loss": 0.5}, {"step": 2, "loss": None}]
    lines = [json.dumps(whole[0]), *BROKEN, json.dumps(whole[1])]
    path.write_text("\n".join(lines) + "\n")
    with MetricsLog(path, resume_step=5):
        kept = [json.loads(line) for line in path.read_text().splitlines()]
    assert kept == whole


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs Linux, for /dev/full")
def test_a_full_disk_is_told_with_the_path(tmp_path: Path) -> None:
    message = r"metrics\.jsonl cannot be written: no space left"
    with (
        pytest.raises(RunError, match=message),
        MetricsLog(tmp_path / "metrics.jsonl", resume_step=0) as log,
    ):
        os.dup2(os.open("/dev/full", os.O_WRONLY), log._file.fileno())
        log.write({"step": 1})


def test_a_folder_in_its_place_is_told(tmp_path: Path) -> None:
    (tmp_path / "metrics.jsonl").mkdir()
    with pytest.raises(SetupError, match=r"metrics\.jsonl cannot be written"):
        MetricsLog(tmp_path / "metrics.jsonl", resume_step=0)


def test_bytes_and_seconds_count_on_over_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "metrics.jsonl"
    clock = iter([100.0, 130.0, 140.0, 500.0, 501.0])
    monkeypatch.setattr("time.monotonic", lambda: next(clock))
    with MetricsLog(path, 0, count_bytes=lambda step: {"site": step}) as log:
        log.write({"step": 3, "loss": 1.0})
        log.write({"step": 5, "loss": 1.0})
    # The second start goes on from step 3, and sends twice as much.
    with MetricsLog(path, 3, count_bytes=lambda step: {"site": 2 * step}) as log:
        log.write({"step": 5, "loss": 1.0})
    first, second = map(json.loads, path.read_text().splitlines())
    assert first["sent_bytes"] == {"site": 0 + 1 + 2}
    assert second["sent_bytes"] == {"site": 0 + 1 + 2 + 6 + 8}
    assert (first["seconds"], second["seconds"]) == (30.0, 31.0)


def write_long_log(folder, num_steps, padding=0):
    """Writes a run with a spike and a dip in its loss, and an early last evaluation."""
    with open_run(folder, "long", steps=num_steps) as run, run.metrics.open("w") as log:
        for step in range(1, num_steps + 1):
            loss = {1234: 9.0, 4321: 0.5}.get(step, 2 + step % 7 / 10)
            record = {"step": step, "seconds": step, "loss": loss}
            print(json.dumps(record) + " " * padding, file=log)
            if step == 100:
                record = {"step": step, "seconds": step, "evaluation": {"loss": 3.0}}
                print(json.dumps(record), file=log)
        log.write('{"step": 1')  # torn by a crash
    return run.metrics


def test_status_parses_only_the_end_of_the_log(tmp_path, monkeypatch):
    write_long_log(tmp_path, 9000, padding=200)
    parsed, parse = [], metrics.parse_json
    monkeypatch.setattr(metrics, "parse_json", lambda x: parsed.append(x) or parse(x))
    status = read_status(tmp_path)
    assert (status.step, status.loss) == (9000, 2.5)
    assert (status.evaluated_step, status.evaluation) == (100, {"loss": 3.0})
    assert len(parsed) < 500


def test_a_long_curve_is_thinned_to_its_ends_and_extremes(tmp_path):
    write_long_log(tmp_path, 20_000)
    points = read_curve(tmp_path).training
    steps = [point.step for point in points]
    assert 200 < len(points) <= 600
    assert steps == sorted(steps)
    assert {1, 1234, 4321, 20_000} <= {*steps}


@pytest.mark.parametrize(
    "padding", [2**13, pytest.param(2**18, marks=pytest.mark.slow, id="1.2 GiB")]
)
def test_a_long_log_is_never_held_in_memory(tmp_path, padding):
    path = write_long_log(tmp_path, 5000, padding)
    tracemalloc.start()
    try:
        assert read_status(tmp_path).step == 5000
        assert max(x.value for x in read_curve(tmp_path).points) == 9
        assert not report_run(tmp_path).warnings[1:]
        with MetricsLog(path, resume_step=4321) as log:
            assert (log.last_loss, log.evaluations) == (0.5, {100: {"loss": 3.0}})
        assert read_status(tmp_path).step == 4321
        assert tracemalloc.get_traced_memory()[1] < 2**24
    finally:
        tracemalloc.stop()
        path.unlink()


def test_both_directions_give_the_same_records(tmp_path, monkeypatch):
    monkeypatch.setattr(metrics, "BLOCK_BYTES", 37)
    path = write_long_log(tmp_path, 120)
    records = metrics.read_records(path)
    assert len(records) == 121
    assert list(metrics.iter_records(path, backwards=True)) == records[::-1]
