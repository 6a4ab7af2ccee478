"""Class weights and ignored tokens under every strategy, against the reference."""

import dataclasses

import jax
import numpy as np
import pytest

import diamond
from diamond.dsl.vocabulary import (
    Axis,
    Call,
    CrossEntropy,
    Ensemble,
    Local,
    Parallel,
    Pipeline,
    Replicas,
    Scheme,
    Sequence,
    Tensor,
    Text,
    Train,
    Transformer,
    Zero,
)
from diamond.runtime.core.reference import ReferenceEngine

MODEL = Transformer(layers=2, width=8, heads=2, context=8, positions="learned")
BATCH = 16
LAID = {
    "replicas": (Replicas("a"), 2),
    "loose": (Replicas("a", consistency=Local(2)), 1),
    "zero": (Parallel(Zero(3), "a"), 1),
    "tensor": (Parallel(Tensor(), "a"), 1),
    "sequence": (Parallel(Sequence(), "a"), 1),
    "pipeline": (Parallel(Pipeline(microbatches=2), "a"), 2),
    "ensemble": (Parallel(Ensemble(), "a"), 1),
}


def scheme_of(name: str) -> Scheme:
    """Returns a scheme of an axis with this role, inside which two replicas stand."""
    role, accumulate = LAID[name]
    is_copy = isinstance(role, Parallel) and not isinstance(role.strategy, Ensemble)
    names = ("b", "a") if is_copy else ("a", "b")
    roles = (role, Replicas("b"))
    # Spaces do not count, and a common letter counts five times.
    weights = tuple(5.0 if number == ord("e") else 1.0 for number in range(256))
    return Scheme(
        "weighted",
        MODEL,
        Text(batch=BATCH),
        Train(
            loss=CrossEntropy(weights, ignore=ord(" "), smoothing=0.1, z_loss=0.01),
            optimizer=Call("sgd", (("learning_rate", 0.5),)),
            steps=4,
            precision="fp64",
            accumulate=accumulate,
        ),
        mesh=tuple(Axis(name, 2) for name in names),
        replicas=tuple(r for r in roles if isinstance(r, Replicas)),
        parallelism=tuple(r for r in roles if isinstance(r, Parallel)),
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", LAID)
def test_weights_mean_the_same_however_a_batch_is_cut(name: str) -> None:
    scheme = scheme_of(name)
    data = diamond.open_data(scheme)
    with jax.enable_x64(True):
        program = diamond.compile(scheme)
        engines = program, ReferenceEngine(scheme, program.task)
        states, losses = [], []
        for engine in engines:
            state = engine.init(jax.random.key(0))
            for step in range(2):
                state, metrics = engine.step(state, data.batch_at(step))
            states.append(state)
            losses.append(np.mean(metrics["loss"]))
        np.testing.assert_allclose(*losses, rtol=1e-10)
        held_out = {name: array[:BATCH] for name, array in data.held_out().items()}
        reports = [
            e.evaluate(s, held_out) for e, s in zip(engines, states, strict=True)
        ]
        assert sorted(reports[0]) == sorted(reports[1])
        for metric, value in reports[0].items():
            np.testing.assert_allclose(value, reports[1][metric], rtol=1e-10)
    assert program.certify()


def test_the_reported_loss_is_that_of_the_targets_that_count() -> None:
    one = dataclasses.replace(scheme_of("replicas"), mesh=(), replicas=())
    program = diamond.compile(
        dataclasses.replace(one, train=Train(loss=CrossEntropy(ignore=ord(" "))))
    )
    state = program.init(jax.random.key(0))
    held_out = diamond.open_data(one).held_out()
    batch = {name: array[:BATCH] for name, array in held_out.items()}
    logits = np.asarray(program.model(state)(batch["x"]), np.float64)
    logs = logits - np.log(np.exp(logits).sum(-1, keepdims=True))
    each = -np.take_along_axis(logs, batch["y"][..., None], -1)[..., 0]
    expected = each[batch["y"] != ord(" ")].mean()
    report = program.evaluate(state, batch)
    assert report["loss"] == pytest.approx(expected, rel=1e-5)
    assert report["perplexity"] == pytest.approx(np.exp(expected), rel=1e-5)
