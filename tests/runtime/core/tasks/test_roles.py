"""Groups, masks, the precision and stored runs go by the roles of a model's arrays."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import diamond
from diamond.compiler.plan.roles import ArrayRole
from diamond.runtime.base.weights.safetensors import read_tensors
from diamond.runtime.core.models.layers import Dense
from diamond.runtime.core.tasks import roles
from tests.helpers import twin_models

RANDOM = np.random.default_rng(0)
BATCH = {"x": RANDOM.normal(size=(8, 24)).astype(np.float32)}
FREQUENCIES = (
    (10000.0 ** -np.linspace(0, 1, 24 * 24)).astype(np.float32).reshape(24, 24)
)
BLOCK = {
    "up": (24, 32),
    "bias": (32,),
    "gate": (32, 24),
}


def draw(*shape):
    return (RANDOM.normal(size=shape) / 5).astype(np.float32)


MODEL = {
    "blocks": [{k: draw(*shape) for k, shape in BLOCK.items()} for _ in range(2)],
    "frequencies": FREQUENCIES,
    "out": draw(24, 4),
}


def loss(model, batch):
    x = batch["x"] * jnp.cos(2047 * jax.lax.stop_gradient(model["frequencies"][0]))
    x = x.astype(batch["x"].dtype)
    for own in model["blocks"]:
        x = (jnp.tanh(x @ own["up"] + own["bias"]) @ own["gate"]).astype(x.dtype)
    # What bf16 has rounded is still equal to itself in bf16.
    rounding = {
        name: jnp.abs(y - jax.lax.reduce_precision(y, 8, 7)).max()
        for name, y in {
            "frequencies": model["frequencies"],
            "out": model["out"],
        }.items()
    }
    return jnp.mean((x @ model["out"] - 1) ** 2), jax.lax.stop_gradient(rounding)


def train(settings, rest="", model=MODEL, optimizer=None, function=loss):
    scheme = diamond.loads(f"train {{ steps = 2\n{settings} }}\n{rest}")
    program = diamond.compile(scheme, model, function, optimizer, batch=BATCH)
    state, metrics = program.step(program.init(jax.random.key(0)), BATCH)
    return program, program.params(state), jax.tree.map(np.max, metrics)


ZERO = "mesh { gpu = 2 }\nparallelism { zero over gpu }"
PIPELINE = "mesh { gpu = 2 }\nparallelism { pipeline(microbatches = 2) over gpu }"
IN_FP32 = 'groups = [group(paths = ["out", "*/gate"], precision = fp32)]'


@pytest.mark.parametrize(
    "rest", ["", ZERO, PIPELINE], ids=["alone", "zero", "pipeline"]
)
def test_bf16_leaves_buffers_and_chosen_arrays_their_bits(rest):
    _, _, plain = train("precision = bf16", rest)
    assert plain["frequencies"] > 0 and plain["out"] == 0
    program, _, kept = train(f"precision = bf16; {IN_FP32}", rest)
    assert kept["frequencies"] > 0 and kept["out"] > 0
    program.certify()


def test_a_group_may_round_a_buffer():
    group = "groups = [group(role = buffer, precision = bf16)]"
    assert train(f"precision = bf16; {group}")[2]["frequencies"] == 0


MIXTURE = """
model transformer { layers = %d; width = 16; heads = 2; context = 8
  experts = 16 }
