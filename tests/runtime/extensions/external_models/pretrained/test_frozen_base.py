"""A base in few bits trains like a plain one whose weights were rounded beforehand."""

# ruff: noqa: F811
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.compiler.actors.wire_format import WireFormat
from diamond.runtime.base.weights.safetensors import write_tensors
from diamond.runtime.core.checkpoints import CheckpointReader
from diamond.runtime.core.checkpoints.compatibility import check_identity
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.failures import SetupError
from tests.helpers import islands
from tests.helpers.deep_graphs import make_model, write_deep_model
from tests.helpers.stages import simulate, write_scheme
from tests.runtime.core.tasks.test_groups import (
    MLP,
    follow_reference,
    load,  # noqa: F401
    name_arrays,
    over,
)
from tests.runtime.extensions.external_models.pretrained.test_fine_tuning import (
    DIGITS,
    Own,
)

pytestmark = pytest.mark.filterwarnings("ignore:D153")
SGD = "optimizer = sgd(lr = 0.1); clip = 1"


def describe(layers=2, more="expansion = 2"):
    return f"""
        model transformer {{
          layers = {layers}; width = 32; heads = 2; context = 4; {more}
        }}
        data text {{ batch = 8 }}
    """


def agree(settings, size=2):
    return f"mesh {{ a = {size} }}\nreplicas over a {{ {settings} }}\n"


LM, DEEP = describe(), describe(16)
MIXTURE = describe(1, "experts = 4; top_k = 2; expansion = 1.5")
IMPORTED = 'model imported { folder = "deep" }\n' + DIGITS
ZERO, PIPELINE = over("zero(stage = 3)"), over("pipeline(microbatches = 2)")
# Each case has a model, its layout, and further settings of `train`.
LAYOUTS = {
    "mlp": (MLP, "", ""),
    "features": (MLP, over("features"), ""),
    "accumulated": (LM, agree(""), "accumulate = 2; non_finite = skip"),
    "zero-1": (LM, over("zero(stage = 1)"), ""),
    "zero-3": (LM, ZERO, ""),
    "loop": (DEEP, "", ""),
    "loop under zero": (DEEP, ZERO, "remat = block"),
    "tensor": (LM, over("tensor"), "remat = products"),
    "odd shards": (describe(1, "expansion = 0.5625"), over("tensor"), ""),
    "sequence": (LM, over("sequence"), ""),
    "pipeline": (describe(3), PIPELINE, ""),
    "zero bubble": (LM, over("pipeline(microbatches = 2, schedule = zero_bubble)"), ""),
    "offload": (LM, ZERO, "offload = parameters; accumulate = 2"),
    "experts": (MIXTURE, "", ""),
    "experts under tensor": (MIXTURE, over("tensor"), ""),
    "experts in slots": (MIXTURE, over("expert(capacity = 4)"), ""),
    "imported": (IMPORTED, ZERO, ""),
    "imported in a loop": (IMPORTED, ZERO, ""),
    "imported in stages": (IMPORTED, PIPELINE, ""),
    "own": (DIGITS, ZERO, ""),
    "own in stages": (DIGITS, PIPELINE, ""),
}


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def start(scheme, model):
    program = diamond.compile(scheme, model=model)
    return program, program.init(jax.random.key(0))


def read_base(program, state):
    """Returns the frozen weights as the state holds them, by their paths."""
    params = program.executables.consolidate(state)
    arrays = name_arrays(program.task.export(jax.device_get(params)))
    return {path: x for path, x in arrays.items() if "adapter" not in path}


def write_base(path, base):
    write_tensors(path, {name.replace("/", "."): x for name, x in base.items()})


def train(program, state):
    """Returns the losses of three steps and of an evaluation."""
    data, losses = diamond.open_data(program.scheme), []
    for step in range(3):
        state, metrics = program.step(state, data.batch_at(step))
        losses.append(float(np.mean(metrics["loss"])))
    return [*losses, program.evaluate(state, data.batch_at(0))["loss"]]


