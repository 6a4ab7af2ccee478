"""Muon gets the hidden matrices, each read as inputs x outputs."""

import jax
import numpy as np
import optax
import pytest
from flax import nnx

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.core.tasks import built_in
from diamond.runtime.core.tasks.task import make_task
from tests.helpers.roles import find_matrix

MUON = "train { optimizer = muon(lr = 0.02); steps = 2 }\n"
TRANSFORMER = """
model transformer { layers = 2; width = 8; heads = 2; context = 8
  bias = all; positions = learned }
data text { batch = 4 }
"""


@pytest.mark.parametrize(
    ("path", "dims", "expected"),
    [
        ("out/kernel", "heads head_dim embed", ((0, 1), (2,))),
        ("kv/kernel", "embed kv kv_heads head_dim", ((0,), (2, 3))),
        ("query/kernel", "embed heads none", ((0,), (1, 2))),
        ("up/kernel", "embed gate mlp", ((0,), (2,))),
        ("up", "expert embed gate mlp", ((1,), (3,))),
        (
            "c/kernel",
            "kernel_height kernel_width channels_in channels_out",
            ((0, 1, 2), (3,)),
        ),
        ("qkv/adapter/b", "rank qkv heads head_dim", ((0,), (2, 3))),
        ("qkv/bias", "qkv heads head_dim", None),
        ("head/kernel", "mlp classes", None),
        ("router/kernel", "embed none", None),
    ],
)
def test_dims_say_what_is_a_matrix(path, dims, expected):
    assert find_matrix(path, tuple(dims.split()), len(dims.split())) == expected


def test_each_matrix_of_a_block_is_orthogonalized_by_itself():
    task = make_task(load_text(TRANSFORMER + MUON)[0])
    rng = np.random.default_rng(0)
    grads = jax.tree.map(
        lambda x: rng.normal(size=x.shape).astype("f"), task.abstract_params()
    )

    def update(optimizer, grads):
        return jax.jit(lambda g: optimizer.update(g, optimizer.init(g), g)[0])(grads)

    updates = update(task.optimizer, grads)
    keys, alone = (
        tree["blocks"]["1"]["attention"]["qkv"]["kernel"][:, 1].reshape(8, 8)
        for tree in (updates, grads)
    )
    np.testing.assert_allclose(keys, update(optax.contrib.muon(0.02), alone), atol=1e-5)
    assert np.ptp(np.abs(updates["embed"])) < 1e-3  # Adam's first step has one size.
    _, muon, adam = task.optimizer_traits.describe().splitlines()[-3:]
    assert muon.count("blocks/*/") == muon.count("/kernel") == 4
    assert "embed, " in adam
    assert "places" in adam


class Unnamed(nnx.Module):
    def __init__(self, rngs):
        self.up = nnx.Linear(3, 2, rngs=rngs)


def test_a_model_without_names_or_a_batch_goes_by_rank():
    task = make_task(load_text(MUON)[0], model=Unnamed, loss=lambda model, batch: 0.0)
    assert "Muon: up/kernel\n" in task.optimizer_traits.describe()


@pytest.mark.filterwarnings("ignore:this checkpoint gave `muon`")
def test_a_run_in_which_the_head_had_muon_goes_on(tmp_path, monkeypatch):
    text = "model mlp { width = 4; layers = 1 }\ndata digits { batch = 8 }\n" + MUON
    with monkeypatch.context() as patch:
        patch.setattr("diamond.compiler.plan.roles.is_head", lambda path: False)
        # The built-in models are kept with their roles.
        for name in ("_build_shard", "_build_cached"):
            patch.setattr(built_in, name, getattr(built_in, name).__wrapped__)
        old = diamond.run(load_text(text)[0], tmp_path)
        momenta = diamond.restore(old.program, tmp_path).optimizer
    longer = load_text(text, overrides=["train.steps=3"])[0]
    moments = diamond.restore(diamond.compile(longer), tmp_path).optimizer
    before = momenta.inner_states["muon"].inner_state[0].mu["head"]["kernel"]
    adam = moments.inner_states["adam"].inner_state[0]
    np.testing.assert_array_equal(adam.mu["head"]["kernel"], before)
    assert (adam.nu["head"]["kernel"] >= before**2).all()
    assert diamond.run(longer, tmp_path).steps == 3
