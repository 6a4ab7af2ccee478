"""Any number of devices shares a model, over any axes, and trains as one device."""

from dataclasses import replace
from pathlib import Path

import jax
import numpy as np
import pytest

from diamond.compiler.parallelism.padding import Padding, ParamShapes
from diamond.compiler.parallelism.sharding import drop_gathered_axes, shard_tensors
from diamond.compiler.passes.begin_plan import make_mesh_axes
from diamond.compiler.passes.trace_task import list_tensors, plan_scheme
from diamond.compiler.plan import TensorSpec, to_local_tensor
from diamond.dsl.load import load_scheme
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.tasks.task import make_task
from tests.helpers.odd_meshes import (
    MUON,
    Tokens,
    assert_close,
    choose_tokens,
    draw_odd,
    follow_reference,
    odd_scheme,
    task_of,
    train,
)

EXPERTS = "experts = 2; top_k = 1; balance = 0"
SMOOTHED = "loss = cross_entropy(smoothing = 0.1, z_loss = 0.01)"
LIKE_ONE_DEVICE = {
    "three": ("gpu = 3", "zero over gpu", MUON),
    "five": ("gpu = 5", "zero(stage = 2) over gpu", "accumulate = 2"),
    "six": ("gpu = 6", "zero(stage = 1) over gpu", "average = ema(decay = 0.5)"),
    "seven": ("gpu = 7", "zero over gpu", "remat = block", "layers = 2"),
    "2 x 3": ("node = 2; gpu = 3", "zero over node, gpu", MUON),
    "3 x 2": ("node = 3; gpu = 2", "zero(stage = 1) over node, gpu", MUON),
    "sequence": ("node = 2; gpu = 3", "zero over node, gpu; sequence over gpu"),
    "only sequence": ("gpu = 3", "zero(stage = 2) over gpu; sequence over gpu"),
    "experts": (
        *("node = 3; gpu = 2", "zero over node, gpu; expert(capacity = 2) over gpu"),
        *(MUON, EXPERTS),
    ),
    "experts outside": (
        "node = 2; gpu = 3",
        "zero(stage = 1) over node, gpu; expert(capacity = 2) over node",
        *("", EXPERTS),
    ),
    "vocabulary": ("gpu = 4", "tensor over gpu", SMOOTHED),
    "own head": ("node = 3; gpu = 2", "zero over node; tensor over gpu", MUON, ""),
    "offload": (
        *("node = 3; gpu = 2", "zero over node; tensor over gpu"),
        *("offload = parameters", "layers = 2"),
    ),
    "offloaded optimizer": (
        "gpu = 3",
        "zero(stage = 1) over gpu",
        "offload = optimizer",
    ),
    "adapters": ("gpu = 3", "zero over gpu", "adapt = lora(rank = 16, base = int8)"),
}
LOCAL = "replicas over site { consistency = local(every = 2, outer = nesterov); %s }\n"
ZERO = "parallelism { zero over gpu }"
LIKE_THE_REFERENCE = {
    "sign": ("gpu = 5", "zero(compression = sign(block = 8)) over gpu"),
    "two axes": (
        "node = 2; gpu = 3",
        "zero(stage = 2, compression = qsgd(bits = 4, bucket = 8)) over node, gpu",
    ),
    "shared outside": (
        "node = 2; gpu = 3",
        "zero(compression = int8(block = 8)) over node, gpu; expert over node",
        *("", EXPERTS),
    ),
    "replicas": ("site = 2; gpu = 3", LOCAL % "compression = sign(block = 8)" + ZERO),
    "server": (
        "site = 2; gpu = 3",
        "replicas over site { centralization = parameter_server\n"
        f"compression = sign(block = 8) }}\n{ZERO}",
    ),
    "pipeline": (
        "stage = 2; gpu = 3",
        "pipeline(microbatches = 2) over stage; zero over gpu",
        *(MUON, "layers = 3; tied = true"),
    ),
    "stages with a vocabulary": (
        "stage = 2; gpu = 2",
        "pipeline(microbatches = 2) over stage; tensor over gpu",
        *("", "layers = 2; tied = true"),
    ),
}
CLUSTERS = sorted(Path("examples/clusters").glob("*.diamond"))


@pytest.fixture(autouse=True)
def _in_fp64():
    with jax.enable_x64(True):
        yield


@pytest.mark.parametrize("path", CLUSTERS, ids=lambda path: path.stem)
def test_a_published_layout_is_accepted(path):
    scheme, warnings = load_scheme(path)
    assert scheme.name == path.stem and not warnings


