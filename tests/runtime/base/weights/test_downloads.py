"""A quantized download is read as it is, or is refused by name."""

import json
import re
from dataclasses import replace
from functools import partial

import jax
import ml_dtypes
import numpy as np
import pytest
from flax.nnx.traversals import flatten_mapping

import diamond
from diamond.compiler.kernels.quantized_matmul.packing import Packing
from diamond.dsl.vocabulary.external_models.hugging_face import parse_settings
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.weights.downloads import read_weights
from diamond.runtime.base.weights.quantize import pack_lazily
from diamond.runtime.base.weights.safetensors import read_tensors, write_tensors
from diamond.runtime.extensions.external_models.pretrained.digests import BaseWeights
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    from_hugging_face,
    write_hugging_face,
)
from diamond.runtime.extensions.external_models.pretrained.shards import Shards
from diamond.runtime.failures import DataError
from tests.helpers.downloads import (
    FP8,
    MXFP4,
    NF4,
    STATE,
    draw_fp8,
    draw_mxfp4,
    draw_nf4,
    encode_state,
    write_download,
)
from tests.helpers.model_folders import (
    LLAMA,
    damage_tensor,
    make_tensors,
    write_chat_project,
    write_folder,
)

UP = "model.layers.1.mlp.up_proj.weight"
NESTED = partial(draw_nf4, is_nested=True)
# A case has its way to draw, its settings, a shape, and a packing that fits that.
CASES = {
    "nf4": (draw_nf4, NF4, (6, 128), Packing("nf4", -1, 64)),
    "nested": (NESTED, NF4, (21, 24), Packing("nf4", -1, 8)),
    "odd": (draw_nf4, NF4, (9, 15), Packing("nf4", -1, 1)),
    "wide": (partial(draw_nf4, block=256), NF4, (6, 192), Packing("nf4", -1, 32)),
    "storage": (
        partial(draw_nf4, storage=ml_dtypes.bfloat16),
        NF4,
        (6, 64),
        Packing("nf4", -1, 64),
    ),
    "fp8": (draw_fp8, FP8, (12, 40), Packing("fp8", -1, 8)),
    "experts": (draw_fp8, FP8, (3, 7, 48), Packing("fp8", -1, 16)),
    "mxfp4": (draw_mxfp4, MXFP4, (3, 5, 96), Packing("mxfp4", -1, 32)),
}


def write_matrix(folder, parts, settings):
    tensors = {UP + end: x for end, x in parts.items() if x is not None}
    return write_folder(folder, tensors, quantization_config=settings)


@pytest.mark.parametrize("case", CASES)
def test_a_matrix_decodes_and_keeps_its_codes(tmp_path, case) -> None:
    draw, settings, shape, packing = CASES[case]
    parts, values = draw(np.random.default_rng(0), shape)
    [tensor] = read_weights(write_matrix(tmp_path, parts, settings)).values()
    for index in np.s_[(), 1, 1:, ::2, :0, (slice(1, 3), slice(2, 5))]:
        np.testing.assert_array_equal(tensor[index], values[index], strict=True)
        np.testing.assert_array_equal(tensor.T[index], values.T[index], strict=True)
    packed = pack_lazily(tensor, packing)[()]
    np.testing.assert_array_equal(packing.unpack(packed), values)


@pytest.mark.parametrize("experts", [(), (3,)])
def test_fp8_may_have_one_scale_for_a_whole_matrix(tmp_path, experts) -> None:
    parts, values = draw_fp8(np.random.default_rng(0), (*experts, 7, 40), (7, 40))
    scale = parts["_scale_inv"].reshape(experts)
    parts |= {"_scale_inv": scale, "_activation_scale": scale}
    write_matrix(tmp_path, parts, FP8 | {"weight_block_size": None})
    [tensor] = read_weights(tmp_path).values()
    packing = Packing("fp8", -1, 8)
    packed = pack_lazily(tensor, packing)[()]
    np.testing.assert_array_equal(packing.unpack(packed), values)


def test_blocks_that_are_smaller_than_a_packings_decode_but_are_not_kept(tmp_path):
    parts, values = draw_nf4(np.random.default_rng(0), (3, 64), block=32)
    tensor = read_weights(write_matrix(tmp_path, parts, NF4))[UP]
    np.testing.assert_array_equal(tensor[()], values)
    assert tensor.format is None


def assert_same_params(folder, values):
    model = diamond.read_transformer(folder)
    params = from_hugging_face(model, folder, read_weights(folder))
    for name, expected in from_hugging_face(model, folder, values).items():
        for index in ((), (slice(1, None),) * len(expected.shape)):
            np.testing.assert_array_equal(params[name][index], expected[index], name)
    return params


