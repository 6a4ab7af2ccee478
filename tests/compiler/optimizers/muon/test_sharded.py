"""Under every strategy, `muon` trains as optax's does on whole parameters."""

import dataclasses

import jax
import numpy as np
import optax
import pytest

import diamond
from diamond.compiler.passes.trace_task import plan_scheme
from diamond.compiler.program.build import build_program
from diamond.dsl.legality.rules import check_legality
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import (
    Call,
    Local,
    Lora,
    Nesterov,
    Pipeline,
    Sequence,
    Tensor,
    Zero,
)
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.tasks.task import make_task
from tests.helpers import islands, modules
from tests.helpers.experts import EXPERT
from tests.helpers.roles import make_matrix_finder
from tests.helpers.shards import MODEL, Tokens, cut_scheme, tokens_at

ARGUMENTS = {"learning_rate": 0.02, "weight_decay": 0.1, "adaptive": True}
MUON = Call("muon", tuple(ARGUMENTS.items()))
SHAPES = Tokens().example_shapes()
LOCAL = {"consistency": Local(every=2, outer=Nesterov())}
STAGES = ("stage", 2, Pipeline("gpipe", microbatches=2))
CHIPS = ("chip", 2, Tensor())
FOUR_BLOCKS = dataclasses.replace(MODEL, layers=4)


def zero(stage, size=2):
    return "host", size, Zero(stage)


def scheme_of(*axes, **settings):
    return cut_scheme(*axes, optimizer=MUON, **settings)


SCHEMES = {
    "zero_1": scheme_of(zero(1, 4), clip=0.5),
    "zero_2": scheme_of(zero(2), ("lane", 2, Sequence("all_to_all")), accumulate=2),
    "tensor": scheme_of(("chip", 4, Tensor())),
    "local_zero_3_tensor": scheme_of(("site", 2, LOCAL), zero(3), CHIPS),
    "pipeline": scheme_of(zero(1), STAGES, CHIPS, model=FOUR_BLOCKS),
    "expert": scheme_of(zero(2), ("lane", 2, EXPERT)),
    "loop": scheme_of(zero(3), model=dataclasses.replace(MODEL, layers=16)),
    "lora": scheme_of(zero(3), CHIPS, adapt=Lora(rank=2), pretrained="base"),
    "lora_pipeline": scheme_of(
        zero(1), STAGES, model=FOUR_BLOCKS, adapt=Lora(rank=2), pretrained="base"
    ),
}


@pytest.fixture
def fp64():
    jax.config.update("jax_enable_x64", True)  # For the threads of islands too.
    yield
    jax.config.update("jax_enable_x64", False)


def make_reference(scheme, **parts):
    """Returns the reference engine with optax's Muon, and with blocks not stacked."""
    scheme = dataclasses.replace(
        scheme,
        mesh=tuple(axis for axis in scheme.mesh if axis.name != "stage"),
        parallelism=tuple(p for p in scheme.parallelism if p.axis != "stage"),
    )
    task = make_task(scheme, **parts)
    # Without the names that `shard` rules give, which one device does not see either.
    dims = make_task(dataclasses.replace(scheme, parallelism=()), **parts).dims
    matrices = make_matrix_finder(dims if "model" in parts else task.dims, task.roles)
    theirs = optax.contrib.muon(**ARGUMENTS, muon_weight_dimension_numbers=matrices)
    optimizer = theirs
    if scheme.train.adapt:
        key = jax.tree_util.DictKey("adapter")
        optimizer = optax.partition(
            {True: theirs, False: optax.set_to_zero()},
            lambda params: jax.tree.map_with_path(lambda path, _: key in path, params),
        )
    return ReferenceEngine(scheme, task._replace(optimizer=optimizer))


def assert_trains_alike(program, engine, batch_at):
    state, truth = (each.init(jax.random.key(0)) for each in (program, engine))
    for step in range(3):
        state, _ = program.step(state, batch_at(step))
        truth, _ = engine.step(truth, batch_at(step))
    for member in range(engine.num_members):
        ours = program.task.export(program.member_params(state, member))
        theirs = engine.task.export(engine.member_params(truth, member))
        assert_close(ours, theirs)
    assert any(row.exchange.endswith(".optimizer") for row in program.certify().rows)


