"""The rivals of the GPU's jobs train what Diamond trains."""

import numpy as np
import pytest

import diamond
from benchmarks.gpu.jobs import JOBS, LOCAL_STEPS, shrink, write_job
from benchmarks.gpu.training import DiamondTraining

pytestmark = pytest.mark.filterwarnings("ignore:D153")


@pytest.mark.parametrize("name", JOBS)
def test_a_job_and_its_rehearsal_are_schemes_of_one_form(name, tmp_path):
    job = JOBS[name]._replace(batch=32, context=8)
    real, tiny = (diamond.load(write_job(x, tmp_path)) for x in (job, shrink(job)))
    assert (real.train, real.replicas) == (tiny.train, tiny.replicas)
    assert tiny.model.width < real.model.width


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "tuning"),
    [
        *((name, "eager") for name in ("gpt2_diloco", "gpt2_muon", "slice_packed")),
        *((name, "eager") for name in ("mixture", "lora")),
        ("lora", "peft"),
    ],
)
def test_pytorch_has_the_same_losses(name, tuning, tmp_path):
    pytest.importorskip("torch", reason="needs torch")
    from benchmarks.gpu.torch_training import TUNINGS, TorchTraining, copy_start

    job = shrink(JOBS[name])
    job = job._replace(
        train=job.train.replace("precision = bf16", "precision = fp32"),
        optimizer=job.optimizer.replace("1e-4", "1e-3"),
    )
    ours = DiamondTraining(job, tmp_path)
    rival = TorchTraining(copy_start(ours), TUNINGS[tuning], job.num_replicas)
    expected, found = (x.take_steps(2 * LOCAL_STEPS) for x in (ours, rival))
    # The second round repeats the batches of the first, and must have learned them.
    gain = np.mean(expected[:LOCAL_STEPS]) - np.mean(expected[LOCAL_STEPS:])
    share = 0.05 if tuning == "peft" else 0.002
    np.testing.assert_allclose(found, expected, rtol=0, atol=share * gain)
