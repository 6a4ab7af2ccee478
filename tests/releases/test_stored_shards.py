"""A run whose release kept odd parameters whole goes on with the state that it has."""

import jax
import numpy as np
import pytest

import diamond
from tests.releases.expected import assert_has, assert_weights

FEATURES = ["odd_zero", "odd_vocabulary"]
RUN = "run", "tiny.diamond", "--out=run", "--format=json"


@pytest.mark.parametrize("feature", FEATURES)
def test_a_run_goes_on_twice(feature, copy_release, call_json):
    expected = copy_release(f"ec5615ce/{feature}")
    call_json(*RUN, "--set=train.steps=6")
    assert_has(call_json(*RUN)["metrics"], expected["resumed"]["result"]["metrics"])
    assert_weights("run", expected["resumed"]["weights"], atol=1e-6)


def test_a_run_pads_once_it_has_other_devices(copy_release):
    copy_release("ec5615ce/odd_zero")
    scheme = diamond.load("tiny.diamond", overrides=["mesh.gpu=6"])
    result = diamond.run(scheme, "run")
    assert result.steps == 9
    assert result.program.executables.padding.shapes


@pytest.mark.slow
def test_its_step_has_a_branch_after_the_run_has_begun_to_pad(copy_release):
    copy_release("ec5615ce/odd_zero")
    scheme = diamond.load("tiny.diamond", overrides=["train.steps=5"])
    moved = diamond.load("tiny.diamond", overrides=["mesh.gpu=6", "train.steps=5"])
    diamond.run(moved, "run")
    result = diamond.run(scheme, "branch", branch_from="run/checkpoints/step-00000004")
    assert result.steps == 5


@pytest.mark.parametrize("feature", FEATURES)
def test_a_compiled_program_restores_it(feature, copy_release):
    weights = copy_release(f"ec5615ce/{feature}")["stored"]["weights"]
    program = diamond.compile(diamond.load("tiny.diamond"))
    assert program.executables.padding.shapes
    with pytest.warns(UserWarning, match="resetting the codec's"):
        state = diamond.restore(program, "run")
    for keys, x in jax.tree.leaves_with_path(dict(program.params(state))):
        name = jax.tree_util.keystr(keys, simple=True, separator=".")
        np.testing.assert_allclose(x, weights[name], 0, 1e-7)
