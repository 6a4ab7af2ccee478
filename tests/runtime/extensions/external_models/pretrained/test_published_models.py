"""Published models: their logits, and what they write.

They are downloaded from Hugging Face's hub, some hundred megabytes each.
"""

from dataclasses import replace

import huggingface_hub as hub
import jax
import numpy as np
import pytest

import diamond

TEXT = "Paris is the capital of France, and Rome is the capital of Italy. " * 200
FILES = ["config.json", "model.safetensors", "tokenizer.json"]


@pytest.mark.slow
@pytest.mark.unsteady
@pytest.mark.parametrize(
    ("name", "settings", "tolerance"),
    [
        pytest.param("distilbert/distilgpt2", {}, 1e-10, marks=pytest.mark.gate),
        # Whatever the precision, transformers computes a Llama's norms in fp32.
        ("HuggingFaceTB/SmolLM2-135M-Instruct", {"context": 64}, 2e-5),
    ],
)
def test_a_published_model(tmp_path, name, settings, tolerance) -> None:
    transformers = pytest.importorskip("transformers", reason="needs transformers")
    torch = pytest.importorskip("torch", reason="needs torch")
    try:
        folder = hub.snapshot_download(name, allow_patterns=FILES)
    except (OSError, hub.errors.HfHubHTTPError) as error:
        pytest.skip(f"needs the Hugging Face hub: {error}")
    (tmp_path / "theirs").symlink_to(folder)
    (tmp_path / "a.txt").write_text(TEXT)
    scheme = diamond.Scheme(
        "published",
        diamond.read_transformer(tmp_path / "theirs", **settings),
        diamond.Text(files="a.txt", tokenizer="theirs/tokenizer.json", batch=1),
        diamond.Train(
            pretrained="theirs",
            adapt=diamond.Lora(rank=1),
            optimizer=diamond.Call("sgd", (("lr", 0.0),)),
            steps=1,
        ),
    )
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype="float64")
    with jax.enable_x64(True):
        exact = replace(scheme, train=replace(scheme.train, precision="fp64"))
        program = diamond.compile(exact, root=tmp_path)
        tokens = diamond.open_data(scheme, tmp_path).batch_at(0)["x"][:, :64]
        logits = program.model(program.init(jax.random.key(0)))(tokens)
        with torch.no_grad():
            expected = model(torch.tensor(tokens)).logits.numpy()
        np.testing.assert_allclose(logits, expected, rtol=0, atol=tolerance)
    del model, program

    result = diamond.run(scheme, tmp_path / "run", tmp_path)
    error = np.abs(result.load_model()(tokens) - expected).max()
    print(
        f"{name}: {error:.1e} in fp32, with logits up to {np.abs(expected).max():.0f}"
    )
    assert error < 1e-5 * np.abs(expected).max()
    del result
    prompt = "The capital of France is"
    written = diamond.sample(tmp_path / "run", prompt, tokens=10, temperature=0)
    print(written)
    assert len(written.removeprefix(prompt).split()) > 4
