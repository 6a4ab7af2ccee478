"""A run whose release guessed the roles of its arrays goes on with those roles."""

import jax
import numpy as np
import pytest

import diamond
from tests.releases.expected import assert_has, assert_weights

RELEASE = "a5aef68bb-roles/guessed_roles"
RUN = "run", "tiny.diamond", "--out=run", "--format=json"


def test_a_run_goes_on_twice(copy_release, call_json):
    expected = copy_release(RELEASE)
    call_json(*RUN, "--set=train.steps=6")
    assert_has(call_json(*RUN)["metrics"], expected["resumed"]["result"]["metrics"])
    assert_weights("run", expected["resumed"]["weights"], atol=1e-6)


@pytest.mark.filterwarnings("ignore:this checkpoint gave `muon`")
def test_a_compiled_program_restores_it(copy_release):
    weights = copy_release(RELEASE)["stored"]["weights"]
    program = diamond.compile(diamond.load("tiny.diamond"))
    assert program.task.roles["kernels"].kind == "matrix"
    with pytest.warns(UserWarning, match="resetting a part of the exchanges' state"):
        state = diamond.restore(program, "run")
    for keys, x in jax.tree.leaves_with_path(program.params(state)):
        name = jax.tree_util.keystr(keys, simple=True, separator=".")
        np.testing.assert_allclose(x, weights[name], 0, 1e-7)
