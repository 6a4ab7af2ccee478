"""LoRA: only adapters are trained and sent, and they merge into the weights."""

import dataclasses
import shutil

import jax
import numpy as np
import optax
import pytest
from flax import nnx

import diamond
from diamond.compiler.passes.trace_task import plan_scheme
from diamond.runtime.base.weights.safetensors import read_tensors
from diamond.runtime.core.models.adapters import is_adapter_param
from diamond.runtime.failures import RunError, SetupError
from diamond.runtime.inference.merging import convert_weights
from tests.runtime.extensions.external_models.pretrained.test_start import named

MODEL = diamond.Transformer(layers=2, width=16, heads=4, context=8, kv_heads=2)
DATA = diamond.Text(batch=8)
LORA = diamond.Lora(rank=2)
WEIGHTS = "w.safetensors"
# Each strategy over two devices, beside two replicas.
STRATEGIES = {
    "replicas": None,
    "zero": diamond.Zero(stage=3),
    "tensor": diamond.Tensor(),
    "pipeline": diamond.Pipeline(microbatches=2),
    "sequence": diamond.Sequence(),
}


def make_scheme(strategy=None, sizes=(2, 2), **train):
    """Returns a scheme over the axes `a`, and `b` with a strategy."""
    axes = tuple(diamond.Axis(*pair) for pair in zip("ab", sizes, strict=True))
    settings = {"steps": 2, "optimizer": diamond.Call("adam", (("lr", 0.01),))}
    return diamond.Scheme(
        "adapted",
        MODEL,
        DATA,
        diamond.Train(**{**settings, "adapt": LORA, "pretrained": WEIGHTS, **train}),
        axes,
        parallelism=(diamond.Parallel(strategy, "b"),) if strategy else (),
        replicas=tuple(diamond.Replicas(n) for n in ("a" if strategy else "ab")),
    )


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """A folder with the weights of a short training of all parameters."""
    root = tmp_path_factory.mktemp("adapted")
    scheme = make_scheme(sizes=(1, 1), adapt=None, pretrained=None)
    diamond.run(scheme, root / "run", root)
    diamond.export(root / "run", root / WEIGHTS)
    return root


@pytest.mark.fast_cases("zero")
@pytest.mark.parametrize("strategy", ["zero", "pipeline"])
def test_the_mask_of_adapters_freezes_what_tracing_the_optimizer_finds(strategy):
    scheme = make_scheme(STRATEGIES[strategy], pretrained=None, clip=1.0)
    program = diamond.compile(scheme)
    assert program.task.optimizer_traits.opaque is None
    unmasked = diamond.compile(scheme, optimizer=optax.adam(1e-3)).task
    traced = plan_scheme(scheme, unmasked, program.executables.batch_shapes)
    assert program.plan.tensors == traced.tensors
    assert {tensor.is_frozen for tensor in traced.tensors} == {True, False}


def train(scheme, root):
    """Returns the certificate, and the parameters before and after three steps."""
    program = diamond.compile(scheme, root=root)
    certificate = program.certify()
    state = program.init(jax.random.key(0))
    before = named(program.params(state))
    data = diamond.open_data(scheme)
    for step in range(3):
        state, _ = program.step(state, data.batch_at(step))
    return certificate, before, named(program.params(state)), state


@pytest.fixture(scope="module")
def on_one_device(root):
    """The parameters before and after a training on one device."""
    _, before, after, _ = train(make_scheme(sizes=(1, 1), clip=0.1), root)
    return before, after


@pytest.mark.fast_cases("zero")
@pytest.mark.parametrize("name", STRATEGIES)
def test_it_equals_one_device(root, on_one_device, name) -> None:
    before, alone = on_one_device
    certificate, _, after, _ = train(make_scheme(STRATEGIES[name], clip=0.1), root)
    for path, array in alone.items():
        np.testing.assert_allclose(after[path], array, atol=2e-4, err_msg=path)
        is_changed = not np.array_equal(array, before[path])
        assert is_changed == is_adapter_param(path), path
    assert certificate.rows


@pytest.mark.slow
def test_only_adapters_are_sent_and_have_a_state(root) -> None:
    adapted, *_, state = train(make_scheme(), root)
    full, *_ = train(make_scheme(adapt=None), root)
    num_adapted = sum(
        leaf.size
        for path, leaf in named(state.params).items()
        if is_adapter_param(path)
    )
    sent = {row.exchange: row.elements for row in adapted.rows}
    assert set(sent.values()) == {num_adapted}
    assert sum(row.bytes for row in full.rows) > 3 * sum(r.bytes for r in adapted.rows)
    moments = sum(leaf.size for leaf in jax.tree.leaves(state.optimizer))
    assert moments == 2 * num_adapted + 1


