"""A user's PyTorch module trains as it does in PyTorch, or is refused with its line."""

import copy
import json
import random
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import jax
import numpy as np
import optax
import pytest
from flax.nnx.traversals import flatten_mapping

import diamond
from diamond.compiler.optimizers.build import build_optimizer
from diamond.dsl.load import load_text
from diamond.runtime.core.checkpoints import manifest
from diamond.runtime.failures import InvalidSchemeError
from tests.helpers.imported import write_model
from tests.helpers.launching import environment

torch = pytest.importorskip("torch", reason="needs torch")
nn, F = torch.nn, torch.nn.functional
pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)
BATCH = {"x": RNG.normal(size=(8, 6)).astype("float32"), "y": RNG.integers(3, size=8)}


class Net(nn.Module):
    def __init__(self, middle=lambda self, h: h, **parts):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.last, self.middle = nn.Linear(6, 6), nn.Linear(6, 3), middle
        for name, part in parts.items():
            setattr(self, name, part)

    def forward(self, x):
        return self.last(self.middle(self, self.first(x)).tanh())


def scheme_of(size=2, train=""):
    return load_text(
        f"mesh {{ a = {size} }}\nreplicas over a {{ }}\n"
        f"train {{ optimizer = sgd(lr = 0.5); steps = 3; {train} }}"
    )[0]


def train_here(model, loss=None, batch=BATCH, size=2, train=""):
    program = diamond.compile(scheme_of(size, train), model, loss, batch=batch)
    program.certify()
    state = program.init(jax.random.key(0))
    for _ in range(3):
        state, _ = program.step(state, batch)
    trees = program.params(state), state.variables
    return {
        k: np.array(x) for t in trees for k, x in flatten_mapping(t, sep=".").items()
    }


def cross_entropy(model, batch):
    return F.cross_entropy(model(batch["x"]), batch["y"])