@pytest.mark.parametrize(
    "download", [(NESTED, NF4), (draw_nf4, NF4, "gpt2"), (draw_fp8, FP8)]
)
def test_a_model_has_the_stored_values_and_exports_as_floats(tmp_path, download):
    params = assert_same_params(tmp_path, write_download(tmp_path, *download))
    write_hugging_face(
        diamond.read_transformer(tmp_path),
        {name: x[()] for name, x in params.items()},
        tmp_path / "out",
        (tmp_path / "config.json").read_bytes(),
    )
    assert "quantization" not in (tmp_path / "out/config.json").read_text()


def test_fused_experts_keep_their_codes(tmp_path) -> None:
    values = {k: x for k, x in make_tensors().items() if ".mlp." not in k}
    stored = dict(values)
    rng = np.random.default_rng(0)
    for mlp in ("model.layers.0.mlp", "model.layers.1.mlp"):
        stored[f"{mlp}.gate.weight"] = values[f"{mlp}.gate.weight"] = np.ones((3, 16))
        for layer, shape in {"gate_up": (3, 48, 16), "down": (3, 16, 24)}.items():
            name = f"{mlp}.experts.{layer}_proj"
            parts, values[name] = draw_fp8(rng, shape)
            stored |= {name + end: x for end, x in parts.items()}
    keys = {"model_type": "mixtral", "num_local_experts": 3, "num_experts_per_tok": 2}
    write_folder(tmp_path, stored, quantization_config=FP8, **keys)
    kernel = assert_same_params(tmp_path, values)["blocks.1.mlp.up.kernel"]
    packing = Packing("fp8", -3, 16)
    packed = pack_lazily(kernel, packing)[()]
    np.testing.assert_array_equal(packing.unpack(packed), kernel[()])


def test_scales_in_another_file_are_needed_and_digested(tmp_path) -> None:
    folder = tmp_path / "base"
    write_download(folder)
    train = diamond.Train(pretrained="base")
    scheme = diamond.Scheme("a", diamond.read_transformer(folder), train=train)
    digests = BaseWeights(scheme, tmp_path, print).digests
    tensors = read_tensors(folder)
    scales = {f"{UP}.absmax": tensors.pop(f"{UP}.absmax")}
    index = {}
    for file, own in {"a.safetensors": tensors, "b.safetensors": scales}.items():
        write_tensors(folder / file, own)
        index |= dict.fromkeys(own, file)
    (folder / "model.safetensors").unlink()
    text = json.dumps({"weight_map": index})
    (folder / "model.safetensors.index.json").write_text(text)
    assert BaseWeights(scheme, tmp_path, print).digests == digests

    damage_tensor(folder, f"{UP}.absmax", "b.safetensors")
    difference = BaseWeights(scheme, tmp_path, print).find_difference(digests)
    assert re.match("`blocks.1.mlp.up.kernel` in .*b.safetensors differs", difference)

    (folder / "b.safetensors").unlink()
    [absent] = Shards(scheme, tmp_path).list_absent()
    del digests["blocks.1.mlp.up.kernel"]
    assert BaseWeights(scheme, tmp_path, print, [absent]).digests == digests


def iter_damage(parts):
    """Yields replacements for some of a matrix's tensors. None deletes one."""
    for end, part in parts.items():
        yield {end: None}
        yield {end: part[:-1]}
        yield {end: part.astype(np.int64)}
        if part.dtype in (np.float32, ml_dtypes.float8_e4m3fn):
            yield {end: np.full_like(part, np.nan)}
    if "_scales" in parts:
        yield {"_scales": np.full_like(parts["_scales"], 255)}
    if STATE in parts:
        yield {".quant_map": parts[".quant_map"][::-1]}
        yield {"_scale_inv": parts[".absmax"]}
        state = json.loads(parts[STATE].tobytes())
        for key in state:
            yield {STATE: encode_state(**{k: state[k] for k in state if k != key})}
            for value in ("fp4", None, [-6, -128], [2**40, 2**40], [], np.inf):
                yield {STATE: encode_state(**state | {key: value})}
        for block in (0, -64, 128, 64.0):
            yield {STATE: encode_state(**state | {"blocksize": block})}


@pytest.mark.parametrize("case", ["nf4", "nested", "experts", "mxfp4"])
def test_a_cut_or_inconsistent_file_is_refused_with_its_tensor(tmp_path, case) -> None:
    draw, settings, shape, packing = CASES[case]
    parts, _ = draw(np.random.default_rng(0), shape)
    for damage in iter_damage(parts):
        write_matrix(tmp_path, parts | damage, settings)
        with pytest.raises(DataError, match=f"`{UP}"):
            pack_lazily(read_weights(tmp_path)[UP], packing)[()]
    file = write_matrix(tmp_path, parts, settings) / "model.safetensors"
    file.write_bytes(file.read_bytes()[:-1])
    with pytest.raises(DataError, match=f"`{UP}.*truncated"):
        read_weights(tmp_path)


