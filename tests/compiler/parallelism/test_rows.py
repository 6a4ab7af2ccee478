"""Tables by rows follow the dense table, and touch nothing but the rows of a batch."""

import functools
from dataclasses import replace

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import diamond
from diamond.compiler.cost.host_copies import count_transfers
from diamond.compiler.cost.memory import count_peak_bytes
from diamond.compiler.parallelism.rows import RowError
from diamond.compiler.plan.text import format_plan
from diamond.compiler.program import row_executables
from diamond.compiler.program.explanation.explain import count_dense_bytes
from diamond.runtime.core.reference import ReferenceEngine
from tests.helpers.plans import parse_plan

ROWS, BATCH, STEPS = 400, 16, 5


class Net(nnx.Module):
    """Two tables, of which one is looked up twice."""

    def __init__(self, rngs, rows=ROWS, *, is_random=False):
        embed = functools.partial(nnx.Embed, param_dtype=float, rngs=rngs)
        self.items, self.users = embed(rows, 4), embed(8, 3)
        self.out = nnx.Linear(7, 2, param_dtype=float, rngs=rngs)
        self.norm = (
            nnx.BatchNorm(7, param_dtype=float, rngs=rngs) if is_random else None
        )
        self.drop = nnx.Dropout(0.3, rngs=rngs) if is_random else None

    def __call__(self, x):
        items = self.items(x[:, :2]).sum(1) * self.items(x[:, 2])
        hidden = jnp.tanh(jnp.hstack([items, self.users(x[:, 0] % 8)]))
        return self.out(self.drop(self.norm(hidden)) if self.drop else hidden)


def batch_at(step):
    """Some rows recur in every step and on every device, and -1 is the last row."""
    rng = np.random.default_rng(step)
    x = rng.integers(-1, ROWS, (BATCH, 3), np.int32)
    x[:, 1] = rng.choice([-1, 0, 99, 100, 250], BATCH)
    return {"x": x, "y": rng.integers(0, 2, BATCH, np.int32)}


def make_scheme(size=2, optimizer="adagrad", train=None, **settings):
    call = diamond.Call(optimizer, (("lr", 0.3),))
    return diamond.Scheme(
        "rows",
        train=diamond.Train(call, **(train or {})),
        mesh=(diamond.Axis("host", size),),
        parallelism=(diamond.Parallel(diamond.Rows(**settings), "host"),),
    )


def build(scheme, model=Net, **parts):
    return diamond.compile(scheme, model, batch=batch_at(0), **parts)


def train(engine, batches=None):
    state = engine.init(jax.random.key(0))
    for batch in batches or map(batch_at, range(STEPS)):
        state, _ = engine.step(state, batch)
    return state


def assert_close(actual, expected):
    for a, b in zip(*map(jax.tree.leaves, (actual, expected)), strict=True):
        np.testing.assert_allclose(a, b, rtol=0, atol=1e-10)


@pytest.fixture
def fp64():
    with jax.enable_x64(True):
        yield {"precision": "fp64"}


@pytest.mark.fast_cases("device-4-adagrad", "host-1-sgd")
@pytest.mark.parametrize("optimizer", ["sgd", "adagrad"])
@pytest.mark.parametrize("size", [1, 2, 4])
@pytest.mark.parametrize("store", ["device", "host"])
def test_rows_follow_the_dense_table(store, size, optimizer, fp64) -> None:
    scheme = make_scheme(size, optimizer, fp64, store=store)
    program, dense = build(scheme), build(replace(scheme, mesh=(), parallelism=()))
    state, expected = train(program), train(dense)
    assert_close(state.arrays, expected.arrays)
    metrics = program.evaluate(state, batch_at(9))
    assert metrics == pytest.approx(dense.evaluate(expected, batch_at(9)), abs=1e-10)
    program.certify()


