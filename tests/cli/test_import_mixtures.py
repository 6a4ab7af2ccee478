"""`diamondc import` of mixtures, with packed rows and a plan for `tensor`."""

import copy
import json

import jax
import numpy as np
import pytest
from flax.nnx.traversals import flatten_mapping

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.extensions.external_models.graphs.operators.table import OPERATORS
from diamond.runtime.extensions.external_models.imported.importing import import_folder
from diamond.runtime.failures import SetupError
from tests.helpers.model_folders import WORDS, make_tokenizer
from tests.runtime.extensions.external_models.graphs.mixtures import make_mixture

torch = pytest.importorskip("torch", reason="needs torch")
hf = pytest.importorskip("transformers", reason="needs transformers")
pytestmark = pytest.mark.slow

END = WORDS.index("<end>")
SCHEME = """
model imported { folder = "base" }
data text { files = "*.txt"; separator = "<end>"; batch = 4 }
train { optimizer = sgd(lr = 0.1); steps = 3; %s }
mesh { a = 2 }
%s
"""
ZERO = "parallelism { zero(stage = 3) over a }"


@pytest.fixture(scope="module", autouse=True)
def restore_environment():
    """Undoes the variables that an import sets for its process."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HF_HUB_OFFLINE", "1")
        patch.setenv("HF_HUB_DISABLE_PROGRESS_BARS", "1")
        yield


def save(model, root):
    model.save_pretrained(root / "theirs")
    tokenizer = {"tokenizer_object": make_tokenizer(), "eos_token": "<end>"}
    hf.PreTrainedTokenizerFast(**tokenizer).save_pretrained(root / "theirs")


def convert(root):
    lines = []
    import_folder(root / "theirs", root / "base", lines.append, length=12)
    return "\n".join(lines)


@pytest.fixture(scope="module", params=["GptOss", "DeepseekV3"])
def imported(request, tmp_path_factory):
    """Returns a model, and a directory with its import and with short texts."""
    model = make_mixture(request.param, num_hidden_layers=4)
    root = tmp_path_factory.mktemp("mixture")
    save(model, root)
    assert "warning" not in convert(root)
    rng = np.random.default_rng(0)
    for i in range(80):
        words = rng.choice(WORDS[END + 1 :], rng.integers(1, 9))
        (root / f"{i}.txt").write_text(" ".join(words))
    return copy.deepcopy(model), root


def compute_loss(model, batch):
    """Returns a batch's mean loss, for which the model reads each document alone."""
    rows = (np.split(row, np.flatnonzero(row == END) + 1) for row in batch["x"])
    documents = [torch.tensor(x)[None] for row in rows for x in row if len(x)]
    assert len(documents) > len(batch["x"])
    logits = torch.cat([model(x).logits[0] for x in documents])
    return torch.nn.functional.cross_entropy(
        logits, torch.tensor(batch["y"]).long().ravel()
    )


@pytest.mark.parametrize("layout", [ZERO, "parallelism { tensor over a }"])
def test_losses_and_weights_are_those_of_transformers(imported, layout):
    model, root = copy.deepcopy(imported[0]), imported[1]
    scheme, _ = load_text(SCHEME % ("", layout))
    program, data = (
        diamond.compile(scheme, root=root),
        diamond.open_data(scheme, root=root),
    )
    state = program.init(jax.random.key(0))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for batch in map(data.batch_at, range(3)):
        state, metrics = program.step(state, batch)
        optimizer.zero_grad()
        (expected := compute_loss(model, batch)).backward()
        optimizer.step()
        assert np.mean(metrics["loss"]).item() == pytest.approx(
            expected.item(), abs=1e-5
        )
    found = flatten_mapping(program.params(state), sep=".")
    for key, x in model.named_parameters():
        np.testing.assert_allclose(found[key], x.detach(), 0, 1e-5, err_msg=key)
    large = ("lm_head.weight", "gate_up_proj", "down_proj", "up_proj.weight")
    for key, x in flatten_mapping(state.params, sep=".").items():
        assert not (key.endswith(large) and x.sharding.is_fully_replicated), key


def test_lora_in_bf16_adapts_the_linear_layers_and_is_exported(imported, tmp_path):
    model, root = imported
    train = "precision = bf16; remat = block; adapt = lora(rank = 2, alpha = 1)"
    scheme, _ = load_text(SCHEME % (train, ZERO))
    diamond.run(scheme, tmp_path / "run", root=root, progress=False)
    diamond.export(tmp_path / "run", tmp_path / "tuned")
    tuned = hf.AutoModelForCausalLM.from_pretrained(tmp_path / "tuned", dtype="float")
    old, new = model.state_dict(), tuned.state_dict()
    # Frozen weights may be stored in bf16.
    changed = {
        k
        for k, x in old.items()
        if not any(map(new[k].equal, (x, x.bfloat16().float())))
    }
    linear = (k for k, x in model.named_modules() if isinstance(x, torch.nn.Linear))
    assert changed == {f"{name}.weight" for name in linear}
    batch = diamond.open_data(scheme, root=root).batch_at(0)
    assert compute_loss(tuned, batch) < compute_loss(model, batch)


def test_a_tie_in_a_router_passes_the_import_and_a_wrong_choice_does_not(
    tmp_path, monkeypatch
):
    model = make_mixture("Mixtral", num_hidden_layers=1)
    with torch.no_grad():
        router = model.model.layers[0].mlp.gate.weight
        router[2:] = router[0]
    save(model, tmp_path)
    topk = OPERATORS["topk"]

    def prefer_the_last(x, k, dim, largest, sorted):
        values, index = topk(x[..., ::-1], k, dim, largest, sorted)
        return [values, x.shape[-1] - 1 - index]

    # Whichever way PyTorch breaks the ties, one of these two breaks them otherwise.
    for row in (topk, prefer_the_last):
        monkeypatch.setitem(OPERATORS, "topk", row)
        convert(tmp_path)
    monkeypatch.setitem(
        OPERATORS,
        "topk",
        lambda x, k, dim, largest, sorted: topk(x, k, dim, False, sorted),
    )
    with pytest.raises(SetupError, match="logits differ"):
        convert(tmp_path)


def test_a_model_with_a_state_is_not_packed(tmp_path):
    torch.manual_seed(0)
    config = hf.MambaConfig(vocab_size=40, hidden_size=16, num_hidden_layers=1)
    save(hf.MambaForCausalLM(config), tmp_path)
    assert "cannot keep the documents of a row apart" in convert(tmp_path)
    about = json.loads((tmp_path / "base/preprocessing.json").read_text())
    assert about["text"] == {"length": 12}