@pytest.mark.parametrize(
    ("settings", "name"),
    [
        *(({"quant_method": x}, x) for x in ("gptq", "awq", "compressed-tensors")),
        ({"quant_method": "\x1b[2J"}, r"\\x1b"),
        (NF4 | {"bnb_4bit_quant_type": "fp4"}, "fp4"),
        ({"load_in_4bit": True}, "fp4"),
        (NF4 | {"load_in_4bit": False, "load_in_8bit": True}, "int8"),
        ({"quant_method": "fp8"}, "weight_block_size"),
        (FP8 | {"weight_block_size": [128]}, "weight_block_size"),
        ({"bits": 4, "group_size": 64}, "no `quant_method`"),
        ("nf4", "no `quant_method`"),
    ],
)
def test_another_format_is_refused_by_name(settings, name) -> None:
    with pytest.raises(ValueError, match=f"{name}.*: download the original"):
        parse_settings(LLAMA | {"quantization_config": settings})


SCHEME = """
model transformer { context = 8 }
data chats { files = "c.jsonl"; batch = 2; held_out = 0.4; pack = false }
train { pretrained = "base"; steps = 2; %s }
"""


def load_scheme(root, train, **download):
    """Writes a project, and returns its scheme and the values of its parameters."""
    write_chat_project(root)
    values = write_download(root / "base", **download)
    (root / "chat.diamond").write_text(SCHEME % train)
    scheme = diamond.load(root / "chat.diamond")
    return scheme, from_hugging_face(scheme.model, root / "base", values)


def test_lora_takes_its_base_from_the_download(tmp_path) -> None:
    for written, base in {"": "nf4", "(base = int8)": "int8"}.items():
        scheme, _ = load_scheme(tmp_path, f"adapt = lora{written}")
        assert scheme.train.adapt.base == base
    text = 'model imported { folder = "base" }\ntrain { adapt = lora }'
    (tmp_path / "a.diamond").write_text(text)
    assert diamond.load(tmp_path / "a.diamond").train.adapt.base == "nf4"


@pytest.mark.parametrize(
    ("adapt", "download"),
    [
        (None, {}),
        (diamond.Lora(), {"draw": NESTED, "skips": ()}),
        (diamond.Lora(), {"kind": "gpt2"}),
        (diamond.Lora(), {"draw": draw_fp8, "settings": FP8}),
    ],
)
def test_a_run_holds_exactly_the_stored_values(tmp_path, adapt, download) -> None:
    scheme, expected = load_scheme(tmp_path, "", **download)
    scheme = replace(scheme, train=replace(scheme.train, adapt=adapt))
    notes = []
    program = open_session(scheme, tmp_path, note=notes.append).program
    assert "rounds" not in str(notes)
    packings = program.task.packings
    assert len(packings) == (8 if adapt else 0)
    assert diamond.compile(scheme, root=tmp_path).task.packings == packings
    flat = flatten_mapping(program.params(program.init(jax.random.key(0))))
    params = {".".join(map(str, path)): x for path, x in flat.items()}
    for name, values in expected.items():
        found = np.asarray(params[name])
        if found.dtype == np.uint8:
            found = packings[name.replace(".", "/")].unpack(found)
        np.testing.assert_array_equal(found, values[()], name)


@pytest.mark.parametrize(
    ("lora", "download", "rounded"),
    [
        ("lora(base = int8)", {}, "`blocks.0.attention"),
        ("lora", {"skips": ("head", UP)}, "`blocks.1.mlp.up.kernel`,.* in floats"),
        ("lora", {"draw": partial(draw_nf4, block=8)}, "`blocks.0.attention"),
    ],
)
def test_nothing_is_rounded_in_silence(tmp_path, lora, download, rounded) -> None:
    scheme, _ = load_scheme(tmp_path, f"adapt = {lora}", **download)
    with pytest.warns(UserWarning, match=f"rounds {rounded}.*`base = bf16`"):
        diamond.compile(scheme, root=tmp_path)


@pytest.mark.slow
def test_a_run_exports_the_stored_values_where_it_has_no_adapters(tmp_path) -> None:
    scheme, _ = load_scheme(tmp_path, 'adapt = lora(targets = ["o_proj"])')
    diamond.run(scheme, tmp_path / "run", tmp_path)
    diamond.export(tmp_path / "run", tmp_path / "out", merge_into="rounded")
    assert "quantization" not in (tmp_path / "out/config.json").read_text()
    expected = read_weights(tmp_path / "base")[UP][()]
    np.testing.assert_array_equal(read_tensors(tmp_path / "out")[UP], expected)


def test_a_file_of_gguf_is_refused_by_name(tmp_path) -> None:
    (tmp_path / "model").write_bytes(b"GGUF\3\0\0\0" + bytes(64))
    with pytest.raises(DataError, match=r"GGUF.*download the original"):
        read_weights(tmp_path / "model")
