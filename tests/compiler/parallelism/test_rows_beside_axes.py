"""Tables by rows beside replicas, other strategies and other optimizers."""

import functools
from dataclasses import replace

import jax
import numpy as np
import optax
import pytest
from flax import nnx

import diamond
from diamond.compiler.plan.plan import find_due_exchanges
from diamond.compiler.plan.text import format_plan
from diamond.dsl.legality.parallelism.rows import OPTIMIZER_ADVICE
from diamond.dsl.load import load_text
from diamond.runtime.core.reference import ReferenceEngine
from tests.compiler.parallelism.test_rows import (
    VARIANTS,
    Net,
    assert_close,
    batch_at,
    build,
    train,
)
from tests.helpers import islands, studies
from tests.helpers.islands import fp64 as fp64
from tests.helpers.plans import parse_plan

pytestmark = pytest.mark.usefixtures("fp64")


def write(*roles, train="", optimizer="adam(lr = 0.1)", rest=""):
    """Returns a scheme with an axis of 2 for each strategy or `{ clauses }`."""
    axes = dict(zip("abc", roles, strict=False))
    replicas = [f"replicas over {a} {x}" for a, x in axes.items() if x[0] == "{"]
    strategies = [f"{x} over {a}" for a, x in axes.items() if x[0] != "{"]
    strategies += ['shard "out/kernel" (_, mlp)'] * ("tensor" in roles)
    lines = (
        f"train {{ steps = 8; precision = fp64; optimizer = {optimizer}; {train} }}",
        f"mesh {{ {'; '.join(f'{a} = 2' for a in axes)} }}",
        f"parallelism {{ {'; '.join(strategies)} }}",
    )
    return load_text("\n".join([*lines, *replicas, rest]))[0]


