"""A model takes the same steps in every library, whether it scans its blocks or not."""

import functools

import jax
import numpy as np
import pytest

import diamond
from tests.helpers.twin_models import BATCHES, MAKERS, loss

LORA = "adapt = lora(rank = 2)"
SGD = "optimizer = sgd(lr = 0.3)"
MUON = "optimizer = muon(lr = 0.02, weight_decay = 0.1)"
FEATURES = {
    "muon": (MUON, ""),
    "adaptive": ("optimizer = muon(lr = 0.02, adaptive = true)", ""),
    "lora": (f"{LORA}; optimizer = adam(lr = 0.02)", ""),
    "lora and muon": (f"{LORA}; {MUON}", ""),
    "products": (f"products = int8; {SGD}", ""),
    "lora and products": (f"{LORA}; products = int8; optimizer = sgd(lr = 0.003)", ""),
    "powersgd": (SGD, "replicas over gpu { compression = powersgd(rank = 2) }"),
    "mask": (
        'optimizer = adamw(lr = 0.02, weight_decay = 1, mask = "role:matrix")',
        "",
    ),
    "groups": (f"{SGD}; groups = [group(role = vector, rate = 3)]", ""),
}
TWINS = [
    pytest.param(name, is_scanned, id=name + " scanned" * is_scanned)
    for name in MAKERS
    for is_scanned in (False, True)
]


@pytest.fixture(autouse=True)
def in_fp64():
    jax.config.update("jax_enable_x64", True)


def compile_twin(name, is_scanned, train, mesh, **options):
    mesh = mesh and f"mesh {{ gpu = 3 }}\n{mesh}"
    scheme = diamond.loads(f"train {{ precision = fp64; {train} }}\n{mesh}")
    model = MAKERS[name](is_scanned)
    return diamond.compile(scheme, model, loss, batch=BATCHES[0], **options)


@functools.cache
def list_losses(name, is_scanned, train, mesh):
    """Returns the losses of the steps, and that of the model which a user gets."""
    program = compile_twin(name, is_scanned, train, mesh)
    state, losses = program.init(jax.random.key(0)), []
    for batch in BATCHES:
        state, metrics = program.step(state, batch)
        losses.append(np.mean(metrics["loss"]))
    if mesh:
        program.certify()
    return *losses, loss(program.model(state), BATCHES[0])


@pytest.mark.parametrize(("name", "is_scanned"), TWINS[1:])
@pytest.mark.parametrize("feature", FEATURES)
def test_twins_take_the_same_steps(feature, name, is_scanned):
    expected = list_losses("dict", False, *FEATURES[feature])
    assert expected[0] - expected[-1] > 1e-3
    losses = list_losses(name, is_scanned, *FEATURES[feature])
    np.testing.assert_allclose(losses, expected, rtol=0, atol=1e-9)


@pytest.mark.parametrize(("name", "is_scanned"), TWINS)
@pytest.mark.parametrize("feature", ["adaptive", "lora and muon"])
@pytest.mark.parametrize(
    "strategy", ["zero", "zero(stage = 1)", "pipeline(microbatches = 2)"]
)
def test_a_strategy_changes_no_step(strategy, feature, name, is_scanned):
    train, mesh = FEATURES[feature][0], f"parallelism {{ {strategy} over gpu }}"
    losses = list_losses(name, is_scanned, train, mesh)
    np.testing.assert_allclose(losses, list_losses("dict", False, train, ""), atol=1e-9)
