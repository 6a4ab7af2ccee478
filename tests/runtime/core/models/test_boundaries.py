"""A transformer with bottlenecks computes its equations, and is used like any other."""

import json
from dataclasses import replace

import jax
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.compiler.parallelism.layers.block_loop import LoopSettings, configure_loop
from diamond.compiler.plan.roles import list_dims
from diamond.compiler.program.estimation.count_work import count_work
from diamond.dsl.cite import collect_citations
from diamond.dsl.legality.layers import count_layers, get_layer_name
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Bottleneck, Transformer
from diamond.dsl.vocabulary.external_models.hugging_face import build_config
from diamond.runtime.core.models import functionalize, make_module_factory
from diamond.runtime.core.models.boundaries import Boundary, count_anchor_rows
from diamond.runtime.failures import InvalidSchemeError
from diamond.runtime.inference.decoders import CachedDecoder
from tests.helpers.islands import fp64 as fp64
from tests.helpers.roles import find_matrix

MODEL = Transformer(5, 8, 2, 6, expansion=1.0, boundary=Bottleneck(3, every=2))
GATED = replace(MODEL, boundary=Bottleneck(3, every=2, gated=True))
TOKENS = np.array([[3, 1, 4, 1, 5, 9]], np.int32)
LLAMA_8B = Transformer(32, 4096, 32, expansion=3.5, kv_heads=8)
SMALL = Transformer(8, 1024, 8, mlp="gelu")


def build(config, vocab_size=16):
    shape = (config.context,)
    return functionalize(
        make_module_factory(config, shape, vocab_size, has_tokens=True)
    )


def draw_params(model):
    """Returns parameters in which no decoder is its encoder's transpose any more."""
    draw = np.random.default_rng(0)
    shapes = jax.eval_shape(model.init, jax.random.key(0))
    return jax.tree.map(
        lambda x: jax.numpy.asarray(draw.normal(0, 0.5, x.shape)), shapes
    )


@pytest.mark.usefixtures("fp64")
@pytest.mark.fast_cases("rope")
@pytest.mark.parametrize("positions", ["rope", "learned"])
def test_the_model_computes_the_equations(positions):
    model = build(replace(MODEL, positions=positions))
    params = draw_params(model)

    def by_hand(params):
        module, necks = model.merge(params), params["boundaries"]
        places = params["places"][None] if positions == "learned" else 0
        x = anchor = params["embed"][TOKENS] + places
        for s, blocks in enumerate([(0, 1), (2, 3), (4,)]):
            if s:
                z = (x - anchor) @ necks[str(s - 1)]["encoder"]
                anchor = necks[str(s - 1)]["anchors"][TOKENS] + places
                x = anchor + z @ necks[str(s - 1)]["decoder"]
            for index in blocks:
                x = module.blocks[index](x)
        return module.compute_logits(x)

    found, expected = jax.jit(lambda p: (model.apply(p, TOKENS), by_hand(p)))(params)
    np.testing.assert_allclose(found, expected, 0, 1e-10)


@pytest.mark.usefixtures("fp64")
def test_a_gated_model_computes_the_equations():
    model = build(GATED)
    params = draw_params(model)
    # For a width of 8, the frequencies of the three columns are 0, 3 and 4.
    basis = np.cos(np.pi / 8 * np.outer(np.arange(8) + 0.5, [0.5, 3.5, 4.5])) / 2

    def by_hand(params):
        module, z = model.merge(params), 0
        x = y = params["embed"][TOKENS]
        for s, blocks in enumerate([(0, 1), (2, 3), (4,)]):
            if s:
                p = params["boundaries"][str(s - 1)]
                added = (y - x) * (1 + 4 * p["encoder_gates"][TOKENS])
                z += added @ (basis + p["encoder"] / 10)
                decoded = z @ (basis.T + p["decoder"] / 10)
                decoded *= 1 + 4 * p["decoder_gates"][TOKENS]
                x = y = p["anchors"][TOKENS] + decoded
            for index in blocks:
                y = module.blocks[index](y)
        return module.compute_logits(y)

    found, expected = jax.jit(lambda p: (model.apply(p, TOKENS), by_hand(p)))(params)
    np.testing.assert_allclose(found, expected, 0, 1e-10)


@pytest.mark.usefixtures("fp64")
@pytest.mark.fast_cases("swiglu")
@pytest.mark.parametrize(
    ("changes", "saves_work"),
    [
        ({}, True),
        ({"mlp": "gelu"}, True),
        ({"bias": "all"}, False),
        ({"experts": 3}, False),
        ({"boundary": Bottleneck(7, every=2)}, False),
        ({"boundary": GATED.boundary}, False),
    ],
    ids=["swiglu", "gelu", "bias", "experts", "wide", "gated"],
)
def test_a_folded_encoder_gives_the_same_with_fewer_products(changes, saves_work):
    model = build(replace(MODEL, **changes))
    params = draw_params(model)

    def apply_second_block(folds):
        settings = LoopSettings(
            replace_blocks=lambda block, x: block(x), block_index=1, folds_encoder=folds
        )
        with configure_loop(settings):
            traced = jax.jit(lambda p: model.apply(p, TOKENS)).trace(params)
        flops = count_work(traced.jaxpr.jaxpr).product_flops
        return traced.lower().compile()(params), flops

    (found, fewer), (expected, flops) = map(apply_second_block, (True, False))
    np.testing.assert_allclose(found, expected, 0, 1e-10)
    assert fewer < flops if saves_work else fewer == flops


