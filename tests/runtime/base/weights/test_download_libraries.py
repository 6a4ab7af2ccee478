"""Each quantized format means what it means to its own library, also once imported."""

import json

import jax
import numpy as np
import pytest

import diamond
from diamond.compiler.kernels.quantized_matmul.packing import Packing, quantize
from diamond.runtime.base.weights.downloads import read_weights
from diamond.runtime.base.weights.quantize import pack_lazily
from diamond.runtime.base.weights.safetensors import read_tensors, write_tensors
from diamond.runtime.extensions.external_models.imported.download import open_weights
from diamond.runtime.extensions.external_models.imported.importing import import_folder
from diamond.runtime.extensions.external_models.pretrained.start import _list_formats
from diamond.runtime.failures import SetupError
from tests.helpers.downloads import FP8, MXFP4, NF4, draw_fp8, draw_mxfp4
from tests.helpers.model_folders import make_tokenizer, write_folder
from tests.runtime.extensions.external_models.graphs.mixtures import make_mixture

torch = pytest.importorskip("torch", reason="needs torch")
hf = pytest.importorskip("transformers", reason="needs transformers")
bnb = pytest.importorskip("bitsandbytes", reason="needs bitsandbytes")
pytestmark = pytest.mark.slow

SHAPES = [(192, 576), (37, 96), (5, 24), (9, 15)]
TOKENS = np.random.default_rng(0).integers(3, 8, (2, 9))
BATCH = {"x": TOKENS[:, :-1], "y": TOKENS[:, 1:]}


@pytest.fixture(autouse=True)
def restore_environment(monkeypatch):
    """Undoes the variables that an import sets for its process."""
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("HF_HUB_DISABLE_PROGRESS_BARS", "1")


def draw_matrix(shape):
    values = np.random.default_rng(0).standard_t(4, shape) * 0.02
    values[2] = 0
    return torch.tensor(values).bfloat16().float()


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("block", [32, 64, 128, 4096])
@pytest.mark.parametrize("is_nested", [False, True])
def test_nf4_decodes_as_in_bitsandbytes(tmp_path, shape, block, is_nested):
    from safetensors.torch import save_file

    codes, state = bnb.functional.quantize_4bit(
        draw_matrix(shape),
        blocksize=block,
        compress_statistics=is_nested,
        quant_type="nf4",
        quant_storage=torch.bfloat16 if block == 128 else torch.uint8,
    )
    parts = {f"w.{end}": x for end, x in state.as_dict(packed=True).items()}
    write_folder(tmp_path, quantization_config=NF4)
    save_file(parts | {"w": codes}, tmp_path / "model.safetensors")
    expected = bnb.functional.dequantize_4bit(codes, state)
    np.testing.assert_array_equal(read_weights(tmp_path)["w"][()], expected)


@pytest.mark.parametrize("shape", [*SHAPES, (1536, 1024)])
def test_quantizing_and_unpacking_agree_with_bitsandbytes(shape):
    matrix = draw_matrix(shape)
    theirs, state = bnb.functional.quantize_4bit(matrix, quant_type="nf4")
    packing = Packing("nf4", -1, int(np.gcd(64, shape[1])))
    codes, _ = quantize("nf4", matrix.numpy(), packing.block)
    nibbles = torch.cat([theirs >> 4, theirs & 15], 1).ravel()[: codes.size]
    np.testing.assert_array_equal(codes.ravel(), nibbles)
    expected = bnb.functional.dequantize_4bit(theirs, state)
    packed = pack_lazily(matrix.numpy(), packing)[()]
    for unpack in (packing.unpack, jax.jit(packing.unpack)):
        np.testing.assert_array_equal(unpack(packed), expected)


def write_nf4(folder, model_type):
    """Saves a quantized model, and returns it as its library decodes it."""
    settings = hf.BitsAndBytesConfig(
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True
    )
    floats = write_folder(folder.with_name("floats"), model_type=model_type)
    load = hf.AutoModelForCausalLM.from_pretrained
    quantized = load(floats, quantization_config=settings, dtype="float")
    quantized.save_pretrained(folder)
    model = load(floats, dtype="float")
    for name, x in quantized.named_parameters():
        if state := getattr(x, "quant_state", None):
            values = bnb.functional.dequantize_4bit(x.data, state)
            model.get_parameter(name).data = (
                values.T if model_type == "gpt2" else values
            )
    return model


