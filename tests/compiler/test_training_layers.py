"""Batch statistics and dropout under every exchange and every strategy, in fp64.

`make sweep` and `make test-all` compare with the reference engine:

* every legal combination of rule, centralization and codec over one axis;
* every strategy that such models support, inside or outside of exchanges in which one
  choice of the three is not the default.
"""

import functools
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, NamedTuple

import jax
import pytest

import diamond
from diamond.compiler.program.build import build_program
from diamond.compiler.program.program import Program
from diamond.compiler.step.task import Task
from diamond.dsl.legality.rules import check_legality
from diamond.dsl.vocabulary import (
    Axis,
    Call,
    Digits,
    Ensemble,
    Features,
    Int8,
    Mlp,
    Parallel,
    Pipeline,
    Proximal,
    Qsgd,
    Scheme,
    Tensor,
    Text,
    Train,
    Transformer,
    Zero,
)
from diamond.runtime.core.tasks.task import make_task
from tests.helpers import products
from tests.helpers.training_layers import (
    Layered,
    Net,
    batch_at,
    compare_with_reference,
    squares,
)

STEPS = 10
LARGE = functools.partial(Net, hidden=300)  # `onebit` does not encode small tensors
PERCEPTRON = Mlp(width=4, layers=1, norm="batchnorm", dropout=0.2)
TRANSFORMER = Transformer(layers=1, width=8, heads=2, context=8, dropout=0.2)
# A bias before a batch norm has only rounding noise for a gradient. A proximal term
# or delay compensation feeds it back, and Adam multiplies it by about lr / eps at each
# step, so eps must be larger.
DAMPED = Call("adam", (("learning_rate", 0.003), ("eps", 0.01)))


class Case(NamedTuple):
    """A strategy with a model: one of the caller's own, or one of the language."""

    strategy: Any
    own_model: Any = None
    model: Any = None
    data: Any = None


CASES = {
    "zero_1": Case(Zero(1), Net),
    "zero_2": Case(Zero(2), Net),
    "zero_3": Case(Zero(3), Net),
    "zero_2_int8": Case(Zero(2, Int8(block=4)), Net),
    "zero_3_qsgd": Case(Zero(3, Qsgd(bits=4, bucket=4)), Net),
    "tensor": Case(Tensor(), None, TRANSFORMER, Text(batch=4)),
    "features": Case(Features(), None, PERCEPTRON, Digits(batch=16)),
    "ensemble": Case(Ensemble(), None, PERCEPTRON, Digits(batch=16)),
    "gpipe": Case(Pipeline("gpipe", microbatches=2), Layered),
    "one_f_one_b": Case(Pipeline("one_f_one_b", microbatches=2), Layered),
    "interleaved": Case(Pipeline("interleaved", microbatches=2, chunks=2), Layered),
}


@pytest.fixture(autouse=True)
def _in_fp64() -> Iterator[None]:
    with jax.enable_x64(True):
        yield


@pytest.mark.sweep(count=500)
def test_all_exchanges_over_one_axis(deal) -> None:
    for scheme in deal(products.list_one_axis("fp64")):
        model = LARGE if products.has_onebit(scheme) else Net
        compare_with_reference(_build_own(scheme, model), steps=STEPS)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("name", CASES)
def test_all_strategies_beside_exchanges(name: str) -> None:
    schemes = list(_combine(CASES[name]))
    assert len(schemes) > 10
    for scheme in schemes:
        if scheme.model is not None:
            data = diamond.open_data(scheme)
            compare_with_reference(diamond.compile(scheme), data.batch_at, STEPS)
        else:
            program = _build_own(scheme, CASES[name].own_model)
            compare_with_reference(program, steps=STEPS)


def _build_own(scheme: Scheme, model: Any) -> Program:
    """Compiles a scheme for a model of the caller's own."""
    if model is Layered:  # its stages depend on the scheme
        return diamond.compile(scheme, model=model, loss=squares, batch=batch_at(0))
    shapes = {n: jax.ShapeDtypeStruct(x.shape, x.dtype) for n, x in batch_at(0).items()}
    return build_program(scheme, _make_task(scheme.train, model), shapes)


@functools.cache
def _make_task(train: Train, model: Any) -> Task:
    """Returns the same task for all schemes, so that the reference compiles once."""
    return make_task(Scheme("own", train=train), model=model, loss=squares)


def _combine(case: Case) -> Iterator[Scheme]:
    """Yields the legal schemes with a strategy over one axis, and copies over another.

    The models of an ensemble are outside, and all other strategies inside of a copy.
    """
    for exchange in products.star("fp64"):
        [replicas] = exchange.replicas
        mesh = [Axis(replicas.axis, 2), Axis("part", 2)]
        if isinstance(case.strategy, Ensemble):
            mesh.reverse()
        rule = replicas.consistency
        has_proximal = isinstance(getattr(rule, "correction", None), Proximal)
        if has_proximal or getattr(rule, "compensation", None) == "dc":
            exchange = replace(
                exchange, train=replace(exchange.train, optimizer=DAMPED)
            )
        scheme = replace(
            exchange,
            model=case.model,
            data=case.data,
            mesh=tuple(mesh),
            parallelism=(Parallel(case.strategy, "part"),),
        )
        if not any(finding.severity == "error" for finding in check_legality(scheme)):
            yield scheme
