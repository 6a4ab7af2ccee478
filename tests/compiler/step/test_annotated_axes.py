"""Flax's annotations that name a mesh axis say which dims that axis shards."""

from collections.abc import Iterator
from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from jax.sharding import PartitionSpec

import diamond
from diamond.compiler.program.program import Program
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.load import load_text
from tests.helpers.modules import WIDTH, Ladder, numbers_at, squares

TENSOR = "mesh { model = 2 }; parallelism { tensor over model }"
BOTH = "mesh { data = 2; model = 2 }; parallelism { %s over data; tensor over model }"
WHOLE, ROWS, COLUMNS = (), (("model",), ()), ((), ("model",))


@pytest.fixture(autouse=True)
def _in_fp64() -> Iterator[None]:
    with jax.enable_x64(True):
        yield


class Pair(nnx.Module):
    """Two layers with the given annotations."""

    def __init__(self, rngs: nnx.Rngs, up: Any, down: Any, hidden: int) -> None:
        init = nnx.with_partitioning(nnx.initializers.normal(0.3), up)
        self.up = nnx.Linear(WIDTH, hidden, use_bias=False, kernel_init=init, rngs=rngs)
        self.down = nnx.Param(rngs.params.normal((hidden, WIDTH)), out_sharding=down)

    def __call__(self, x: jax.Array) -> jax.Array:
        return jnp.tanh(self.up(x)) @ self.down[...]


def pair(up: Any = (None, "model"), down: Any = ("model",), hidden: int = 12) -> Any:
    return lambda rngs: Pair(rngs, up, down, hidden)


def compiled(text: str, model: Any, optimizer: str = "sgd") -> Program:
    train = f"train {{ optimizer = {optimizer}(lr = 0.1); precision = fp64 }}"
    scheme, _ = load_text(f"{text}\n{train}")
    return diamond.compile(scheme, model=model, loss=squares, batch=numbers_at(0))


def find_cuts(text: str, model: Any) -> list[Any]:
    return [tensor.cuts for tensor in compiled(text, model).plan.tensors]


@pytest.mark.parametrize(
    ("model", "down", "up"),
    [
        (pair(), ROWS, COLUMNS),
        (pair(PartitionSpec(None, "model"), None), WHOLE, COLUMNS),
        (pair(("data", ("fsdp", "model")), ("data", None)), WHOLE, COLUMNS),
        (pair(hidden=13), ROWS, COLUMNS),
        (pair(down=("mlp", None)), ROWS, WHOLE),
    ],
    ids=["names", "spec", "tuple", "padded", "logical names come first"],
)
def test_the_axis_shards_the_dims_that_name_it(model: Any, down: Any, up: Any) -> None:
    assert find_cuts(TENSOR, model) == [down, up]


def test_a_rule_comes_first() -> None:
    def add_rule(dims: str) -> str:
        return TENSOR.replace("over model", f'over model; shard "down" {dims}')

    assert find_cuts(add_rule("(mlp, _)"), pair()) == [ROWS, WHOLE]
    assert find_cuts(add_rule("(_, _)"), pair()) == [WHOLE, COLUMNS]


def test_zero_chooses_its_own_dims() -> None:
    text = BOTH % "zero(stage = 3)"
    assert find_cuts(text, pair((None, ("data", "model")))) == find_cuts(text, pair())


def test_the_axis_of_experts_shards_the_dims_that_name_it() -> None:
    model = pair(down=(("data", "model"), None))
    cuts = find_cuts(BOTH % "expert(experts = 12)", model)
    assert cuts == [(("data",), ()), COLUMNS]


def test_the_blocks_of_a_pipeline_are_sharded_by_their_annotations() -> None:
    def model(rngs: nnx.Rngs) -> nnx.Module:
        ladder = Ladder(rngs)
        ladder.blocks = nnx.List([pair()(rngs) for _ in range(2)])
        return ladder

    down, up, *_ = find_cuts(BOTH % "pipeline(microbatches = 2)", model)
    assert (down, up) == ((("data",), *ROWS), (("data",), *COLUMNS))


def test_the_annotations_of_linen_are_read() -> None:
    init = nn.with_partitioning(nn.initializers.normal(), (None, "model"))
    layer = nn.Dense(WIDTH, use_bias=False, kernel_init=init)

    def model(rngs: nnx.Rngs) -> nnx.Module:
        return nnx.bridge.ToNNX(layer, rngs=rngs).lazy_init(jnp.ones((1, WIDTH)))

    assert find_cuts(TENSOR, model) == [COLUMNS]
    # Linen's own constraint would fail on a manual axis, and on a missing one.
    for text in TENSOR, "mesh { data = 2 }; replicas over data {}":
        program = compiled(text, model)
        state, _ = program.step(program.init(jax.random.key(0)), numbers_at(0))
        assert np.isfinite(program.evaluate(state, numbers_at(1))["loss"])


@pytest.mark.slow
def test_muon_trains_a_padded_dim_as_on_one_device() -> None:
    def train(text: str) -> Any:
        program = compiled(text, pair(hidden=13), "muon")
        state = program.init(jax.random.key(0))
        for step in range(3):
            state, _ = program.step(state, numbers_at(step))
        return jax.tree.leaves(program.params(state))

    for sharded, whole in zip(train(TENSOR), train(""), strict=True):
        np.testing.assert_allclose(sharded, whole, atol=1e-10)


@pytest.mark.parametrize(
    ("text", "reason", "advice"),
    [
        (
            TENSOR.replace("model", "chip"),
            "name `model`, which the mesh lacks",
            "rename the axis `chip` to `model`, or add rules",
        ),
        (
            "mesh { model = 2; chip = 2 }\n"
            "parallelism { zero over model; tensor over chip }",
            "name `model`, but not `chip`",
            "put `tensor` over `model`, or add rules",
        ),
    ],
    ids=["missing", "other"],
)
def test_other_axes_are_named_in_the_error(text: str, reason: str, advice: str) -> None:
    with pytest.raises(SchemeError) as refusal:
        compiled(text, pair())
    [diagnostic] = refusal.value.diagnostics
    assert diagnostic.code == "D107"
    assert diagnostic.message.endswith(reason)
    assert str(diagnostic.help).startswith(advice)
