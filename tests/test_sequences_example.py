"""The example with two heads gives one result on any devices, and scikit-learn's."""

import json
import runpy
from pathlib import Path

import jax
import numpy as np
import pytest
from sklearn.metrics import f1_score, r2_score

from diamond.runtime.core.data.sampling import split_held_out
from tests.helpers.launching import launch

pytestmark = pytest.mark.slow
EXAMPLE = Path("examples/own_sequences.py").resolve()
SCRIPT = f"""\
import json, runpy, sys

main = runpy.run_path({str(EXAMPLE)!r})["main"]
for steps in (30, 60):  # The second run resumes the first.
    result, _, amplitudes = main(sys.argv[1], 8, steps, "fp64")
print(json.dumps([result.metrics, amplitudes.tolist()]))
"""


def test_one_device_eight_and_two_processes_agree(tmp_path):
    main = runpy.run_path(str(EXAMPLE))["main"]
    with jax.enable_x64(True):
        runs = [main(tmp_path / str(n), n, 60, "fp64") for n in (1, 8)]
    (one, _, expected), (eight, _, amplitudes) = runs
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    with launch(script, tmp_path, "--", str(tmp_path / "two")) as launched:
        output, errors = launched.communicate()
    assert launched.returncode == 0, errors
    for metrics, predictions in (
        (eight.metrics, amplitudes),
        json.loads(output.splitlines()[-1]),
    ):
        assert metrics == pytest.approx(one.metrics, rel=1e-10)
        np.testing.assert_allclose(predictions, expected, rtol=1e-10)


def test_the_best_checkpoint_has_the_metrics_of_scikit_learn(tmp_path):
    example = runpy.run_path(str(EXAMPLE))
    result, *_ = example["main"](tmp_path / "run")
    model = result.load_model()
    rows = [example["record"](row) for row in split_held_out(1000, 0.15)[1]]
    # Each signal is padded by hand here, with another length.
    lengths = np.array([len(row["signal"]) for row in rows])
    signals = np.array([np.pad(r["signal"], (0, 30 - len(r["signal"]))) for r in rows])
    mask = np.arange(30) < lengths[:, None]
    logits, amplitudes = model(signals, mask)
    spikes = np.concatenate([row["spikes"] for row in rows])
    f1 = f1_score(spikes, logits[mask] > 0)
    r2 = r2_score([row["amplitude"] for row in rows], amplitudes)
    assert result.best_metrics["f1"] == pytest.approx(f1, rel=1e-12)
    assert result.best_metrics["r2"] == pytest.approx(r2, rel=1e-5)
    lines = (tmp_path / "run/metrics.jsonl").read_text().splitlines()
    scores = [
        x["evaluation"]["f1"] for x in map(json.loads, lines) if "evaluation" in x
    ]
    assert f1 == max(scores) > 0.8
