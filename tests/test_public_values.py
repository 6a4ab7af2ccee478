"""What the API hands out is plain: it can be mapped, pickled and imported alone."""

import copy
import dataclasses
import pickle
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import optax
import pytest
from flax import nnx, serialization

import diamond
from diamond.dsl.emit import emit_scheme
from tests.helpers.modules import Ladder, squares

ROOT = Path(__file__).parents[1]


def test_a_fresh_script_writes_a_scheme_without_jax():
    script = (
        "Log = Order = 1\n"
        "from diamond import *\n"
        "assert Log == Order == 1\n"
        "import builtins, diamond, sys\n"
        "Scheme('a', Mlp(), replicas=(Replicas('a', AUTO),)), SchemeError, Diagnostic\n"
        "assert compile is builtins.compile\n"
        "assert diamond.runtime.failures.DataError\n"
        "assert 'jax' not in sys.modules\n"
    )
    subprocess.run([sys.executable, "-c", script], check=True, cwd=ROOT)


@pytest.fixture(scope="module")
def in_stages():
    pipeline = diamond.Pipeline("interleaved", microbatches=2, chunks=2)
    program = diamond.compile(
        diamond.Scheme(
            "weights",
            mesh=(diamond.Axis("stage", 2),),
            parallelism=(diamond.Parallel(pipeline, "stage"),),
        ),
        model=lambda rngs: Ladder(rngs, blocks=4),
        loss=squares,
        optimizer=optax.sgd(0.1),
        batch={name: np.ones((4, 8), np.float32) for name in "xy"},
    )
    return program, program.init(jax.random.key(0))


def test_parameters_are_a_tree_with_each_leaf_once(in_stages):
    program, state = in_stages
    params = program.params(state)
    plain = nnx.to_pure_dict(nnx.state(program.model(state), nnx.Param))
    restored = serialization.from_bytes(params, serialization.to_bytes(params))
    for tree in (plain, pickle.loads(pickle.dumps(params)), restored):
        assert jax.tree.structure(tree) == jax.tree.structure(params)
        found, expected = map(jax.tree.leaves_with_path, (tree, plain))
        np.testing.assert_equal(*(dict(jax.device_get(x)) for x in (found, expected)))


def test_a_result_is_plain_data_and_keeps_its_program(tmp_path):
    text = "model mlp { width = 2 }; data digits {}; train { steps = 1 }"
    result = diamond.run(diamond.loads(text), tmp_path)
    assert dataclasses.asdict(result)["metrics"] == result.metrics
    unpickled = pickle.loads(pickle.dumps(result))
    assert unpickled == result
    with pytest.raises(ValueError, match=r"pickled: use `diamond\.restore`"):
        unpickled.load_model()
    assert isinstance(result.program, diamond.Program)
    for same in (copy.copy(result), dataclasses.replace(result, loss=None)):
        assert same.program is result.program
    assert result.load_model()(np.ones((1, 8, 8, 1), np.float32)).shape == (1, 10)


def test_the_inputs_of_a_table_are_a_tuple_by_default():
    assert (*diamond.Table("a.csv").inputs, "age") == ("age",)
    assert diamond.Table("a.csv").inputs == ()
    for settings, is_shown in (({}, False), ({"inputs": ()}, True)):
        table = diamond.Table("a.csv", target="y", **settings)
        text = emit_scheme(diamond.Scheme("a", diamond.Linear(), data=table))
        assert ("inputs" in text) == is_shown
