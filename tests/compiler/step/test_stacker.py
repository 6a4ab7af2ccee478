"""A state with stacks of blocks trains, evaluates and resumes as one without does."""

import dataclasses

import jax
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.compiler.parallelism.layers import block_loop
from diamond.compiler.program import executables
from diamond.compiler.program.build import build_program
from diamond.compiler.step import stacker
from diamond.compiler.step.stacker import StackedLeaf, Stacker, separate_leaves
from diamond.dsl.vocabulary import Int8, Local, Lora, Tensor, Zero
from diamond.runtime.core.tasks import built_in
from diamond.runtime.core.tasks.task import make_task
from tests.helpers.shards import MODEL, Tokens, cut_scheme, tokens_at

# From 11 blocks on, the order of the tree's keys is not that of the model.
DEEP = dataclasses.replace(MODEL, layers=11)
SITES = ("site", 2, {"consistency": Local(every=2), "compression": Int8(block=8)})
CASES = {
    "sites": ((SITES,), {"clip": 0.1}),
    "zero 1, padded": ((("host", 3, Zero(1)),), {}),
    "zero 3, tensor": ((("host", 2, Zero(3)), ("chip", 2, Tensor())), {}),
    "lora": ((SITES,), {"adapt": Lora(2)}),
    "dropout": ((), {"model": dataclasses.replace(DEEP, dropout=0.2), "accumulate": 2}),
}
RUN = """
model transformer { layers = 3; width = 8; heads = 2; context = 4 }
data text { batch = 4 }
train { steps = %d; optimizer = adamw(lr = 0.01); average = ema(decay = 0.9) }
mesh { site = 2 }
replicas over site { consistency = local(every = 2) }
"""


@pytest.fixture(autouse=True)
def _loop_over_few_blocks(monkeypatch):
    monkeypatch.setattr(block_loop, "MIN_LOOPED_BLOCKS", 3)
    monkeypatch.setattr(built_in, "_build_cached", built_in._build_model_task)


def count_stacked(tree):
    return sum(isinstance(x, StackedLeaf) for x in jax.tree.leaves(tree))


def test_only_what_every_block_has_becomes_one_argument():
    places = {f"blocks/{at}/{name}": (at, name) for at in range(3) for name in "wb"}
    blocks = {str(at): {"w": np.full(2, at, np.float32)} for at in range(3)}
    blocks["1"]["b"] = np.ones(2, np.float32)
    double = Stacker(places).jit(lambda tree: jax.tree.map(lambda x: 2 * x, tree))
    result = double({"mu": {"blocks": blocks}})
    assert count_stacked(result) == 3
    assert len(jax.tree.leaves(double.trace(result).in_avals)) == 2
    assert separate_leaves(result)["mu"]["blocks"]["2"]["w"].tolist() == [4, 4]


class Listed(nnx.Module):
    def __init__(self, rngs, has_tower=True):
        self.blocks = nnx.List(nnx.Linear(2, 2, rngs=rngs) for _ in range(3))
        self.tower = Listed(rngs, has_tower=False) if has_tower else None

    def __call__(self, x):
        y = x
        for block in self.blocks:
            y = block(y)
        return y + self.tower(x) if self.tower else y


class Scanned(nnx.Module):
    def __init__(self, rngs):
        self.kernels = nnx.Param(jax.random.normal(rngs(), (4, 2, 2)))

    def __call__(self, x):
        return jax.lax.scan(lambda x, w: (x @ w, None), x, self.kernels[...])[0]


def trace_own_model(model, train):
    """Returns the initial state of a user's model, once its step has been traced."""
    scheme = diamond.loads(f"train {{ remat = block; {train} }}")
    batch = {"x": np.ones((4, 2), np.float32)}
    own = diamond.compile(
        scheme, model=model, loss=lambda m, batch: m(batch["x"]).mean(), batch=batch
    )
    shapes, devices = own.executables.batch_shapes, jax.devices()[:1]
    program = build_program(scheme, own.task, shapes, devices, stacks_blocks=True)
    program.emit("jaxpr")
    return program.init(jax.random.key(0))


def test_frozen_layers_stay_single_although_their_paths_end_like_those_of_blocks():
    state = trace_own_model(
        Listed, 'groups = [group(paths = ["tower/*"], frozen = true)]'
    )
    assert count_stacked(state.params["blocks"]) == count_stacked(state.params) == 6


def test_blocks_that_the_model_stacks_itself_are_left_alone():
    assert not count_stacked(trace_own_model(Scanned, "accumulate = 2"))


def test_random_keys_stay_single_since_numpy_cannot_read_them():
    places = {f"blocks/{at}": (at, "") for at in range(3)}
    keys = {"blocks": [jax.random.key(at) for at in range(3)]}
    assert not count_stacked(Stacker(places).jit(lambda: keys)())


@pytest.mark.slow
@pytest.mark.parametrize("num_devices", [None, 1], ids=["whole", "folded"])
@pytest.mark.parametrize("name", CASES)
@jax.enable_x64(True)
def test_stacks_change_only_the_rounding(name, num_devices, monkeypatch):
    # Some arrays of a block are stacked, and the others are not.
    for module in (block_loop, stacker):
        monkeypatch.setattr(module, "MAX_STACKED_VALUES", 100)
    axes, settings = CASES[name]
    scheme, data = cut_scheme(*axes, **{"model": DEEP} | settings), Tokens()
    batches = [tokens_at(step, 12) for step in range(3)]
    shapes = {k: jax.ShapeDtypeStruct(x.shape, x.dtype) for k, x in batches[0].items()}
    task, results = make_task(scheme, data), []
    for stacks in (False, True):
        devices = jax.devices()[:num_devices]
        program = build_program(scheme, task, shapes, devices, stacks_blocks=stacks)
        state = program.init(jax.random.key(0))
        for batch in batches:
            state, _ = program.step(state, batch)
        assert bool(count_stacked(state)) == stacks
        params = program.params(state)
        assert not count_stacked(params)
        results.append((state, params, program.evaluate(state, batches[0])))
    if num_devices is None:
        program.certify()
    for plain, stacked in zip(*map(jax.tree.leaves, results), strict=True):
        np.testing.assert_allclose(stacked, plain, rtol=0, atol=1e-10)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:D06[23]")
def test_a_run_resumes_with_stacks(tmp_path, monkeypatch):
    made = []

    def make_stacker(*arguments):
        made.append(stacker.make_stacker(*arguments))
        return made[-1]

    def run(steps, folder):
        result = diamond.run(
            diamond.loads(RUN % steps), tmp_path / folder, progress=False
        )
        assert not count_stacked(result.program.init(jax.random.key(0)))
        return result.metrics["loss"], bool(made[-1].places)

    monkeypatch.setattr(executables, "make_stacker", make_stacker)
    run(1, "resumed")
    run(2, "resumed")
    loss, has_stacks = run(3, "resumed")
    assert has_stacks
    assert loss == run(3, "whole")[0]
