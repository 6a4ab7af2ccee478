"""Compares what today's code finds with what a release recorded."""

import json
from importlib import metadata
from pathlib import Path

import numpy as np
import pytest

import diamond
from diamond.runtime.base.weights.safetensors import read_tensors

TIMINGS = ("seconds", "examples_per_second", "tokens_per_second", "seconds_left")


def mark_current_slow(folders):
    """Returns folders as test cases, of which those of the current version are slow.

    Until the version is raised, many other tests open what this release writes.
    """
    version, slow = metadata.version("diamondc"), pytest.mark.slow
    return [
        pytest.param(x, marks=slow) if Path(x).parts[0] == version else x
        for x in folders
    ]


def assert_has(found, expected, place=()):
    """Asserts that JSON has all that is expected, but for timings and rounding."""
    if isinstance(expected, dict):
        for key in expected.keys() - TIMINGS:
            assert_has(found[key], expected[key], (*place, key))
    elif isinstance(expected, list):
        for index, pair in enumerate(zip(found, expected, strict=True)):
            assert_has(*pair, (*place, index))
    elif isinstance(expected, float):
        assert found == pytest.approx(expected, rel=1e-5), place
    else:
        assert found == expected, place


def read_lines(path):
    return [json.loads(line) for line in Path(path).read_text().splitlines()]


def assert_weights(run, expected, atol=0.0):
    """Asserts that a run exports the expected tensors, and no others."""
    # The recorded tensors are the run's own, also where it has quantized its base.
    diamond.export(run, "weights.safetensors", merge_into="rounded")
    tensors = read_tensors(Path("weights.safetensors"))
    Path("weights.safetensors").unlink()
    assert tensors.keys() == expected.keys()
    for name, values in expected.items():
        np.testing.assert_allclose(tensors[name], values, 0, atol, err_msg=name)


def drop_wording(status):
    """Returns a status without the sentences of its promise, which may be reworded."""
    if (privacy := status["privacy"]) is None:
        return status
    kept = privacy.keys() - {"unit", "outside"}
    return status | {"privacy": {key: privacy[key] for key in kept}}
