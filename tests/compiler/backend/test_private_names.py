"""JAX has each private name of the table, and Diamond copes with the loss of any."""

import re
import sys
from contextlib import nullcontext
from pathlib import Path

import click
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax._src import compilation_cache

import diamond
from diamond.compiler.backend import compat
from diamond.compiler.backend.compat import cache, lowering, processes
from diamond.compiler.backend.compat.private import PRIVATE_NAMES, Fallback, get_private
from diamond.compiler.exchange import direct_collectives
from diamond.compiler.plan import MeshAxis
from diamond.dsl.load import load_text
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.core.reference import ReferenceEngine
from tests.helpers.comparison import follow_copies
from tests.helpers.conversion import Pair
from tests.helpers.lost_names import list_names, lose_name

LOWERINGS = (
    Fallback.PLAIN_LOWERING,
    Fallback.XLA_CONVOLUTIONS,
    Fallback.XLA_COLLECTIVES,
)
MODELS = {
    "convnet": "model convnet { channels = 3; stages = 1; width = 5 }\ndata digits",
    "transformer": "model transformer { layers = 1; width = 8; heads = 2; context = 5 }"
    "\ndata text",
}
SCHEME = """ { batch = 6 }
train { optimizer = sgd(lr = 0.1); precision = fp64 }
mesh { host = 3 }
parallelism { zero(stage = 3) over host }
"""


def expect_warning():
    return pytest.warns(RuntimeWarning, match=r"has no `\S+_gone\)?`, so .*: install")


@pytest.fixture
def with_all_rules(monkeypatch):
    """Turns on the rules for several processes."""
    monkeypatch.setattr(direct_collectives, "uses_gloo", lambda: True)

    # Only this choice of `convolve` needs JAX's own rule, and tiny shapes get others.
    def convolve_by_xla(x, kernel, num_cores, is_local, **params):
        return jax.lax.conv_general_dilated_p.bind(x, kernel, **params)

    monkeypatch.setattr(lowering, "convolve", convolve_by_xla)


@pytest.mark.parametrize("name", PRIVATE_NAMES)
def test_the_installed_jax_has_the_name(name):
    get_private(name)


def test_the_table_has_the_names_that_are_asked_for():
    text = "".join(x.read_text() for x in Path(compat.__file__).parent.glob("*.py"))
    asked = set(re.findall(r'[gs]et_private\(\s*"(.*?)"', text))
    # The code uses parameters and an array's attribute without looking them up.
    implied = {name for name in PRIVATE_NAMES if "(" in name} | {"ArrayImpl._arrays"}
    assert asked == set(PRIVATE_NAMES) - implied


@pytest.mark.usefixtures("with_all_rules")
@pytest.mark.parametrize("name", list_names(*LOWERINGS))
def test_a_step_loses_only_the_rules_that_need_a_name(monkeypatch, name):
    def compute(x):
        rows = jax.lax.all_gather(jnp.convolve(x, x), "host")
        return jax.lax.psum_scatter(rows @ rows.T, "host")

    mesh = compat.make_mesh((3,), ("host",), jax.devices()[:3])
    specs = dict.fromkeys(("in_specs", "out_specs"), jax.P("host"))
    jitted = jax.jit(jax.shard_map(compute, mesh=mesh, **specs))
    x = np.arange(9, dtype=np.float32)
    lose_name(monkeypatch, name)
    with expect_warning():
        compiled = direct_collectives.compile_with_direct_collectives(
            jitted.trace(x), mesh, [MeshAxis("host", 3)]
        )
    rows = np.array([np.convolve(row, row) for row in x.reshape(3, 3)])
    np.testing.assert_array_equal(compiled(x), 3 * (rows @ rows.T).ravel())
    is_direct = name in list_names(Fallback.XLA_CONVOLUTIONS)
    assert (" all-to-all(" in compiled.as_text()) == is_direct


@pytest.mark.usefixtures("with_all_rules")
@pytest.mark.fast_cases("convnet-XLA_CONVOLUTIONS", "transformer-PLAIN_LOWERING")
@pytest.mark.parametrize(
    "fallback", [*LOWERINGS, Fallback.SECOND_TRACE], ids=lambda each: each.name
)
@pytest.mark.parametrize("model", MODELS)
def test_a_model_trains_as_the_reference_does(monkeypatch, model, fallback):
    for name in list_names(fallback):
        lose_name(monkeypatch, name)
    scheme, _ = load_text(MODELS[model] + SCHEME)
    with jax.enable_x64(), expect_warning():
        program = diamond.compile(scheme)
        pair = Pair(program, ReferenceEngine(scheme, program.task))
        batch_at = diamond.open_data(scheme).batch_at
        follow_copies(pair, batch_at, steps=3, tolerance=1e-10)


def test_a_mesh_for_tracing_does_without_the_kind_of_device(monkeypatch):
    jax.devices()
    assert compat.make_abstract_mesh({"host": 3}).abstract_device is not None
    lose_name(monkeypatch, "backends_are_initialized")
    with expect_warning():
        assert compat.make_abstract_mesh({"host": 3}).abstract_device is None


@pytest.mark.parametrize("spec", [jax.P(), jax.P(None, "host")])
@pytest.mark.parametrize("name", list_names(Fallback.COPY_BY_SHARD))
def test_shards_reach_their_twins_one_by_one(monkeypatch, name, spec):
    source, target = (
        jax.NamedSharding(jax.sharding.Mesh(devices, ("host",)), spec)
        for devices in (jax.devices()[2::-1], jax.devices()[3:6])
    )
    values = np.arange(30).reshape(5, 6)
    array = jax.device_put(values, source)
    lose_name(monkeypatch, name)
    with expect_warning():
        copy = processes.copy_within_process(array, target, target.mesh.local_devices)
    assert copy.sharding == target
    np.testing.assert_array_equal(copy, values)


@pytest.mark.parametrize("name", list_names(Fallback.NO_OWN_CACHE, Fallback.NO_CACHE))
def test_our_cache_is_not_installed_in_part(monkeypatch, name):
    cache.guard_cache()
    before = dict(vars(compilation_cache))
    lose_name(monkeypatch, name)
    with expect_warning():
        cache.install_cache(object(), nullcontext)
    assert vars(compilation_cache) == before


def test_a_cache_that_cannot_be_guarded_is_turned_off(monkeypatch):
    backend = jax.devices()[0].client
    assert compilation_cache.is_cache_used(backend)
    lose_name(monkeypatch, "get_executable_and_time")
    try:
        with expect_warning():
            cache.guard_cache.__wrapped__()
        assert not compilation_cache.is_cache_used(backend)
    finally:
        jax.config.update("jax_enable_compilation_cache", True)
        compilation_cache.reset_cache()


@pytest.mark.parametrize("name", list_names(None))
def test_an_essential_name_is_reported_with_a_way_out(monkeypatch, capsys, name):
    lose_name(monkeypatch, name)
    assert run_guarded(click.Command("run", callback=lambda: get_private(name)), [])
    text = " ".join(capsys.readouterr().err.split())
    assert "a private part of jax cannot be imported" in text
    assert f"{name}_gone" in text.replace(" ", "")
    assert re.search("pip install .*jax==", text)


def test_a_lost_module_stops_only_what_needs_it(monkeypatch):
    monkeypatch.setitem(sys.modules, "jax._src.distributed", None)
    assert processes.get_process_index_and_count() == (0, 1)
    with pytest.raises(ImportError, match=r"global_state\.client.*\ninstall Diamond"):
        processes.get_coordination_client()