def test_a_device_holds_its_share_of_llama_for_every_count():
    scheme, _ = load_scheme(Path("examples/clusters/llama_8b.diamond"))
    # One block stands for all 32, which are slow to trace.
    shallow = replace(scheme, model=replace(scheme.model, layers=1))
    tensors = list_tensors(make_task(shallow, Tokens(8)))
    repeats = [32 if tensor.path.startswith("blocks/") else 1 for tensor in tensors]
    total = np.dot([tensor.elements for tensor in tensors], repeats)
    assert total == 8_030_261_248
    [axis] = make_mesh_axes(scheme)
    for size in range(2, 129):
        sharded = shard_tensors(tensors, [replace(axis, size=size)])
        held = [to_local_tensor(x, {axis.name: size}).elements for x in sharded]
        assert np.dot(held, repeats) <= 1.1 * total / size, size


@pytest.mark.parametrize(
    ("shape", "dims", "cuts"),
    [
        ((12, 600), (), ((), ("gpu", "node"))),  # Of divisible dims, the largest.
        ((12, 601), (), (("gpu", "node"), ())),  # Any such dim goes before padding.
        ((7, 59), (), ((), ("gpu", "node"))),
        ((5, 5), (), ()),
        ((2, 16, 20), ("expert", "embed", "mlp"), (("gpu",), (), ("node",))),
    ],
)
def test_the_dim_that_zero_cuts(shape, dims, cuts):
    strategies = "zero(stage = 1) over node, gpu; expert over gpu"
    axes = make_mesh_axes(odd_scheme("node = 3; gpu = 2", strategies, "", EXPERTS))
    [tensor] = shard_tensors([TensorSpec("w", shape, "float32", dims)], axes)
    assert tensor.cuts == cuts
    assert drop_gathered_axes(tensor, axes).axes == (("gpu",) if dims else ())


def test_an_array_has_the_padding_of_the_longest_path():
    even, odd = ParamShapes((6,), (6,), (6,)), ParamShapes((5,), (5,), (6,))
    padding = Padding({"kernel": odd, "head/kernel": even})
    moments = {"mu": {"kernel": np.ones((2, 6)), "head": {"kernel": np.ones((2, 6))}}}
    shapes = jax.tree.map(np.shape, padding.to_true(moments))
    assert shapes == {"mu": {"kernel": (2, 5), "head": {"kernel": (2, 6)}}}


def test_a_layer_may_be_named_like_a_moment():
    even, odd = ParamShapes((2,), (2,), (2,)), ParamShapes((5,), (6,), (6,))
    padding = Padding({"w": odd, "mu/w": even})
    assert padding.find_true_shape("optimizer/0/mu/w", (6,)) == (5,)


def test_a_slower_link_carries_only_a_shard():
    def count_bytes(mesh, strategies):
        scheme = odd_scheme(mesh, strategies)
        plan = plan_scheme(scheme, task_of(scheme), Tokens(8).example_shapes())
        return plan.wire_bytes()

    both = count_bytes("node = 2; gpu = 4", "zero over node, gpu")
    assert both["gpu"] == count_bytes("gpu = 4", "zero over gpu")["gpu"]
    alone = count_bytes("node = 2", "zero over node")["node"]
    assert both["node"] == pytest.approx(alone / 4, rel=0.01)


@pytest.mark.fast_cases("three", "3 x 2", "sequence", "experts", "vocabulary")
@pytest.mark.parametrize("name", LIKE_ONE_DEVICE)
def test_a_mesh_trains_as_one_device(name):
    scheme = odd_scheme(*LIKE_ONE_DEVICE[name])
    program, state = follow_reference(scheme)
    assert program.executables.padding.shapes
    alone = replace(scheme, mesh=(), parallelism=())
    engine, data = ReferenceEngine(alone, task_of(alone)), choose_tokens(scheme)
    truth = train(engine, data, num_steps=3)
    assert_close(program.params(state), engine.params(truth))
    examples = data.batch_at(9)
    loss = engine.evaluate(truth, examples)["loss"]
    assert program.evaluate(state, examples)["loss"] == pytest.approx(loss, abs=1e-9)


@pytest.mark.fast_cases("two axes", "replicas")
@pytest.mark.parametrize("name", LIKE_THE_REFERENCE)
def test_codecs_and_stages_follow_the_reference(name):
    program, _ = follow_reference(odd_scheme(*LIKE_THE_REFERENCE[name]))
    assert program.executables.padding.shapes


@pytest.mark.sweep(count=200)
def test_a_drawn_mesh(seed):
    follow_reference(draw_odd(seed), num_steps=6)
