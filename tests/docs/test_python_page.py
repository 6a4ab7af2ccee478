"""The code of docs/guides/python.md runs as it stands there."""

import re
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest
from flax import serialization

import diamond
from tests.helpers.launching import environment

PAGE = Path("docs/guides/python.md").read_text(encoding="utf-8")
CODE = re.findall(r"^```python\n(.*?)^```$", PAGE, flags=re.MULTILINE | re.DOTALL)
CONVERT, TRAIN, CONVERT_BACK = re.findall(r"(?ms)^```py\n(.*?)^```$", PAGE)
PUBLISHED = """
from flax import linen


class ResNet(linen.Module):
    num_classes: int

    @linen.compact
    def __call__(self, x, train: bool = True):
        x = linen.Conv(6, (3, 3))(x)
        x = linen.BatchNorm(use_running_average=not train)(x)
        return linen.Dense(self.num_classes)(x.mean((1, 2)))
"""


@pytest.mark.slow
def test_the_page_runs_from_top_to_bottom(tmp_path, capsys, own_words) -> None:
    text = "\n".join(CODE).replace('"runs/', f'"{tmp_path}/')
    names: dict = {}
    jax.devices()  # before the page sets flags for its own process
    exec(compile(text, "docs/guides/python.md", "exec"), names)
    printed = capsys.readouterr().out
    assert "accuracy" in printed
    assert set(names["weights"]) == {"stages", "hidden", "head"}
    assert jax.tree.leaves(names["state"])
    assert names["result"].best_metrics["auc"] > 0.95
    rude = names["predictions"]["rude"] > 0
    assert rude[:, :3].tolist() == [[True, False, False], [False] * 3]


@pytest.mark.slow
def test_a_published_model_resumes_in_fewer_processes(tmp_path, monkeypatch) -> None:
    pytest.importorskip("grain", reason="needs the loaders of Grain")
    monkeypatch.chdir(tmp_path)
    images = np.random.default_rng(0).random((200, 8, 8, 1), np.float32)
    np.save("images.npy", images)
    np.save("labels.npy", np.full(200, 3))
    Path("published.py").write_text(PUBLISHED)
    exec(PUBLISHED, names := {"__name__": __name__})
    variables = names["ResNet"](10).init(jax.random.key(0), images)
    # Only these weights know the class from the first step on.
    variables["params"]["Dense_0"]["bias"] = 20 * jax.nn.one_hot(3, 10)
    Path("resnet.msgpack").write_bytes(serialization.to_bytes(variables))
    exec(CONVERT, converted := {})

    def launch(script: str, hosts: int, steps: int) -> str:
        Path("train.py").write_text(script.replace("steps = 1000", f"steps = {steps}"))
        words = ["-m", "diamond.runtime.cli", "launch", "train.py", f"--hosts={hosts}"]
        done = subprocess.run(
            [sys.executable, *words], env=environment(), capture_output=True, text=True
        )
        assert done.returncode == 0, done.stderr
        return done.stderr

    [first_loss] = re.findall(r"step 1: loss (\S+)", launch(TRAIN, hosts=3, steps=4))
    assert float(first_loss) < 0.01
    printed = launch(TRAIN, hosts=2, steps=8)
    assert "step 5: " in printed and "step 1: " not in printed
    assert "beginning" not in printed

    diamond.export("runs/resnet", "tuned.safetensors")
    exec(CONVERT_BACK, converted)
    tuned = converted["variables"]
    assert jax.tree.structure(tuned) == jax.tree.structure(variables)
    assert tuned["batch_stats"]["BatchNorm_0"]["mean"].any()