@pytest.mark.fast_cases("fp64-mlp", "bf16-mlp")
@pytest.mark.parametrize("name", LAYOUTS)
@pytest.mark.parametrize("precision", ["fp64", "bf16"])
def test_a_packed_base_trains_like_a_rounded_one(load, tmp_path, name, precision):
    text, layout, more = LAYOUTS[name]
    model = Own if name.startswith("own") else None
    write_deep_model(
        tmp_path / "deep", make_model(["tanh"] * (16 if "loop" in name else 4))
    )
    plain = f"precision = {precision}; {SGD}; adapt = lora(rank = 2)"
    base = read_base(*start(load(text, plain), model))
    write_base(tmp_path / "base.safetensors", base)
    plain += '; pretrained = "base.safetensors"'
    packed = plain.replace("rank = 2", "rank = 2, base = nf4")
    program, state = start(load(text + layout, f"{packed}; {more}"), model)
    program.certify()
    held = read_base(program, state)
    others = {x.dtype.name for k, x in held.items() if k not in program.task.packings}
    assert others <= {"bfloat16" if precision == "bf16" else "float64"}
    for path, packing in program.task.packings.items():
        assert held[path].dtype == np.uint8
        # The values must not depend on the blocks that the layout has chosen.
        single = packing._replace(block=1)
        base[path] = single.unpack(single.pack(base[path]))
        np.testing.assert_array_equal(packing.unpack(held[path]), base[path])
    found = train(program, state)
    write_base(tmp_path / "base.safetensors", base)
    if precision == "bf16" and name == "imported in a loop":
        # Shards round their gradients differently from one device, packed or not, and
        # sixteen blocks amplify that. The case in fp64 compares with one device.
        text += layout
    expected = train(*start(load(text, plain), model))
    assert found == pytest.approx(expected, 1e-10 if precision == "fp64" else 5e-3)


# The second layer is then the last fragment without anything to train.
FIRST_LAYER = 'adapt = lora(rank = 2, base = int8, targets = ["hidden/0"])'
STREAMING = "consistency = local(every = 3, fragments = 3); compression = int8"
EXCHANGES = {
    "local": agree("consistency = local(every = 2, outer = nesterov)", 4),
    "compressed": agree("compression = int8"),
    "sparse": agree(
        "consistency = local(every = 2); compression = topk(density = 20%)"
    ),
    "streaming": agree(STREAMING),
    "gossip": agree("centralization = gossip; consistency = local(every = 1)"),
    "elastic": agree("consistency = elastic(every = 1)"),
    "stale": agree("consistency = pipelined"),
    "compressed zero": over("zero(stage = 3, compression = int8(block = 8))"),
    "ensemble": over("ensemble"),
}


@pytest.mark.fast_cases("local")
@pytest.mark.parametrize("name", EXCHANGES)
def test_the_reference_agrees(load, name):
    settings = f"precision = fp64; {SGD}; {FIRST_LAYER}; average = ema"
    follow_reference(load(MLP + EXCHANGES[name], settings))


ACTORS = {
    "rounds": STREAMING,
    "server": "consistency = asynchronous("
    "compensation = damped); compression = int8(feedback = true)",
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ACTORS)
@pytest.mark.parametrize("precision", ["fp64", "bf16"])
def test_actors_leave_the_base_as_it_is(tmp_path, name, precision):
    jax.config.update("jax_enable_x64", precision == "fp64")
    text = islands.write_scheme(
        ACTORS[name],
        model="mlp { width = 8; layers = 2 }",
        train=f"{SGD}; {FIRST_LAYER}",
        mesh="mesh { site = 2 }",
    )
    run = islands.simulate(text.replace("fp64", precision), tmp_path)
    if precision == "fp64":
        run.assert_replayed()
    saved = run.job.store.checkpoints.load_arrays(islands.STEPS, ("params/",))
    initial = name_arrays(jax.jit(run.job.session.task.init)(jax.random.key(0)))
    for path, x in initial.items():
        assert saved[f"params/{path}"].dtype == x.dtype
        assert np.allclose(saved[f"params/{path}"], x, 1e-12) != ("adapter" in path)


