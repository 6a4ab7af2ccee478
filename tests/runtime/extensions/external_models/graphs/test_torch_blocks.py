"""PyTorch's models have blocks, and train through them to PyTorch's own weights."""

import jax
import numpy as np
import pytest
from flax.nnx.traversals import flatten_mapping

import diamond
from diamond.compiler.parallelism.layers import block_loop
from diamond.dsl.load import load_text
from diamond.runtime.extensions.external_models.graphs.graph import describe_array
from diamond.runtime.extensions.external_models.graphs.interpreter import run_graph
from diamond.runtime.extensions.external_models.graphs.subgraphs import (
    find_stage_obstacle,
)
from tests.runtime.extensions.external_models.graphs.architectures import (
    DECODER,
    ENCODER,
    IDS,
    IMAGE,
    TEXT,
    TOKENS,
    compute_output,
    from_transformers,
)

torch = pytest.importorskip("torch", reason="needs torch")
pytestmark = pytest.mark.slow
nn = torch.nn
FOUR = {"num_hidden_layers": 4}


class Block(nn.Module):
    """A block in the manner of nanoGPT, whose mask is a persistent buffer."""

    def __init__(self, index):
        super().__init__()
        self.index, self.norm, self.qkv = index, nn.LayerNorm(8), nn.Linear(8, 24)
        self.register_buffer("bias", torch.ones(8, 8).tril())

    def forward(self, x):
        size, length, _ = x.shape
        parts = self.qkv(self.norm(x)).split(8, 2)
        q, k, v = (y.view(size, length, 2, 4).transpose(1, 2) for y in parts)
        q, k, v = (y.reshape(size * 2, length, 4) for y in (q, k, v))
        scores = (q @ k.mT).masked_fill(self.bias[:length, :length] == 0, -torch.inf)
        y = (scores.softmax(-1) @ v).view(size, 2, length, 4)
        return x + y.transpose(1, 2).reshape(size, length, 8)


class ScaledBlock(Block):
    def forward(self, x):
        return super().forward(x) / (1 + self.index * self.training)


class NormedBlock(nn.Sequential):
    def __init__(self, index, width=8):
        super().__init__(nn.Linear(8, width), nn.BatchNorm1d(8), nn.Linear(width, 8))


class Gpt(nn.Module):
    def __init__(self, block=Block, rounds=1):
        super().__init__()
        self.rounds = rounds
        layers = {"wte": nn.Embedding(40, 8), "h": nn.ModuleList(map(block, range(4)))}
        self.transformer, self.lm_head = nn.ModuleDict(layers), nn.Linear(8, 40, False)
        self.transformer.wte.weight = self.lm_head.weight

    def forward(self, ids):
        x = self.transformer.wte(ids)
        for block in [*self.transformer.h] * self.rounds:
            x = block(x)
        return self.lm_head(x)


MODELS = {
    "gpt": (lambda _: Gpt(), {"ids": IDS}),
    "twice": (lambda _: Gpt(rounds=2), {"ids": IDS}),
    "scaled": (lambda _: Gpt(ScaledBlock), {"ids": IDS}),
    "normed": (lambda _: Gpt(NormedBlock), {"ids": IDS}),
    "widening": (lambda _: Gpt(lambda i: NormedBlock(i, 8 << (i > 0))), {"ids": IDS}),
    "gemma3": from_transformers(
        "Gemma3ForCausalLM", TEXT, **DECODER | FOUR, head_dim=8, sliding_window=4,
        layer_types=["sliding_attention", "full_attention"] * 2,
    ),
    "bert": from_transformers(
        "BertForSequenceClassification", TEXT, **ENCODER | FOUR, **TOKENS
    ),
    "vit": from_transformers(
        "ViTForImageClassification", IMAGE, **ENCODER | FOUR, image_size=32,
        patch_size=8,
    ),
    "resnet": from_transformers(
        "ResNetForImageClassification", IMAGE,
        embedding_size=8, hidden_sizes=[8, 16, 16, 16], depths=[1, 1, 1, 1],
    ),
}  # fmt: skip


def build(name):
    torch.manual_seed(0)
    make, inputs = MODELS[name]
    return make(torch).train(), {key: x[:4] for key, x in inputs.items()}