def assert_trains_alike(model, loss=None, theirs=cross_entropy, batch=BATCH, train=""):
    found, model = train_here(model, loss, batch, train=train), copy.deepcopy(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for _ in range(3):
        optimizer.zero_grad()
        theirs(model, {k: torch.tensor(x) for k, x in batch.items()}).backward()
        optimizer.step()
    for name, x in (*model.named_parameters(), *model.named_buffers()):
        np.testing.assert_allclose(found[name], x.detach(), atol=1e-5, err_msg=name)


def stop_gradients(self, h):
    with torch.no_grad():
        teacher = self.first(h).sin()
    return h + teacher + h.detach().cos() + h.data**2


def keep_average(self, h):
    with torch.no_grad():
        self.average.mul_(0.9).add_(h.mean(0))
    return h


def assign_average(self, h):
    self.average = 0.9 * self.average + h.detach().mean(0)
    return h


def keep_in_list(take=lambda weight: weight):
    net = Net(lambda self, h: h @ self.kept[0])
    net.kept = [take(net.first.weight)]
    return net


def add_own_adapter():
    net = Net(lambda self, h: self.first.adapter(h))
    net.first.adapter = nn.Linear(6, 6)
    return net


def attend_causally():
    torch.manual_seed(0)
    layer = nn.TransformerEncoderLayer(2, 2, 4, 0.0, layer_norm_eps=1, batch_first=True)
    mask = nn.Transformer.generate_square_subsequent_mask
    return Net(
        lambda self, h: self.encoder(h.view(-1, 3, 2), mask(3)).flatten(1),
        encoder=nn.TransformerEncoder(layer, 1),
    )


def tie_and_freeze():
    net = Net(lambda self, h: self.again(h), again=nn.Linear(6, 6))
    net.again.weight = net.first.weight
    net.last.weight.requires_grad_(False)
    return net


MODELS = {
    "stopped gradients": lambda: Net(stop_gradients),
    "tied and frozen": tie_and_freeze,
    "norms": lambda: Net(
        lambda s, h: s.fixed(s.batch(h)) + s.each(h.view(-1, 1, 6)).squeeze(),
        batch=nn.BatchNorm1d(6),
        fixed=nn.BatchNorm1d(6).eval(),
        each=nn.InstanceNorm1d(1, affine=True),
    ),
    "own buffer": lambda: Net(keep_average, average=nn.Buffer(torch.ones(6))),
    "assigned buffer": lambda: Net(assign_average, average=nn.Buffer(torch.ones(6))),
    "parameter in a list": keep_in_list,
    "write under vmap": lambda: Net(lambda s, h: torch.vmap(torch.relu_)(h * 2)),
    "own adapter": add_own_adapter,
    "causal mask": attend_causally,
    "fixed batch": lambda: Net(
        lambda s, h: s.norm(torch.stack([x * 2 for x in h])), norm=nn.BatchNorm1d(6)
    ),
    "blocks": lambda: Net(
        lambda s, h: torch.utils.checkpoint.checkpoint(
            s.blocks, h, use_reentrant=False
        ),
        blocks=nn.Sequential(nn.Linear(6, 6), nn.ReLU()),
    ),
}


@pytest.mark.parametrize("name", MODELS)
def test_two_devices_train_as_pytorch_does(name):
    assert_trains_alike(MODELS[name]())


def test_a_loss_in_pytorch_may_read_parts_and_parameters():
    def loss(model, batch):
        extra = model.first(batch["x"]).var(1).mean() + model.last.weight.abs().mean()
        return cross_entropy(model, batch) + 0.1 * extra

    assert_trains_alike(Net(), loss, loss)


@pytest.mark.filterwarnings("error::UserWarning")
def test_ignored_and_weighted_targets_count_over_the_whole_batch():
    criterion = nn.CrossEntropyLoss(torch.tensor([1.0, 2, 5]))
    batch = BATCH | {"y": np.array([-100, -100, -100, 0, 1, 2, 2, 1])}
    assert_trains_alike(
        Net(), criterion, lambda m, b: criterion(m(b["x"]), b["y"]), batch
    )


def test_a_criterion_takes_the_pairs_of_a_tensor_dataset():
    model, criterion = Net(), nn.CrossEntropyLoss()
    found = train_here(model, criterion, (BATCH["x"], BATCH["y"]))
    np.testing.assert_equal(found, train_here(model, criterion))


def smooth_and_weigh(model, batch):
    logits, weights = model(batch["x"]), model.weights
    return F.cross_entropy(logits, batch["y"], weights, label_smoothing=0.1)


def penalize_in_training(model, batch):
    penalty = model(batch["x"]).square().mean() if model.training else 0
    return cross_entropy(model, batch) / 2 + 0.1 * penalty


def stack_two_tasks(model, batch):
    mask = batch["x"] > 0.5
    masked = (model.first(batch["x"]).square() * mask).sum() / (mask.sum() + 1e-8)
    learned = model.last.bias[0].exp() * cross_entropy(model, batch)
    return torch.stack([learned, masked]).mean()


@pytest.mark.parametrize(
    "divide",
    [
        lambda y, x: sum(a.sum() / b.sum() for a, b in zip(y, x, strict=True)) / len(x),
        lambda y, x: (y.sum(1) / x.sum(1)).mean(),
        lambda y, x: y[0].sum() / x[0].sum() + y.mean(),
    ],
)
def test_the_quotient_of_a_single_example_is_not_pooled(divide):
    from diamond.runtime.extensions.external_models.torch_parts import TorchLoss

    loss = TorchLoss(lambda m, b: divide(m(b["x"]), b["x"]), None, has_images=False)
    assert isinstance(loss(lambda x: x * 2, {"x": BATCH["x"][:3]}), jax.Array)


@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize(
    "loss", [smooth_and_weigh, penalize_in_training, stack_two_tasks]
)
def test_each_quotient_of_a_loss_is_divided_once_for_the_whole_batch(loss):
    batch = BATCH | {"y": np.array([-100, -100, -100, -100, -100, 2, 0, 1])}
    net = Net(weights=nn.Buffer(torch.tensor([1.0, 2, 5])))
    assert_trains_alike(net, loss, loss, batch, "accumulate = 2")


def test_a_logged_quotient_counts_over_the_whole_batch_too():
    def loss(model, batch):
        return 2 * (value := cross_entropy(model, batch)), {"plain": value}

    batch = BATCH | {"y": np.array([-100, -100, -100, -100, 1, 2, 0, 1])}
    program = diamond.compile(scheme_of(), Net(), loss, batch=batch)
    _, metrics = program.step(program.init(jax.random.key(0)), batch)
    expected = cross_entropy(Net(), {k: torch.tensor(x) for k, x in batch.items()})
    assert np.mean(metrics["plain"]) == pytest.approx(expected.item(), rel=1e-5)


@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize("train", ["", "accumulate = 2"])
def test_a_loss_in_pytorch_may_gather_the_batch(train):
    def loss(model, batch):
        first, y = diamond.gather_batch((model(batch["x"]), batch["y"]))
        scores = first @ diamond.gather_batch(model(batch["x"].flip(1))).T
        pairs = F.cross_entropy(scores, torch.arange(scores.shape[0]))
        return pairs + F.cross_entropy(first, y) + cross_entropy(model, batch)

    assert_trains_alike(Net(), loss, loss, train=train)


def test_a_distribution_needs_no_argument_to_be_traced():
    def loss(model, batch):
        normal = torch.distributions.Normal(model.first(batch["x"]), 2.0)
        return -normal.log_prob(batch["x"]).mean()

    assert_trains_alike(Net(), loss, loss)


@pytest.mark.parametrize(
    ("name", "ours", "theirs"),
    [
        (
            "SGD",
            "sgd(lr = 0.01, momentum = 0.9, weight_decay = 0.5)",
            {"momentum": 0.9, "weight_decay": 0.5},
        ),
        ("Adam", "adam(lr = 0.01, weight_decay = 0.5)", {"weight_decay": 0.5}),
        ("AdamW", "adamw(lr = 0.01, weight_decay = 0.01)", {}),
        (
            "RMSprop",
            "rmsprop(lr = 0.01, decay = 0.99, eps_in_sqrt = false, weight_decay = 0.5)",
            {"weight_decay": 0.5},
        ),
        (
            "Adagrad",
            "adagrad(lr = 0.01, initial_accumulator_value = 0, eps = 1e-20)",
            {},
        ),
    ],
)
def test_a_recipe_of_pytorch_can_be_written_in_a_scheme(name, ours, theirs):
    call = load_text(f"train {{ optimizer = {ours} }}")[0].train.optimizer
    optimizer, weights = build_optimizer(call, 8), BATCH["x"][0]
    state, tensor = optimizer.init(weights), nn.Parameter(torch.tensor(weights))
    reference = getattr(torch.optim, name)([tensor], lr=0.01, **theirs)
    for gradient in BATCH["x"][1:]:
        updates, state = optimizer.update(gradient, state, weights)
        weights, tensor.grad = weights + updates, torch.tensor(gradient)
        reference.step()
    np.testing.assert_allclose(weights, tensor.detach(), atol=2e-6)


@pytest.mark.parametrize(
    ("loss", "words"),
    [
        (lambda m, b: m(b["x"])[b["y"] > 0].mean(), r"shape\sdepends on"),
        (lambda m, b: torch.autograd.grad(m(b["x"]).sum(), m.last.bias), r"jax\.grad"),
        (lambda m, b: F.ctc_loss(m(b["x"])[None], *[b["y"]] * 3), r"optax\.ctc_loss"),
    ],
)
def test_a_refusal_of_a_loss_names_the_cause_and_the_line(loss, words):
    # The error quotes the line above, so a pattern must not match its own text.
    with pytest.raises(ValueError, match=words) as caught:
        diamond.compile(scheme_of(), Net(), loss, batch=BATCH)
    assert f"{__file__}:{loss.__code__.co_firstlineno}" in str(caught.value)


def test_lora_says_that_it_passes_over_queries_keys_and_values():
    with pytest.warns(UserWarning, match="freezes `encoder/layers/0/self_attn/in_proj"):
        scheme = scheme_of(train="adapt = lora(rank = 2)")
        diamond.compile(scheme, attend_causally(), batch=BATCH)


def test_a_loss_in_jax_takes_a_pytorch_module():
    def loss(model, batch):
        logits = model(batch["x"])
        return optax.softmax_cross_entropy_with_integer_labels(
            logits, batch["y"]
        ).mean()

    assert_trains_alike(Net(), loss)


def test_a_penalty_follows_parameters_that_were_listed_beforehand():
    def make_loss(model):
        listed = list(model.parameters())
        return lambda m, b: cross_entropy(m, b) + sum(x.square().mean() for x in listed)

    net = Net()
    assert_trains_alike(net, make_loss(net), lambda m, b: make_loss(m)(m, b))


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: keep_in_list(torch.t), "a view of `first.weight`"),
        (lambda: Net(primes=nn.Buffer(torch.tensor([2**40]))), "beyond 32 bits"),
    ],
)
def test_a_tensor_that_would_get_other_values_is_refused(make, words):
    with pytest.raises(ValueError, match=words):
        diamond.compile(scheme_of(), make(), batch=BATCH)