data text { batch = 4 }
train { precision = bf16; groups = [group(paths = ["*/router/*"], precision = fp32)] }
"""


@pytest.mark.parametrize(
    ("layers", "rest"),
    [(2, ""), (16, ZERO), (2, PIPELINE)],
    ids=["alone", "zero in a loop", "pipeline"],
)
def test_a_built_in_router_stays_in_fp32(layers, rest, monkeypatch):
    types, call = set(), Dense.__call__

    def note_type(self, *args, **kwargs):
        types.add((self.kernel.shape == (16, 16), self.kernel[...].dtype.name))
        return call(self, *args, **kwargs)

    scheme = diamond.loads(MIXTURE % layers + rest)
    monkeypatch.setattr(Dense, "__call__", note_type)
    program = diamond.compile(scheme)
    program.certify()
    assert types == {(True, "float32"), (False, "bfloat16")}


def test_the_scheme_s_optimizer_neither_decays_nor_sends_a_buffer():
    replicas = "mesh { gpu = 2 }\nreplicas over gpu { }"
    program, params, _ = train(
        "optimizer = adamw(lr = 0.1, weight_decay = 1)", replicas
    )
    np.testing.assert_array_equal(params["frequencies"], FREQUENCIES)
    optimizer = program.task.optimizer  # Other engines call it themselves.
    updates, _ = optimizer.update(params, optimizer.init(params), params)
    assert np.any(updates["out"]) and not np.any(updates["frequencies"])
    [row] = program.certify().rows
    assert (
        row.elements == sum(x.size for x in jax.tree.leaves(MODEL)) - FREQUENCIES.size
    )


@pytest.mark.parametrize(
    "rest", [ZERO, ZERO.replace("zero", "zero(stage = 1)"), PIPELINE], ids=range(3)
)
@pytest.mark.parametrize("rows", [1, 24], ids=["whole", "sharded"])
def test_an_optimizer_from_python_does_what_it_says_to_a_buffer(rows, rest):
    model = MODEL | {"frequencies": FREQUENCIES[:rows, :1]}
    program, params, _ = train("", rest, model, optax.adamw(0.1, weight_decay=1))
    np.testing.assert_allclose(params["frequencies"], 0.9 * model["frequencies"], 1e-6)
    program.certify()


def test_a_group_selects_by_role_and_by_path():
    group = 'group(role = matrix, paths = ["blocks/*"], frozen = true)'
    _, params, _ = train(f"groups = [{group}]")
    is_kept = jax.tree.map(np.array_equal, params["blocks"][1], MODEL["blocks"][1])
    assert is_kept == {"up": True, "bias": False, "gate": True}
    assert not np.array_equal(params["out"], MODEL["out"])


def test_a_group_corrects_a_role_and_explain_shows_it():
    muon = "optimizer = muon(lr = 0.02)"
    program, _, _ = train(f'{muon}; groups = [group(paths = ["out"], treat_as = head)]')
    assert "Adam: blocks/*/bias, out" in program.explain()
    assert (
        "roles of arrays\n"
        "  matrix, from dims [0] to [1]: blocks/*/gate, blocks/*/up\n"
        "  head, from dims [0] to [1]: out\n"
        "  vector: blocks/*/bias\n"
        "  buffer: frequencies\n"
    ) in program.explain()


def test_a_group_that_only_describes_leaves_its_arrays_frozen_under_lora():
    _, params, _ = train(f"precision = bf16; adapt = lora(rank = 2); {IN_FP32}")
    np.testing.assert_array_equal(params["out"], MODEL["out"])
    assert np.any(params["out_lora"]["b"])


def test_only_the_layer_of_that_name_is_a_head():
    names = "score/0/kernel", "mlp/wg", "lm_head/w_MxN", "head/hidden/kernel"
    model = nnx.traversals.unflatten_mapping({x: draw(24, 24) for x in names}, sep="/")

    def multiply(model, batch):
        return sum(jnp.mean(batch["x"] @ w) for w in jax.tree.leaves(model))

    roles = train("", model=model, function=multiply)[0].task.roles
    assert [roles[name].kind for name in names] == ["matrix", "matrix", "head", "head"]


def test_a_group_says_that_experts_are_a_stack():
    def apply_all(model, batch):
        return jnp.mean(jnp.einsum("bd,edf->bef", batch["x"], model["experts"]))

    group = 'groups = [group(paths = ["experts"], treat_as = matrix)]'
    for settings, outputs in ("", (0, 2)), (group, (2,)):
        program = train(settings, model={"experts": draw(3, 24, 2)}, function=apply_all)
        assert program[0].task.roles["experts"] == ArrayRole("matrix", (1,), outputs)


def square(model, batch):
    return jnp.mean(batch["x"] @ (model["w"] @ model["w"]) @ model["v"])


@pytest.mark.parametrize(
    "settings", ["optimizer = muon(lr = 1)", "adapt = lora(rank = 2)"]
)
def test_an_unknown_role_is_named_until_a_group_tells_it(settings, recwarn):
    parts = {"model": {"w": draw(24, 24), "v": draw(24, 2)}, "function": square}
    with pytest.warns(UserWarning, match="`w`, since the trace does not show"):
        train(settings, **parts)
    recwarn.clear()
    group = 'groups = [group(paths = ["w"], treat_as = matrix)]'
    program, _, _ = train(f"{settings}; {group}", **parts)
    assert program.task.roles["w"] == ArrayRole("matrix", (0,), (1,))
    assert not recwarn.list


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ("groups = [group(role = table, rate = 2)]", "`role = table` matches no"),
        (
            "groups = [group(role = head, anew = true)]",
            "cannot start parameters `anew`",
        ),
        ("groups = [group(role = matrix, treat_as = head)]", "cannot change it"),
        ("adapt = lora(rank = 2); groups = [group(role = vector)]", "beside `adapt`"),
        ('adapt = lora(rank = 2, targets = ["up"])', r'so write "\*/up"'),
        (
            'adapt = lora(rank = 2, targets = ["bias"])',
            "linear layers: .*`blocks/0/gate`",
        ),
        ("adapt = lora(rank = 2, dropout = 0.1)", "`dropout` of `lora` needs"),
        ("adapt = lora(rank = 2, base = nf4)", "those of NNX or PyTorch"),
        ('optimizer = adamw(lr = 1, mask = "role:table")', "it has `role:buffer`"),
    ],
    ids=range(9),
)
def test_refusals(settings, message):
    with pytest.raises((ValueError, diamond.SchemeError), match=message):
        train(settings)


def run_twin(name, train, out, **options):
    scheme = diamond.loads(f"train {{ {train} }}")
    data = diamond.dataset(
        lambda step: twin_models.BATCHES[step % 3], held_out=twin_models.BATCHES[0]
    )
    model = twin_models.MAKERS[name](True)
    return diamond.run(
        scheme, out, model=model, loss=twin_models.loss, data=data, **options
    )


def test_a_run_keeps_its_roles_if_a_later_trace_reads_others(tmp_path, monkeypatch):
    muon = "optimizer = muon(lr = 0.02)"
    expected = run_twin("dict", f"{muon}; steps = 3", tmp_path / "whole").metrics
    run_twin("dict", f"{muon}; steps = 1", tmp_path / "run")
    find_uses = roles.find_uses

    def misread(*arguments):
        uses = find_uses(*arguments)
        return uses | {"blocks/up": uses["blocks/bias"]}

    monkeypatch.setattr(roles, "find_uses", misread)
    assert run_twin("dict", f"{muon}; steps = 3", tmp_path / "run").metrics == expected
    assert run_twin("dict", f"{muon}; steps = 3", tmp_path / "new").metrics != expected


@pytest.mark.parametrize("precision", ["fp32", "bf16"])
@pytest.mark.parametrize("name", ["linen", "equinox"])
def test_adapters_beside_matrices_reach_exports_and_predictions(
    name, precision, tmp_path
):
    train = (
        f"adapt = lora(rank = 2); optimizer = adam(lr = 0.02); precision = {precision}"
    )
    result = run_twin(name, f"{train}; steps = 2", tmp_path / "run")
    trained, base = result.load_model(), twin_models.MAKERS[name](True)
    x = twin_models.BATCHES[0]["x"]
    assert np.abs(trained(x) - base(x)).max() > 0.5
    predicted = diamond.predict(
        tmp_path / "run", {"x": x}, model=base, forward=lambda m, b: m(b["x"])
    )
    np.testing.assert_allclose([*predicted.values()][-1], trained(x), atol=1e-3)
    diamond.export(tmp_path / "run", tmp_path / "merged.safetensors")
    tensors = read_tensors(tmp_path / "merged.safetensors")
    assert not any("adapter" in name for name in tensors)
    if name == "linen":
        own, expected = (
            tensors["layers.out.kernel"],
            trained.layers["out"]["kernel"][...],
        )
    else:
        own, expected = (
            tensors["blocks.linears.up.weight"],
            trained.blocks.linears["up"].weight,
        )
    np.testing.assert_allclose(own, expected, atol=1e-6)


def test_the_buffers_of_pytorch_are_what_one_device_has():
    torch = pytest.importorskip("torch")

    class Observed(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.linear, self.norm = torch.nn.Linear(24, 2), torch.nn.BatchNorm1d(2)
            for name in ("largest", "total", "average"):
                self.register_buffer(name, torch.zeros(()))
            self.register_buffer("positive", torch.zeros((), dtype=torch.int64))
            self.register_buffer("seen", torch.zeros((), dtype=torch.int64))

        def forward(self, x):
            if self.training:
                self.largest.copy_(torch.maximum(self.largest, x.max()))
                self.total += x.sum()
                self.average.mul_(0.5).add_(0.5 * x.mean())
                self.positive += (x > 0).sum()
                self.seen += x.shape[0]
            return self.norm(self.linear(x))

    def own_loss(model, batch):
        return (model(batch["x"]) ** 3).mean()

    scheme = diamond.loads("mesh { gpu = 4 }\nreplicas over gpu { }")
    program = diamond.compile(scheme, model := Observed(), own_loss, batch=BATCH)
    state, _ = program.step(program.init(jax.random.key(0)), BATCH)
    model(torch.from_numpy(BATCH["x"]))
    for name, expected in model.named_buffers():
        own = state.variables
        for key in name.split("."):
            own = own[key]
        np.testing.assert_allclose(own, expected, rtol=1e-5, atol=1e-6, err_msg=name)
    program.certify()
