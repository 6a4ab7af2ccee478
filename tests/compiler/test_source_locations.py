"""The processes of a mesh of CPUs compile equal programs, wherever their code lies."""

from pathlib import Path
from types import SimpleNamespace

import jax
import pytest

from diamond.compiler.backend import compat

LIMIT = "jax_traceback_in_locations_limit"


@pytest.fixture
def with_locations():
    """Restores JAX's default for a test, since the tests otherwise turn it off."""
    before = jax.config.values[LIMIT]
    jax.config.update(LIMIT, 10)
    yield
    jax.config.update(LIMIT, before)


@pytest.mark.usefixtures("with_locations")
@pytest.mark.parametrize(
    ("platform", "processes", "has_locations"),
    [("cpu", (0, 1), False), ("cpu", (0, 0), True), ("gpu", (0, 1), True)],
)
def test_only_such_a_mesh_omits_them(monkeypatch, platform, processes, has_locations):
    devices = [SimpleNamespace(platform=platform, process_index=x) for x in processes]
    monkeypatch.setattr(
        compat.meshes, "arrange_devices", lambda *_, **__: jax.devices()[:2]
    )
    compat.make_mesh((2,), ("host",), devices)
    text = jax.jit(lambda x: 2 * x).lower(1.0).as_text(debug_info=True)
    assert (Path(__file__).name in text) == has_locations