def write_mixture(folder, family):
    """Works like `write_nf4`. The codes are drawn, since quantizing needs a GPU."""
    sizes = {"hidden_size": 64, "intermediate_size": 32, "num_hidden_layers": 2}
    make_mixture(family, **sizes).save_pretrained(folder)
    tensors = read_tensors(folder)
    rng = np.random.default_rng(0)
    is_fp8 = family != "GptOss"
    for name in [*tensors]:
        if is_fp8 and name.endswith("_proj.weight"):
            parts, _ = draw_fp8(rng, tensors[name].shape, (4, 64))
        elif name.endswith("_proj"):
            parts, _ = draw_mxfp4(rng, tensors.pop(name).swapaxes(1, 2).shape)
        else:
            continue
        tensors |= {name + end: x for end, x in parts.items()}
    write_tensors(folder / "model.safetensors", tensors, {"format": "pt"})
    stored = FP8 | {"weight_block_size": [4, 64]} if is_fp8 else MXFP4
    change_config(folder, quantization_config=stored)
    settings = (hf.FineGrainedFP8Config if is_fp8 else hf.Mxfp4Config)(dequantize=True)
    return hf.AutoModelForCausalLM.from_pretrained(
        folder, quantization_config=settings, dtype=torch.float32
    ).float()


def change_config(folder, **keys):
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | keys))


def convert(root):
    tokenizer = {"tokenizer_object": make_tokenizer(), "eos_token": "<end>"}
    hf.PreTrainedTokenizerFast(**tokenizer).save_pretrained(root / "theirs")
    import_folder(root / "theirs", root / "base", print, length=8)


@pytest.mark.parametrize(
    ("write", "family", "base", "num_quantized"),
    [
        (write_nf4, "llama", "nf4", 14),
        (write_nf4, "gpt2", "nf4", 8),
        (write_mixture, "Qwen3Moe", "fp8", 12),
        (write_mixture, "GptOss", "mxfp4", 4),
    ],
)
def test_a_download_is_the_librarys_model(tmp_path, write, family, base, num_quantized):
    model = write(tmp_path / "theirs", family).eval()
    original = (tmp_path / "theirs/model.safetensors").read_bytes()
    convert(tmp_path)
    assert (tmp_path / "theirs/model.safetensors").read_bytes() == original
    weights = open_weights(tmp_path / "base")
    for name, x in model.named_parameters():
        np.testing.assert_array_equal(weights[name][()], x.detach(), name)
    assert [*map(_list_formats, weights.values())].count({base}) == num_quantized
    train = diamond.Train(adapt=diamond.Lora())
    scheme = diamond.Scheme("a", diamond.Imported("base"), train=train)
    assert_same_loss(diamond.compile(scheme, root=tmp_path, batch=BATCH), model, base)


@pytest.mark.parametrize(
    ("write", "family", "base"),
    [
        (write_nf4, "llama", "nf4"),
        (write_nf4, "gpt2", "nf4"),
        (write_mixture, "Qwen3Moe", "fp8"),
    ],
)
def test_the_built_in_model_has_the_librarys_loss(tmp_path, write, family, base):
    model = write(tmp_path / "theirs", family).eval()
    make_tokenizer().save(str(tmp_path / "tokenizer.json"))
    (tmp_path / "a.txt").write_text("red rose blue sky " * 200)
    scheme = diamond.Scheme(
        "a",
        diamond.read_transformer(tmp_path / "theirs", context=8),
        diamond.Text(files="a.txt", tokenizer="tokenizer.json", batch=2),
        diamond.Train(pretrained="theirs", adapt=diamond.Lora()),
    )
    assert_same_loss(diamond.compile(scheme, root=tmp_path), model, base)


def assert_same_loss(program, model, base):
    assert {x.format for x in program.task.packings.values()} == {base}
    logits = model(torch.tensor(BATCH["x"])).logits.transpose(1, 2)
    expected = torch.nn.functional.cross_entropy(logits, torch.tensor(BATCH["y"]))
    metrics = program.evaluate(program.init(jax.random.key(0)), BATCH)
    assert metrics["loss"] == pytest.approx(expected.item(), abs=1e-5)


def test_an_import_refuses_what_it_would_misread(tmp_path):
    from diamond.runtime.extensions.external_models.graphs.tracing import (
        describe_tensors,
    )

    write_nf4(tmp_path / "theirs", "llama")
    module = hf.AutoModelForCausalLM.from_pretrained(tmp_path / "theirs")
    with pytest.raises(ValueError, match=r"quantized.*diamondc import"):
        describe_tensors(module)
    change_config(tmp_path / "theirs", intermediate_size=32)
    with pytest.raises(SetupError, match=r"`model\.layers\.0\.mlp\.down_proj\.weight`"):
        convert(tmp_path)
    change_config(tmp_path / "theirs", quantization_config={"quant_method": "awq"})
    with pytest.raises(SetupError, match=r"awq.*download the original"):
        convert(tmp_path)
