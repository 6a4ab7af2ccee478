"""The private step: what one example can move, its noise, and its reference."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import diamond
from diamond.compiler.step.task import EXAMPLE_INDICES, KEYS, NOISE_SCALES, WEIGHTS
from diamond.runtime.devices import keep_precision
from diamond.runtime.extensions.privacy.method import find_sampling
from diamond.runtime.failures import InvalidSchemeError
from tests.helpers.comparison import follow_copies
from tests.helpers.conversion import Pair
from tests.helpers.private import open_draws, open_private, write_private

CLIP, BATCH = 0.5, 16
ZERO = "mesh { chip = 2 }\nparallelism { zero(%s) over chip }"
HOSTS = "mesh { host = 4 }\nreplicas over host { %s }"
NESTED = """mesh { host = 2; chip = 4 }
    replicas over host { %s }
    parallelism { zero(stage = 3) over chip }"""
TRANSFORMER = {
    "model": "transformer { layers = 2; width = 16; heads = 2; context = 4 }",
    "data": "text { batch = 16 }",
}
CLASS_WEIGHTS = f"loss = cross_entropy(weights = {list(range(1, 11))})"
SETTINGS = {
    "plain": {},
    "accumulate": {"train": "accumulate = 2"},
    "class weights": {"train": CLASS_WEIGHTS},
    "dropout": {"model": "mlp { width = 8; layers = 1; dropout = 0.5 }"},
    "convnet": {"model": "convnet { channels = 2; width = 4 }"},
    "transformer": TRANSFORMER,
    "bottleneck": {
        "model": "transformer { layers = 3; width = 16; heads = 2; context = 4; "
        "tied = true; boundary = bottleneck(width = 4) }",
        "data": TRANSFORMER["data"],
    },
    "remat": TRANSFORMER | {"train": "remat = block"},
    "remat products": TRANSFORMER | {"train": "remat = products"},
    "lora": TRANSFORMER | {"train": "adapt = lora(rank = 2)"},
    "offload": {"train": "offload = optimizer"},
    **{f"zero {n}": {"layout": ZERO % f"stage = {n}"} for n in (1, 2, 3)},
}
EXCHANGES = [
    "",
    *(
        f"compression = {codec}"
        for codec in (
            *("cast", "int8", "int4", "qsgd", "ternary", "sign", "topk"),
            *("tile_topk", "randomk", "dgc", "powersgd", "gradiveq"),
        )
    ),
    *(
        f"consistency = {rule}"
        for rule in (
            *("pipelined", "stale_synchronous", "asynchronous", "hogwild"),
            *("local(every = 2)", "elastic(every = 2)"),
            "local(every = 2, correction = scaffold)",
        )
    ),
    "compression = onebit(start = 2)",
    "centralization = gossip",
    "centralization = parameter_server",
    "centralization = allreduce(reduce = adasum)",
]


def take_step(session, batch):
    """Returns the gradient, which SGD at a rate of 1 subtracts."""
    program = session.program
    state = program.init(jax.random.key(0))
    before = program.params(state)
    state, metrics = program.step(state, batch)
    assert metrics.keys() == {"loss"} and not np.any(metrics["loss"])
    pairs = jax.tree.leaves_with_path(before), jax.tree.leaves(program.params(state))
    return {
        jax.tree_util.keystr(path): np.float64(a) - np.float64(b)
        for (path, a), b in zip(*pairs, strict=True)
        if jnp.issubdtype(a.dtype, jnp.floating)
    }


def flatten(tree):
    return np.concatenate([x.ravel() for x in tree.values()])


def draw_full_batch(session):
    batch = open_draws(session).batch_at(0)
    weight = find_sampling(session).num_devices / BATCH
    return batch | {WEIGHTS: np.full_like(batch[WEIGHTS], weight)}


@pytest.mark.fast_cases("accumulate", "zero 3")
@pytest.mark.parametrize("name", [*SETTINGS, "bf16"])
def test_one_row_moves_the_sum_by_the_clip_at_most(name):
    settings = SETTINGS.get(name, {"train": "precision = bf16"})
    session = open_private(write_private(**settings))
    batch = draw_full_batch(session)
    is_blank = np.arange(len(batch[WEIGHTS])) == 3
    blanked = flatten(take_step(session, batch | {WEIGHTS: batch[WEIGHTS] * ~is_blank}))

    def measure_move(x, y):
        batch["x"][3], batch["y"][3] = x, y
        return BATCH * np.linalg.norm(flatten(take_step(session, batch)) - blanked)

    x, y = batch["x"][3].copy(), batch["y"][3].copy()
    assert 0 < measure_move(x, y) <= CLIP * (1 + 1e-4)
    if x.dtype.kind == "f":
        # The model may be sure of one of the two classes, and then has no gradient.
        largest = max(measure_move(1e4 * x, label) for label in (0, 1))
        assert largest == pytest.approx(CLIP, rel=1e-4)
        assert measure_move(np.nan, y) == 0


def test_class_weights_scale_an_example_before_it_is_clipped():
    wide = "privacy = private(epsilon = 3, clip = 1e4)"
    gradients = []
    for loss in ("", CLASS_WEIGHTS):
        session = open_private(write_private(train=f"{wide}; {loss}"))
        batch = draw_full_batch(session)
        batch["x"][:], batch["y"][:], batch[NOISE_SCALES][:] = 0.5, 2, 0
        gradients.append(flatten(take_step(session, batch)))
    np.testing.assert_allclose(gradients[1], 3 * gradients[0], atol=1e-5)


@pytest.mark.parametrize(
    ("layout", "num_groups"),
    [
        ("", 1),
        (NESTED % "", 1),
        pytest.param(
            NESTED % "consistency = local(every = 1)", 2, marks=pytest.mark.slow
        ),
    ],
)
def test_an_empty_sample_gives_noise_of_sigma_clips(layout, num_groups):
    model = "mlp { width = 64; layers = 2 }"
    session = open_private(write_private(layout, model=model))
    batch = open_draws(session).batch_at(0)
    batch[WEIGHTS] = 0 * batch[WEIGHTS]
    noise = take_step(session, batch)
    # Each group divides by its share of the batch, and their mean is taken.
    expected = find_sampling(session).find_sigma(0, 13) * CLIP / BATCH * num_groups**0.5
    assert flatten(noise).std() == pytest.approx(expected, rel=0.04)
    first, second = (x.ravel() for x in noise.values() if x.shape == (64, 64))
    assert abs(np.corrcoef(first, second)[0, 1]) < 0.1


def test_dropout_follows_the_secret_and_not_the_position():
    session = open_private(write_private(**SETTINGS["dropout"]))
    batch = draw_full_batch(session)
    gradient = flatten(take_step(session, batch))
    shuffled = {name: x[::-1] for name, x in batch.items()} | {KEYS: batch[KEYS]}
    np.testing.assert_allclose(
        flatten(take_step(session, shuffled)), gradient, atol=1e-6
    )
    other = batch | {EXAMPLE_INDICES: batch[EXAMPLE_INDICES] + 1}
    assert np.abs(flatten(take_step(session, other)) - gradient).max() > 1e-3


def assert_follows_the_reference(session):
    draws = open_draws(session)
    batches = [draws.batch_at(step) for step in range(4)]
    pair = Pair(session.program, session.make_reference_engine())
    follow_copies(pair, batches.__getitem__, steps=4, tolerance=1e-9)
    session.certify()


@pytest.fixture
def in_fp64():
    with keep_precision():
        yield "precision = fp64; optimizer = sgd(lr = 0.1)"


@pytest.mark.fast_cases("dropout")
@pytest.mark.parametrize("name", [*SETTINGS, "coded zero"])
def test_a_model_follows_the_reference(name, in_fp64):
    settings = SETTINGS.get(name, {"layout": ZERO % "compression = int8"})
    train = f"{in_fp64}; {settings.get('train', '')}"
    session = open_private(write_private(**settings | {"train": train}))
    assert_follows_the_reference(session)


@pytest.mark.slow
@pytest.mark.parametrize("clauses", EXCHANGES)
def test_an_exchange_follows_the_reference(clauses, in_fp64):
    model = "mlp { width = 32; layers = 1 }"
    train = in_fp64.replace("sgd", "adam") if "onebit" in clauses else in_fp64
    session = open_private(write_private(HOSTS % clauses, model=model, train=train))
    assert find_sampling(session).group_size == (
        4 if "=" not in clauses or "server" in clauses else 1
    )
    assert_follows_the_reference(session)


@pytest.mark.slow
@pytest.mark.parametrize(("clip", "num_noisy"), [("", 2), ("clip = 1", 4)])
def test_what_an_own_optimizer_freezes_follows_the_reference(clip, num_noisy, in_fp64):
    rules = {"head": optax.sgd(0.1), "hidden": optax.set_to_zero()}
    optimizer = optax.partition(rules, {name: name for name in rules})
    text = write_private(HOSTS % "", train=f"{in_fp64}; {clip}")
    session = open_private(text, optimizer=optimizer)
    assert sum(x.needs_gradient for x in session.plan.tensors) == num_noisy
    assert_follows_the_reference(session)


@pytest.mark.slow
@pytest.mark.parametrize("clauses", ["compression = int8", "compression = topk"])
def test_no_codec_sees_which_device_of_a_group_had_a_row(clauses):
    model = "mlp { width = 64; layers = 1 }"
    layout = HOSTS.replace("4", "2; chip = 2") % clauses + "\nreplicas over chip { }"
    session = open_private(write_private(layout, model=model))
    batch, room = draw_full_batch(session), find_sampling(session).room
    order = np.r_[np.arange(room)[::-1], room : 2 * room]
    moved = {name: x[order] for name, x in batch.items()} | {KEYS: batch[KEYS]}
    first, second = (flatten(take_step(session, x)) for x in (batch, moved))
    # Another order of additions may tip a few values to the next level of the codec.
    assert np.mean(np.abs(first - second) > 1e-6) < 0.002


class Normed(nnx.Module):
    def __init__(self, rngs, is_fixed=False):
        self.norm = nnx.BatchNorm(64, use_running_average=is_fixed, rngs=rngs)
        self.head = nnx.Linear(64, 10, rngs=rngs)

    def __call__(self, x):
        return self.head(self.norm(x.reshape(len(x), -1)))


def contrast(model, batch):
    outputs = diamond.gather_batch(model(batch["x"]))
    return jnp.mean(outputs @ outputs.T)


def center(model, batch):
    outputs = model(batch["x"])
    return jnp.mean(jnp.abs(outputs - outputs.mean(0)))


def two_means(model, batch):
    errors, is_odd = jnp.square(model(batch["x"])[:, 0]), batch["y"] % 2
    odd, even = (
        diamond.Mean((errors * m).sum(), m.sum()) for m in (is_odd, 1 - is_odd)
    )
    return odd + even


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("parts", "reason"),
    [
        ({"model": Normed}, "keeps statistics of its examples"),
        ({"loss": contrast}, "compares the examples"),
        ({"loss": center}, "compares the examples"),
        ({"loss": two_means}, "cannot add up several"),
    ],
)
def test_own_code_that_mixes_examples_is_refused(parts, reason):
    with pytest.raises(InvalidSchemeError, match=reason):
        _ = open_private(write_private(), **parts).plan


def test_an_own_model_trains_with_fixed_statistics_and_logs_nothing():
    def loss(model, batch):
        errors = jnp.square(model(batch["x"])[:, 0] - batch["y"])
        return errors.mean(), {"mean_target": batch["y"].mean()}

    session = open_private(
        write_private(), model=lambda rngs: Normed(rngs, is_fixed=True), loss=loss
    )
    gradients = take_step(session, draw_full_batch(session))
    assert {path for path, x in gradients.items() if not x.any()} == {
        "['norm']['mean']",
        "['norm']['var']",
    }


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["attention", "convolution", "lstm"])
def test_a_torch_module_equals_clipping_in_torch(kind):
    torch = pytest.importorskip("torch", reason="needs torch")
    nn = torch.nn

    class Net(nn.Module):
        def __init__(self):
            super().__init__()
            self.embed, self.head = nn.Embedding(12, 8), nn.Linear(8, 12)
            self.head.weight = self.embed.weight
            self.body = {
                "attention": nn.TransformerEncoderLayer(8, 2, 16, 0, batch_first=True),
                "convolution": nn.Sequential(nn.Conv1d(3, 4, 1), nn.GroupNorm(2, 4)),
                "lstm": nn.LSTM(8, 8, batch_first=True),
            }[kind]

        def forward(self, x):
            h = self.body(self.embed(x))
            return self.head((h[0] if kind == "lstm" else h).mean(1))

    torch.manual_seed(0)
    net, numbers = Net(), np.random.default_rng(0).integers(12, size=(64, 4))
    data = diamond.dataset({"x": numbers[:, :3], "y": numbers[:, 3]}, batch=BATCH)
    session = open_private(write_private(model="", data=""), user_data=data, model=net)
    batch = draw_full_batch(session)
    batch[NOISE_SCALES][:] = 0
    found, expected = take_step(session, batch), 0
    for x, y in zip(*(torch.tensor(batch[name]).long() for name in "xy"), strict=True):
        loss = nn.functional.cross_entropy(net(x[None]), y[None])
        leaves = torch.autograd.grad(loss, [*net.parameters()])
        gradient = torch.cat([leaf.ravel() for leaf in leaves]).numpy()
        expected += gradient * min(1, CLIP / np.linalg.norm(gradient)) / BATCH
    values = np.concatenate([x.ravel() for x in found.values()])
    np.testing.assert_allclose(np.sort(values), np.sort(expected), atol=1e-5)