def assert_close(ours, theirs):
    for x, y in zip(jax.tree.leaves(ours), jax.tree.leaves(theirs), strict=True):
        np.testing.assert_allclose(x, y, rtol=0, atol=1e-9)


@pytest.mark.fast_cases("zero_1")
@pytest.mark.parametrize("name", SCHEMES)
def test_shards_train_as_the_whole_model(name, fp64):
    scheme = SCHEMES[name]
    assert not [f for f in check_legality(scheme) if f.severity == "error"]
    program = build_program(scheme, make_task(scheme, Tokens()), SHAPES)
    assert_trains_alike(program, make_reference(scheme, data=Tokens()), tokens_at)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["tensor", "pipeline"])
def test_a_model_of_one_s_own(name, fp64):
    if name == "tensor":  # XLA's partitioner shards it.
        model, scheme = lambda r: modules.Mlp(r, named=True), modules.own_scheme(2)
    else:
        model, scheme = modules.Ladder, modules.staged_scheme(STAGES[2], 2, zero(1))
    train = dataclasses.replace(scheme.train, optimizer=MUON)
    scheme = dataclasses.replace(scheme, train=train)
    parts = {"model": model, "loss": modules.squares}
    program = diamond.compile(scheme, batch=modules.numbers_at(0), **parts)
    assert_trains_alike(program, make_reference(scheme, **parts), modules.numbers_at)


def test_the_plan_has_the_bytes_and_a_shard_of_the_momentum():
    scheme = cut_scheme(zero(1), precision="fp32", optimizer=Call("muon", (("lr", 1),)))
    plan = plan_scheme(scheme, make_task(scheme, Tokens()), SHAPES)
    [traffic] = [each for each in plan.traffic if each.name == "host.optimizer"]
    assert {message.kind for message in traffic.messages} == {"all-to-all"}
    # Half of each, there and back: qkv and out, filled up to 4 and 2, then up and down.
    values = (4 + 2) * 16 * 16 + (2 + 2) * 16 * 32
    assert sum(message.elements for message in traffic.messages) == values
    [momentum] = [t for t in plan.optimizer_tensors if t.path.endswith("qkv/kernel")]
    assert momentum.elements == 3 * 16 * 16 // 2


def test_optax_s_own_is_refused_with_the_way_that_works():
    scheme = cut_scheme(STAGES, model=FOUR_BLOCKS, precision="fp32")
    task = make_task(scheme, Tokens(), optimizer=optax.contrib.muon(0.02))
    with pytest.raises(ValueError, match=r"write `optimizer = muon\(...\)` in the"):
        plan_scheme(scheme, task, SHAPES)


@pytest.mark.slow
def test_islands_of_shards_follow_the_mesh_and_the_reference(tmp_path, fp64):
    text = islands.write_scheme(
        "consistency = local(every = 4, outer = nesterov, delay = 1)",
        train="optimizer = muon(lr = 0.02)",
        mesh="mesh { site = 2; chip = 2 }\nparallelism { zero over chip }",
    )
    run = islands.simulate(text, tmp_path)
    run.assert_replayed()
    run.assert_equal_to_mesh()


@pytest.mark.slow
def test_a_run_goes_on_on_another_mesh(tmp_path, fp64):
    def load(steps, size=1, strategy="zero"):
        return load_text(f"""
            model mlp {{ width = 8; layers = 3 }}
            data digits {{ batch = 8 }}
            train {{ optimizer = muon(lr = 0.02); steps = {steps}; precision = fp64 }}
            mesh {{ host = {size} }}
            parallelism {{ {strategy} over host }}
        """)[0]

    diamond.run(load(2, 4), tmp_path / "changed")
    diamond.run(load(4, 2, "tensor"), tmp_path / "changed")
    diamond.run(load(6, 2, "features"), tmp_path / "changed")
    program = diamond.run(load(6), tmp_path / "same").program
    assert_close(*(diamond.restore(program, tmp_path / r) for r in ("changed", "same")))
