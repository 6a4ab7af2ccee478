"""The states that the page on JAX saves in a loop of one's own continue bitwise."""

import jax
import numpy as np
import pytest

from tests.docs.test_beginnings import run_page


@pytest.mark.slow
def test_from_jax_restores_what_it_saves(tmp_path, monkeypatch) -> None:
    names = run_page("from_jax", tmp_path, monkeypatch)
    program, batch = names["program"], names["batch_at"](100)
    states = [names[name] for name in ("state", "from_flax", "from_orbax")]
    first, *others = (program.step(state, batch)[0] for state in states)
    for other in others:
        jax.tree.map(np.testing.assert_array_equal, other, first)
