"""The metrics that the launcher derives from events."""

import json
from dataclasses import replace

from diamond.dsl.load import load_text
from diamond.runtime.islands.journal import LOG_INTERVAL_STEPS, open_journal
from diamond.runtime.progress import NoProgress
from diamond.runtime.training.run_directory import RunDirectory
from tests.helpers.islands import write_scheme


def test_throughput_needs_no_batch_setting_in_the_scheme(tmp_path):
    scheme, _ = load_text(write_scheme("consistency = synchronous"))
    run = RunDirectory(tmp_path)
    losses = [[1.0] * LOG_INTERVAL_STEPS] * 4
    with open_journal(run, replace(scheme, data=None), 32, NoProgress()) as journal:
        journal.log_event("met", step=LOG_INTERVAL_STEPS, losses=losses)
    assert json.loads(run.metrics.read_text())["examples_per_second"] > 0
