"""A graph meets the rest of Diamond: it is certified, and follows the reference."""

import functools

import jax
import numpy as np
import pytest

import diamond
from diamond.compiler.backend.compat import iter_equations
from diamond.compiler.program.build import build_program
from diamond.dsl.load import load_text
from diamond.runtime.core.data.python.user_data import infer_batch_shapes
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.tasks.user_code.user_parts import UserParts
from diamond.runtime.extensions.external_models.front_ends import convert_for_training
from tests.helpers.comparison import follow_copies
from tests.helpers.conversion import Pair

torch = pytest.importorskip("torch", reason="needs torch")
pytestmark = pytest.mark.slow
nn = torch.nn


@functools.cache
def make_model(precision):
    from diamond.runtime.extensions.external_models.torch_parts import convert_module

    torch.manual_seed(0)
    model = nn.Sequential()
    model.embed, model.conv = nn.Embedding(12, 4), nn.Conv1d(3, 8, 2, bias=False)
    model.norm, model.drop, model.flat = nn.BatchNorm1d(8), nn.Dropout(), nn.Flatten()
    model.blocks = nn.Sequential(nn.Linear(24, 16), nn.Tanh(), nn.Linear(16, 8))
    model.head = nn.Linear(8, 4)
    return convert_module(model, 0, has_images=False, wants_logits=True)


def batch_at(step):
    numbers = np.random.default_rng(step).integers(12, size=(8, 4), dtype=np.int32)
    return {"x": numbers[:, :3], "y": numbers[:, 3] % 4}


def build(sharing, train):
    optimizer = "" if "optimizer =" in train else "optimizer = sgd(lr = 0.1)"
    scheme, _ = load_text(
        f"mesh {{ a = 2 }}\n{sharing}\ntrain {{ {train}\n{optimizer} }}"
    )
    shapes = infer_batch_shapes(batch_at(0))
    task = UserParts(make_model(scheme.train.precision)).make_task(
        scheme, None, shapes, None
    )
    program = build_program(scheme, task, shapes)
    program.certify()
    return Pair(program, ReferenceEngine(scheme, task))


def replicas(text=""):
    return f"replicas over a {{ {text} }}"


ZERO = "parallelism { zero(stage = 3) over a }"
CASES = {
    "int8": (replicas("consistency = local(every = 2); compression = int8"), ""),
    "fragments": (replicas("consistency = local(every = 2, fragments = 2)"), ""),
    "powersgd": (replicas("compression = powersgd(rank = 1)"), ""),
    "gossip": (replicas("centralization = gossip"), ""),
    "server": (replicas("centralization = parameter_server"), ""),
    "own statistics": (replicas(), "statistics = own"),
    "zero": (ZERO, "accumulate = 2; clip = 0.5"),
    "lora": (ZERO, 'adapt = lora(rank = 2); groups = [group(paths = ["norm/*"])]'),
    "muon": (replicas(), "optimizer = muon(lr = 0.01)"),
    "tensor": ('parallelism { tensor over a; shard "blocks/0/weight" (mlp, _) }', ""),
}


@pytest.mark.parametrize("name", CASES)
def test_it_follows_the_reference(name):
    jax.config.update("jax_enable_x64", True)
    sharing, train = CASES[name]
    pair = build(sharing, f"precision = fp64\n{train}")
    follow_copies(pair, batch_at, steps=4, tolerance=1e-10)


def test_offloaded_parameters_are_refused():
    with pytest.raises(ValueError, match="not built yet: use `offload = optimizer`"):
        build(replicas(), "offload = parameters")


def test_products_take_bf16():
    losses = []
    for precision in ("fp32", "bf16"):
        program = build(ZERO, f"precision = {precision}").program
        _, metrics = program.step(program.init(jax.random.key(0)), batch_at(0))
        losses.append(np.mean(metrics["loss"]))
    assert 0 < abs(losses[0] - losses[1]) < 0.02
    jaxpr = program.executables.trace_step(frozenset()).jaxpr.jaxpr
    products = (e for e in iter_equations(jaxpr) if e.primitive.name == "dot_general")
    assert {x.aval.dtype.name for e in products for x in e.invars} == {"bfloat16"}


@pytest.mark.parametrize(
    ("sharing", "train"),
    [
        (replicas(), "remat = block"),
        ("parallelism { pipeline(microbatches = 2) over a }", ""),
        ("parallelism { rows over a }", ""),
    ],
)
def test_what_needs_blocks_or_flaxs_tables_is_refused_as_such(sharing, train):
    scheme, _ = load_text(f"mesh {{ a = 2 }}\n{sharing}\ntrain {{ {train} }}")
    with pytest.raises(diamond.SchemeError, match=r"no repeated blocks|cannot split"):
        convert_for_training(scheme, UserParts(nn.Linear(1, 1)), False)