def _contrast(model, batch):
    outputs = diamond.gather_batch(model(batch["x"]))
    return jnp.mean(jax.nn.logsumexp(outputs @ outputs.T, axis=1))


def _weigh(model, batch):
    losses = batch["y"] * model(batch["x"])[:, 0] ** 2
    return diamond.Mean(losses.sum(), batch["y"].sum())


VARIANTS = {
    "plain": ({}, {}),
    "clipped microbatches": ({"clip": 0.05, "accumulate": 2}, {}),
    "variables": ({}, {"model": functools.partial(Net, is_random=True)}),
    "gathered": ({"accumulate": 2}, {"loss": _contrast}),
    # Some rows are looked up, but have no gradient.
    "weighted": ({}, {"loss": _weigh}),
}


@pytest.mark.fast_cases("clipped microbatches")
@pytest.mark.parametrize("variant", VARIANTS)
def test_lazy_adam_follows_the_reference(variant, fp64) -> None:
    settings, parts = VARIANTS[variant]
    scheme = make_scheme(2, "adam", fp64 | settings, exclude=("users/*",))
    program = build(scheme, **parts)
    actual = train(program).params
    expected = train(ReferenceEngine(scheme, program.task)).params[0]
    for a, b in zip(*map(jax.tree.leaves, (actual, expected)), strict=True):
        # Batch statistics are kept in fp32.
        np.testing.assert_allclose(a, b, atol=1e-5 if variant == "variables" else 1e-10)
    program.certify()


def test_lazy_adam_leaves_a_row_alone_until_it_recurs() -> None:
    program = build(make_scheme(1, "adam"))
    first, second = (batch_at(0) | {"x": np.full((BATCH, 3), n)} for n in (5, 6))
    tables = [
        np.array(train(program, batches).params["items"]["embedding"])
        for batches in ([first], [first, second])
    ]
    assert np.flatnonzero((tables[0] != tables[1]).any(axis=1)).tolist() == [6]


@pytest.mark.slow
def test_rows_that_are_fetched_ahead_are_exact(monkeypatch) -> None:
    program = build(make_scheme(4, store="host"))
    expected = train(program)
    batches = [program.shard(batch_at(step)) for step in range(STEPS)]
    fetch, fetched = program.executables._fetch, []
    monkeypatch.setattr(
        program.executables, "_fetch", lambda *a: fetched.append(a[1]) or fetch(*a)
    )
    state = train(program, batches[:2])
    assert len(fetched) == 3  # Those of the third step have come during the second.
    # They must not serve another state.
    other, _ = program.step(program.init(jax.random.key(1)), batches[2])
    again, _ = program.step(program.init(jax.random.key(1)), batch_at(2))
    jax.tree.map(np.testing.assert_array_equal, other, again)
    for batch in batches[2:]:
        state, _ = program.step(state, batch)
    jax.tree.map(np.testing.assert_array_equal, state, expected)


def test_an_overflow_is_an_error_that_names_the_capacity() -> None:
    x = np.arange(BATCH * 3, dtype=np.int32).reshape(BATCH, 3) % 12
    batch = batch_at(0) | {"x": x}  # Each device wants 12 rows, for 24 look-ups.
    build(make_scheme(capacity=0.5)).shard(batch)
    program = build(make_scheme(capacity=0.45, exclude=("users/*",)))
    with pytest.raises(RowError, match=r"12 distinct rows .* holds 11: .* to 50 %"):
        program.shard(batch)
    for row in (ROWS, -ROWS - 1):
        with pytest.raises(RowError, match=f"row {row} of `items/embedding`"):
            program.shard(batch | {"x": np.full_like(x, row)})