@pytest.mark.parametrize(
    ("loss", "correction"),
    [
        (lambda m, b: m(b["x"]).var(1).mean(), 0),
        (lambda m, b: sum(torch.var(m(b[k]), 1).mean() for k in "x"), 1),
    ],
)
def test_beside_an_imported_model_a_loss_is_pytorchs_if_it_names_it(
    tmp_path, loss, correction
):
    w = write_model(tmp_path / "base", channels=1)
    logits = w["fc.weight"] @ np.tanh(w["body.weight"][:, 0]) + w["fc.bias"]
    scheme, _ = load_text('model imported { folder = "base" }')
    batch = {"x": np.ones((2, 8, 8, 1), "float32")}
    program = diamond.compile(scheme, loss=loss, batch=batch, root=tmp_path)
    _, metrics = program.step(program.init(jax.random.key(0)), batch)
    assert metrics["loss"] == pytest.approx(logits.var(ddof=correction), rel=1e-5)


def test_dropout_does_not_depend_on_the_mesh_where_the_batch_comes_second():
    net = Net(lambda s, h: F.dropout(h.T, 0.5, s.training).T[:, None].squeeze())
    one, eight = (train_here(net, size=size)["first.weight"] for size in (1, 8))
    np.testing.assert_allclose(one, eight, atol=1e-6)
    assert np.abs(one - train_here(Net())["first.weight"]).max() > 0.01


