"""A stage computes forward at most twice, and keeps only what it has room for."""

from types import SimpleNamespace

import jax
import numpy as np
import pytest

from diamond.compiler.actors.stages import passes, products
from diamond.compiler.actors.stages.cut import cut_model
from diamond.compiler.actors.stages.estimates import estimate_stages
from diamond.compiler.program import consolidation
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.assembly.session import open_joined_session
from diamond.runtime.gpus import count_usable_bytes
from tests.helpers.islands import fp64 as fp64
from tests.helpers.stages import compile_stages, simulate, write_scheme

pytestmark = pytest.mark.usefixtures("fp64")
TENSOR = {"mesh": "stage = 2; chip = 2", "inner": "tensor over chip"}
MODELS = {"dense": {}, "tensor": TENSOR, "mixture": {"model": "experts = 3"}}


def estimate_first_stage(folder, room=0, blocks=3, **settings):
    pipeline = f"blocks = [{blocks}, 1]"
    text = write_scheme(folder, layers=blocks + 1, pipeline=pipeline, **settings)
    hosted = find_hosted_pipeline(load_text(text)[0])
    session = open_joined_session(hosted, folder)
    arguments = hosted, session.task, session.step_shapes
    part = cut_model(*arguments)[0]
    part = part if room is None else part._replace(room=room)
    return estimate_stages(*arguments, [part])[0]


def test_only_products_of_the_microbatch_are_kept():
    def apply(weights, x):
        x, (a, b) = jax.lax.optimization_barrier((x, weights))
        return jax.jit(lambda x, w: jax.numpy.sin(x @ w))(x, a @ b) @ b.T

    def run_both(weights, x, dy):
        y, pull_back = jax.vjp(apply, weights, x)
        return y, pull_back(dy)

    shapes = (5, 2), (2, 7), (3, 5), (3, 2)
    *weights, x, dy = map(np.random.default_rng(0).standard_normal, shapes)
    cut = products.CutPasses(run_both, weights, x, dy)
    y, kept = jax.jit(cut.forward)(weights, x)
    assert [each.shape for each in kept] == [(3, 7)]
    found = y, jax.jit(cut.backward)(weights, x, dy, kept)
    jax.tree.map(np.testing.assert_allclose, found, jax.jit(run_both)(weights, x, dy))


def test_the_room_is_that_of_the_named_card_only_on_such_a_card():
    text = """
    model transformer { layers = 2 }; data text { }; mesh { site = 2 }
    parallelism { pipeline over site }; hardware { device = [l4, b200] }
    """
    hosted = find_hosted_pipeline(load_text(text)[0])
    small, large = (products.find_room(hosted, stage) for stage in range(2))
    stats = {"bytes_limit": count_usable_bytes("l4")}
    card = SimpleNamespace(memory_stats=lambda: stats)
    assert products.limit_room(small, [card]) == small > 2**33
    assert products.limit_room(large, [card]) == 0
    assert products.limit_room(large, jax.devices()[:2]) == 2**29


def test_the_estimate_follows_whether_the_products_fit(tmp_path):
    settings = {"blocks": 1, "microbatches": 33, "batch": 99}
    roomy = estimate_first_stage(tmp_path, None, **settings)
    tight = estimate_first_stage(tmp_path, roomy.peak_bytes - 1, **settings)
    assert roomy.products > tight.products == roomy.kept == 0
    assert roomy.peak_bytes > 33 * roomy.products > tight.peak_bytes
    forward, backward, again = (
        stage.programs[name][0].product_flops
        for stage, name in [
            (roomy, "forward"),
            (roomy, "backward"),
            (tight, "backward"),
        ]
    )
    assert backward == 2 * forward < again


@pytest.mark.slow
def test_what_is_kept_has_no_copy_of_a_parameter(tmp_path):
    """Such a copy would not grow with the microbatch."""
    settings = {"mesh": "stage = 2; chip = 2", "inner": "zero(stage = 2) over chip"}
    settings |= {"train": "adapt = lora(rank = 2, base = nf4)", "blocks": 2}
    one, three = (
        estimate_first_stage(tmp_path, None, batch=batch, **settings).products
        for batch in (4, 12)
    )
    assert three == 3 * one > 0


@pytest.mark.slow
def test_a_stage_without_room_trains_as_on_the_mesh_engine(tmp_path, monkeypatch):
    monkeypatch.setattr(products, "_SURE_BYTES", 0)
    text = write_scheme(tmp_path, train="clip = 0.5")
    simulate(text, tmp_path, tmp_path / "run").assert_equal_to_mesh()


@pytest.mark.fast_cases("dense-block")
@pytest.mark.parametrize("remat", ["block", "full", "products"])
@pytest.mark.parametrize("model", MODELS)
def test_remat_adds_no_product_to_a_stage_that_recomputes(model, remat, tmp_path):
    plain, stage = (
        estimate_first_stage(tmp_path, train=f"remat = {each}", **MODELS[model])
        for each in ("none", remat)
    )
    for name in ("forward", "backward"):
        flops = stage.programs[name][0].product_flops
        assert 0 < flops <= plain.programs[name][0].product_flops
    assert plain.kept == 0
    # Two blocks follow another, for four examples of eight tokens with eight values.
    routing = 512 if model == "mixture" else 0
    assert stage.kept == 2 * 4 * 8 * 8 * 8 + routing
    assert stage.temporaries["evaluate"] > 0


@pytest.mark.slow
def test_a_stage_keeps_the_inputs_of_only_some_microbatches(tmp_path, monkeypatch):
    settings = {"layers": 3, "microbatches": 11, "batch": 11, "steps": 2}
    settings |= {"pipeline": "blocks = [2, 1]", "train": "remat = block"}
    text = write_scheme(tmp_path, **settings)
    _, (first, _) = compile_stages(text, tmp_path, None)
    forward, backward, held = first.forward, first.backward, [0]

    def count_forward(*arguments):
        sent, kept = forward(*arguments)
        kinds = [x.sharding.memory_kind for x in jax.tree.leaves(kept)]
        assert kinds == ["pinned_host"]
        held.append(held[-1] + 1)
        return sent, kept

    def count_backward(*arguments):
        held.append(held[-1] - 1)
        return backward(*arguments)

    monkeypatch.setattr(first, "forward", count_forward)
    monkeypatch.setattr(first, "backward", count_backward)
    simulate(text, tmp_path, tmp_path / "free")
    assert max(held) == 11
    del held[1:]
    monkeypatch.setattr(passes, "_KEPT_BYTES", 0)
    simulate(text, tmp_path, tmp_path / "limited").assert_equal_to_mesh()
    assert max(held) == 6


@pytest.mark.slow
def test_an_evaluation_reads_the_frozen_base_where_it_is(tmp_path, monkeypatch):
    text = write_scheme(
        tmp_path,
        mesh="site = 2; stage = 2",
        train="adapt = lora(rank = 2)",
        more="replicas over site { consistency = local(every = 4) }",
    )
    with monkeypatch.context() as patch:
        # On an accelerator, this function copies.
        patch.delattr(consolidation, "reshape_shards")
        run = simulate(text, tmp_path, tmp_path / "run")
    run.assert_equal_to_mesh()