@pytest.mark.fast_cases("host", "reference")
@pytest.mark.parametrize("kind", ["device", "host", "reference"])
def test_an_evaluation_names_a_row_beyond_the_table(kind) -> None:
    scheme = make_scheme(store="host" if kind == "host" else "device")
    engine = build(scheme)
    if kind == "reference":
        engine = ReferenceEngine(scheme, engine.task)
    state = engine.init(jax.random.key(0))
    data = {name: np.concatenate([x, x[:3]]) for name, x in batch_at(0).items()}
    data["x"][-1, 2] = -ROWS
    assert np.isfinite(engine.evaluate(state, data)["loss"])
    for row in (ROWS, -ROWS - 1):
        data["x"][-1, 2] = row
        for use in (engine.evaluate, engine.evaluate_members):
            with pytest.raises(RowError, match=f"row {row} of `items/embedding`"):
                use(state, data)
    with pytest.raises(RowError, match=f"row {row} of `items/embedding`"):
        engine.step(state, {name: x[-BATCH:] for name, x in data.items()})


@pytest.mark.slow
def test_an_evaluation_checks_the_rows_that_only_a_metric_reads() -> None:
    def score_items(model, batch):  # Unlike the loss, it may read a whole table.
        return model.items.attend(model.items(batch["y"]))

    metrics = {"top": lambda outputs, batch: outputs.max()}
    program = build(make_scheme(), loss=_weigh, forward=score_items, metrics=metrics)
    state = program.init(jax.random.key(0))
    assert np.isfinite(program.evaluate(state, batch_at(0))["top"])
    with pytest.raises(RowError, match=f"row {ROWS} of `items/embedding`"):
        program.evaluate(state, batch_at(0) | {"y": np.full(BATCH, ROWS)})


@pytest.mark.parametrize("store", ["device", "host"])
def test_nothing_in_a_step_grows_with_the_table(store) -> None:
    programs = [
        build(make_scheme(store=store), functools.partial(Net, rows=rows))
        for rows in (10**4, 10**8)
    ]
    small, large = (program.plan for program in programs)
    assert small.traffic == large.traffic
    assert parse_plan(format_plan(large)) == large
    # A device has half of the new rows, and as many sums for Adagrad.
    growth = count_peak_bytes(large) - count_peak_bytes(small)
    assert growth == (0 if store == "host" else (10**8 - 10**4) * 4 * 4)
    # 2 x 24 rows of 4 values and 4 of 3, with their sums, go each way.
    copies = {"rows": (1632, 1632)} if store == "host" else {}
    assert count_transfers(large) == copies
    memory = programs[1].executables.compile_step(frozenset()).memory_analysis()
    assert memory.temp_size_in_bytes < 10**5
    assert (memory.argument_size_in_bytes < 10**5) == (store == "host")


def test_bytes_are_a_hundredth_of_the_dense_exchange() -> None:
    program = diamond.compile(
        make_scheme(capacity=0.55),
        lambda rngs: nnx.Embed(500_000, 16, rngs=rngs),
        lambda model, batch: model(batch["x"]).mean(),
        batch={"x": jax.ShapeDtypeStruct((1024, 8), np.int32)},
    )
    program.certify()
    program.shard({"x": np.random.default_rng(0).integers(500_000, size=(1024, 8))})
    plan = program.plan
    assert plan.wire_bytes()["host"] == 2 * 2253 * 16 * 4
    assert plan.wire_bytes()["host"] < count_dense_bytes(plan, plan.axes[0]) / 100
    assert "1/111" in program.explain()


@pytest.mark.fast_cases("1")
@pytest.mark.parametrize("size", [1, 2])
def test_a_row_that_the_host_did_not_foresee_is_not_finite(size) -> None:
    program = build(make_scheme(size))
    batch = batch_at(0) | {"x": np.full((BATCH, 3), 7, np.int32)}
    sharded = program.shard(batch)
    # The last row, which also fills the unused places.
    sharded["x"] = program.shard(batch | {"x": batch["x"] * 0 + ROWS - 1})["x"]
    _, metrics = program.step(program.init(jax.random.key(0)), sharded)
    assert np.isnan(metrics["loss"]).all()