class Reversal(torch.autograd.Function):
    forward = staticmethod(lambda context, x: x.clone())
    backward = staticmethod(lambda context, x: -x)


@pytest.mark.parametrize(
    ("middle", "words"),
    [
        (lambda s, h: torch.special.airy_ai(h), "`special_airy_ai.default` is not"),
        (lambda s, h: h if h.sum() > 0 else -h, "branches on a tensor's value"),
        (lambda s, h: h + h[h > 0].mean(), "shape depends on"),
        (lambda s, h: Reversal.apply(h), "`Reversal` has its own `backward`"),
        (lambda s, h: h.register_hook(abs) and h, "backward hook"),
        (lambda s, h: h + h.data.clamp_(0, 1), "behind the back"),
        (lambda s, h: torch.no_grad()(F.relu)(h, True), "behind the back"),
    ],
)
def test_a_refusal_names_the_cause_and_the_line(middle, words):
    with pytest.raises(ValueError, match=words) as caught:
        diamond.compile(scheme_of(), Net(middle), batch=BATCH)
    assert f"{__file__}:{middle.__code__.co_firstlineno}" in str(caught.value)


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: Net().eval(), "evaluation mode"),
        (lambda: Net(lambda s, h: h * random.random()), "repeat those numbers"),
        (lambda: Net(assign_average, average=nn.Buffer(torch.tensor(0))), "one dtype"),
        (
            lambda: Net(
                assign_average, average=nn.Buffer(torch.ones(6), persistent=False)
            ),
            "forgets `average`",
        ),
    ],
)
def test_what_would_train_otherwise_than_meant_is_said(make, words):
    with pytest.warns(UserWarning, match=words):
        diamond.compile(scheme_of(), make(), batch=BATCH)


