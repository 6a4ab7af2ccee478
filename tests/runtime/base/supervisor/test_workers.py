import os
import sys

from diamond.runtime.base.processes.heartbeat import Heartbeat
from diamond.runtime.base.supervisor.workers import Worker


def test_the_log_of_a_worker_is_named_only_if_it_has_text(tmp_path):
    log, file = tmp_path / "native.log", tmp_path / "rank-0.json"
    Heartbeat(file).set_exit_reason(f"the native log is in {log}")
    worker = Worker(0, [sys.executable, "-c", ""], dict(os.environ), file)
    worker.process.wait()
    assert worker.read_status().reason is None
    log.touch()
    assert worker.read_status().reason is None
    log.write_text("NCCL WARN")
    assert worker.read_status().reason == f"the native log is in {log}"
