"""LoRA on any model, beside parts that are trained whole or start anew."""

# ruff: noqa: F811
import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from flax.nnx.traversals import flatten_mapping, unflatten_mapping

import diamond
from diamond.runtime.base.weights.safetensors import read_tensors, write_tensors
from diamond.runtime.core.models import functionalize, make_module_factory
from diamond.runtime.core.models.adapters import adapt_model
from diamond.runtime.failures import InvalidSchemeError
from diamond.runtime.inference.merging import convert_weights
from tests.runtime.core.tasks.test_groups import (
    LM,
    MLP,
    assert_alike,
    find_changes,
    follow_reference,
    load,  # noqa: F401
    name_arrays,
    over,
)

pytestmark = pytest.mark.filterwarnings("ignore:D153")
DIGITS = "data digits { batch = 8 }\n"
HEAD = 'groups = [group(paths = ["head/*"])]'
EXACT = "precision = fp64; optimizer = sgd(lr = 0.1); clip = 1"
PIPELINE = over("pipeline(microbatches = 2)")
X = np.random.default_rng(0).random((3, 8, 8, 1), np.float32)


class Block(nnx.Module):
    def __init__(self, rngs):
        self.attention = nnx.MultiHeadAttention(
            2, 4, decode=False, keep_rngs=False, attention_fn=attend, rngs=rngs
        )
        self.up, self.down = nnx.Linear(4, 8, rngs=rngs), nnx.Linear(8, 4, rngs=rngs)

    def __call__(self, x):
        # `down` is read, and never called.
        return x + jnp.tanh(self.up(self.attention(x))) @ self.down.kernel


def attend(q, k, v, **_):
    """Attends in the precision of its inputs, whereas JAX's softmax is in fp32."""
    weights = jax.nn.softmax(jnp.einsum("bqhd,bkhd->bhqk", q, k))
    return jnp.einsum("bhqk,bkhd->bqhd", weights, v)


class Own(nnx.Module):
    def __init__(self, rngs, classes=10):
        self.embed = nnx.LinearGeneral((8, 1), 4, axis=(-2, -1), rngs=rngs)
        self.blocks = nnx.List([Block(rngs), Block(rngs)])
        self.head = nnx.LinearGeneral((8, 4), classes, axis=(1, 2), rngs=rngs)

    def __call__(self, x):
        x = self.embed(x)
        for block in self.blocks:
            x = block(x)
        return self.head(x)


class Scanned(nnx.Module):
    def __init__(self, rngs):
        self.conv = nnx.Conv(1, 4, (3, 3), rngs=rngs)
        make = nnx.vmap(lambda key: nnx.Linear(4, 4, rngs=nnx.Rngs(key)))
        self.stack = make(jax.random.split(rngs(), 3))

    def __call__(self, x):
        scan = nnx.scan(lambda x, f: f(x), in_axes=(nnx.Carry, 0), out_axes=nnx.Carry)
        return scan(self.conv(x), self.stack)


@pytest.mark.fast_cases("own")
@pytest.mark.parametrize("name", ["own", "scanned", "resnet"])
def test_adapters_compute_what_the_merged_weights_do(name):
    resnet = make_module_factory(diamond.ResNet(channels=8, blocks=1), (8, 8, 1), 3)
    model = {"own": Own, "scanned": Scanned, "resnet": resnet}[name]
    train = diamond.Train(adapt=diamond.Lora(2, 3.0, targets=["*"]))
    adapted, rng = functionalize(adapt_model(model, train)), np.random.default_rng(0)
    shapes = jax.eval_shape(adapted.init, jax.random.key(0))
    params = jax.tree.map(lambda x: rng.normal(0, 0.3, x.shape).astype("f"), shapes)
    tensors = flatten_mapping(params, sep=".")
    merged = jax.tree.map(np.asarray, convert_weights(tensors, train))
    assert all((x != tensors[k]).any() == ("kernel" in k) for k, x in merged.items())
    expected = jax.jit(functionalize(model).apply)(
        unflatten_mapping(merged, sep="."), X
    )
    np.testing.assert_allclose(jax.jit(adapted.apply)(params, X), expected, 1e-4, 1e-4)


@pytest.mark.slow
def test_an_instance_stays_as_it_is_and_its_blocks_stay_equal():
    model = Own(nnx.Rngs(0))
    before = nnx.graphdef(model)
    train = diamond.Train(adapt=diamond.Lora(targets=["blocks/1/up"]))
    first, second = adapt_model(model, train).blocks
    assert nnx.graphdef(model) == before
    assert nnx.graphdef(first) == nnx.graphdef(second) != nnx.graphdef(model.blocks[0])
    model.blocks[1].up.kernel = model.blocks[0].up.kernel
    with pytest.raises(ValueError, match="shared with another layer"):
        adapt_model(model, train)