def assert_follows_the_reference(scheme, **parts):
    program = build(scheme, **parts)
    reference = ReferenceEngine(scheme, program.task)
    state, expected = train(program), train(reference)
    for i, actual in enumerate(jax.tree.leaves(state.params)):
        members = [jax.tree.leaves(params)[i] for params in expected.params]
        actual = np.asarray(actual).reshape(-1, *members[0].shape)
        assert_close(actual.repeat(len(members) // len(actual), 0), np.stack(members))
    assert_close(
        program.evaluate(state, batch_at(9)), reference.evaluate(expected, batch_at(9))
    )
    program.certify()
    assert parse_plan(format_plan(program.plan)) == program.plan
    assert "x has those of the batch" in program.explain()


def _squares(model, batch):
    """Unlike the cross-entropy of two classes, it gives a top-k no ties."""
    return ((model(batch["x"]) - batch["y"][:, None]) ** 2).mean()


DILOCO = "consistency = local(every = 2, outer = nesterov)"
MESHES = {
    "synchronous": ("{ }", "rows"),
    "nested": ("{ }", "{ }", "rows"),
    "int8": ("{ compression = int8(block = 8) }", "rows"),
    "tile_topk": ("{ compression = tile_topk }", "rows"),
    "diloco": (f"{{ {DILOCO} }}", "{ }", "rows"),
    "diloco int8": (f"{{ {DILOCO}; compression = int8(block = 8) }}", "rows", "zero"),
    "streaming": (
        "{ consistency = local(every = 2, fragments = 2, delay = 1) }",
        "rows",
    ),
    "moments": (
        "{ consistency = local(every = 2, state = average) }",
        "rows",
    ),
    "proximal": ("{ consistency = local(every = 2, correction = proximal) }", "rows"),
    "gossip": ("{ centralization = gossip }", "rows"),
    "server": ("{ centralization = parameter_server }", "zero", "rows"),
    "pipelined": ("{ consistency = pipelined }", "rows"),
    "coded": ("{ redundancy = coded(stragglers = 1) }", "rows"),
    "zero 1": ("zero(stage = 1)", "rows"),
    "zero 2": ("rows", "zero(stage = 2)"),
    "zero 3": ("{ }", "rows", "zero(stage = 3)"),
    "tensor": ("rows", "tensor"),
    "tensor replicas": ("{ }", "tensor", "rows"),
    "tensor zero": ("rows", "zero(stage = 3)", "tensor"),
    "ensemble": ("ensemble", "rows"),
}


@pytest.mark.slow
@pytest.mark.parametrize("mesh", MESHES)
def test_rows_beside_an_axis_follow_the_reference(mesh) -> None:
    assert_follows_the_reference(write(*MESHES[mesh]), loss=_squares)


@pytest.mark.slow
@pytest.mark.parametrize("others", [["tensor"], ["zero", "tensor"]], ids=" ".join)
def test_one_owner_of_rows_beside_tensor_follows_the_reference(others) -> None:
    scheme = write("rows", *others)
    scheme = replace(scheme, mesh=(diamond.Axis("a", 1), *scheme.mesh[1:]))
    assert_follows_the_reference(scheme, loss=_squares)


@pytest.mark.slow
@pytest.mark.parametrize("variant", ["clipped microbatches", "gathered", "weighted"])
def test_synchronous_axes_equal_one_device(variant) -> None:
    settings, parts = VARIANTS[variant]
    other = "zero" if variant == "gathered" else "tensor"
    scheme = write("{ }", "rows", other, optimizer="adagrad(lr = 0.3)")
    scheme = replace(scheme, train=replace(scheme.train, **settings))
    program = build(scheme, **parts)
    dense = build(diamond.Scheme("dense", train=scheme.train), **parts)
    assert_close(train(program).arrays[:2], train(dense).arrays[:2])
    program.certify()


@pytest.mark.slow
@pytest.mark.parametrize(
    "scheme",
    [
        write("rows", train="average = ema"),
        write(
            "{ consistency = local(every = 1, adaptive = by_rate(longer = [2])) }",
            "rows",
            optimizer="adam(lr = cosine(peak = 0.1))",
        ),
        write(
            "{ centralization = parameter_server }", "rows", optimizer="adamw(lr = 0.1)"
        ),
        write("rows", "zero", optimizer="muon(lr = 0.02, weight_decay = 0.1)"),
        write(
            "rows", optimizer="adamw(lr = 0.1)", train=OPTIMIZER_ADVICE.split("`")[-4]
        ),
        write("{ }", "rows", train="adapt = lora(rank = 2)"),
    ],
    ids=["average", "adaptive", "adamw on whole tables", "muon", "group", "lora"],
)
def test_settings_follow_the_reference(scheme) -> None:
    assert_follows_the_reference(scheme)


@pytest.mark.slow
def test_a_model_of_only_a_table_needs_no_exchange() -> None:
    assert_follows_the_reference(
        write(f"{{ {DILOCO} }}", "{ }", "rows"),
        # Its last rows need both digits of a number.
        model=lambda rngs: nnx.Embed(2**18, 2, param_dtype=float, rngs=rngs),
        loss=lambda model, batch: (model(batch["x"] - 200) ** 2).mean(),
    )


@pytest.mark.slow
@pytest.mark.parametrize("mesh", ["int8", "zero 3", "tensor replicas", "diloco"])
def test_only_a_round_grows_with_the_table(mesh) -> None:
    small, large = (
        build(write(*MESHES[mesh]), functools.partial(Net, rows=rows))
        for rows in (10**4, 10**8)
    )
    assert small.plan.traffic == large.plan.traffic
    assert (small.plan.wire_bytes() == large.plan.wire_bytes()) == (mesh != "diloco")
    step = large.executables.compile_step(find_due_exchanges(large.plan, 0))
    assert step.memory_analysis().temp_size_in_bytes < 10**6


def _by_layer(items):
    rules = {"items": items, "users": optax.adagrad(0.1), "out": optax.adamw(0.1)}
    return optax.partition(rules, {name: name for name in rules})


@pytest.mark.slow
@pytest.mark.parametrize("items", [optax.adam(0.1), optax.set_to_zero()])
@pytest.mark.parametrize("roles", [("{ }", "rows"), ("rows(store = host)",)])
def test_an_optimizer_from_python_follows_the_reference(roles, items) -> None:
    assert_follows_the_reference(write(*roles), optimizer=_by_layer(items))


@pytest.mark.slow
@pytest.mark.parametrize(
    "items", [optax.adamw(optax.linear_schedule(0, 0.1, 4)), optax.rmsprop(0.1)]
)
def test_an_optimizer_that_changes_other_rows_is_refused(items) -> None:
    with pytest.raises(ValueError, match="the other rows of `items/embedding`"):
        build(write("rows"), optimizer=_by_layer(items))


@pytest.mark.slow
def test_a_population_copies_whole_tables() -> None:
    vary = "vary { train.optimizer.lr = 0.01 .. 0.1 }"
    scheme = write("population(every = 2)", "rows", rest=vary)
    with pytest.warns(UserWarning, match="population"):
        program = build(scheme)
    state, expected = (
        engine.copy_member(train(engine), 0, [1])
        for engine in (program, ReferenceEngine(scheme, program.task))
    )
    assert_close(jax.tree.map(lambda x: x[1], state.params), expected.params[1])
    program.certify()


@pytest.mark.slow
@pytest.mark.parametrize("clauses", ["", DILOCO, "centralization = parameter_server"])
def test_actors_follow_the_reference(clauses, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    for site in range(2):
        studies.write_table(tmp_path / f"site{site}.csv", site)
    text = islands.write_scheme(
        clauses or "centralization = allreduce(weights = examples)",
        model="clicks { rows = 512; dim = 2; width = 4; layers = 1 }",
        data=studies.TABLE,
        train=f"optimizer = {'adam' if clauses else 'muon'}(lr = 0.01)",
        mesh="mesh { site = 2; chip = 2 }\nparallelism { rows over chip }",
    )
    (tmp_path / "run").mkdir()
    islands.simulate(text, tmp_path / "run").assert_replayed()


class Deep(nnx.Module):
    def __init__(self, rngs):
        linear = functools.partial(nnx.Linear, 4, param_dtype=float, rngs=rngs)
        self.embed = nnx.Embed(400, 4, param_dtype=float, rngs=rngs)
        self.blocks = nnx.List([linear(4) for _ in range(16)])
        self.head = linear(3)

    def __call__(self, x):
        x = self.embed(x)
        for block in self.blocks:
            x = block(x)
        return self.head(x).mean(1)


@pytest.mark.slow
def test_blocks_behind_a_table_follow_the_reference() -> None:
    scheme = write(
        "rows", "zero(stage = 3)", train="remat = block", optimizer="sgd(lr = 0.01)"
    )
    assert_follows_the_reference(scheme, model=Deep)


@pytest.fixture
def run_clicks(tmp_path):
    studies.write_table(tmp_path / "site0.csv", 0)
    table = studies.TABLE.replace("{site}", "0").replace("partition = files", "")
    rest = f"model clicks {{ rows = 64; dim = 2; width = 4; layers = 1 }}\ndata {table}"

    def run(out, *roles, steps=4, **settings):
        scheme = write(*roles, rest=rest, **settings)
        scheme = replace(scheme, train=replace(scheme.train, steps=steps))
        result = diamond.run(scheme, tmp_path / out, tmp_path)
        return result.metrics["loss"]

    return run


@pytest.mark.slow
@pytest.mark.parametrize("other", ["zero", f"{{ {DILOCO} }}"])
def test_a_run_resumes_beside_an_axis(run_clicks, other) -> None:
    run_clicks("parts", other, "rows", steps=3)
    assert_close(run_clicks("parts", other, "rows"), run_clicks("whole", other, "rows"))


@pytest.mark.slow
def test_pretrained_tables_train_with_a_plugin(run_clicks, tmp_path) -> None:
    @diamond.optimizer
    def own(lr):
        return optax.adagrad(lr)

    run_clicks("first", "rows")
    diamond.export(tmp_path / "first", tmp_path / "a.safetensors")
    start = 'pretrained = "a.safetensors"'
    group = 'groups = [group(paths = ["*embedding"], optimizer = own(lr = 0.1))]'
    dense = {"optimizer": "adagrad(lr = 0.1)", "train": start}
    expected = run_clicks("dense", "{ }", **dense)
    assert_close(
        run_clicks("all", "rows", optimizer="own(lr = 0.1)", train=start), expected
    )
    dense["train"] += f"; {group}"
    assert_close(run_clicks("group", "{ }", "rows", **dense), expected)
