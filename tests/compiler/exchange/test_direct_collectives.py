"""All-to-alls replace gloo's slow collectives, and change no result."""

import jax
import numpy as np
import pytest
from jax.sharding import PartitionSpec

from diamond.compiler.backend.compat import make_mesh
from diamond.compiler.exchange.direct_collectives import compile_with_direct_collectives
from diamond.compiler.plan import MeshAxis, Message
from diamond.compiler.plan.plan import list_step_variants
from diamond.compiler.program.certificate.hlo import read_collectives
from diamond.dsl.load import load_text
from diamond.runtime.assembly.session import open_session

HOSTS = MeshAxis("host", 4)
FAR = MeshAxis("host", 4, bandwidth=10e6, latency=0.03)
THIN = MeshAxis("host", 4, bandwidth=1e5, latency=0.03)


def pretend_processes(monkeypatch):
    name = "diamond.compiler.exchange.direct_collectives.uses_gloo"
    monkeypatch.setattr(name, lambda: True)


def gather(axis, shape, /, collective=jax.lax.all_gather, **options):
    """Returns the compiled text and the result of a collective, and the expected."""
    mesh = make_mesh((axis.size,), ("host",), jax.devices()[: axis.size])
    spec = PartitionSpec("host")
    x = np.random.default_rng(0).normal(size=(axis.size, *shape)).astype(np.float32)

    def body(x):
        return collective(x[0], "host", **options)[None]

    jitted = jax.jit(jax.shard_map(body, mesh=mesh, in_specs=spec, out_specs=spec))
    compiled = compile_with_direct_collectives(jitted.trace(x), mesh, [axis])
    return compiled.as_text(), compiled(x), jitted(x)


@pytest.mark.parametrize(
    ("shape", "options"),
    [((), {}), ((3, 5), {"axis": 1}), ((3, 5), {"axis": 1, "tiled": True})],
)
def test_one_hop_gives_the_same_and_counts_as_the_same(monkeypatch, shape, options):
    pretend_processes(monkeypatch)
    text, result, expected = gather(HOSTS, shape, **options)
    assert " all-to-all(" in text
    assert " all-gather(" not in text
    np.testing.assert_array_equal(result, expected, strict=True)
    [collective] = read_collectives(text, {"host": 4})
    assert collective.messages == (Message("all-gather", "f32", np.prod(shape)),)


@pytest.mark.parametrize(
    ("axis", "size", "is_direct"),
    [
        (HOSTS, 1024, True),
        (HOSTS, 1025, False),
        (FAR, 5000, True),
        (THIN, 1024, False),
        (MeshAxis("host", 2), 1, False),
    ],
)
def test_the_ring_stays_where_it_is_faster(monkeypatch, axis, size, is_direct):
    pretend_processes(monkeypatch)
    text, result, expected = gather(axis, (size,))
    assert (" all-to-all(" in text, " all-gather(" in text) == (
        is_direct,
        not is_direct,
    )
    np.testing.assert_array_equal(result, expected)


@pytest.mark.parametrize(
    ("shape", "options"),
    [
        ((4,), {}),
        ((3, 4, 5), {"scatter_dimension": 1}),
        ((3, 8), {"scatter_dimension": 1, "tiled": True}),
    ],
)
def test_a_direct_scatter_sums_the_same_and_counts_as_the_same(
    monkeypatch, shape, options
):
    pretend_processes(monkeypatch)
    text, result, expected = gather(HOSTS, shape, jax.lax.psum_scatter, **options)
    assert " all-to-all(" in text
    assert " reduce-scatter(" not in text
    np.testing.assert_allclose(result, expected, atol=1e-6, strict=True)
    [collective] = read_collectives(text, {"host": 4})
    assert collective.messages == (Message("reduce-scatter", "f32", np.prod(shape)),)


@pytest.mark.parametrize(("bandwidth", "is_direct"), [(None, True), (1e5, False)])
def test_two_hosts_on_a_thin_link_keep_their_reduce_scatter(
    monkeypatch, bandwidth, is_direct
):
    pretend_processes(monkeypatch)
    axis = MeshAxis("host", 2, bandwidth=bandwidth, latency=bandwidth and 0.03)
    text, *_ = gather(axis, (2, 512), jax.lax.psum_scatter)
    assert (" reduce-scatter(" not in text) == is_direct


def test_one_process_keeps_its_all_gather():
    assert " all-to-all(" not in gather(HOSTS, (3,))[0]


SCHEME = """
scheme tiny
model mlp {{ width = 8; layers = 1 }}
data digits {{ batch = 16 }}
train {{ optimizer = adamw(lr = 1e-2); loss = cross_entropy; steps = 8; {} }}
mesh {{ host = 4 }}
{}
"""
ZERO = "parallelism { zero(stage = 3) over host }"
SPARSE = """replicas over host {
  consistency = local(every = 3, delay = 2, progress = keep, unsent = keep)
  compression = tile_topk(density = 0.25, bits = 1, feedback = false)
}"""
CASES = {
    "sparse": ("", SPARSE),
    "overlapped": ("", SPARSE),
    "int8": ("", "replicas over host { compression = int8(block = 64) }"),
    "topk": ("", "replicas over host { compression = topk(density = 0.1) }"),
    "zero": ("clip = 0.1", ZERO),
    "stage 2": ("accumulate = 2", "parallelism { zero(stage = 2) over host }"),
    "bf16": ("precision = bf16", ZERO),
    "offload": ("offload = optimizer", ZERO),
}


def train(name, folder):
    scheme, _ = load_text(SCHEME.format(*CASES[name]))
    session = open_session(scheme, folder, overlap=name == "overlapped")
    program = session.program
    state = program.init(jax.random.key(0))
    for step in range(scheme.train.steps):
        state, _ = program.step(state, session.data.batch_at(step))
    parts = map(
        program.executables.compile_step_parts, list_step_variants(program.plan)
    )
    text = "".join(each.as_text() for step in parts for each in step)
    return jax.device_get(state), program.certify().rows, text


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_a_training_is_certified_and_the_same_bit_for_bit(monkeypatch, tmp_path, name):
    expected, planned, text = train(name, tmp_path)
    assert " all-gather(" in text
    pretend_processes(monkeypatch)
    state, rows, text = train(name, tmp_path)
    assert " all-gather(" not in text
    assert " reduce-scatter(" not in text
    assert rows == planned
    jax.tree.map(np.testing.assert_array_equal, state, expected)
