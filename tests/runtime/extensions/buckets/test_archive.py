"""Checkpoints that are kept for good, and branches from them, in a bucket."""

import json

import numpy as np
import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.assembly.run_storage import open_to_read, to_run_path
from diamond.runtime.core.checkpoints import CheckpointStore
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.tools.monitoring.status import read_status
from tests.helpers.buckets import URL, list_steps, open_reader, wait_for_upload


def test_an_archived_step_stays_in_the_bucket_and_leaves_the_disk(memory):
    with open_run(to_run_path(URL), "tiny") as run:
        store = CheckpointStore(run.checkpoints)
        store.recover()
        for step in range(1, 6):
            store.save(step, {"x": np.full(4, step)}, {"archived": step == 2})
            wait_for_upload()
        assert not (store.path(2) / "state").exists()
    assert list_steps(memory) == [2, 4, 5]
    assert open_reader().restore(2, {"x": np.zeros(4, int)})["x"][0] == 2
    assert read_status(open_to_read(URL)).archived == (2,)


@pytest.mark.slow
def test_a_run_branches_from_one_folder_of_a_bucket_into_another(memory):
    text = "model mlp { width = 4 }\ndata digits { }\ntrain { steps = 8; archive = 2 }"
    scheme, _ = load_text(text)
    first = diamond.run(scheme, URL)
    before, checkpoint = memory.read_all(), f"{URL}/checkpoints/step-00000002"
    branch = diamond.run(scheme, "s3://lab/branch", branch_from=checkpoint)
    assert branch.metrics == first.metrics
    assert before.items() <= memory.read_all().items()
    assert read_status(open_to_read("s3://lab/branch")).archived == (4, 6, 8)
    x = np.ones((1, 8, 8, 1))
    early, late = (diamond.predict(y, x)["probabilities"] for y in (checkpoint, URL))
    assert not np.array_equal(early, late)


def test_the_preprocessing_of_former_data_stays_in_the_bucket(memory):
    for mean in (1, 2):
        with open_run(to_run_path(URL), "tiny") as run:
            run.write_inputs({"mean": mean}, meta={"fields": {"data": str(mean)}})
    [kept] = open_to_read(URL).glob("inputs-*.json")
    assert json.loads(kept.read_text())["mean"] == 1
