"""A stage computes forward twice, and holds little between its passes."""

import jax
import pytest

from diamond.compiler.islands.stages import passes
from diamond.compiler.islands.stages.cut import cut_model
from diamond.compiler.islands.stages.estimates import estimate_stages
from diamond.compiler.program import consolidation
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.assembly.session import open_joined_session
from tests.helpers.islands import fp64 as fp64
from tests.helpers.stages import compile_stages, simulate, write_scheme

pytestmark = pytest.mark.usefixtures("fp64")
TENSOR = {"mesh": "stage = 2; chip = 2", "inner": "tensor over chip"}
MODELS = {"dense": {}, "tensor": TENSOR, "mixture": {"model": "experts = 3"}}


def estimate_first_stage(folder, **settings):
    text = write_scheme(folder, layers=4, pipeline="blocks = [3, 1]", **settings)
    hosted = find_hosted_pipeline(load_text(text)[0])
    session = open_joined_session(hosted, folder)
    arguments = hosted, session.task, session.step_shapes
    return estimate_stages(*arguments, cut_model(*arguments)[:1])[0]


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