def test_rows_that_dropout_picks_are_refused() -> None:
    def loss(model, batch):
        return model(
            jnp.where(model.drop(jnp.ones((len(batch["x"]), 3))), batch["x"], 0)
        ).mean()

    model = functools.partial(Net, rows=10**8, is_random=True)
    with pytest.raises(ValueError, match="a random stream picks the rows of `items"):
        build(make_scheme(), model, loss=loss)


@pytest.mark.slow
@pytest.mark.parametrize("store", ["device", "host"])
def test_a_module_with_weights_trains_in_bf16(store) -> None:
    module = Net(nnx.Rngs(0))
    before = np.array(module.items.embedding[...])
    scheme = make_scheme(2, "sgd", {"precision": "bf16"}, store=store)
    dense = build(replace(scheme, mesh=(), parallelism=()), module)
    actual, expected = (
        train(each).params["items"]["embedding"] - before
        for each in (build(scheme, module), dense)
    )
    assert (
        np.abs(np.asarray(actual) - np.asarray(expected)).max()
        < 0.05 * np.abs(expected).max()
    )
    np.testing.assert_array_equal(module.items.embedding[...], before)


def _penalize(model, batch):
    weights = jax.tree.leaves(nnx.state(model, nnx.Param))
    return model(batch["x"]).mean() + sum(jnp.sum(w * w) for w in weights)


@pytest.mark.parametrize(
    ("loss", "message"),
    [
        (_penalize, "reads the table `items/embedding` other than"),
        (lambda m, b: m.items.attend(m.items(b["x"])).mean(), "other than by calling"),
        (lambda m, b: m.items(b["x"]).mean(), "never looks up a row of `users"),
        (lambda m, b: m.items(m(b["x"]).argmax(1)).mean(), "parameters decide"),
        (lambda m, b: jax.vmap(m.items)(b["x"]).mean(), "`vmap`, .* hides"),
    ],
)
def test_other_uses_of_a_table_are_refused(loss, message) -> None:
    # Without an example batch's test of the loss, which is slow and not the subject.
    model = functools.partial(Net, rows=10**8)
    with pytest.raises(ValueError, match=message):
        build(make_scheme(), model, loss=loss)


@pytest.mark.parametrize(
    ("scheme", "parts", "message"),
    [
        (make_scheme(4), {"model": functools.partial(Net, rows=402)}, "402 rows of"),
        (make_scheme(exclude=("item",)), {}, '"item" .* matches no table'),
        (make_scheme(exclude=("*",)), {}, "all are excluded"),
        (make_scheme(), {"model": lambda r: nnx.Linear(3, 2, rngs=r)}, "has no `nnx.E"),
        (make_scheme(), {"optimizer": optax.sgd(0.1, 0.9)}, "the other rows of"),
    ],
)
def test_unsuitable_parts_are_refused(scheme, parts, message) -> None:
    with pytest.raises(ValueError, match=message):
        build(scheme, **parts)


def test_each_state_gets_huge_pages_once(monkeypatch) -> None:
    moved = []
    monkeypatch.setattr(row_executables, "use_huge_pages", moved.append)
    program = build(make_scheme(1, "sgd", store="host"))
    for num_states in (1, 2):  # As the trials of a sweep share a program.
        train(program)
        assert len(moved) == 2 * num_states


def test_a_table_on_huge_pages_is_still_updated_in_place() -> None:
    def make_model(rngs):
        return nnx.Embed(2**19, 2, embedding_init=nnx.initializers.zeros, rngs=rngs)

    batch = {"x": np.arange(4, dtype=np.int32), "y": np.zeros(4, np.int32)}
    program = diamond.compile(make_scheme(1), make_model, batch=batch)
    state = program.init(jax.random.key(0))
    address = state.params["embedding"].unsafe_buffer_pointer()
    state, _ = program.step(state, batch)
    assert state.params["embedding"].unsafe_buffer_pointer() == address