@pytest.mark.slow
def test_a_new_model_of_full_width_with_the_embedding_as_anchors_is_the_plain_one():
    model = build(replace(MODEL, boundary=Bottleneck(MODEL.width, every=2)))
    params = jax.jit(model.init)(jax.random.key(0))
    for boundary in params["boundaries"].values():
        boundary["anchors"] = params["embed"]
    found = jax.jit(model.apply)(params, TOKENS)
    expected = jax.jit(build(replace(MODEL, boundary=None)).apply)(params, TOKENS)
    np.testing.assert_allclose(found, expected, 0, 1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("config", "boundary"),
    [
        (LLAMA_8B, Bottleneck(128, every=8)),
        (LLAMA_8B, Bottleneck(128)),
        (SMALL, Bottleneck(32)),
        (replace(SMALL, tied=True), Bottleneck(160)),
        (Transformer(), Bottleneck(16)),
    ],
)
def test_the_boundaries_add_at_most_3_percent(config, boundary):
    model = build(replace(config, boundary=boundary), 128_000)
    shapes = jax.eval_shape(model.init, jax.random.key(0))
    added = sum(x.size for x in jax.tree.leaves(shapes.pop("boundaries")))
    assert 0.029 < added / sum(x.size for x in jax.tree.leaves(shapes)) <= 0.03


@pytest.mark.slow
@pytest.mark.parametrize(
    ("config", "width", "every"),
    [
        (LLAMA_8B, 128, 8),
        (replace(SMALL, tied=True), 160, 1),
        (Transformer(24, 512, 8, tied=True), 64, 1),
        (Transformer(47, 64, 2, tied=True), 9, 1),
        (Transformer(), 16, 1),
    ],
)
def test_gated_boundaries_add_at_most_5_percent(config, width, every):
    model = build(replace(config, boundary=Bottleneck(width, every, True)), 128_000)
    shapes = jax.eval_shape(model.init, jax.random.key(0))
    added = sum(x.size for x in jax.tree.leaves(shapes.pop("boundaries")))
    assert 0.048 < added / sum(x.size for x in jax.tree.leaves(shapes)) <= 0.05


def test_each_byte_has_a_row_however_small_the_model_is():
    assert count_anchor_rows(MODEL, 256) == count_anchor_rows(MODEL, 1000) == 256


@pytest.mark.parametrize(("vocab_size", "rows"), [(16_256, 485), (30_000, 898)])
def test_tokens_that_share_rows_have_different_anchors(vocab_size, rows):
    boundary = Boundary(MODEL, vocab_size, 1.0, 1)
    shape = boundary.anchors.shape
    assert shape[0] == rows  # Stored weights have this shape, whether odd or even.
    boundary.anchors = nnx.Param(
        jax.numpy.asarray(np.random.default_rng(0).normal(size=shape), "float32")
    )
    anchors = jax.jit(lambda x: boundary.look_up(x).anchors)(np.arange(vocab_size))
    assert len(np.unique(anchors, axis=0)) == vocab_size


def test_a_shared_gate_is_the_sum_of_two_rows():
    boundary = Boundary(GATED, 30_001, 1.0, 0)
    table = np.random.default_rng(0).normal(size=(300, 8)).astype("float32")
    assert boundary.decoder_gates.shape == table.shape
    boundary.decoder_gates = nnx.Param(jax.numpy.asarray(table))
    found = jax.jit(lambda x: boundary.look_up(x))(np.array([1000])).decoder_gates
    expected = 1 + table[1000 % 150] + table[150 + 1000 % 149]
    np.testing.assert_allclose(found[0], expected, 0, 1e-6)


@pytest.mark.parametrize("tied", [False, True])
def test_the_last_hashed_anchors_also_read_the_head(tied):
    model = build(replace(GATED, tied=tied), 301)
    params = draw_params(model)

    def find_added(params):
        module = model.merge(params)
        of_head = module.look_up_head(TOKENS)
        return [
            module.look_up_rows(x, TOKENS, of_head).anchors - x.look_up(TOKENS).anchors
            for x in module.boundaries
        ]

    first, last = jax.jit(find_added)(params)
    host = jax.device_get(params)
    rows = host["embed"] if tied else 2**0.5 * host["head"]["kernel"].T
    assert not np.any(first)
    np.testing.assert_allclose(last, np.roll(rows[TOKENS], 1, axis=-1), 0, 1e-6)


