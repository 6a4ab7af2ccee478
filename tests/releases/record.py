"""Writes the run directory and the expected values of a release, with that release.

    PYTHONPATH=CHECKOUT python tests/releases/record.py tests/releases/RELEASE

The folder must have a `tiny.diamond`. Only names that every release has are used here.
"""

import json
import os
import shutil
import sys
import tempfile
from pathlib import Path

os.environ["JAX_PLATFORMS"] = "cpu"
os.environ["XLA_FLAGS"] = "--xla_force_host_platform_device_count=4"

import jax
import numpy as np
from archives import pack
from safetensors.numpy import load_file

import diamond

DATA = Path(__file__).absolute().parent


def read_values(scheme, out):
    result = diamond.run(scheme, out, DATA)
    program = diamond.compile(scheme, root=DATA)
    state = diamond.restore(program, out)
    inputs = np.load(DATA / "points.npz")["x"][:4]
    leaves = jax.tree.leaves_with_path(program.params(state))
    return {
        "metrics": result.metrics,
        "params": {
            ".".join(str(part.key) for part in path): leaf.tolist()
            for path, leaf in leaves
        },
        "probabilities": jax.nn.softmax(program.model(state)(inputs)).tolist(),
    }


def record(folder):
    file = folder / "tiny.diamond"
    scheme = diamond.load(file)
    expected = {}
    with tempfile.TemporaryDirectory() as scratch:
        out = Path(scratch) / "run"
        expected["stored"] = read_values(scheme, out)
        # An export averages the replicas in fp64, so its last bit may differ.
        diamond.export(out, export := Path(scratch) / "weights.safetensors")
        expected["exported"] = {k: x.tolist() for k, x in load_file(export).items()}
        # A lock names the host that wrote it.
        shutil.copytree(out, folder / "run", ignore=shutil.ignore_patterns("*.lock"))
        expected["resumed"] = read_values(diamond.load(file, "train.steps=8"), out)
    (folder / "expected.json").write_text(json.dumps(expected) + "\n")


if __name__ == "__main__":
    release = Path(sys.argv[1])
    record(release)
    pack(release)