@pytest.mark.slow
def test_the_reference_engine_does_the_same(root) -> None:
    loose = diamond.Replicas(
        "a", consistency=diamond.Local(every=2), compression=diamond.Int4(block=16)
    )
    # The rate is that of a clipped gradient: a wrong norm would be seen.
    sgd = diamond.Call("sgd", (("lr", 1.0),))
    scheme = dataclasses.replace(
        make_scheme(clip=0.1, steps=4, optimizer=sgd),
        replicas=(loose, diamond.Replicas("b")),
    )
    losses = [
        diamond.run(scheme, root / f"by-{engine}", root, engine).metrics["loss"]
        for engine in ("mesh", "reference")
    ]
    start = diamond.run(
        make_scheme(optimizer=sgd, steps=1, clip=1e-9), root / "still", root
    )
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)
    assert start.metrics["loss"] - losses[0] > 1e-3


@pytest.mark.slow
def test_merged_or_alone(root, tmp_path) -> None:
    scheme = make_scheme(diamond.Pipeline(microbatches=2))
    diamond.run(scheme, tmp_path / "run", root)
    diamond.export(tmp_path / "run", tmp_path / "all.safetensors")
    diamond.export(tmp_path / "run", tmp_path / "own.safetensors", adapter=True)
    merged, alone = (
        read_tensors(tmp_path / f"{name}.safetensors") for name in ("all", "own")
    )
    start = read_tensors(root / WEIGHTS)
    assert merged.keys() == start.keys()
    assert all(map(is_adapter_param, alone))
    again = convert_weights({**start, **alone}, scheme.train)
    for name, array in merged.items():
        np.testing.assert_allclose(again[name], array, atol=1e-6)
    assert not np.array_equal(
        merged["blocks.1.mlp.up.kernel"], start["blocks.1.mlp.up.kernel"]
    )

    program = diamond.compile(scheme, root=root)
    model = program.model(diamond.restore(program, tmp_path / "run"))
    plain = make_scheme(sizes=(1, 1), adapt=None, pretrained="all.safetensors")
    program = diamond.compile(plain, root=tmp_path)
    tokens = np.arange(8)[None]
    run = nnx.jit(lambda model: model(tokens))
    logits = run(program.model(program.init(jax.random.key(0))))
    np.testing.assert_allclose(logits, run(model), atol=1e-5)


@pytest.mark.slow
def test_a_moved_run_needs_only_its_one_copy_of_the_base(
    root, tmp_path, capsys
) -> None:
    shutil.copy(root / WEIGHTS, tmp_path)
    local = (diamond.Replicas("a", consistency=diamond.Local(every=2)),)

    def run(name, steps, chips=2):
        settings = {"steps": steps, "checkpoint": 2, "average": diamond.Ema(0.5)}
        scheme = make_scheme(diamond.Zero(stage=3), (2, chips), **settings)
        scheme = dataclasses.replace(scheme, replicas=local)
        diamond.run(scheme, tmp_path / name, tmp_path)
        return sorted((tmp_path / name).glob("checkpoints/frozen-*"))

    def export(name):
        diamond.export(tmp_path / name, tmp_path / f"{name}.safetensors")
        return read_tensors(tmp_path / f"{name}.safetensors")

    (whole,) = run("whole", 4)
    (first,) = run("first", 2)
    shutil.rmtree(first)
    with pytest.raises(RunError, match="frozen weights are damaged"):
        export("first")
    assert run("first", 4) == [first] and first.name == whole.name
    assert "is written again" in capsys.readouterr().err
    expected = export("whole")
    run("whole", 6, chips=1)
    (tmp_path / WEIGHTS).unlink()
    (tmp_path / "first").rename(tmp_path / "moved")
    jax.tree.map(np.testing.assert_array_equal, export("moved"), expected)
    np.testing.assert_array_equal(export("whole")["embed"], expected["embed"])


def test_a_run_without_adapters_has_none_to_write(root, tmp_path) -> None:
    with pytest.raises(SetupError, match="trained without `adapt`"):
        diamond.export(root / "run", tmp_path / "a.safetensors", adapter=True)


@pytest.mark.slow
def test_the_library_peft_reads_them(root, tmp_path) -> None:
    peft = pytest.importorskip("peft", reason="needs peft")
    transformers = pytest.importorskip("transformers", reason="needs transformers")
    torch = pytest.importorskip("torch", reason="needs torch")
    diamond.run(make_scheme(), tmp_path / "run", root)
    diamond.export(root / "run", tmp_path / "base")
    diamond.export(tmp_path / "run", tmp_path / "merged")
    diamond.export(tmp_path / "run", tmp_path / "adapter", adapter=True)
    load = transformers.AutoModelForCausalLM.from_pretrained
    adapted = peft.PeftModel.from_pretrained(
        load(tmp_path / "base"), tmp_path / "adapter"
    )
    tokens = torch.arange(8)[None]
    with torch.no_grad():
        expected = load(tmp_path / "merged")(tokens).logits
        np.testing.assert_allclose(adapted(tokens).logits, expected, atol=1e-5)
        assert abs(load(tmp_path / "base")(tokens).logits - expected).max() > 1e-4