@pytest.mark.parametrize(
    ("name", "num_traced", "obstacle"),
    [
        ("gpt", 1, ""),
        ("twice", 4, "cross backwards"),
        ("scaled", 4, "4 different functions"),
        ("gemma3", 2, ""),
        ("normed", 1, "updates batch statistics"),
        ("widening", 2, "updates batch statistics"),
    ],
)
def test_an_import_traces_one_block_of_each_kind(
    name, num_traced, obstacle, monkeypatch
):
    from diamond.runtime.extensions.external_models.graphs import torch_blocks, tracing

    def call(*tensors):
        return [compute_output(model, dict(zip(batch, tensors, strict=True)))]

    def forward(block, *args, **kwargs):
        traced.add(block)
        return original(block, *args, **kwargs)

    (model, batch), traced = build(name), set()
    cls = type(model.get_submodule(torch_blocks.find_blocks(model)[0]))
    original = cls.forward
    monkeypatch.setattr(cls, "forward", forward)
    graphs = tracing.trace_distinct_blocks(
        model, call, [*map(describe_array, batch.values())], print
    )
    assert len(traced) == num_traced
    found = find_stage_obstacle(graphs)
    assert obstacle in found if obstacle else not found

    tensors = {k: x.value for k, x in graphs.tensors.items()}
    tensors |= tracing.read_weights(model)
    [output], updates = run_graph(graphs.graphs["train"], [*batch.values()], tensors)
    [expected] = call(*map(torch.tensor, batch.values()))
    np.testing.assert_allclose(output, expected.detach(), 1e-3, 1e-4)
    for key, buffer in model.state_dict().items():
        if key in tensors:
            np.testing.assert_allclose((tensors | updates)[key], buffer, 1e-3, 1e-4)


def test_the_blocks_of_a_list_may_differ_in_their_class():
    from diamond.runtime.extensions.external_models.graphs.torch_blocks import (
        find_blocks,
    )

    assert find_blocks(nn.ModuleList([Block(0), NormedBlock(1)])) == ("0", "1")
    assert len(find_blocks(nn.ModuleList([NormedBlock(0), Block(1), Block(2)]))) == 3
    headed = nn.ModuleList([Gpt(), Block(1), Block(2)])
    assert find_blocks(headed)[0] == "0.transformer.h.0"
    assert find_blocks(nn.ModuleList([Gpt(), Block(1)]))[0] == "0.transformer.h.0"
    # A list of unrelated parts, however large, leaves a pipeline its blocks.
    model = Gpt()
    model.ends = nn.ModuleList([Block(0), NormedBlock(1)])
    assert find_blocks(model) == find_blocks(Gpt())


STAGES = "parallelism { pipeline(microbatches = 2) over a }"
ZERO = "parallelism { zero(stage = 3) over a }"


@pytest.mark.parametrize(
    ("name", "sharing"),
    [
        ("gpt", STAGES),
        ("gemma3", STAGES),
        ("gemma3", ZERO),
        ("bert", STAGES),
        ("vit", ZERO),
        ("resnet", "replicas over a {}"),
    ],
)
def test_three_steps_with_remat_end_where_pytorch_does(name, sharing, monkeypatch):
    def loss(model, batch):
        return compute_output(model, batch).sin().mean()

    monkeypatch.setattr(block_loop, "MIN_LOOPED_BLOCKS", 3)
    model, batch = build(name)
    train = "train { optimizer = sgd(lr = 0.05); steps = 3; remat = block }"
    scheme, _ = load_text(f"mesh {{ a = 2 }}\n{sharing}\n{train}")
    program = diamond.compile(scheme, model, loss, batch=batch)
    assert program.task.block_use.is_deep == (sharing == ZERO)
    state, optimizer = (
        program.init(jax.random.key(0)),
        torch.optim.SGD(model.parameters(), 0.05),
    )
    start = {key: x.detach().clone() for key, x in model.named_parameters()}
    for _ in range(3):
        state, _ = program.step(state, batch)
        optimizer.zero_grad()
        loss(model, {key: torch.tensor(x) for key, x in batch.items()}).backward()
        optimizer.step()
    found = flatten_mapping(program.params(state), sep=".")
    moved = max(
        (x - start[key]).abs().max().item() for key, x in model.named_parameters()
    )
    for key, x in model.named_parameters():
        np.testing.assert_allclose(found[key], x.detach(), 0, 2e-3 * moved, err_msg=key)
