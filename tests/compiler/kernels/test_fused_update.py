"""One loop updates a weight and its state in place, and gives the plain results."""

import re

import jax
import numpy as np
import pytest

import diamond
from diamond.compiler.kernels.cpu import fused_update
from diamond.dsl.load import load_text

MODEL = "model mlp { width = 9; layers = 2 }\ndata digits { batch = 4 }\n"
ADAMW = "optimizer = adamw(lr = 0.01)"
# Each case has its settings, and the number of arrays that a loop overwrites.
CASES = {
    "adamw": (f"{ADAMW}; clip = 0.1", 3),
    "spikes": (f"{ADAMW}; skip_spikes = 4", 3),
    "momentum": ("optimizer = sgd(lr = 0.1, momentum = 0.9)", 2),
    "lion": ("optimizer = lion(lr = 0.01)", 2),
    "rmsprop": ("optimizer = rmsprop(lr = 0.01)", 2),
    "amsgrad": ("optimizer = amsgrad(lr = 0.01)", 4),
    # Its new state has a constant, which says that the first step is over.
    "optimistic": ("optimizer = optimistic_adam_v2(lr = 0.01)", 4),
    "adagrad": ("optimizer = adagrad(lr = 0.01)", 0),  # It has a condition per value.
}


def train(monkeypatch, text, has_avx512):
    """Returns the arrays and metrics after three steps, and the step's operations."""
    monkeypatch.setattr(fused_update, "MIN_SIZE", 81)
    monkeypatch.setattr(fused_update, "is_tuned_for_avx512", lambda: has_avx512)
    scheme, _ = load_text(MODEL + text)
    program, data = diamond.compile(scheme), diamond.open_data(scheme)
    state = program.init(jax.random.key(0))
    for step in range(3):
        state, metrics = program.step(state, data.batch_at(step))
    [compiled] = program.executables._compiled_steps.values()
    entry = compiled.as_text().rpartition("\nENTRY ")[2]
    return jax.tree.leaves((state.arrays, metrics)), entry


@pytest.mark.fast_cases("adamw")
@pytest.mark.parametrize("name", CASES)
def test_each_large_weight_gets_one_loop_with_the_plain_results(monkeypatch, name):
    settings, num_arrays = CASES[name]
    fused, entry = train(monkeypatch, f"train {{ {settings} }}", True)
    plain, plain_entry = train(monkeypatch, f"train {{ {settings} }}", False)
    for got, expected in zip(fused, plain, strict=True):
        np.testing.assert_allclose(got, expected, atol=1e-5 * np.abs(expected).max())
    aliases = re.findall(r"output_to_operand_aliasing=(.*?), calls", entry)
    assert [each.count(":") for each in aliases] == (
        [num_arrays] * 3 if num_arrays else []
    )
    # No other loop writes a weight's shape, but the first layer transposes a gradient.
    if num_arrays:
        assert not re.search(r"= f32\[9,(9|10)\].*( copy\(|kLoop)", entry)
    assert "overwrite_in_one_loop" not in plain_entry


@pytest.mark.slow
def test_several_devices_keep_the_plain_loops(monkeypatch):
    text = f"train {{ {ADAMW} }}\nmesh {{ chip = 2 }}\nreplicas over chip {{}}"
    assert "overwrite_in_one_loop" not in train(monkeypatch, text, True)[1]