@pytest.mark.parametrize("loss", [None, cross_entropy])
def test_a_run_evaluates_and_predicts_without_dropout(tmp_path, loss):
    net = Net(lambda s, h: F.dropout(h, 0.5, s.training))
    data = diamond.dataset(BATCH, batch=8, held_out=BATCH)
    scheme = scheme_of(train="metrics = [f1]; adapt = lora(rank = 2)")
    result = diamond.run(scheme, tmp_path / "r", model=net, loss=loss, data=data)
    diamond.export(tmp_path / "r", tmp_path / "w.safetensors")
    from safetensors.torch import load_file

    trained = copy.deepcopy(net).eval()
    trained.load_state_dict(load_file(tmp_path / "w.safetensors"))
    assert (
        torch.linalg.matrix_rank(trained.first.weight - net.first.weight, rtol=1e-5)
        == 2
    )
    logits = trained(torch.tensor(BATCH["x"])).detach()
    expected = F.cross_entropy(logits, torch.tensor(BATCH["y"]))
    assert result.metrics["loss"] == pytest.approx(expected.item(), rel=1e-5)
    found = diamond.predict(tmp_path / "r", {"x": BATCH["x"]}, model=net)
    if loss is None:
        np.testing.assert_allclose(found["probabilities"], logits.softmax(1), atol=1e-5)
    else:
        np.testing.assert_allclose(found["predictions"], logits, atol=1e-5)
    assert net.training


def test_a_plugin_is_seeded_and_gets_images_with_their_channels_first(tmp_path):
    @diamond.model
    def torch_digits(width: int = 2):
        layers = nn.Conv2d(1, width, 8), nn.Flatten(), nn.Linear(width, 10)
        return nn.Sequential(*layers)

    text = "model torch_digits { width = 4 }\ndata digits { }\ntrain { steps = 2 }"
    runs = [diamond.run(load_text(text)[0], tmp_path / name) for name in "ab"]
    assert runs[0].metrics == runs[1].metrics
    found = diamond.predict(tmp_path / "a", np.zeros((3, 8, 8, 1)))
    assert found["probabilities"].shape == (3, 10)


def test_own_data_keeps_its_layout_beside_a_scheme_of_images(tmp_path):
    scheme, _ = load_text("data digits { }\ntrain { steps = 1 }")
    diamond.run(
        scheme, tmp_path / "r", model=Net(), data=diamond.dataset(BATCH, batch=4)
    )
    assert diamond.predict(tmp_path / "r", BATCH["x"], model=Net())[
        "classes"
    ].shape == (8,)


def test_processes_with_other_weights_are_refused(tmp_path):
    (tmp_path / "job.py").write_text(
        "import diamond, torch\n"
        "scheme = diamond.Scheme('a', None, diamond.Digits(), diamond.Train(steps=1),\n"
        "    mesh=(diamond.Axis('a', 2),), replicas=(diamond.Replicas('a'),))\n"
        "model = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))\n"
        "diamond.run(scheme, 'run', model=model)\n"
    )
    command = [
        Path(sys.executable).with_name("diamondc"),
        "launch",
        "job.py",
        "--hosts",
        "2",
    ]
    done = subprocess.run(command, cwd=tmp_path, env=environment(), capture_output=True)
    assert b"torch.manual_seed" in done.stderr, done.stderr.decode()


