"""Schemes whose devices hold columns of the data, over a tiny perceptron."""

import functools
from typing import Any

import jax
import numpy as np

from diamond.compiler.program.build import build_program
from diamond.compiler.program.program import Program
from diamond.compiler.step.task import Task
from diamond.dsl.vocabulary import Mlp, Scheme
from diamond.runtime.core.tasks.task import make_task
from tests.helpers.shards import cut_scheme

CLASSES, EXAMPLES, SHAPE = 4, 16, (8, 3)
MODEL = Mlp(width=8, layers=2)


class Images:
    """What a model of the language is told about its data."""

    num_classes = CLASSES

    def __init__(self, num_examples: int = EXAMPLES) -> None:
        self.num_examples = num_examples

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes of a batch."""
        x = jax.ShapeDtypeStruct((self.num_examples, *SHAPE), np.float32)
        return {"x": x, "y": jax.ShapeDtypeStruct((self.num_examples,), np.int32)}


def columns_scheme(
    *axes: tuple[str, int, Any], model: Mlp = MODEL, **train: Any
) -> Scheme:
    """Returns a scheme of a perceptron over some axes; see `tests.helpers.shards`."""
    return cut_scheme(*axes, model=model, **train)


def columns_task(scheme: Scheme) -> Task:
    """Returns the task of such a scheme, the same for the same model and training."""
    return _task(Scheme("alone", model=scheme.model, train=scheme.train))


@functools.cache
def _task(scheme: Scheme) -> Task:
    return make_task(scheme, Images())


def columns_program(scheme: Scheme) -> Program:
    """Compiles such a scheme."""
    return build_program(scheme, columns_task(scheme), Images().example_shapes())


def images_at(step: int, num_examples: int = EXAMPLES) -> dict[str, np.ndarray]:
    """Returns the batch of a step: a function of the step alone."""
    draw = np.random.default_rng(step)
    x = draw.normal(size=(num_examples, *SHAPE)).astype(np.float32)
    return {"x": x, "y": draw.integers(0, CLASSES, num_examples, dtype=np.int32)}