def test_muon_takes_each_projection_as_a_matrix_and_leaves_the_anchors():
    dims = list_dims(build(MODEL).dims)
    for name in ("encoder", "decoder"):
        path = f"boundaries/1/{name}"
        assert tuple(find_matrix(path, dims[path], 2)) == ((0,), (1,))
    assert find_matrix("boundaries/1/anchors", dims["boundaries/1/anchors"], 2) is None
    assert count_layers(MODEL).total == len(set(map(get_layer_name, dims)))


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
@pytest.mark.parametrize("config", [MODEL, GATED], ids=["plain", "gated"])
def test_the_cache_gives_the_logits_of_the_whole_model(config):
    config = replace(config, positions="learned")
    model = build(config)
    params = draw_params(model)
    expected = jax.jit(model.apply)(params, TOKENS)[0]
    decoder = CachedDecoder(config, model, params)
    for length in (3, 4, 6):
        found = decoder(TOKENS[0, :length].tolist())
        np.testing.assert_allclose(found, expected[length - 1], 0, 1e-9)


SCHEME = """
model transformer {
  layers = 4; width = 8; heads = 2; context = 8
  boundary = bottleneck(width = 2, every = 2)
}
data text { batch = 4; held_out = 0 }
train { steps = 2; %s }
%s
"""
STAGES = "mesh { site = 2 }\nparallelism { pipeline(microbatches = 2) over site }"


def test_the_papers_are_cited():
    scheme, _ = load_text(SCHEME % ("", ""))
    assert "ramasinghe2025protocol" in collect_citations(scheme)


@pytest.mark.parametrize(
    ("text", "code", "way_out"),
    [
        (SCHEME.replace("every = 2", "every = 4") % ("", ""), "D158", "`every = 2`"),
        (SCHEME % ("", STAGES.replace("site = 2", "site = 4")), "D159", "every = 1"),
        (
            SCHEME % ("", STAGES.replace("(", "(schedule = interleaved, chunks = 2, ")),
            "D159",
            "remove `schedule` and `chunks`",
        ),
        (SCHEME % ("offload = parameters", ""), "D185", "offload = optimizer"),
    ],
    ids=["no boundary", "stages", "chunks", "offload"],
)
def test_what_does_not_fit_is_refused_with_a_way_out(text, code, way_out):
    with pytest.raises(diamond.SchemeError) as caught:
        load_text(text)
    [error] = caught.value.diagnostics
    assert error.code == code
    assert way_out in error.help


def test_a_hugging_face_model_gets_no_bottleneck(tmp_path):
    (tmp_path / "base").mkdir()
    config = build_config(Transformer(4, 8, 2, 8, vocabulary=256))
    (tmp_path / "base" / "config.json").write_text(json.dumps(config))
    (tmp_path / "a.diamond").write_text(SCHEME % ('pretrained = "base"', ""))
    with pytest.raises(diamond.SchemeError, match="which has no `bottleneck`"):
        diamond.load(tmp_path / "a.diamond")


@pytest.mark.slow
def test_a_pipeline_s_run_samples_predicts_exports_and_goes_on_elsewhere(tmp_path):
    run, x = tmp_path / "run", np.arange(8, dtype=np.int32)[None]
    result = diamond.run(load_text(SCHEME % ("", STAGES))[0], run)
    expected = jax.nn.softmax(result.load_model()(x))
    found = diamond.predict(run, x)["probabilities"]
    np.testing.assert_allclose(found, expected, 1e-5)
    assert diamond.sample(run, "a", 3).startswith("a")

    with pytest.raises(InvalidSchemeError, match=r"cannot express.*\.safetensors"):
        diamond.export(run, tmp_path / "folder")
    assert not (tmp_path / "folder").exists()
    diamond.export(run, tmp_path / "weights.safetensors")
    settings = 'pretrained = "weights.safetensors"; optimizer = sgd(lr = 1e-30)'
    scheme, _ = load_text(SCHEME % (settings, ""))
    again = diamond.run(scheme, tmp_path / "again", root=tmp_path)
    np.testing.assert_allclose(jax.nn.softmax(again.load_model()(x)), expected, 1e-5)


@pytest.mark.slow
def test_a_pipeline_s_checkpoint_resumes_with_fewer_stages(tmp_path):
    def run(mesh, steps, name):
        text = SCHEME.replace("steps = 2", f"steps = {steps}")
        text = text.replace("every = 2", "every = 1")
        scheme, _ = load_text(text % ("optimizer = sgd(lr = 0.5)", mesh))
        return diamond.run(scheme, tmp_path / name, change=True)

    run(STAGES.replace("site = 2", "site = 4"), 2, "moved")
    x = np.arange(8, dtype=np.int32)[None]
    moved, whole = (run(STAGES, 3, name).load_model()(x) for name in ("moved", "whole"))
    np.testing.assert_allclose(moved, whole, 0, 1e-5)