@pytest.mark.parametrize("engine", ["mesh", "reference"])
def test_a_run_keeps_the_type_that_it_began_with(load, tmp_path, engine):
    def run(folder, precision, steps):
        settings = f"precision = {precision}; steps = {steps}; adapt = lora(rank = 2)"
        diamond.run(load(MLP, settings), out=folder, change=True, engine=engine)
        reader = CheckpointReader(tmp_path / folder / "checkpoints")
        arrays = reader.load_arrays(steps, ("params/",)).items()
        return next(x for name, x in arrays if name.endswith("head/kernel"))

    exact = run("wide", "fp32", 1)
    np.testing.assert_array_equal(run("wide", "bf16", 2), exact, strict=True)
    rounded = exact.astype(jnp.bfloat16)
    for steps in (1, 2):
        assert run("narrow", "bf16", steps).tobytes() == rounded.tobytes()
    widened = rounded.astype(np.float32)
    np.testing.assert_array_equal(run("narrow", "fp32", 3), widened, strict=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    "layout",
    [("", ""), (ZERO, ""), (ZERO, "offload = optimizer"), (agree(STREAMING), "")],
)
def test_blocks_may_differ_in_what_is_frozen(load, layout):
    groups = (
        'groups = [group(paths = ["embed", "blocks/0/*", "norm/*"], frozen = true)]'
    )
    exact = train(*start(load(LM + layout[0], f"{SGD}; {groups}"), None))
    scheme = load(LM + layout[0], f"{SGD}; {groups}; precision = bf16; {layout[1]}")
    program, state = start(scheme, None)
    assert read_base(program, state)["blocks/0/mlp/up/kernel"].dtype == jnp.bfloat16
    assert train(program, state) == pytest.approx(exact, 2e-3)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ("adapt = lora(base = mxfp4)", "has no frozen experts"),
        (
            'adapt = lora(base = nf4); groups = [group(paths = ["blocks/1/mlp/up/*"])]',
            "`blocks/1/mlp/up/kernel`, which the other blocks hold in nf4",
        ),
    ],
)
def test_a_base_that_cannot_be_packed_is_refused(load, settings, message):
    with pytest.raises(ValueError, match=message):
        diamond.compile(load(LM, settings))


@pytest.mark.slow
@pytest.mark.parametrize("base", ["nf4", "bf16"])
def test_hosted_stages_agree(tmp_path, base):
    jax.config.update("jax_enable_x64", True)
    text = write_scheme(tmp_path, train=f"adapt = lora(rank = 2, base = {base})")
    simulate(text, tmp_path, tmp_path / "run").assert_equal_to_mesh(and_reference=True)


def test_a_push_is_coded_in_the_type_of_the_trained_parameters(load):
    scheme = load(MLP + agree(ACTORS["server"]), "precision = bf16; adapt = lora")
    wire = WireFormat(scheme, diamond.compile(scheme).plan)
    assert wire.init_residual().dtype == np.float32


@pytest.mark.parametrize(
    ("packing", "message"),
    [(["fp8", -2, 64, 1], "keep `base`"), (["int8", -2, 32, 1], "size of `tensor`")],
)
def test_codes_are_never_read_in_another_format(packing, message):
    saved = {"fields": {}, "packings": {"up/kernel": ["int8", -2, 64, 1]}}
    current = {"fields": {}, "packings": {"up/kernel": packing}}
    assert check_identity(saved, saved) == []
    with pytest.raises(SetupError, match=f"`up/kernel`.*{message}"):
        check_identity(saved, current, may_change=True)


class Normed(nnx.Module):
    def __init__(self, rngs):
        self.a, self.b = nnx.Linear(64, 4, rngs=rngs), nnx.Linear(4, 10, rngs=rngs)
        self.c = nnx.BatchNorm(4, rngs=rngs)

    def __call__(self, x):
        return self.b(self.c(self.a(x.reshape(len(x), -1))))


def test_statistics_go_with_the_last_fragment_that_is_exchanged(load):
    text = DIGITS + agree("consistency = local(every = 2, fragments = 2)")
    adapt = 'adapt = lora(rank = 2, base = nf4, targets = ["a"])'
    scheme = load(text, f"precision = fp64; {SGD}; {adapt}")
    program, state = start(scheme, Normed)
    assert [x.fragment for x in program.plan.exchanges] == [0]
    engine = ReferenceEngine(program.scheme, program.task)
    batch = diamond.open_data(scheme).batch_at(0)
    expected = engine.step(engine.init(jax.random.key(0)), batch)[0].variables[0]
    found = name_arrays(program.step(state, batch)[0].variables)
    for path, x in name_arrays(expected).items():
        np.testing.assert_allclose(found[path], [x, x], 1e-10)


def test_a_program_takes_and_gives_frozen_weights_in_fp32(load):
    program, state = start(load(MLP, "precision = bf16; adapt = lora"), None)
    params = program.member_params(state, 0)
    again = program.local_params(jax.device_get(state)._replace(params=params))
    assert {x.dtype.name for x in jax.tree.leaves((params, again))} == {"float32"}
    np.testing.assert_equal(again, params)
