"""Tiny PyTorch models of many kinds, without dropout, and a batch for each."""

import numpy as np
import pytest

SIZE = 5  # of the batch
RNG = np.random.default_rng(0)
MASK = (np.arange(8) < np.array([[8], [5], [2], [7], [8]])).astype("int64")
IDS = RNG.integers(3, 40, (SIZE, 8)) * MASK
TEXT = {"input_ids": IDS, "attention_mask": MASK}
BLOCKS = {
    "hidden_size": 16,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "intermediate_size": 24,
}
ENCODER = BLOCKS | {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
TOKENS = {"vocab_size": 40, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
DECODER = BLOCKS | TOKENS | {"num_key_value_heads": 2, "use_cache": False}


def draw(*shape):
    return np.random.default_rng(1).normal(size=(SIZE, *shape)).astype("float32")


IMAGE = {"pixel_values": draw(3, 32, 32)}


def from_transformers(name, inputs, **settings):
    def make(torch):
        library = pytest.importorskip("transformers", reason="needs transformers")
        model = getattr(library, name)
        # With the usual small weights, attention is all but uniform and hides errors.
        return model(model.config_class(initializer_range=0.2, **settings))

    return make, inputs


def from_timm(name, **settings):
    def make(torch):
        timm = pytest.importorskip("timm", reason="needs timm")
        return timm.create_model(name, num_classes=3, **settings)

    return make, {"x": draw(3, 64, 64)}


def make_convnet(torch):
    nn = torch.nn
    block = nn.Conv2d(3, 4, 3, padding=1), nn.BatchNorm2d(4), nn.ReLU(), nn.MaxPool2d(2)
    return nn.Sequential(*block, nn.Flatten(), nn.Linear(36, 3))


def make_volumes(torch):
    nn = torch.nn
    down = nn.Conv3d(1, 4, 3, 2, 1), nn.InstanceNorm3d(4), nn.PReLU()
    return nn.Sequential(*down, nn.ConvTranspose3d(4, 2, 3, 2, 1, 1))


def make_unet(torch):
    nn, functional = torch.nn, torch.nn.functional

    def make_block(inputs, outputs, norm):
        return nn.Sequential(nn.Conv2d(inputs, outputs, 3, padding=1), norm, nn.SiLU())

    class UNet(nn.Module):
        def __init__(self):
            super().__init__()
            self.top = make_block(1, 4, nn.BatchNorm2d(4))
            self.middle = make_block(4, 6, nn.GroupNorm(2, 6))
            self.bottom = nn.ConvTranspose2d(6, 6, 2, 2)
            self.up = make_block(12, 4, nn.BatchNorm2d(4))
            self.out = nn.Conv2d(8, 2, 1)

        def forward(self, x):
            top = self.top(x)
            middle = self.middle(functional.max_pool2d(top, 2))
            bottom = self.bottom(functional.avg_pool2d(middle, 2))
            up = self.up(torch.cat([middle, bottom], 1))
            up = functional.interpolate(up, scale_factor=2, mode="bilinear")
            return self.out(torch.cat([top, functional.pad(up, (0, 1, 0, 1))], 1))

    return UNet()


ARCHITECTURES = {
    "convnet": (make_convnet, {"input": draw(3, 6, 6)}),
    "volumes": (make_volumes, {"input": draw(1, 8, 8, 8)}),
    "unet": (make_unet, {"x": draw(1, 13, 13)}),
    "lstm": (lambda t: t.nn.LSTM(3, 4, batch_first=True), {"input": draw(6, 3)}),
    "gru": (
        lambda t: t.nn.GRU(3, 4, 2, batch_first=True, bidirectional=True),
        {"input": draw(6, 3)},
    ),
    "encoder_layer": (
        lambda t: t.nn.TransformerEncoderLayer(8, 2, 12, 0.0, batch_first=True),
        {"src": draw(6, 8)},
    ),
    "bert": from_transformers(
        "BertForSequenceClassification", TEXT, **ENCODER, **TOKENS
    ),
    "roberta": from_transformers("RobertaForMaskedLM", TEXT, **ENCODER, **TOKENS),
    "deberta": from_transformers(
        "DebertaV2ForSequenceClassification", TEXT, **ENCODER, **TOKENS,
        relative_attention=True, position_buckets=4, pos_att_type=["p2c", "c2p"],
        pooler_hidden_size=16,
    ),
    "gpt2": from_transformers(
        "GPT2LMHeadModel", TEXT, **TOKENS, n_embd=16, n_layer=2, n_head=4,
        resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0, use_cache=False,
    ),
    "qwen3": from_transformers("Qwen3ForCausalLM", TEXT, **DECODER, head_dim=8),
    "gemma3": from_transformers(
        "Gemma3ForCausalLM", TEXT, **DECODER, head_dim=8, sliding_window=4,
        layer_types=["sliding_attention", "full_attention"],
    ),
    "phi3": from_transformers("Phi3ForCausalLM", TEXT, **DECODER),
    "t5": from_transformers(
        "T5ForConditionalGeneration", TEXT | {"decoder_input_ids": IDS[:, :6]},
        vocab_size=40, d_model=16, d_kv=4, d_ff=24, num_layers=1, num_heads=4,
        dropout_rate=0.0, use_cache=False,
    ),
    "whisper": from_transformers(
        "WhisperForConditionalGeneration",
        {"input_features": draw(6, 20), "decoder_input_ids": IDS},
        **TOKENS, num_mel_bins=6, max_source_positions=10, d_model=16,
        encoder_layers=1, encoder_attention_heads=2, encoder_ffn_dim=24,
        decoder_layers=1, decoder_attention_heads=2, decoder_ffn_dim=24,
        decoder_start_token_id=1, init_std=0.2, use_cache=False,
    ),
    "vit": from_transformers(
        "ViTForImageClassification", IMAGE, **ENCODER, image_size=32, patch_size=8
    ),
    "resnet": from_transformers(
        "ResNetForImageClassification", IMAGE,
        embedding_size=8, hidden_sizes=[8, 16], depths=[1, 1],
    ),
    "swin": from_transformers(
        "SwinForImageClassification", IMAGE, image_size=32, embed_dim=8,
        depths=[2, 1], num_heads=[2, 2], window_size=4, drop_path_rate=0.0,
    ),
    "convnext": from_transformers(
        "ConvNextForImageClassification", IMAGE, num_stages=2, hidden_sizes=[8, 16],
        depths=[1, 1], layer_scale_init_value=0.5,
    ),
    "timm_efficientnet": from_timm("test_efficientnet"),
}  # fmt: skip


def build(name):
    """Returns a model in training mode, and its arguments by name."""
    torch = pytest.importorskip("torch", reason="needs torch")
    torch.manual_seed(0)
    make, inputs = ARCHITECTURES[name]
    return make(torch).train(), inputs


def compute_output(model, inputs):
    output = model(**inputs)
    return output[0] if isinstance(output, tuple) else getattr(output, "logits", output)
