"""Small all-gathers between processes take one hop, and change no result."""

import jax
import numpy as np
import pytest
from jax.sharding import PartitionSpec

from diamond.compiler.compat import make_mesh
from diamond.compiler.exchange.direct_gather import compile_with_direct_gathers
from diamond.compiler.plan import MeshAxis, Message
from diamond.compiler.plan.plan import list_step_variants
from diamond.compiler.program.certificate.hlo import read_collectives
from diamond.dsl.load import load_text
from diamond.runtime.assembly.session import open_session

HOSTS = MeshAxis("host", 4)
FAR = MeshAxis("host", 4, bandwidth=10e6, latency=0.03)
THIN = MeshAxis("host", 4, bandwidth=1e5, latency=0.03)


def pretend_processes(monkeypatch):
    name = "diamond.compiler.exchange.direct_gather.uses_gloo"
    monkeypatch.setattr(name, lambda: True)


def gather(axis, shape, /, **options):
    """Returns the compiled text and the result of an all-gather, and the expected."""
    mesh = make_mesh((axis.size,), ("host",), jax.devices()[: axis.size])
    spec = PartitionSpec("host")
    x = np.random.default_rng(0).normal(size=(axis.size, *shape)).astype(np.float32)

    def body(x):
        return jax.lax.all_gather(x[0], "host", **options)[None]

    jitted = jax.jit(jax.shard_map(body, mesh=mesh, in_specs=spec, out_specs=spec))
    compiled = compile_with_direct_gathers(jitted.trace(x), mesh, [axis])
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
    assert rows == planned
    jax.tree.map(np.testing.assert_array_equal, state, expected)