SHARD = '; shard "*/up/kernel" (embed, mlp); shard "*/down/[ak]*" (mlp, embed) }'


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mesh", "extra"),
    [
        (over("zero(stage = 3)"), "remat = block"),
        (PIPELINE, ""),
        (over("tensor")[:-2] + SHARD, ""),
        ("", "offload = parameters"),
    ],
    ids=["zero", "pipeline", "tensor", "offload"],
)
def test_an_own_model_equals_one_device(load, mesh, extra):
    train = f"{EXACT}; adapt = lora(rank = 2); {HEAD}"
    expected = find_changes(load(DIGITS, train), model=Own)
    for path, change in expected.items():
        assert change.any() == ("adapter" in path or "head" in path), path
    scheme = load(DIGITS + mesh, f"{train}; {extra}")
    assert_alike(find_changes(scheme, model=Own), expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mesh", "extra", "blocks"),
    [
        (over("tensor"), "", "13"),
        (over("zero(stage = 3)"), "remat = block", "13"),
        ("", "offload = parameters", "0123"),
        (PIPELINE, "", "0123"),
    ],
    ids=["tensor", "zero", "offload", "pipeline"],
)
def test_only_targets_are_trained(load, mesh, extra, blocks):
    train = f'{EXACT}; adapt = lora(targets = ["head", "blocks/[{blocks}]/mlp/up/*"])'
    changes = find_changes(load(LM + mesh, f"{train}; {extra}"))
    moved = {path[: -len("/adapter/a")] for path, x in changes.items() if x.any()}
    assert moved == {"head", *(f"blocks/{index}/mlp/up" for index in blocks)}
    assert_alike(changes, find_changes(load(LM, train)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        LM + over("expert(experts = 2)"),
        LM + "mesh { b = 2; a = 2 }\nparallelism { pipeline(microbatches = 2) over b; "
        "expert(experts = 2) over a }",
        f"model convnet {{ channels = 2; width = 4 }}\n{DIGITS}{over('zero')}",
    ],
    ids=["expert", "expert and pipeline", "convnet"],
)
def test_built_in_models_follow_the_reference_engine(load, text):
    follow_reference(load(text, f"{EXACT}; adapt = lora(rank = 2); {HEAD}"))


def test_a_target_must_match_a_layer(load):
    with pytest.raises(diamond.SchemeError, match=r"D088.*: `hidden/1`"):
        diamond.compile(load(MLP, 'adapt = lora(targets = ["hiden/1"])'))


def save(tmp_path, classes, without="nothing"):
    model = functionalize(functools.partial(Own, classes=classes))
    arrays = flatten_mapping(jax.jit(model.init)(jax.random.key(5)), sep=".")
    tensors = {k: np.array(x) for k, x in arrays.items() if not k.startswith(without)}
    write_tensors(tmp_path / "w.safetensors", tensors, {})
    return tensors


@pytest.mark.slow
def test_a_new_head_beside_adapters_reaches_every_result(load, tmp_path, capsys):
    base, out = save(tmp_path, classes=3), tmp_path / "run"
    train = 'pretrained = "w.safetensors"; steps = 3; adapt = lora(rank = 2)'
    with pytest.raises(InvalidSchemeError, match="frozen at random"):
        diamond.run(load(DIGITS, train), out, tmp_path, model=Own)
    scheme = load(DIGITS, f"{train}; {HEAD}")
    logits = diamond.run(scheme, out, tmp_path, model=Own).load_model()(X)
    assert "anew" in capsys.readouterr().err
    predicted = diamond.predict(out, X, model=Own)["probabilities"]
    np.testing.assert_allclose(predicted, jax.nn.softmax(logits), atol=1e-5)
    with pytest.warns(UserWarning, match="anew"):
        program = diamond.compile(scheme, model=Own, root=tmp_path)
    restored = program.model(diamond.restore(program, out))
    np.testing.assert_allclose(restored(X), logits, atol=1e-5)
    with pytest.raises(InvalidSchemeError, match="safetensors file"):
        diamond.export(out, tmp_path / "peft", adapter=True)
    for adapter in (False, True):
        diamond.export(
            out, file := tmp_path / f"{adapter}.safetensors", adapter=adapter
        )
        tensors = {name: np.array(x[()]) for name, x in read_tensors(file).items()}
        assert ("embed.kernel" in tensors) != adapter
        merged = jax.tree.map(np.asarray, convert_weights(base | tensors, scheme.train))
        outputs = functionalize(Own).apply(unflatten_mapping(merged, sep="."), X)
        np.testing.assert_allclose(outputs, logits, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("part", ["head", "embed"])
def test_only_a_missing_head_starts_anew_unasked(load, tmp_path, part):
    stored, train = save(tmp_path, 10, without=part), 'pretrained = "w.safetensors"'
    if part != "head":
        with pytest.raises(InvalidSchemeError, match="anew = true"):
            diamond.compile(load(DIGITS, train), model=Own, root=tmp_path)
        train += '; groups = [group(paths = ["embed/*"], anew = true)]'
    with pytest.warns(UserWarning, match=f"anew.*{part}.kernel"):
        program = diamond.compile(
            load(DIGITS + PIPELINE, train), model=Own, root=tmp_path
        )
    params = name_arrays(program.params(program.init(jax.random.key(0))))
    assert params[f"{part}/kernel"].all()
    for name, tensor in stored.items():
        np.testing.assert_array_equal(params[name.replace(".", "/")], tensor)