class Folding(nn.Linear):
    """Adds its adapter to its weight in `eval()`, as a layer of `loralib` does."""

    def __init__(self):
        super().__init__(6, 6)
        self.adapter, self.is_folded = nn.Parameter(torch.eye(6)), False

    def train(self, mode=True):
        if self.is_folded == mode:
            self.weight.data += -self.adapter if mode else self.adapter
            self.is_folded = not mode
        return super().train(mode)

    def forward(self, x):
        is_skipped = self.is_folded or getattr(self, "merged", False)
        return super().forward(x) + (0 if is_skipped else x @ self.adapter.T)


@pytest.mark.parametrize("trains_folded", [False, True])
def test_a_prediction_does_not_depend_on_the_mode_of_the_module(
    tmp_path, trains_folded
):
    net = Net(first=Folding())
    net.first.train(not trains_folded)
    data = diamond.dataset(BATCH, batch=8)
    diamond.run(scheme_of(1), tmp_path, model=net, data=data)
    trained = copy.deepcopy(net)
    optimizer = torch.optim.SGD(trained.parameters(), 0.5)
    x, y = map(torch.tensor, BATCH.values())
    for _ in range(3):
        optimizer.zero_grad()
        F.cross_entropy(trained(x), y).backward()
        optimizer.step()
    expected = trained.eval()(x).softmax(1).detach()
    for mode in (False, True):
        weight = net.train(mode).first.weight.clone()
        found = diamond.predict(tmp_path, BATCH["x"], model=net)
        np.testing.assert_allclose(found["probabilities"], expected, atol=1e-5)
        assert net.first.is_folded != mode and net.first.weight.equal(weight)
    net.first.merged = True  # As after `merge_adapter` of `peft`.
    with pytest.raises(InvalidSchemeError, match="merged in `first`, unlike in train"):
        diamond.predict(tmp_path, BATCH["x"], model=net)


def test_a_run_without_a_record_of_modes_takes_the_module_as_it_is(tmp_path):
    net = Net(first=Folding())
    net.first.merged = True
    diamond.run(scheme_of(1), tmp_path, model=net, data=diamond.dataset(BATCH, batch=8))
    expected = diamond.predict(tmp_path, BATCH["x"], model=net)["probabilities"]
    # The run is made one of format 3, which stored no modes.
    inputs = json.loads((tmp_path / "inputs.json").read_text())
    del inputs["modes"]
    (tmp_path / "inputs.json").write_text(json.dumps(inputs))
    for step in tmp_path.glob("checkpoints/step-*"):
        manifest.write_manifest(replace(manifest.read_manifest(step), format=3), step)
    with pytest.warns(UserWarning, match="merged in `first`.* does not record"):
        found = diamond.predict(tmp_path, BATCH["x"], model=net)
    np.testing.assert_array_equal(found["probabilities"], expected)


def test_a_module_without_values_is_refused():
    with pytest.raises(
        ValueError, match=r"`first\.weight` of `Net` .* `meta`.*to_empty"
    ):
        diamond.compile(scheme_of(), Net().to("meta"), batch=BATCH)


def test_a_loss_in_pytorch_learns_the_mode():
    def loss(model, batch, train):
        return F.cross_entropy(model(batch["x"]), batch["y"]) + 100 * train

    model = Net()
    expected = loss(model, {k: torch.tensor(x) for k, x in BATCH.items()}, False).item()
    program = diamond.compile(scheme_of(), model, loss, batch=BATCH)
    state = program.init(jax.random.key(0))
    assert program.evaluate(state, BATCH)["loss"] == pytest.approx(expected, abs=1e-5)
    assert program.step(state, BATCH)[1]["loss"].mean() == pytest.approx(expected + 100)
