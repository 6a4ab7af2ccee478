"""Schemes whose devices divide no dim of the model, or whose `zero` has two axes."""

import functools
import math
import random
from dataclasses import replace

import jax
import numpy as np

from diamond.compiler.program.build import build_program
from diamond.dsl.legality.training import count_batch_parts
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import (
    Axis,
    Parallel,
    Replicas,
    Sequence,
    Sign,
    Tensor,
    Zero,
)
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.tasks.task import make_task
from tests.helpers import products
from tests.helpers.shards import CODED, ZEROS

# No count of devices from 3 to 7 divides these, except 4 the width.
VOCAB, WIDTH, TOKENS = 53, 16, 12
# This preconditioning depends on whether a matrix is tall, which padding could change.
MUON = 'optimizer = muon(lr = 0.02, preconditioning = "aol", adaptive = true)'


class Tokens:
    """What a model is told about its data."""

    num_classes = VOCAB

    def __init__(self, num_examples):
        self.num_examples = num_examples

    def example_shapes(self):
        shape = jax.ShapeDtypeStruct((self.num_examples, TOKENS), np.int32)
        return {"x": shape, "y": shape}

    def batch_at(self, step):
        shape = self.num_examples, TOKENS + 1
        rows = np.random.default_rng(step).integers(0, VOCAB, shape, dtype=np.int32)
        return {"x": rows[:, :-1], "y": rows[:, 1:]}


def odd_scheme(mesh, blocks, train="", model="tied = true"):
    """Returns a scheme in fp64 that clips, from the contents of its blocks."""
    model = model if "layers" in model else f"layers = 1; {model}"
    train = train if "optimizer" in train else f"optimizer = adam(lr = 0.01); {train}"
    blocks = blocks if "{" in blocks else f"parallelism {{ {blocks} }}"
    return load_text(
        f"model transformer {{ width = {WIDTH}; heads = 4; context = {TOKENS}\n"
        f"  expansion = 2; {model} }}\n"
        f"train {{ steps = 10; precision = fp64; clip = 0.5; {train} }}\n"
        f"mesh {{ {mesh} }}\n{blocks}"
    )[0]


def choose_tokens(scheme):
    """Returns data with the least batch from 4 on that a scheme splits evenly."""
    num_parts = count_batch_parts(scheme)
    return Tokens(num_parts * math.ceil(4 / num_parts))


@functools.cache
def task_of(scheme):
    return make_task(scheme, Tokens(1))


def compile_odd(scheme, data):
    return build_program(scheme, task_of(scheme), data.example_shapes())


def train(trainer, data, num_steps):
    """Returns the state after some steps of a program or of a reference engine."""
    state = trainer.init(jax.random.key(0))
    for step in range(num_steps):
        state, _ = trainer.step(state, data.batch_at(step))
    return state


def assert_close(found, expected, tolerance=1e-9):
    """Compares two trees, whose arrays must have the same shapes."""
    for x, y in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        assert np.shape(x) == np.shape(y)
        np.testing.assert_allclose(x, y, rtol=0, atol=tolerance)


def assert_padding_is_zero(program, state):
    padding = program.executables.padding
    params = jax.device_get(state.params)
    assert_close(padding.to_stored(padding.to_true(params)), params, tolerance=0)


def follow_reference(scheme, num_steps=3):
    """Trains beside the reference engine, and returns the program and its state."""
    data = choose_tokens(scheme)
    program, engine = (
        compile_odd(scheme, data),
        ReferenceEngine(scheme, task_of(scheme)),
    )
    program.certify()
    state, truth = train(program, data, num_steps), train(engine, data, num_steps)
    for member in range(engine.num_members):
        assert_close(
            program.member_params(state, member), engine.member_params(truth, member)
        )
    assert_padding_is_zero(program, state)
    return program, state


def draw_odd(seed):
    """Draws a legal scheme that pads on at most 7 devices, perhaps with exchanges."""
    return products.draw_legal(_draw_any, seed)


def _draw_any(rng: random.Random):
    layouts = [
        *({"host": size} for size in (3, 5, 6, 7)),
        *({"host": a, "chip": b} for a, b in ((2, 3), (3, 2))),
        *({"host": a, "lane": b} for a, b in ((2, 3), (3, 2), (1, 3))),
        {"host": 3, "layer": 2},
        *[{"site": 2, "host": 3}, {"site": 2, "lane": 3}, {"site": 3, "layer": 2}] * 3,
    ]
    sizes = rng.choice(layouts)
    zero = rng.choice((*ZEROS, *ZEROS, *CODED, Zero(1, Sign(block=8))))
    strategies = {
        "host": [zero],
        "chip": [zero],
        "lane": [zero, Sequence()],
        "layer": [Tensor()],
    }
    exchange = {
        "centralization": rng.choice(products.CENTRALIZATIONS),
        "consistency": rng.choice(products.RULES),
        "compression": rng.choice(products.CODECS),
    }
    train = rng.choice(("", MUON, "accumulate = 2", "average = ema(decay = 0.5)"))
    return replace(
        odd_scheme("", "", train, rng.choice(("tied = true", "bias = all"))),
        mesh=tuple(Axis(name, size) for name, size in sizes.items()),
        parallelism=tuple(
            Parallel(each, name) for name in sizes for each in strategies.get(name, ())
        ),
        replicas=(Replicas("site", **exchange),) if "site" in sizes else (),
    )
